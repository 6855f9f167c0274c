//! Layering: a crate depends on lower layers only, and pure crates on no runtime.

use toml::Table;

use super::Finding;
use crate::tree::Tree;

/// The layer of each crate, as in `docs/ARCHITECTURE.md`.
const LAYERS: &[(&str, u8)] = &[
    ("base", 0),
    ("fs", 0),
    ("fuzz", 0),
    ("api", 1),
    ("raft", 1),
    ("storage", 1),
    ("text", 1),
    ("raft-steps", 2),
    ("s3", 2),
    ("replica", 2),
    ("state-machine", 2),
    ("job", 2),
    ("cluster", 3),
    ("wire", 3),
    ("backup-files", 4),
    ("controller", 4),
    ("node", 4),
    ("transport", 4),
    ("client-connection", 5),
    ("client-lite", 6),
    ("client", 7),
    ("cli", 8),
    ("runtime", 8),
    ("gateway", 9),
    ("gateway-atoll", 10),
    ("gateway-etcd", 10),
    ("gateway-nats", 10),
    ("service", 11),
    ("server", 12),
    ("sim", DEV),
    ("bench", DEV),
];

/// The layer of development tools, which may depend on everything.
const DEV: u8 = u8::MAX;

/// Allowed dependencies within a layer or upwards.
const EDGES: &[(&str, &str, &str)] = &[
    ("base", "fuzz", "tests give its decoders generated input"),
    ("fs", "base", "the simulated disk draws its faults from the seeded generator"),
    ("cli", "sim", "`atoll sim` is in the shipped binary"),
    ("server", "sim", "tests check the histories of real clusters, too"),
    ("bench", "sim", "simulated runs are measured too"),
];

/// Crates without IO; `lints` checks their clippy rules.
pub(crate) const PURE: &[&str] = &[
    "base",
    "api",
    "raft",
    "raft-steps",
    "replica",
    "state-machine",
    "cluster",
    "controller",
    "wire",
    "node",
    "sim",
];

/// Dependencies that pure crates must not have. `storage` does IO but has no runtime either.
const SHELL: &[&str] = &[
    "tokio",
    "tonic",
    "axum",
    "hyper",
    "tower",
    "rand",
    "async-std",
    "smol",
    "mio",
    "futures",
    "rayon",
    "crossbeam",
];

const TABLES: &[&str] = &["dependencies", "dev-dependencies", "build-dependencies"];

pub(super) fn check(tree: &Tree, found: &mut Vec<Finding>) {
    for (path, text) in tree.files() {
        let name = path.strip_circumfix("crates/", "/Cargo.toml");
        let Some(name) = name.filter(|name| !name.contains('/')) else { continue };
        let mut refuse = |text: String| found.push(Finding::new("layers", path, 0, text));
        let Some(layer) = layer_of(name) else {
            refuse(format!(
                "crate `{name}` has no layer: give it one in xtask and ARCHITECTURE.md"
            ));
            continue;
        };
        let manifest: Table = match text.parse() {
            Ok(manifest) => manifest,
            Err(error) => {
                refuse(format!(
                    "is not a valid manifest: {}",
                    error.to_string().replace('\n', " ")
                ));
                continue;
            }
        };
        if manifest.get("lints").and_then(|l| l.get("workspace")?.as_bool()) != Some(true) {
            refuse("does not take the workspace's lints: add `[lints] workspace = true`".into());
        }
        for dependency in dependencies(&manifest) {
            match dependency.strip_prefix("atoll-") {
                Some(other) => refuse_upward(name, layer, other, &mut refuse),
                None if is_shell(name, &dependency) => {
                    refuse(format!("pure crate `{name}` depends on `{dependency}`"));
                }
                None => {}
            }
        }
    }
}

fn refuse_upward(name: &str, layer: u8, other: &str, refuse: &mut impl FnMut(String)) {
    let is_meant = EDGES.iter().any(|(from, to, _)| (*from, *to) == (name, other));
    match layer_of(other) {
        None => refuse(format!("depends on `atoll-{other}`, which has no layer")),
        Some(below) if below < layer || is_meant => {}
        Some(below) => refuse(format!(
            "`{name}` on layer {layer} depends on `{other}` on layer {below}: only lower layers"
        )),
    }
}

fn is_shell(name: &str, dependency: &str) -> bool {
    let is_core = PURE.contains(&name) || ["fs", "storage", "text", "job"].contains(&name);
    is_core
        && SHELL.iter().any(|shell| {
            dependency
                .strip_prefix(shell)
                .is_some_and(|rest| rest.is_empty() || rest.starts_with('-'))
        })
}

fn layer_of(name: &str) -> Option<u8> {
    LAYERS.iter().find(|(known, _)| *known == name).map(|(_, layer)| *layer)
}

/// The names of all dependencies, also those of targets, by their package names.
pub(crate) fn dependencies(manifest: &Table) -> Vec<String> {
    let targets = manifest.get("target").and_then(|t| t.as_table());
    let per_target = targets.into_iter().flat_map(|t| t.values()).filter_map(|t| t.as_table());
    let mut found = Vec::new();
    for owner in std::iter::once(manifest).chain(per_target) {
        for table in TABLES.iter().filter_map(|name| owner.get(*name)?.as_table()) {
            for (name, value) in table {
                let package = value.get("package").and_then(|p| p.as_str());
                found.push(package.unwrap_or(name).to_owned());
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(name: &str, dependencies: &str) -> Vec<String> {
        let path = format!("crates/{name}/Cargo.toml");
        let text = format!("[lints]\nworkspace = true\n{dependencies}");
        let mut found = Vec::new();
        check(&Tree::of(&[(&path, &text)]), &mut found);
        found.into_iter().map(|f| f.text).collect()
    }

    #[test]
    fn downward_and_listed_edges_pass() {
        let deps = "[dependencies]\natoll-raft = {}\natoll-base.workspace = true";
        assert!(findings("replica", deps).is_empty());
        assert!(findings("server", "[dependencies]\natoll-sim = {}").is_empty());
    }

    #[test]
    fn upward_and_sideways_edges_are_found() {
        for deps in [
            "[dependencies]\natoll-node.workspace = true",
            "[dev-dependencies]\natoll-sim.workspace = true",
            "[dependencies]\natoll-storage = {}",
            "[target.'cfg(unix)'.dependencies]\natoll-wire = {}",
            "[dependencies]\nx = { package = \"atoll-wire\" }",
        ] {
            assert_eq!(findings("raft", deps).len(), 1, "{deps}");
        }
    }

    #[test]
    fn a_runtime_in_a_pure_crate_is_found() {
        assert_eq!(findings("state-machine", "[dependencies]\ntokio = \"1\"").len(), 1);
        assert_eq!(findings("wire", "[build-dependencies]\ntonic-build = \"1\"").len(), 1);
        assert!(findings("transport", "[dependencies]\ntokio = \"1\"").is_empty());
    }

    #[test]
    fn a_crate_without_layer_or_lints_is_found() {
        assert_eq!(findings("attic", "").len(), 1);
        let mut found = Vec::new();
        check(&Tree::of(&[("crates/base/Cargo.toml", "")]), &mut found);
        assert_eq!(found.len(), 1);
    }
}
