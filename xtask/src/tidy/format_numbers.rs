//! Only a few files name the number of a cluster format. All other code names a `Feature`.
//!
//! The rule reads the sources with their unit tests, but not comments. It finds the constants and
//! their imports, a format that is made of a literal, and an identifier such as `Format4` or
//! `is_format_4`. It misses a number that is compared with a format's field.

use regex::Regex;

use super::Finding;
use crate::tree::Tree;

const TABLE: &str = "crates/base/src/feature.rs";
/// The files that may name a number. There must be at most 15.
const ALLOWED: &[&str] = &[
    TABLE,
    "crates/base/src/format.rs",
    // The commands that switch a shard to the rules of a format.
    "crates/api/src/command.rs",
    "crates/api/src/command_codec.rs",
    "crates/api/src/history_op.rs",
    // The format that each command needs.
    "crates/api/src/description/step.rs",
    "crates/api/src/description/table.rs",
    "crates/api/src/pull_load.rs",
    "crates/api/src/pull_op.rs",
    // The rules of a shard, and the code that switches them.
    "crates/state-machine/src/apply.rs",
    "crates/state-machine/src/counters.rs",
    "crates/state-machine/src/kv/history.rs",
    "crates/state-machine/src/rule_upgrades.rs",
    // The fields that a format has added to the record of a stream.
    "crates/state-machine/src/stream/records/record.rs",
    // Golden bytes that contain the number.
    "crates/cluster/src/catalog/tests.rs",
];
const _: () = assert!(ALLOWED.len() <= 15);

const SOURCES: &str = r"^(crates/[^/]+|python)/src/.*\.rs$";
const NUMBERS: [&str; 4] = [
    r"\bClusterFormat\s*::\s*V\d",
    r"\bClusterFormat\s*\(\s*\d",
    r"\b(ClusterFormat|FormatRules)\s*::\s*[*{]",
    r"Format\d|(format|FORMAT)_\d",
];

pub(super) fn check(tree: &Tree, found: &mut Vec<Finding>) {
    let regex = |pattern: &str| Regex::new(pattern).expect("the pattern is valid");
    let sources = regex(SOURCES);
    let comment = regex(r"(?m)^ *//.*");
    let number = regex(&NUMBERS.join("|"));
    for (path, code) in tree.files() {
        if !sources.is_match(path) || ALLOWED.contains(&path) {
            continue;
        }
        let code = comment.replace_all(code, "");
        for place in number.find_iter(&code) {
            let line = code[..place.start()].matches('\n').count() + 1;
            let text = format!("names the number of a format: use a `Feature` of {TABLE}");
            found.push(Finding::new("format-numbers", path, line, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(path: &str, code: &str) -> Vec<usize> {
        let mut found = Vec::new();
        check(&Tree::of(&[(path, code)]), &mut found);
        found.iter().map(|finding| finding.line).collect()
    }

    #[test]
    fn a_number_is_found_in_sources_and_their_unit_tests() {
        for code in [
            "if turn.format >= ClusterFormat::V4 {",
            "let format = atoll_base::ClusterFormat(3);",
            "if rules == FormatRules::Format2 {",
            "use crate::counters::FormatRules::Format5;",
            "use crate::counters::FormatRules::*;",
            "use atoll_base::ClusterFormat::{V1, V2};",
            "let is_format_4 = true;",
            "const VERSION_FORMAT_5: u8 = 3;",
        ] {
            assert_eq!(lines("crates/node/src/a.rs", &format!("//! A.\n{code}")), [2], "{code}");
            for path in ["python/src/a.rs", "crates/node/src/a/tests.rs"] {
                assert_eq!(lines(path, code), [1], "{path}: {code}");
            }
            let test = format!("#[cfg(test)]\nmod tests {{\n{code}\n}}");
            assert_eq!(lines("crates/node/src/a.rs", &test), [3], "{code}");
            for path in [TABLE, "crates/node/tests/a.rs"] {
                assert!(lines(path, code).is_empty(), "{path}: {code}");
            }
        }
    }

    #[test]
    fn features_comments_and_messages_pass() {
        let code = "if turn.format.has(Feature::Budgets) {\n\
                    let (format, newest) = (ClusterFormat(number), ClusterFormat::NEWEST);\n\
                    let rules = FormatRules::first_with(feature);\n\
                    let text = \"quotas need cluster format 4\";\n\
                    /// Since `ClusterFormat::V4`.";
        assert!(lines("crates/node/src/a.rs", code).is_empty());
    }
}
