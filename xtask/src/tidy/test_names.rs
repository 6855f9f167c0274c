//! Tests with real processes that are selected by name exist. A runner ignores an unknown name, so
//! a renamed test would silently leave `cargo x check`, or stop running alone.

use super::Finding;
use crate::quick_tests::PROCESS_TESTS;
use crate::tree::Tree;

const NEXTEST: &str = ".config/nextest.toml";

pub(super) fn check(tree: &Tree, found: &mut Vec<Finding>) {
    let filters = tree.get(NEXTEST).unwrap_or_default().split("test(=").skip(1);
    let alone = filters.filter_map(|rest| Some((NEXTEST, rest.split_once(')')?.0)));
    let quick = PROCESS_TESTS.iter().map(|name| ("xtask/src/quick_tests.rs", *name));
    for (path, name) in alone.chain(quick).filter(|(_, name)| !exists(tree, name)) {
        let text = format!("names `{name}`, which is not a test with real processes");
        found.push(Finding::new("test names", path, 0, text));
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
        let tree = Tree::of(&[
            (NEXTEST, "test(=etcd::scale::kept) | test(=etcd::scale::renamed)"),
            ("crates/server/tests/processes/etcd/scale.rs", "fn kept() {} fn renamed_it() {}"),
        ]);
        let mut found = Vec::new();
        check(&tree, &mut found);
        found.retain(|finding| finding.path == NEXTEST);
        assert!(matches!(&found[..], [one] if one.text.contains("renamed")), "{found:?}");
    }
}
