//! Which keyspaces a new backup saves, and why it lacks the others.

use std::collections::BTreeSet;

use atoll_backup_files::error::BackupError;
use atoll_backup_files::manifest::Manifest;
use atoll_cluster::catalog::partitions::Partitions;
use atoll_cluster::{Catalog, RequestBody};
use futures_util::future::{join_all, try_join_all};

use super::transfer::{Backup, Missing};
use crate::kv::cut::send;
use crate::kv::keyspace::is_internal;
use crate::{Client, Code, Copies, Failure, Keys};

impl Backup {
    /// Leaves this keyspace out of a new backup, also if [`Self::select`] names it.
    pub fn exclude(mut self, keyspace: &str) -> Self {
        self.excluded.insert(keyspace.to_owned());
        self
    }

    /// For schedules: leaves out these keyspaces and those that are unavailable, with a warning.
    #[doc(hidden)]
    pub fn allow_missing(mut self, known: Missing) -> Self {
        self.missing = Some(known);
        self
    }

    /// Whether the user wants this keyspace in a new backup.
    pub(super) fn wants(&self, keyspace: &str) -> bool {
        let is_selected =
            self.selection.is_empty() || self.selection.iter().any(|(name, _)| name == keyspace);
        is_selected && !self.excluded.contains(keyspace) && !is_internal(keyspace)
    }

    /// Whether the next attempt saves this keyspace.
    pub(super) fn saves(&self, keyspace: &str) -> bool {
        self.wants(keyspace) && !self.missing.as_ref().is_some_and(|it| it.contains_key(keyspace))
    }
}

impl Client {
    /// Those of these keyspaces that a backup could not read now. Takes a timeout if there is one.
    #[doc(hidden)]
    pub async fn unavailable_keyspaces(&self, names: &[String]) -> Missing {
        let outcomes = join_all(names.iter().map(|name| probe(self, name))).await;
        let failures = names.iter().zip(outcomes).filter_map(|(name, it)| Some((name, it.err()?)));
        let outages = failures.filter(|(_, failure)| may_be_outage(failure));
        outages
            .map(|(name, it)| (name.clone(), format!("it is unavailable: {}", it.message)))
            .collect()
    }
}

/// Asks each shard what a backup asks first. A strict shard also fails to respond while it has part
/// of a transaction whose outcome is in an unavailable shard.
async fn probe(client: &Client, name: &str) -> Result<(), Failure> {
    let catalog = client.catalog();
    let Some(found) = catalog.keyspace(name) else { return Ok(()) };
    if found.record.protocol.is_hashed() {
        let keyspace = client.keyspace(name).copies(Copies::Quorum);
        return keyspace.last_writer_wins().scan(Keys::all()).limit(1).next_page().await.map(drop);
    }
    let hidden = catalog.partitioned().visible_in(found.record.id).map(Partitions::keyspace_name);
    let names: BTreeSet<_> = hidden.chain([name.to_owned()]).collect();
    let deadline = client.default_deadline();
    let reads = client.shards_of(&names, deadline).await?.into_iter().map(|(_, shard)| {
        send(client.inner(), shard.shard, RequestBody::Revision { range: shard.range() }, deadline)
    });
    try_join_all(reads).await.map(drop)
}

/// False for the failures of a keyspace that serves, or that is gone.
pub(super) fn may_be_outage(failure: &Failure) -> bool {
    !matches!(
        failure.code,
        Code::NotFound
            | Code::StaleEpoch
            | Code::Compacted
            | Code::PermissionDenied
            | Code::Unauthenticated
    )
}

/// Checks the selection against the catalog, and adds to what is missing if that is allowed.
pub(super) fn check_selection(transfer: &mut Backup, catalog: &Catalog) -> Result<(), BackupError> {
    let exists = |name: &str| catalog.keyspace(name).is_some() && !is_internal(name);
    for (name, new_name) in &transfer.selection {
        if name != new_name {
            return Err(refused("only a restore can rename a keyspace"));
        }
        if exists(name) || transfer.excluded.contains(name) {
            continue;
        }
        let Some(missing) = &mut transfer.missing else {
            return Err(refused(&format!("there is no keyspace {} to save", name.escape_debug())));
        };
        missing.insert(name.clone(), "it does not exist".to_owned());
    }
    if catalog.keyspaces().any(|it| transfer.saves(&it.name)) {
        return Ok(());
    }
    let reasons = transfer.missing.iter().flatten().map(|(name, why)| format!("; {name}: {why}"));
    Err(refused(&format!("no keyspace is left to save{}", reasons.collect::<String>())))
}

/// Writes into a new manifest which keyspaces it lacks. It must have those that it saves.
pub(super) fn record_left_out(transfer: &Backup, catalog: &Catalog, manifest: &mut Manifest) {
    let mut missing = transfer.missing.clone().unwrap_or_default();
    let saved: BTreeSet<_> = manifest.keyspaces.iter().map(|it| (&it.name, it.id)).collect();
    for record in catalog.keyspaces().filter(|it| !is_internal(&it.name)) {
        if !transfer.wants(&record.name) {
            manifest.excluded.push(record.name.clone());
        } else if !saved.contains(&(&record.name, record.id.0)) {
            let why = || "it was created or replaced during the backup".to_owned();
            missing.entry(record.name.clone()).or_insert_with(why);
        }
    }
    let warnings = missing.iter().map(|(name, why)| format!("keyspace {name} is left out: {why}"));
    manifest.warnings.extend(warnings);
    manifest.missing = missing.into_keys().collect();
}

/// Whether an interrupted backup was begun for the keyspaces that are wanted now.
pub(super) fn is_same(transfer: &Backup, manifest: &Manifest) -> bool {
    manifest.keyspaces.iter().all(|it| transfer.wants(&it.name))
        && !manifest.excluded.iter().any(|name| transfer.wants(name))
}

fn refused(why: &str) -> BackupError {
    BackupError::Refused(format!("backup refused: {why}"))
}
