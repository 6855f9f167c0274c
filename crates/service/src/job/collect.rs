//! The task that gathers the parts from the nodes: into a hidden keyspace, or into one file for the
//! client to print.
//!
//! Each attempt fills a keyspace of its own from committed parts only. So the output is right also
//! for functions that are not deterministic, or that print keys twice or out of order.

use std::fs::File;
use std::io::{self, BufRead as _, Read as _, Write as _};
use std::path::Path;

use atoll_client::{Client, Failure, KeyValue, KeyspaceSpec, LoadData, Revision};
use atoll_job::{JobError, LINE_BYTES_MAX, PartSummary, Progress, unescape};
use bytes::Bytes;
use tokio::runtime::Handle;

use super::results::TaskResult;

/// Bytes per `load`: a shard serves no other request while it applies one.
const LOAD_BYTES: u64 = 256 << 10;

pub(super) fn into_file(
    parts: &[TaskResult],
    path: &Path,
    progress: &Progress,
) -> Result<PartSummary, JobError> {
    let failed = |source| JobError::Io { operation: "write", path: path.to_owned(), source };
    let mut file = File::create_new(path).map_err(failed)?;
    for mut part in parts.iter().map(TaskResult::reader) {
        while let block @ [_, ..] = part.fill_buf().map_err(unreadable)? {
            progress.check()?;
            file.write_all(block).map_err(failed)?;
            let len = block.len();
            part.consume(len);
        }
    }
    file.sync_all().map_err(failed)?;
    Ok(PartSummary { bytes: parts.iter().map(|part| part.location.bytes).sum(), lines: 0 })
}

/// Creates the keyspace `name` with its shards split at the cuts, and loads lines `key TAB value`.
pub(super) fn into_keyspace(
    parts: &[TaskResult],
    (name, cuts): (&str, &[Bytes]),
    (client, runtime): (&Client, &Handle),
    progress: &Progress,
) -> Result<PartSummary, JobError> {
    let mut spec = KeyspaceSpec::new(name);
    if let Some(fewer) = spec.split_at_most(cuts) {
        tracing::warn!(keyspace = name, "the output of a job gets {fewer}");
    }
    runtime.block_on(client.create_keyspace(&spec)).map_err(refused)?;
    let loader = runtime.block_on(client.keyspace(name).loader(Revision(3))).map_err(refused)?;
    let load = |pairs| runtime.block_on(loader.load(LoadData::Pairs(pairs))).map_err(refused);
    let (mut pairs, mut bytes, mut line) = (Vec::new(), 0, Vec::new());
    for part in parts {
        let mut reader = part.reader();
        for number in 1_u64.. {
            line.clear();
            let mut limited = (&mut reader).take(LINE_BYTES_MAX as u64 + 1);
            if limited.read_until(b'\n', &mut line).map_err(unreadable)? == 0 {
                break;
            }
            let pair = pair(&line, loader.revision().prev()).map_err(|cause| {
                let task = part.location.task;
                JobError::Function(format!("line {number} of the output of {task} {cause}"))
            })?;
            bytes += pair.cost();
            pairs.push(pair);
            if bytes >= LOAD_BYTES {
                progress.check()?;
                load(std::mem::take(&mut pairs))?;
                bytes = 0;
            }
        }
    }
    load(pairs).map(|()| PartSummary::default())
}

fn pair(line: &[u8], revision: Revision) -> Result<KeyValue, String> {
    if line.len() > LINE_BYTES_MAX {
        return Err(format!("is longer than {LINE_BYTES_MAX} bytes"));
    }
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    let mut fields = line.splitn(2, |byte| *byte == b'\t').map(unescape);
    let (key, value) = (fields.next().unwrap_or_default(), fields.next().unwrap_or_default());
    if key.is_empty() {
        return Err("has an empty key".to_owned());
    }
    let (create_revision, mod_revision) = (revision, revision);
    Ok(KeyValue { key, value, create_revision, mod_revision, version: 1, lease: None })
}

fn unreadable(error: io::Error) -> JobError {
    error.downcast().unwrap_or_else(|other| JobError::Function(other.to_string()))
}

pub(super) fn refused(failure: Failure) -> JobError {
    JobError::Function(format!("output keyspace: {}", failure.message))
}
