//! The tests of `cargo x check`. The long tests reuse their build.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::cargo::{SERVER_BUILD, TEST_BUILD, cargo, require};
use crate::nextest::{self, Profile};
use crate::test_folder::require_in_memory;
use crate::tree::Tree;

/// Tests with real processes that together use each API and each replication protocol. None of
/// them needs a program other than `tar`. `cargo x ci` runs the other ones.
pub(crate) const PROCESS_TESTS: &[&str] = &[
    "auth::library::user_is_held_to_its_permissions",
    "backup::restore_over_existing_data_needs_replace_and_intact_files",
    "cache::hits_invalidations_and_refusals",
    "cli::values_round_trip_in_every_encoding",
    "console::api::edit_keeps_lease_and_refuses_bad_input",
    "coordination::leases_are_granted_kept_shown_listed_and_revoked",
    "coordination::locks_are_idempotent_fair_and_their_holders_alone",
    "dev::cluster_keeps_its_data_on_the_same_and_on_other_ports",
    "etcd::api::all_nodes_serve_the_same_store",
    "etcd::api::watches_share_a_stream",
    "etcd::json::json_watch_takes_requests_while_it_responds",
    "expiry::expiry_time_survives_a_restart_with_each_protocol",
    "faults::any_one_node_may_be_killed",
    "grpc_fields::revisions_are_given_per_shard",
    "guide::example_of_the_guide_runs_twice",
    "jetstream::consumers::pull_requests_wait_expire_and_get_redeliveries",
    "jetstream::streams::bucket_keeps_history_and_lists_the_last_value_of_each_key",
    "mapreduce::lab1_word_count_indexer_and_early_exit",
    "languages::json::keys_leases_and_locks_take_text",
    "leaderless::commands_work_or_are_refused_with_the_reason",
    "primary_backup::watch_and_lock_survive_split_and_failover",
    "streams::killed_worker_loses_its_message_to_another_one",
    "subjects::nats_clients_of_different_nodes_talk_with_each_other",
    "tls::certificates_identify_users_and_nodes",
    "transactions::keys_messages_and_a_guard_commit_over_shards",
    "upgrade::format_4::data_opens_and_upgrades",
];

pub(crate) fn build(root: &Path) -> Result<()> {
    let targets = targets(&Tree::load(root)?);
    require(&mut cargo_test(root, &format!("--no-run --test processes {targets}")))
}

/// Nextest reports the time of each test, but README's command must work without it.
pub(crate) fn run(root: &Path) -> Result<()> {
    if nextest::is_installed(root) {
        return run_matching(root, "all()");
    }
    let targets = targets(&Tree::load(root)?);
    require(&mut cargo_test(root, &format!("--no-fail-fast {targets}")))
}

/// Runs the unit and integration tests that nextest's `filterset` selects.
pub(crate) fn run_matching(root: &Path, filterset: &str) -> Result<()> {
    let targets = format!("--no-tests=warn {}", targets(&Tree::load(root)?));
    nextest::run(root, Profile::Quick, &targets, filterset)
}

/// These tests mostly wait, so four run at once even on two cores.
pub(crate) fn run_process_tests(root: &Path) -> Result<()> {
    let mut tests =
        cargo_test(root, "--test processes -- --format=pretty --test-threads=4 --exact");
    require_in_memory(tests.args(PROCESS_TESTS))
}

/// Nextest's filterset of the quick tests with real processes.
pub(crate) fn process_filterset() -> String {
    let tests: Vec<String> = PROCESS_TESTS.iter().map(|name| format!("test(={name})")).collect();
    tests.join(" | ")
}

pub(crate) fn run_doc_tests(root: &Path) -> Result<()> {
    require(&mut cargo_test(root, "--doc"))
}

/// `cargo x test`: builds and runs the quick tests of one crate. The arguments after its name go to
/// the test binaries.
pub(crate) fn run_crate(root: &Path, arguments: &[String]) -> Result<()> {
    let (name, filters) = arguments.split_first().context("name a crate, such as `node`")?;
    let name = name.trim_start_matches("atoll-");
    let (tree, folder) = (Tree::load(root)?, format!("crates/{name}/"));
    ensure!(tree.exists(&format!("{folder}src/lib.rs")), "there is no library in {folder}");
    let targets = format!("--lib{}", integration_targets(&tree, &folder));
    let line = format!("test {SERVER_BUILD} --package atoll-{name} --no-fail-fast {targets} --");
    require(cargo(root, &line).arg("--format=terse").args(filters))
}

/// `cargo test` on the build that all tests share.
pub(crate) fn cargo_test(root: &Path, arguments: &str) -> Command {
    cargo(root, &format!("test --quiet {TEST_BUILD} {arguments}"))
}

/// Cargo's flags for all test binaries except `processes` and `sim`, which take long.
fn targets(tree: &Tree) -> String {
    format!("--lib --bins{}", integration_targets(tree, "crates/"))
}

/// The same for only the integration tests, of the crates whose paths begin with `prefix`.
fn integration_targets(tree: &Tree, prefix: &str) -> String {
    let paths = tree.files().map(|(path, _)| path).filter(|path| path.starts_with(prefix));
    let names =
        paths.filter_map(
            |path| match path.strip_suffix(".rs")?.split('/').collect::<Vec<_>>()[..] {
                ["crates", _, "tests", name] | ["crates", _, "tests", name, "main"] => Some(name),
                _ => None,
            },
        );
    let quick = names.filter(|name| !["processes", "sim"].contains(name));
    quick.map(|name| format!(" --test {name}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_test_binary_is_run() {
        let paths = [
            "crates/api/tests/new.rs",
            "crates/node/tests/node/main.rs",
            "crates/node/tests/node/split.rs",
            "crates/server/tests/processes/main.rs",
        ];
        let tree = Tree::of(&paths.map(|path| (path, "")));
        assert_eq!(targets(&tree), "--lib --bins --test new --test node");
    }
}
