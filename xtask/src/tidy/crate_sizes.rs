//! A crate stays small enough to see as a whole, and to compile beside others.

use std::collections::BTreeMap;

use super::Finding;
use crate::tree::Tree;

/// Lines of Rust in a crate's `src`, with comments and unit tests.
const LINES_MAX: usize = 25_000;

pub(super) fn check(tree: &Tree, found: &mut Vec<Finding>) {
    let mut sizes = BTreeMap::<&str, usize>::new();
    for (path, text) in tree.files() {
        if let Some((folder, _)) = path.split_once("/src/")
            && path.ends_with(".rs")
        {
            *sizes.entry(folder).or_default() += text.lines().count();
        }
    }
    for (folder, lines) in sizes {
        if lines > LINES_MAX {
            let text = format!("has {lines} lines of source, over {LINES_MAX}: split the crate");
            found.push(Finding::new("crate-sizes", folder, 0, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crate_over_the_limit_is_found() {
        let full = "\n".repeat(LINES_MAX);
        let tree = Tree::of(&[
            ("crates/api/src/lib.rs", &full),
            ("crates/api/tests/more.rs", "\n"),
            ("crates/job/src/lib.rs", &full),
            ("crates/job/src/more/mod.rs", "\n"),
        ]);
        let mut found = Vec::new();
        check(&tree, &mut found);
        assert_eq!(found.iter().map(|finding| &finding.path).collect::<Vec<_>>(), ["crates/job"]);
    }
}
