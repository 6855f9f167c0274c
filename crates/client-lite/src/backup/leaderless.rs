//! Leaderless keyspaces have no revisions, so they are copied key by key from a quorum, and not at
//! one moment. Each has three files of pairs: values, counters, and elements of sets.

use std::time::SystemTime;

use atoll_api::{Expiry, Replaces};
use atoll_backup_files::blocks::{BlockWriter, SavedPair, damaged, from_millis, millis};
use atoll_backup_files::error::BackupError;
use atoll_backup_files::manifest::DataFile;
use atoll_backup_files::names::{COUNTERS, SETS, VALUES};
use atoll_base::Timestamp;
use atoll_cluster::{LeaderlessOp, LeaderlessResult};

use super::transfer::{Backup, blocking, concurrently};
use crate::{Bytes, Code, Copies, Failure, KeyValue, Keys, Keyspace, Write};

/// File name prefixes.
pub(super) const FILES: [&str; 3] = [VALUES, COUNTERS, SETS];
const REQUESTS_AT_ONCE: usize = 128;
/// Per shard.
const PAGE_BYTES: u64 = 64 << 10;
/// A block of values ends with the key that brings it to this size.
const BLOCK_BYTES: u64 = 16 << 20;

/// Fills one file. Values resume at `keys`; counters and sets are unordered and start over.
pub(super) async fn save(
    transfer: &Backup,
    keyspace: &str,
    file: &str,
    (mut writer, keys): (BlockWriter, Keys),
) -> Result<BlockWriter, BackupError> {
    let keyspace = transfer.client.keyspace(keyspace).copies(Copies::Quorum);
    if !file.starts_with(VALUES) && !writer.is_empty() {
        writer = BlockWriter::create(&transfer.folder, file)?;
    }
    let mut write = |pairs| blocking(|| writer.write_pairs(pairs));
    if file.starts_with(COUNTERS) {
        let mut counters = keyspace.counters(Keys::all());
        while let Some(page) = counters.next_page().await? {
            let pairs =
                page.into_iter().map(|(key, sum)| pair(key, sum.to_string(), None)).collect();
            transfer.advance(write(pairs)?).await;
        }
    } else if file.starts_with(SETS) {
        let mut sets = keyspace.sets(Keys::all());
        while let Some(page) = sets.next_page().await? {
            let pairs = page.into_iter().map(|(key, element)| pair(key, element, None)).collect();
            transfer.advance(write(pairs)?).await;
        }
    } else {
        // The scan only finds the keys, and limits the size of a page.
        let mut scan = keyspace.clone().last_writer_wins().scan(keys).page_bytes(PAGE_BYTES);
        while let Some(page) = scan.next_page().await? {
            let reads = page.kvs.into_iter().map(|kv| all_values(keyspace.clone(), kv.key));
            let reads = reads.collect();
            let values = concurrently(REQUESTS_AT_ONCE, reads).await?;
            // A page counts only one value of each key. All of a key's values stay in one block.
            let (mut block, mut bytes) = (Vec::new(), 0);
            for versions in values {
                if bytes >= BLOCK_BYTES {
                    transfer.advance(write(std::mem::take(&mut block))?).await;
                    bytes = 0;
                }
                bytes += versions.iter().map(|(it, _)| it.cost()).sum::<u64>();
                block.extend(versions);
            }
            transfer.advance(write(block)?).await;
        }
    }
    Ok(writer)
}

/// Reads all concurrent values of a key. The latest comes last.
async fn all_values(keyspace: Keyspace, key: Bytes) -> Result<Vec<SavedPair>, BackupError> {
    let read = keyspace.execute(LeaderlessOp::ExpiringVersions { key: key.clone() }).await?;
    let versions = match read.result {
        LeaderlessResult::ExpiringVersions(versions) => versions,
        LeaderlessResult::Versions(versions) => versions.into_iter().map(|it| (it, None)).collect(),
        other => return Err(BackupError::Local(format!("unexpected result of a read: {other:?}"))),
    };
    Ok(versions.into_iter().rev().map(|(it, time)| pair(key.clone(), it.value, time)).collect())
}

/// A value, a counter or an element as it is saved.
pub fn pair(key: Bytes, value: impl Into<Bytes>, time: Option<Timestamp>) -> SavedPair {
    let pair = KeyValue { key, value: value.into(), ..KeyValue::default() };
    (pair, time.map(|time| from_millis(time.0)))
}

/// Writes the values of one key in order, each beside the others.
async fn put_versions(keyspace: Keyspace, versions: Vec<SavedPair>) -> Result<(), BackupError> {
    // The first put replaces its own copy if it is retried.
    let mut first = Some(Replaces::All);
    for (KeyValue { key, value, .. }, time) in versions {
        let replaces = first.take().unwrap_or(Replaces::These(Vec::new()));
        let put = vec![Write::Put { key, value, replaces }];
        let op = match time.map(millis) {
            Some(ms) => LeaderlessOp::ExpiringWrite(put, Expiry::At(Timestamp(ms))),
            None => LeaderlessOp::Write(put),
        };
        keyspace.execute(op).await?;
    }
    Ok(())
}

/// Returns the number of values that had expired.
async fn put_values(keyspace: &Keyspace, mut pairs: Vec<SavedPair>) -> Result<u64, BackupError> {
    let now = SystemTime::now();
    let expired = pairs.extract_if(.., |(_, time)| time.is_some_and(|time| time <= now)).count();
    let (mut plain, mut others) = (Vec::new(), Vec::new());
    for versions in pairs.chunk_by(|a, b| a.0.key == b.0.key) {
        match versions {
            [(only, None)] => plain.push(Write::put(only.key.clone(), only.value.clone())),
            _ => others.push(put_versions(keyspace.clone(), versions.to_vec())),
        }
    }
    keyspace.write_all(plain).await?;
    concurrently(REQUESTS_AT_ONCE, others).await?;
    Ok(expired as u64)
}

/// Writes one of the files to a new keyspace. Returns the number of values that had expired.
pub(super) async fn restore(
    transfer: &Backup,
    keyspace: &Keyspace,
    file: &DataFile,
) -> Result<u64, BackupError> {
    let keyspace = keyspace.clone().copies(Copies::Quorum);
    let (mut blocks, mut total) = (blocking(|| file.open(&transfer.folder))?, 0_u128);
    let mut expired = 0;
    while let Some(mut pairs) = blocking(|| blocks.next_pairs())? {
        if file.name.starts_with(VALUES) {
            expired += put_values(&keyspace, std::mem::take(&mut pairs)).await?;
        }
        let mut writes = Vec::new();
        for (KeyValue { key, value, .. }, _) in pairs {
            if file.name.starts_with(COUNTERS) {
                let amount = String::from_utf8_lossy(&value).parse::<i128>();
                let amount = amount.map_err(|e| damaged(&transfer.folder.join(&file.name), e))?;
                total = total.wrapping_add(amount.unsigned_abs());
                writes.push(Write::Add { key, amount });
            } else {
                writes.push(Write::Insert { key, element: value });
            }
        }
        keyspace.write_all(writes).await?;
        transfer.advance(blocks.block_bytes()).await;
    }
    if file.name.starts_with(COUNTERS) {
        check_counters(&keyspace, total).await?;
    }
    Ok(expired)
}

/// Additions are not idempotent: a second restore at the same time would double them.
async fn check_counters(keyspace: &Keyspace, expected: u128) -> Result<(), BackupError> {
    let (mut counters, mut found) = (keyspace.counters(Keys::all()), 0_u128);
    while let Some(page) = counters.next_page().await? {
        found = page.iter().fold(found, |total, (_, sum)| total.wrapping_add(sum.unsigned_abs()));
    }
    if found == expected {
        return Ok(());
    }
    let text = format!("counters of {} total {found}, the backup's {expected}", keyspace.name());
    Err(Failure::new(Code::PreconditionFailed, text).into())
}

pub(super) async fn has_data(keyspace: Keyspace) -> Result<bool, Failure> {
    let keyspace = keyspace.copies(Copies::Quorum);
    let (mut counters, mut sets) = (keyspace.counters(Keys::all()), keyspace.sets(Keys::all()));
    let mut found = keyspace.scan(Keys::all()).keys_only().limit(1).next().await?.is_some();
    while !found && let Some(page) = counters.next_page().await? {
        found = !page.is_empty();
    }
    while !found && let Some(page) = sets.next_page().await? {
        found = !page.is_empty();
    }
    Ok(found)
}
