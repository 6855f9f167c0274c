//! Users and roles in a backup. The key that signs tokens is never saved.

use std::collections::BTreeMap;

use atoll_api::TxnOp;
use atoll_backup_files::blocks::BlockWriter;
use atoll_backup_files::error::BackupError;
use atoll_backup_files::folder::Folder;
use atoll_backup_files::manifest::DataFile;
use atoll_backup_files::names::USERS;
use atoll_cluster::Catalog;
use atoll_cluster::auth::PREFIX;
use atoll_cluster::plan::Change;

use super::transfer::{Backup, blocking};
use crate::{Auth, AuthChange, Bytes, Failure, KeyValue, LoadData, Revision};

/// When a restore adds users and roles.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Users {
    /// Only if the cluster never had any: otherwise the missing ones may have been deleted.
    IntoNewCluster,
    /// Also brings back the users and roles that were deleted.
    Always,
}

/// Writes the file of users and roles.
pub fn save(folder: &Folder, auth: &Auth) -> Result<DataFile, BackupError> {
    let records = auth.export().into_iter();
    let pairs = records.map(|(key, value)| KeyValue { key, value, ..KeyValue::default() });
    let mut writer = BlockWriter::create(folder, USERS)?;
    writer.write(&LoadData::Pairs(pairs.collect()))?;
    Ok(DataFile::new(USERS.to_owned(), writer.finish()?))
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
        let (mut blocks, mut records) = (blocking(|| file.open(&transfer.folder))?, Vec::new());
        while let Some(LoadData::Pairs(pairs)) = blocking(|| blocks.next_block())? {
            let new = pairs.into_iter().filter(|pair| !existing.contains_key(&pair.key));
            records.extend(new.map(|pair| (pair.key, pair.value)));
        }
        let are_wanted = users == Users::Always || auth.revision == Revision::ZERO;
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
        import.plan_within(catalog.auth(), usize::MAX).ok().map(|(txn, _)| txn.into())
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
        if self.saved > 0 {
            transfer.note(format!("users and roles: {added} of {} added", self.saved));
        }
        Ok(())
    }
}
