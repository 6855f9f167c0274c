//! The settings of a restored keyspace that replaces another one.

use atoll_backup_files::manifest::{Manifest, SavedKeyspace};
use atoll_cluster::Catalog;
use atoll_cluster::plan::Settings;

use crate::Protocol;

/// The manifest with the settings of the keyspaces that it replaces, where these differ from the
/// defaults.
pub(super) fn with_those_of_replaced(manifest: &Manifest, catalog: &Catalog) -> Manifest {
    let mut manifest = manifest.clone();
    for saved in &mut manifest.keyspaces {
        let is_leaderless = saved.protocol == Protocol::Leaderless.name();
        let settings = Settings::passed_on(catalog, &saved.name, is_leaderless);
        overwrite(saved, settings);
    }
    manifest
}

fn overwrite(saved: &mut SavedKeyspace, settings: Settings) {
    let Settings {
        protocol,
        replicas,
        min_in_sync,
        lease_reads,
        history_revisions,
        // `regions::policy` chooses among all policies that restrict the data.
        regions: _,
        // The rename passes these on.
        splits: _,
        quota: _,
        last_writer_wins: _,
    } = settings;
    if let Some(protocol) = protocol {
        protocol.name().clone_into(&mut saved.protocol);
    }
    // A raft keyspace has no minimum to pass on. With fewer replicas, the saved one should still
    // let a replica fail, but never at the price of writes on one disk.
    if let Some(fewer) = replicas.filter(|it| *it < saved.replicas) {
        saved.min_in_sync = saved.min_in_sync.min(Some(fewer.saturating_sub(1).max(2)));
    }
    saved.replicas = replicas.unwrap_or(saved.replicas);
    saved.min_in_sync = min_in_sync.or(saved.min_in_sync);
    saved.lease_reads = lease_reads.unwrap_or(saved.lease_reads);
    saved.history_revisions = history_revisions.unwrap_or(saved.history_revisions);
}
