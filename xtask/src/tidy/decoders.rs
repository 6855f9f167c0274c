//! A file that begins to decode bytes with the codec's `Reader` has a test with generated input.

use super::Finding;
use crate::tree::Tree;

pub(super) fn check(tree: &Tree, found: &mut Vec<Finding>) {
    let is_product = |path: &str| path.contains("/src/") && !path.contains("tests");
    for (path, text) in tree.files().filter(|it| it.0.starts_with("crates/") && is_product(it.0)) {
        let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap_or(text);
        let begins = |line: &str| {
            let mut calls = line.match_indices("Reader::new(");
            calls.any(|(at, _)| !line[..at].ends_with(char::is_alphanumeric))
        };
        let Some(line) = code.lines().position(begins) else { continue };
        if !(text.contains("fn fuzz_") && text.contains("atoll_fuzz::")) {
            let text = "decodes bytes, but has no test `fuzz_...` that calls `atoll_fuzz`";
            found.push(Finding::new("decoders", path, line + 1, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decoder_without_generated_input_is_found() {
        let tree = Tree::of(&[
            ("crates/api/src/a.rs", "Reader::new(bytes)"),
            ("crates/api/src/b.rs", "Reader::new(bytes) fn fuzz_b() { atoll_fuzz::check(b) }"),
            ("crates/api/src/c.rs", "BufReader::new(file)"),
        ]);
        let mut found = Vec::new();
        check(&tree, &mut found);
        assert_eq!(found.iter().map(|it| &it.path).collect::<Vec<_>>(), ["crates/api/src/a.rs"]);
    }
}
