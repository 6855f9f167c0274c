//! Only `atoll_api::refusal` decides by the text of a `Failure`.
//!
//! The rule knows no types. It finds a field or variable `message`, or an error converted to a
//! string, that is searched, split or compared. It misses a text that was first given another name.

use regex::Regex;

use super::Finding;
use crate::tree::Tree;

const OWNER: &str = "crates/api/src/refusal.rs";
const SOURCES: &str = r"^(crates/[^/]+/src|python/src|python/atoll)/.*\.(rs|py)$";
/// An expression for a failure's text, in Rust or Python.
const TEXT: &str =
    r"(\bmessage\b|\b(failure|refusal)\s*\.to_string\(\)|\bstr\((e|err|error|exc)\))";
const CONVERSIONS: &str = r"(\s*\.(as_str|as_bytes|clone|trim\w*|to_\w+|lower)\(\))*";
const SEARCHES: &str =
    r"contains|starts_?with|ends_?with|strip_\w+|r?find|r?split\w*|r?partition|parse|matches|eq\w*";

pub(super) fn check(tree: &Tree, found: &mut Vec<Finding>) {
    let regex = |pattern: &str| Regex::new(pattern).expect("the pattern is valid");
    let text = format!("{TEXT}{CONVERSIONS}");
    let decision = regex(
        &[
            format!(r"{text}\s*\.({SEARCHES})(\(|::)"),
            format!(r"{text}\s+[=!]="),
            format!(r"([=!]=|\bmatch|\bmatches!\()\s*[&*\w.]*{text}\s*[^\w\s.(]"),
            format!(r#"["'] (not )?in [\w.]*{text}"#),
        ]
        .join("|"),
    );
    let (sources, comment) = (regex(SOURCES), regex(r"(?m)^ *(//|# ).*"));
    let tests = regex(r"(?ms)^#\[cfg\(test\)\]\n(pub\S* )?mod \w+ \{.*");
    for (path, code) in tree.files() {
        let is_test = path.contains("/tests/") || path.ends_with("tests.rs");
        if !sources.is_match(path) || is_test || path == OWNER {
            continue;
        }
        let code = tests.replace(code, "");
        let code = comment.replace_all(&code, "");
        for place in decision.find_iter(&code) {
            let line = code[..place.start()].matches('\n').count() + 1;
            let text = format!("decides by a failure's text: use a `Refusal` of {OWNER}");
            found.push(Finding::new("failure-text", path, line, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines(path: &str, code: &str) -> Vec<usize> {
        let mut found = Vec::new();
        check(&Tree::of(&[(path, code)]), &mut found);
        found.iter().map(|it| it.line).collect()
    }

    #[test]
    fn a_decision_by_text_is_found_outside_tests_and_the_owner() {
        for code in [
            "if failure.message.contains(\"consumers\") {",
            "failure.message\n    .as_str()\n    .starts_with(PREFIX)",
            "let text = message.split(':').next()?;",
            "failure.message.parse::<u64>()",
            "_ if failure.message == OTHER => 1,",
            "if OTHER != failure.message {",
            "match failure.message.as_str() {",
            "matches!(&*failure.message, \"full\")",
            "failure.to_string().ends_with(\"full\")",
        ] {
            assert_eq!(lines("crates/client/src/a.rs", &format!("//! A.\n{code}")), [2], "{code}");
            assert_eq!(lines("python/src/a.rs", code), [1], "{code}");
            for path in [OWNER, "crates/client/tests/a.rs", "crates/client/src/a/tests.rs"] {
                assert!(lines(path, code).is_empty(), "{path}: {code}");
            }
            let test = format!("#[cfg(test)]\nmod tests {{\n{code}\n}}");
            assert!(lines("crates/client/src/a.rs", &test).is_empty(), "{code}");
        }
        for code in ["if 'full' in error.message:", "str(error).startswith('full')"] {
            assert_eq!(lines("python/atoll/a.py", code), [1], "{code}");
        }
    }

    #[test]
    fn other_uses_of_a_message_pass() {
        let code = "failure.message += \"; more\";\n\
                    format!(\"line 1: {}\", failure.message);\n\
                    match message.body {\n\
                    if first == message.offset && status.message() == other.message() {\n\
                    // if failure.message.contains(\"full\") {";
        assert!(lines("crates/client/src/a.rs", code).is_empty());
    }
}
