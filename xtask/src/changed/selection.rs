//! Selects the checks of a change, by its paths and by the graph of crates.
//!
//! - A changed crate gets the quick tests of itself and of all crates that depend on it.
//! - The simulations cover the cores. So a changed core gets them, and only those tests with real
//!   processes that are quick or named after the changed module. Any other crate gets them all.
//! - [`RULES`] adds the checks of the libraries, the packages and the manual.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context, Result};

use crate::gate::*;
use crate::tidy::layers::{PURE, dependencies};
use crate::tree::Tree;

/// These take seconds.
const ALWAYS: &[Step] = &[FORMAT, TIDY];
const RUST: &[Step] = &[TEST_FEATURES, CLIPPY, DOC, BUILD_QUICK_TESTS, QUICK_TESTS, DOC_TESTS];
const PYTHON: &[Step] = &[BUILD_LONG_TESTS, BUILD_WHEEL, TEST_WHEEL];
const TYPESCRIPT: &[Step] = &[BUILD_TYPESCRIPT, BUILD_LONG_TESTS, TEST_TYPESCRIPT];
const LIBRARIES: &[Step] = &[BUILD_TYPESCRIPT, BUILD_LONG_TESTS, BUILD_WHEEL, SCENARIOS];
const ROLLING_UPGRADE: &[Step] = &[BUILD_LONG_TESTS, BUILD_RELEASE, UPGRADE];

/// A change of a path that begins with one of the prefixes selects the steps.
const RULES: &[(&[&str], &[Step])] = &[
    (&[".github/"], &[WORKFLOWS]),
    (&["deny.toml", "Cargo.lock", "python/Cargo."], &[DEPENDENCIES]),
    (&["ruff.toml"], &[PYTHON_LINTS]),
    (&["python/", "examples/"], &[PYTHON_PACKAGE_LINTS]),
    (&["python/", "examples/", "crates/client", "crates/cli/", "docs/", "README.md"], PYTHON),
    (&["typescript/", "scenarios/programs/"], &[BUILD_TYPESCRIPT, TYPESCRIPT_LINTS]),
    (&["typescript/", "crates/wire/", "crates/gateway-atoll/", "docs/typescript.md"], TYPESCRIPT),
    (&["docs/tutorial.md", "README.md"], TYPESCRIPT),
    // The package sends its calls on the stream that this module serves, and `service` routes.
    (&["crates/gateway/src/calls", "crates/gateway/src/service"], TYPESCRIPT),
    (&["scenarios/", "python/", "typescript/", "crates/client"], LIBRARIES),
    (&["packaging/"], &[BUILD_LONG_TESTS, BUILD_WHEEL, PACKAGES]),
    (&["crates/client", "Cargo.lock"], &[MINIMAL_CLIENT]),
    (&["crates/text/"], &[BUILD_WHEEL]),
    (&["docs/rust-client.md", "crates/client-lite/examples/"], &[QUICK_PROCESS_TESTS]),
    (&["crates/raft/"], &[BUILD_LONG_TESTS, WALK]),
    (&["crates/base/src/feature.rs", "crates/wire/", "docs/formats/"], ROLLING_UPGRADE),
    (&["crates/server/tests/processes/upgrade"], ROLLING_UPGRADE),
];

/// Files that decide how all crates are built or linted.
const BUILD_SETTINGS: &[&str] = &["Cargo.", ".cargo/", ".config/", "clippy.toml"];
/// Parts of the names of the tests with real processes that read `docs/`.
const MANUAL_TESTS: [&str; 4] = ["from_data", "manual", "packaging", "tours"];
/// The empty text is a part of each name.
const ALL_NAMES: &str = "";

pub(super) struct Selection {
    steps: BTreeSet<&'static str>,
    /// Each crate of the workspace, with those that it depends on. The names lack `atoll-`.
    graph: BTreeMap<String, Vec<String>>,
    /// The crates whose quick tests run.
    crates: BTreeSet<String>,
    /// A long test with real processes runs if its name contains one of these.
    process_names: BTreeSet<String>,
}

impl Selection {
    pub(super) fn of(tree: &Tree, paths: &BTreeSet<String>) -> Result<Self> {
        let mut selection = Self {
            steps: BTreeSet::new(),
            graph: graph(tree)?,
            crates: BTreeSet::new(),
            process_names: BTreeSet::new(),
        };
        for path in paths {
            selection.add_path(path);
        }
        selection.add_steps(ALWAYS);
        if !selection.crates.is_empty() {
            selection.add_steps(RUST);
        }
        if selection.crates.contains("server") {
            selection.add_steps(&[QUICK_PROCESS_TESTS]);
        }
        if selection.crates.contains("sim") {
            selection.add_steps(&[SIMULATIONS]);
        }
        if !selection.process_names.is_empty() {
            selection.add_steps(&[PROCESS_TESTS]);
        }
        Ok(selection)
    }

    pub(super) fn has(&self, (name, _): &Step) -> bool {
        self.steps.contains(name)
    }

    /// Nextest's filterset of the selected quick tests.
    pub(super) fn quick_filterset(&self) -> String {
        let package = |name: &String| match name.as_str() {
            "xtask" => "package(=xtask)".to_owned(),
            name => format!("package(=atoll-{name})"),
        };
        Vec::from_iter(self.crates.iter().map(package)).join(" | ")
    }

    /// Nextest's filterset of the selected long tests with real processes.
    pub(super) fn process_filterset(&self) -> String {
        if self.process_names.contains(ALL_NAMES) {
            return "all()".to_owned();
        }
        Vec::from_iter(self.process_names.iter().map(|name| format!("test(~{name})"))).join(" | ")
    }

    /// Describes the tests that the selected steps skip.
    pub(super) fn tests_left_out(&self) -> Vec<String> {
        let mut left_out = Vec::new();
        let crates = self.graph.keys().filter(|name| !self.crates.contains(*name));
        let crates = Vec::from_iter(crates.map(String::as_str)).join(", ");
        if self.has(&QUICK_TESTS) && !crates.is_empty() {
            left_out.push(format!("unit and integration tests of {crates}"));
        }
        if self.has(&PROCESS_TESTS) && !self.process_names.contains(ALL_NAMES) {
            let names = Vec::from_iter(self.process_names.iter().map(String::as_str)).join(", ");
            left_out.push(format!(
                "long tests with real processes, unless their names contain: {names}"
            ));
        }
        left_out
    }

    fn add_path(&mut self, path: &str) {
        let is_below = |prefixes: &[&str]| prefixes.iter().any(|it| path.starts_with(it));
        for (_, steps) in RULES.iter().filter(|(prefixes, _)| is_below(prefixes)) {
            self.add_steps(steps);
        }
        if path.ends_with(".py") || path.ends_with(".pyi") {
            self.add_steps(&[PYTHON_LINTS]);
        }
        if is_below(BUILD_SETTINGS) {
            self.crates.extend(self.graph.keys().cloned());
            self.add_process_tests(ALL_NAMES);
        }
        match path.split('/').collect::<Vec<_>>()[..] {
            ["crates", "server", "tests", "processes", module, ..] => {
                self.crates.insert("server".to_owned());
                match stem(module) {
                    "harness" | "main" => self.add_process_tests(ALL_NAMES),
                    module => self.add_process_tests(&format!("{module}::")),
                }
            }
            ["crates", "server", "tests", "data", ..] => {
                self.crates.insert("server".to_owned());
                self.add_process_tests("upgrade::");
            }
            ["crates", name, ref rest @ ..] if self.graph.contains_key(name) => {
                self.add_crate(name, rest);
            }
            ["xtask", ..] => _ = self.crates.insert("xtask".to_owned()),
            ["packaging", ..] => self.add_process_tests("packaging"),
            ["docs", ..] => {
                // Its unit tests compare the settings and the metrics with their pages.
                self.crates.insert("runtime".to_owned());
                MANUAL_TESTS.iter().for_each(|name| self.add_process_tests(name));
            }
            _ => {}
        }
    }

    /// `path` has the parts of a changed path below the crate's folder.
    fn add_crate(&mut self, name: &str, path: &[&str]) {
        self.crates.insert(name.to_owned());
        if let ["tests" | "testscripts" | "examples" | "benches", ..] = path {
            return;
        }
        let dependents = self.dependents(name);
        let is_core = PURE.contains(&name) && dependents.contains("sim");
        match path {
            ["src", module, ..] if is_core && *module != "lib.rs" => {
                self.add_process_tests(stem(module));
            }
            _ if !is_core && dependents.contains("server") => self.add_process_tests(ALL_NAMES),
            _ => {}
        }
        self.crates.extend(dependents);
    }

    /// The crate itself, and all that depend on it, also indirectly.
    fn dependents(&self, name: &str) -> BTreeSet<String> {
        let mut found = BTreeSet::new();
        let mut waiting = vec![name];
        while let Some(name) = waiting.pop() {
            if found.insert(name.to_owned()) {
                let users = self.graph.iter().filter(|(_, used)| used.iter().any(|it| it == name));
                waiting.extend(users.map(|(user, _)| user.as_str()));
            }
        }
        found
    }

    fn add_steps(&mut self, steps: &[Step]) {
        self.steps.extend(steps.iter().map(|(name, _)| *name));
    }

    fn add_process_tests(&mut self, name: &str) {
        self.process_names.insert(name.to_owned());
    }
}

fn stem(file: &str) -> &str {
    file.split('.').next().unwrap_or(file)
}

fn graph(tree: &Tree) -> Result<BTreeMap<String, Vec<String>>> {
    let mut graph = BTreeMap::from([("xtask".to_owned(), Vec::new())]);
    for (path, text) in tree.files() {
        let ["crates", name, "Cargo.toml"] = path.split('/').collect::<Vec<_>>()[..] else {
            continue;
        };
        let manifest = text.parse().with_context(|| format!("cannot read {path}"))?;
        let all = dependencies(&manifest);
        let own = all.iter().filter_map(|it| it.strip_prefix("atoll-")).map(Into::into);
        graph.insert(name.to_owned(), own.collect());
    }
    Ok(graph)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn repository() -> Tree {
        Tree::load(&std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("..")).unwrap()
    }

    fn select(path: &str) -> Selection {
        Selection::of(&repository(), &BTreeSet::from([path.to_owned()])).unwrap()
    }

    #[test]
    fn core_gets_the_simulations_and_the_process_tests_of_its_module() {
        let selection = select("crates/state-machine/src/stream/mod.rs");
        assert!(["node", "server"].iter().all(|it| selection.crates.contains(*it)));
        assert!(selection.has(&SIMULATIONS) && selection.has(&CLIPPY));
        assert_eq!(selection.process_filterset(), "test(~stream)");
        assert!(!selection.has(&TEST_WHEEL));
        assert!(selection.tests_left_out()[0].contains(" raft,"));
    }

    #[test]
    fn gateway_gets_all_process_tests_and_no_simulation() {
        let selection = select("crates/gateway-etcd/src/lib.rs");
        assert_eq!(selection.process_filterset(), "all()");
        assert!(!selection.has(&SIMULATIONS));
    }

    #[test]
    fn stream_of_calls_gets_the_tests_of_typescript() {
        assert!(select("crates/gateway/src/calls.rs").has(&TEST_TYPESCRIPT));
        assert!(!select("crates/gateway/src/site.rs").has(&TEST_TYPESCRIPT));
    }

    #[test]
    fn edit_of_the_engine_leaves_cluster_alone() {
        let selection = select("crates/storage/src/engine/mod.rs");
        for name in ["job", "cluster", "controller"] {
            assert!(!selection.crates.contains(name), "{name} depends on storage");
        }
        assert_eq!(selection.process_filterset(), "all()");
    }

    #[test]
    fn changed_test_selects_only_its_crate_or_module() {
        let selection = select("crates/node/tests/node/split.rs");
        assert_eq!(selection.quick_filterset(), "package(=atoll-node)");
        assert!(!selection.has(&PROCESS_TESTS));
        let selection = select("crates/server/tests/processes/etcd/api.rs");
        assert_eq!(selection.process_filterset(), "test(~etcd::)");
    }

    #[test]
    fn library_in_another_language_needs_no_test_of_a_crate() {
        let selection = select("typescript/src/index.ts");
        assert!(selection.has(&TEST_TYPESCRIPT) && selection.has(&SCENARIOS));
        assert!(!selection.has(&QUICK_TESTS) && !selection.has(&TEST_WHEEL));
    }

    #[test]
    fn each_prefix_exists_and_each_step_has_a_path() {
        let tree = repository();
        for prefix in RULES.iter().flat_map(|(prefixes, _)| *prefixes).chain(BUILD_SETTINGS) {
            assert!(tree.files().any(|(path, _)| path.starts_with(prefix)), "{prefix}");
        }
        let paths = tree.files().map(|(path, _)| path.to_owned()).collect();
        let selection = Selection::of(&tree, &paths).unwrap();
        for step in all_steps() {
            assert!(selection.has(&step), "no path selects `{}`", step.0);
        }
    }
}
