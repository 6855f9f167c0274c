//! Leaderless keyspaces have no revisions, so they are copied key by key from a quorum, and not at
//! one moment. Each has three files of pairs: values, counters, and elements of sets.

use atoll_client::{
    Bytes, Code, Context, Copies, Failure, KeyValue, Keys, Keyspace, LoadData, Write,
};
use tokio::task::block_in_place;

use super::blocks::{BlockWriter, Summary, damaged};
use super::manifest::DataFile;
use super::transfer::{Transfer, concurrently};
use crate::exit::Problem;

const VALUES: &str = "values-";
const COUNTERS: &str = "counters-";
const SETS: &str = "sets-";
/// File name prefixes.
pub(super) const FILES: [&str; 3] = [VALUES, COUNTERS, SETS];
const REQUESTS_AT_ONCE: usize = 128;
/// Per shard.
const PAGE_BYTES: u64 = 64 << 10;

/// Writes one file. Values resume at `keys`; counters and sets are unordered and start over.
pub(super) async fn save(
    transfer: &Transfer,
    keyspace: &str,
    file: &str,
    (mut writer, keys): (BlockWriter, Keys),
) -> Result<Summary, Problem> {
    let keyspace = transfer.client.keyspace(keyspace).copies(Copies::Quorum);
    if !file.starts_with(VALUES) {
        writer = BlockWriter::create(transfer.folder.join(file))?;
    }
    let mut write = |pairs: Vec<(Bytes, Bytes)>| {
        let pair = |(key, value)| KeyValue { key, value, ..KeyValue::default() };
        block_in_place(|| writer.write(&LoadData::Pairs(pairs.into_iter().map(pair).collect())))
    };
    if file.starts_with(COUNTERS) {
        let mut counters = keyspace.counters(Keys::all());
        while let Some(page) = counters.next_page().await? {
            let pairs = page.into_iter().map(|(key, sum)| (key, sum.to_string().into())).collect();
            transfer.advance(write(pairs)?).await;
        }
    } else if file.starts_with(SETS) {
        let mut sets = keyspace.sets(Keys::all());
        while let Some(page) = sets.next_page().await? {
            transfer.advance(write(page)?).await;
        }
    } else {
        let mut scan = keyspace.scan(keys).page_bytes(PAGE_BYTES);
        while let Some(page) = scan.next_page().await? {
            let reads = page.kvs.into_iter().map(|kv| all_values(keyspace.clone(), kv.key));
            let reads = reads.collect();
            let values = concurrently(REQUESTS_AT_ONCE, reads).await?;
            transfer.advance(write(values.concat())?).await;
        }
    }
    block_in_place(|| writer.finish())
}

/// Reads all concurrent values of a key. The one that a scan returns comes last.
async fn all_values(keyspace: Keyspace, key: Bytes) -> Result<Vec<(Bytes, Bytes)>, Problem> {
    let values = keyspace.versions(key.clone()).await?.values;
    Ok(values.into_iter().rev().map(|value| (key.clone(), value)).collect())
}

/// Writes one of the files to a new keyspace.
pub(super) async fn restore(
    transfer: &Transfer,
    keyspace: &Keyspace,
    file: &DataFile,
) -> Result<(), Problem> {
    let keyspace = keyspace.clone().copies(Copies::Quorum);
    let (mut blocks, mut total) = (file.open(&transfer.folder)?, 0_u128);
    while let Some(LoadData::Pairs(pairs)) = block_in_place(|| blocks.next_block())? {
        let (mut writes, mut concurrent) = (Vec::<Write>::new(), Vec::new());
        for KeyValue { key, value, .. } in pairs {
            if file.name.starts_with(COUNTERS) {
                let amount = String::from_utf8_lossy(&value).parse::<i128>();
                let amount = amount.map_err(|e| damaged(&transfer.folder.join(&file.name), e))?;
                total = total.wrapping_add(amount.unsigned_abs());
                writes.push(Write::Add { key, amount });
            } else if file.name.starts_with(SETS) {
                writes.push(Write::Insert { key, element: value });
            } else if writes.last().is_some_and(|last| *last.key() == key) {
                concurrent.push((key, value));
            } else {
                writes.push(Write::put(key, value));
            }
        }
        keyspace.write_all(writes).await?;
        for (key, value) in concurrent {
            keyspace.put_after(&Context::default(), key, value).await?;
        }
        transfer.advance(blocks.block_bytes()).await;
    }
    if file.name.starts_with(COUNTERS) { check_counters(&keyspace, total).await } else { Ok(()) }
}

/// Additions are not idempotent: a second restore at the same time would double them.
async fn check_counters(keyspace: &Keyspace, expected: u128) -> Result<(), Problem> {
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
    let mut found = keyspace.scan(Keys::all()).limit(1).next().await?.is_some();
    while !found && let Some(page) = counters.next_page().await? {
        found = !page.is_empty();
    }
    while !found && let Some(page) = sets.next_page().await? {
        found = !page.is_empty();
    }
    Ok(found)
}
