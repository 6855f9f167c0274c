//! The tests with real processes that `cargo x check` names exist. Cargo ignores an unknown name,
//! so a renamed test would silently leave that gate.

use super::Finding;
use crate::quick_tests::PROCESS_TESTS;
use crate::tree::Tree;

pub(super) fn check(tree: &Tree, found: &mut Vec<Finding>) {
    for name in PROCESS_TESTS.iter().filter(|name| !exists(tree, name)) {
        let text = format!("names `{name}`, which is not a test with real processes");
        found.push(Finding::new("test names", "xtask/src/quick_tests.rs", 0, text));
    }
}

fn exists(tree: &Tree, name: &str) -> bool {
    let Some((module, function)) = name.rsplit_once("::") else { return false };
    let path = format!("crates/server/tests/processes/{}", module.replace("::", "/"));
    let source = tree.get(&format!("{path}.rs")).or_else(|| tree.get(&format!("{path}/mod.rs")));
    source.is_some_and(|source| source.contains(&format!("fn {function}()")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renamed_test_is_found() {
        let path = "crates/server/tests/processes/etcd/scale.rs";
        let tree = Tree::of(&[(path, "fn kept() {} fn renamed_it() {}")]);
        assert!(exists(&tree, "etcd::scale::kept"));
        assert!(!exists(&tree, "etcd::scale::renamed"));
    }
}
