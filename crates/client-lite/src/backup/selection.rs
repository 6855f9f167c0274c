//! Restores some keyspaces of a backup, under their own names or under new names.

use std::collections::BTreeMap;

use atoll_backup_files::error::BackupError;
use atoll_backup_files::manifest::{Manifest, SavedKeyspace};
use atoll_base::checksum::crc32c;
use atoll_cluster::plan::{can_split, validate_name};

use super::transfer::Backup;
use crate::Protocol;
use crate::kv::keyspace::is_internal;

impl Backup {
    /// Saves or restores this keyspace, and leaves out those that no such call names. A restore
    /// then adds users and roles only with [`Users::Always`](super::Users::Always).
    pub fn select(self, keyspace: &str) -> Self {
        self.select_as(keyspace, keyspace)
    }

    /// As [`Self::select`], and restores the keyspace under a new name. Its streams then get no
    /// subjects, because they would store the messages that are published for the original.
    pub fn select_as(mut self, keyspace: &str, name: &str) -> Self {
        self.selection.push((keyspace.to_owned(), name.to_owned()));
        self.selection.sort();
        self.selection.dedup();
        self
    }

    /// Restores the rest of a backup that lacks keyspaces which it should have.
    pub fn allow_incomplete(mut self) -> Self {
        self.allows_incomplete = true;
        self
    }

    /// The name in the backup of a keyspace that is restored under another name.
    pub(super) fn original_of(&self, name: &str) -> Option<&str> {
        self.selection
            .iter()
            .find(|(from, to)| to == name && from != to)
            .map(|(from, _)| from.as_str())
    }

    /// A part of the names of the hidden keyspaces, so that only the same selection continues an
    /// interrupted restore.
    pub(super) fn selection_id(&self) -> String {
        let pairs: Vec<_> =
            self.selection.iter().map(|(from, to)| format!("{from} {to}")).collect();
        let id = crc32c(pairs.join(" ").as_bytes());
        if self.selection.is_empty() { String::new() } else { format!("{id:08x}.") }
    }
}

/// Reduces the manifest to the selected keyspaces, with their new names.
pub(super) fn apply(transfer: &Backup, manifest: &mut Manifest) -> Result<(), BackupError> {
    if !transfer.excluded.is_empty() {
        return Err(refused("only a new backup can exclude keyspaces; select the others"));
    }
    if transfer.selection.is_empty() {
        return Ok(());
    }
    let mut selected = BTreeMap::new();
    for (from, to) in &transfer.selection {
        let Some(saved) = manifest.keyspaces.iter().find(|saved| saved.name == *from) else {
            let names: Vec<_> = manifest.keyspaces.iter().map(|it| it.name.as_str()).collect();
            let (from, names) = (from.escape_debug(), names.join(", "));
            return Err(refused(&format!("the backup has no keyspace {from}; it has {names}")));
        };
        let saved = if from == to { saved.clone() } else { rename(transfer, saved, to)? };
        if selected.insert(to, saved).is_some() {
            return Err(refused(&format!("two keyspaces would be named {to}")));
        }
    }
    manifest.excluded.clear();
    manifest.keyspaces = selected.into_values().collect();
    Ok(())
}

fn rename(
    transfer: &Backup,
    saved: &SavedKeyspace,
    name: &str,
) -> Result<SavedKeyspace, BackupError> {
    validate_name(name).map_err(|failure| refused(&failure.message))?;
    if is_internal(name) {
        return Err(refused(&format!("the name {name} is reserved for Atoll's own keyspaces")));
    }
    let (from, is_strict) = (&saved.name, saved.protocol != Protocol::Leaderless.name());
    if name == "default" && !is_strict {
        return Err(refused(&format!("{from} is leaderless, and default must be strict")));
    }
    let stays_whole = |name| !can_split(name, Protocol::Raft);
    if stays_whole(name) && (!is_strict || saved.shards > 1) {
        let has = format!("{from} has protocol {} and {} shards", saved.protocol, saved.shards);
        return Err(refused(&format!("{name} must be strict and have one shard, but {has}")));
    }
    if !saved.subjects.is_empty() {
        let remedy = "atoll stream set-subjects adds them";
        transfer.note(format!("{name}: its streams are restored without subjects; {remedy}"));
    }
    // Only its name kept the original from splitting, and etcd's API needs one shard.
    let auto_split = saved.auto_split && !stays_whole(from);
    Ok(SavedKeyspace { name: name.to_owned(), auto_split, subjects: Vec::new(), ..saved.clone() })
}

fn refused(why: &str) -> BackupError {
    BackupError::Refused(format!("restore refused: {why}"))
}
