//! Users and roles in a backup. The key that signs tokens is never saved.

use std::collections::BTreeMap;
use std::path::Path;

use atoll_client::{Auth, KeyValue, LoadData, Revision};
use atoll_cluster::auth::PREFIX;

use super::blocks::BlockWriter;
use super::manifest::DataFile;
use super::transfer::Transfer;
use crate::exit::Problem;
use crate::output::note;

pub(super) const FILE: &str = "users";

/// When a restore adds users and roles.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Users {
    /// Only if the cluster never had any: otherwise the missing ones may have been deleted.
    IntoNewCluster,
    Always,
}

pub(super) fn save(folder: &Path, auth: &Auth) -> Result<DataFile, Problem> {
    let records = auth.export().into_iter();
    let pairs = records.map(|(key, value)| KeyValue { key, value, ..KeyValue::default() });
    let mut writer = BlockWriter::create(folder.join(FILE))?;
    writer.write(&LoadData::Pairs(pairs.collect()))?;
    Ok(DataFile { name: FILE.to_owned(), summary: writer.finish()? })
}

/// Names the saved users and roles that the cluster lacks, and adds them if `users` allows it.
pub(super) async fn restore(
    transfer: &Transfer,
    file: &DataFile,
    users: Users,
) -> Result<(), Problem> {
    let auth = transfer.client.auth().await?;
    let existing: BTreeMap<_, _> = auth.export().into_iter().collect();
    let (mut blocks, mut missing) = (file.open(&transfer.folder)?, Vec::new());
    while let Some(LoadData::Pairs(pairs)) = blocks.next_block()? {
        let new = pairs.into_iter().filter(|pair| !existing.contains_key(&pair.key));
        missing.extend(new.map(|pair| (pair.key, pair.value)));
    }
    let (added, outcome) = if users == Users::Always || auth.revision == Revision::ZERO {
        (transfer.client.import_users(&missing).await?, "added")
    } else {
        (0, "left out; it may have been deleted, and --only-users adds it")
    };
    for (key, _) in &missing {
        let name = String::from_utf8_lossy(key).trim_start_matches(PREFIX).replacen('/', " ", 1);
        note!("{}: {outcome}", name.escape_debug());
    }
    if file.summary.keys > 0 {
        note!("users and roles: {added} of {} added", file.summary.keys);
    }
    Ok(())
}
