//! Imports within a crate: no large cycles, and folders in their order.

use std::collections::{BTreeMap, BTreeSet};

use syn::Visibility;
use syn::visit::Visit;

use super::Finding;
use crate::modules::{Modules, Path, flatten, names};

const CYCLE_FILES_MAX: usize = 3;

/// Top-level modules, as in `docs/ARCHITECTURE.md`. Each imports only those before it, and the first
/// one imports nothing else of its crate.
const ORDER: &[(&str, &str)] = &[
    ("atoll_client_lite", "rpc kv locks stream txn subjects work admin mapreduce backup"),
    ("atoll_node", "config health records strict leaderless lane offline"),
    ("atoll_runtime", "fnv config shares diagnostics driver mapreduce"),
    ("atoll_service", "systemd tasks gateway instance serve dev"),
];

type Graph = BTreeMap<Path, BTreeSet<Path>>;

pub(super) fn check(modules: &Modules, found: &mut Vec<Finding>) {
    let graph: Graph = modules.0.keys().map(|it| (it.clone(), imported(modules, it))).collect();
    let reached: Graph = graph.keys().map(|it| (it.clone(), reached(&graph, it))).collect();
    for (from, targets) in &graph {
        let mut refuse = |text| found.push(Finding::new("imports", &modules.0[from].file, 0, text));
        let cycle: Vec<_> = reached[from].iter().filter(|it| reached[*it].contains(from)).collect();
        if cycle.len() > CYCLE_FILES_MAX && cycle[0] == from {
            let files: Vec<_> = cycle.iter().map(|it| it[1..].join("::")).collect();
            refuse(format!("is in a cycle of over {CYCLE_FILES_MAX} files: {}", files.join(", ")));
        }
        let Some((_, order)) = ORDER.iter().find(|(name, _)| *name == from[0]) else { continue };
        let rank =
            |path: &Path| order.split(' ').position(|it| path.get(1).is_some_and(|p| p == it));
        let Some(own) = rank(from) else { continue };
        for target in targets.iter().filter(|it| rank(it).map_or(own == 0, |other| other > own)) {
            refuse(format!("imports `{}`, against the order: {order}", target[1..].join("::")));
        }
    }
}

/// The other modules of its crate that a module uses. A re-export alone is no use.
fn imported(modules: &Modules, from: &Path) -> BTreeSet<Path> {
    struct Paths(BTreeSet<Path>);
    impl Visit<'_> for Paths {
        fn visit_path(&mut self, path: &syn::Path) {
            // A single name in lower case may be a variable.
            let name = path.get_ident().map(ToString::to_string);
            if name.is_none_or(|name| name.starts_with(char::is_uppercase)) {
                self.0.insert(names(path));
            }
            syn::visit::visit_path(self, path);
        }

        fn visit_item_use(&mut self, item: &syn::ItemUse) {
            let mut imports = Vec::new();
            flatten(&item.tree, Vec::new(), &mut imports);
            let is_used = matches!(item.vis, Visibility::Inherited);
            self.0.extend(imports.into_iter().filter(|_| is_used).map(|it| it.path));
        }

        fn visit_visibility(&mut self, _: &Visibility) {}
    }
    let mut paths = Paths(BTreeSet::new());
    modules.0[from].items.iter().for_each(|item| paths.visit_item(item));
    let targets = paths.0.iter().filter_map(|path| modules.resolve(from, path));
    let targets = targets.map(|path| modules.owner(&path).to_vec());
    targets.filter(|it| it.first() == from.first() && it != from).collect()
}

fn reached(graph: &Graph, from: &Path) -> BTreeSet<Path> {
    let (mut all, mut next) = (BTreeSet::new(), vec![from]);
    while let Some(at) = next.pop() {
        next.extend(graph[at].iter().filter(|it| all.insert((*it).clone())));
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::Tree;

    fn findings(files: &[(&str, &str)]) -> usize {
        let mut found = Vec::new();
        check(&Modules::parse(&Tree::of(files)).unwrap(), &mut found);
        found.len()
    }

    #[test]
    fn a_cycle_of_four_files_is_found_through_re_exports() {
        let mut files = [
            ("crates/job/src/lib.rs", "mod a; mod b; mod c; mod d; pub use a::A;"),
            ("crates/job/src/a.rs", "use crate::b::B; pub struct A(B);"),
            ("crates/job/src/b.rs", "pub struct B(super::c::C);"),
            ("crates/job/src/c.rs", "use crate::{d::{self, D}}; pub struct C(D);"),
            ("crates/job/src/d.rs", "pub struct D(crate::A);"),
        ];
        assert_eq!(findings(&files), 1);
        files[4].1 = "pub struct D(crate::b::B);";
        assert_eq!(findings(&files), 0);
    }

    #[test]
    fn an_import_against_the_order_is_found() {
        let lib = ("crates/runtime/src/lib.rs", "mod config; mod driver;");
        let config = "crates/runtime/src/config.rs";
        let driver = "crates/runtime/src/driver.rs";
        assert_eq!(findings(&[lib, (config, "use crate::driver;"), (driver, "")]), 1);
        assert_eq!(findings(&[lib, (config, ""), (driver, "use crate::config;")]), 0);
    }
}
