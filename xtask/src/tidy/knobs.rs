//! A budget, batch size or threshold of a core is a knob, so that the simulator can make it tiny.
//!
//! No rule can tell such a constant from a limit or a weight. So [`LIST`] names each integer
//! constant of the cores under the reason why it is no knob. Tags of type `u8` and times need no entry.

use std::collections::BTreeSet;

use regex::Regex;

use super::Finding;
use crate::tree::Tree;

const LIST: &str = "xtask/src/tidy/constants.txt";
const SOURCES: &str = r"^crates/(raft|replica|state-machine|node|cluster)/src/(.*)\.rs$";
const CONSTANT: &str = r"^\s*(?:pub(?:\(.*\))? )?const (\w+): (?:[ui](?:16|32|64|128)|usize)\b";
const TIME: &str = r"(^|_)(MS|SECS|SECONDS|HOUR|DAY|TIMEOUTS|DOUBLINGS)(_|$)";

pub(super) fn check(tree: &Tree, found: &mut Vec<Finding>) {
    let [sources, constant, time] =
        [SOURCES, CONSTANT, TIME].map(|it| Regex::new(it).expect("the pattern is valid"));
    let mut listed = listed(tree.get(LIST).unwrap_or_default());
    for (path, code) in tree.files().filter(|(path, _)| !path.contains("/tests")) {
        let Some(source) = sources.captures(path) else { continue };
        let module = format!("{}/{}", &source[1], &source[2]);
        let product = code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for (index, line) in product.lines().enumerate() {
            let Some(name) = constant.captures(line).map(|it| it[1].to_owned()) else { continue };
            if !time.is_match(&name) && !listed.remove(&format!("{module} {name}")) {
                let text = format!("make {name} a knob in knobs.rs, or give its reason in {LIST}");
                found.push(Finding::new("knobs", path, index + 1, text));
            }
        }
    }
    for entry in listed {
        found.push(Finding::new("knobs", LIST, 0, format!("there is no constant {entry}")));
    }
}

/// Each constant as `module NAME`. A line has a module and its constants.
fn listed(list: &str) -> BTreeSet<String> {
    let lines = list.lines().filter(|it| !it.starts_with('#')).filter_map(|it| it.split_once(' '));
    lines
        .flat_map(|(module, names)| names.split(' ').map(move |name| format!("{module} {name}")))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(code: &str, list: &str) -> Vec<String> {
        let mut found = Vec::new();
        check(&Tree::of(&[("crates/node/src/lane/a.rs", code), (LIST, list)]), &mut found);
        found.into_iter().map(|finding| finding.text).collect()
    }

    #[test]
    fn integer_constant_needs_an_entry() {
        let code = "pub(crate) const BYTES_PER_TURN: u64 = 16 << 20;";
        assert!(findings(code, "# Limits\n")[0].starts_with("make BYTES_PER_TURN a knob"));
        assert!(findings(code, "# Limits\nnode/lane/a BYTES_PER_TURN\n").is_empty());
        assert_eq!(findings("", "node/lane/a GONE"), ["there is no constant node/lane/a GONE"]);
    }

    #[test]
    fn tags_times_and_tests_need_none() {
        let code = "const VERSION: u8 = 1;\nconst RETRY_MS: u64 = 5;\nconst PAUSE: Duration = A;\n\
                    #[cfg(test)]\nmod tests {\nconst KEYS: usize = 9;\n}";
        assert!(findings(code, "").is_empty());
    }
}
