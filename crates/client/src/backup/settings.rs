//! The settings of a restored keyspace that replaces another one.

use atoll_cluster::Catalog;
use atoll_cluster::plan::Settings;

use super::files::manifest::{Manifest, SavedKeyspace};
use crate::Protocol;

/// The manifest with the settings of the keyspaces that it replaces, where these differ from the
/// defaults.
pub(super) fn with_those_of_replaced(manifest: &Manifest, catalog: &Catalog) -> Manifest {
    let mut manifest = manifest.clone();
    for saved in &mut manifest.keyspaces {
        // The data of a leaderless keyspace fits no strict one, and the reverse.
        let is_leaderless = saved.protocol == Protocol::Leaderless.name();
        let replaced = catalog.keyspace(&saved.name);
        if replaced.is_some_and(|it| it.record.protocol.is_hashed() == is_leaderless) {
            overwrite(saved, Settings::of(catalog, &saved.name));
        }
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
    } = settings;
    if let Some(protocol) = protocol {
        protocol.name().clone_into(&mut saved.protocol);
    }
    saved.replicas = replicas.unwrap_or(saved.replicas);
    saved.min_in_sync = min_in_sync.or(saved.min_in_sync);
    saved.lease_reads = lease_reads.unwrap_or(saved.lease_reads);
    saved.history_revisions = history_revisions.unwrap_or(saved.history_revisions);
}
