//! Users and roles in a backup. The key that signs tokens is never saved.

use std::collections::BTreeMap;

use atoll_api::TxnOp;
use atoll_backup_files::blocks::BlockWriter;
use atoll_backup_files::error::BackupError;
use atoll_backup_files::folder::Folder;
use atoll_backup_files::manifest::{DataFile, Manifest};
use atoll_backup_files::names::USERS;
use atoll_client_connection::link::Connector as _;
use atoll_cluster::Catalog;
use atoll_cluster::auth::PREFIX;
use atoll_cluster::plan::Change;

use super::transfer::{Backup, blocking};
use crate::kv::keyspace::is_internal;
use crate::{
    Auth, AuthChange, AuthMode, Bytes, Failure, KeyValue, LoadData, ROOT, Revision, password,
};

/// When a restore adds users and roles.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Users {
    /// Only if the cluster never had any: otherwise the missing ones may have been deleted.
    IntoNewCluster,
    /// Also brings back the users and roles that were deleted.
    Always,
}

/// Writes the file of users and roles, and adds it to the manifest.
pub fn save(folder: &Folder, auth: &Auth, manifest: &mut Manifest) -> Result<(), BackupError> {
    let records = auth.export().into_iter();
    let pairs = records.map(|(key, value)| KeyValue { key, value, ..KeyValue::default() });
    let mut writer = BlockWriter::create(folder, USERS)?;
    writer.write(&LoadData::Pairs(pairs.collect()))?;
    manifest.users = Some(DataFile::new(USERS.to_owned(), writer.finish()?));
    manifest.enforces_users = Some(auth.mode == AuthMode::On);
    Ok(())
}

impl Backup {
    /// Restores into a cluster that doesn't enforce users, although the backup's cluster did. Every
    /// client can then read the data.
    pub fn without_auth(mut self) -> Self {
        self.ignores_auth = true;
        self
    }

    /// Whether this client would have the role `root` among these users.
    fn is_root_among(&self, auth: &Auth) -> bool {
        let inner = self.client.inner();
        let credentials = inner.links.credentials();
        let user = match (credentials.login(), inner.network.certified_name()) {
            _ if credentials.is_node() => return true,
            (Some((name, given)), _) => {
                auth.users.get(name).filter(|it| blocking(|| password::verify(given, &it.password)))
            }
            (None, name) => name.and_then(|name| auth.users.get(&name)),
        };
        user.is_some_and(|it| it.roles.contains(ROOT))
    }
}

/// Makes sure that data which needed a login needs one in this cluster too. This comes before the
/// data, because without users anybody can read the keyspaces that a restore is filling.
pub(super) async fn enforce(
    transfer: &Backup,
    manifest: &Manifest,
    users: Users,
) -> Result<(), BackupError> {
    let (client, Some(file)) = (&transfer.client, &manifest.users) else { return Ok(()) };
    let mut auth = Auth::clone(&*client.auth().await?);
    if transfer.ignores_auth || auth.mode == AuthMode::On {
        return Ok(());
    }
    let records = read(transfer, file)?;
    let saved = Auth::of_records(&records);
    // For an older backup the safe guess is that the user root had a purpose.
    if !manifest.enforces_users.unwrap_or(saved.users.contains_key(ROOT)) {
        return Ok(());
    }
    // Other data of this cluster has clients, which a login would shut out.
    let is_restored = |name: &str| manifest.keyspaces.iter().any(|it| it.name == name);
    let has_others = client
        .catalog()
        .keyspaces()
        .any(|it| !is_internal(&it.name) && it.name != "default" && !is_restored(&it.name));
    let may_enable =
        transfer.selection.is_empty() && !has_others && are_wanted(transfer, users, &auth);
    auth.users = saved.users.into_iter().chain(auth.users).collect();
    let remedy = match may_enable {
        true if transfer.is_root_among(&auth) => {
            client.import_users(&records).await?;
            client.set_auth_mode(AuthMode::On).await?;
            transfer
                .note(format!("users and roles: {} added, and users are enabled", records.len()));
            return Ok(());
        }
        true if auth.users.get(ROOT).is_some_and(|it| !it.password.hash.expose().is_empty()) => {
            "give the login of the backup's root (--user root), so that the restore can enable them"
        }
        _ => "run atoll auth enable first; --users then adds those of the backup",
    };
    Err(BackupError::Refused(format!(
        "restore refused: the backup's cluster enforced users, and this one does not: {remedy}. \
         --without-auth opens the data to every client"
    )))
}

fn are_wanted(transfer: &Backup, users: Users, auth: &Auth) -> bool {
    users == Users::Always || auth.revision == Revision::ZERO && transfer.selection.is_empty()
}

fn read(transfer: &Backup, file: &DataFile) -> Result<Vec<(Bytes, Bytes)>, BackupError> {
    let (mut blocks, mut records) = (blocking(|| file.open(&transfer.folder))?, Vec::new());
    while let Some(LoadData::Pairs(pairs)) = blocking(|| blocks.next_block())? {
        records.extend(pairs.into_iter().map(|pair| (pair.key, pair.value)));
    }
    Ok(records)
}

/// The saved users and roles that the cluster lacks.
pub(super) struct MissingUsers {
    records: Vec<(Bytes, Bytes)>,
    saved: u64,
    are_wanted: bool,
}

impl MissingUsers {
    pub(super) async fn find(
        transfer: &Backup,
        file: &DataFile,
        users: Users,
    ) -> Result<Self, BackupError> {
        let auth = transfer.client.auth().await?;
        let existing: BTreeMap<_, _> = auth.export().into_iter().collect();
        let mut records = read(transfer, file)?;
        records.retain(|(key, _)| !existing.contains_key(key));
        let are_wanted = are_wanted(transfer, users, &auth);
        Ok(Self { records, saved: file.summary.keys, are_wanted })
    }

    /// Adds as many as fit into one transaction. Records that the cluster refuses must not keep
    /// the data from being restored, so their error is left to [`Self::add`].
    pub(super) fn plan(&self, catalog: &Catalog) -> Option<TxnOp> {
        let records =
            (self.are_wanted && !self.records.is_empty()).then(|| self.records.clone())?;
        let import = AuthChange::Import { records };
        // This checks the cluster's format.
        Change::Users(import.clone()).plan(catalog).ok()?;
        import.plan_within(catalog.auth(), usize::MAX).ok().map(|(txn, _)| txn)
    }

    /// Adds the users and roles that are still missing, if they are wanted. A note names them.
    pub(super) async fn add(self, transfer: &Backup) -> Result<(), Failure> {
        let (added, outcome) = if self.are_wanted {
            let existing: BTreeMap<_, _> =
                transfer.client.export_users().await?.into_iter().collect();
            let rest = self.records.iter().filter(|(key, _)| !existing.contains_key(key)).cloned();
            transfer.client.import_users(&rest.collect::<Vec<_>>()).await?;
            (self.records.len(), "added")
        } else {
            (0, "left out; it may have been deleted, and --only-users adds it")
        };
        for (key, _) in &self.records {
            let name =
                String::from_utf8_lossy(key).trim_start_matches(PREFIX).replacen('/', " ", 1);
            transfer.note(format!("{}: {outcome}", name.escape_debug()));
        }
        if !self.records.is_empty() {
            transfer.note(format!("users and roles: {added} of {} added", self.saved));
        }
        Ok(())
    }
}
