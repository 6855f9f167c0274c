//! Writes the files of a keyspace from the replicas of stopped nodes.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use atoll_backup_files::blocks::{BlockWriter, SavedPair, failed};
use atoll_backup_files::folder::Folder;
use atoll_backup_files::manifest::{DataFile, Key, SavedKeyspace, SavedPartitions, SavedRange};
use atoll_base::Timestamp;
use atoll_client::backup::offline::{SavedStream, pair, stream_files};
use atoll_client::{
    Bytes, Code, Failure, KeyEnd, KeyRange, KeyValue, KeyspaceInfo, LoadData, RangeQuery,
};
use atoll_cluster::Catalog;
use atoll_cluster::catalog::partitions::Partitions;
use atoll_node::offline::{OfflineCluster, Stored};
use atoll_state_machine::versions::ListQuery;
use atoll_state_machine::{MachineError, StateMachine, VersionStore, stream_home};

use super::damaged_block::next_readable;
use crate::exit::Problem;
use crate::expiry::from_millis;

const PAGE_BYTES: u64 = 256 << 10;
const PAGE_KEYS: u64 = 1000;
const PAGE_MESSAGES: u64 = 1000;

/// Pairs, and where the next page begins.
type Page = (Vec<SavedPair>, Option<Bytes>);
/// Reads a page of the counters or the elements of a leaderless shard.
type List = fn(&Stored<VersionStore>, Bytes) -> Result<Page, MachineError>;

pub(super) struct KeyspaceWriter<'a> {
    folder: &'a Folder,
    cluster: &'a OfflineCluster,
    catalog: &'a Catalog,
    /// Files that were numbered so far.
    files: u64,
    /// Data that no folder has, or that can't be read.
    pub(super) missing: Vec<String>,
}

impl<'a> KeyspaceWriter<'a> {
    pub(super) fn new(
        folder: &'a Folder,
        cluster: &'a OfflineCluster,
        catalog: &'a Catalog,
    ) -> Self {
        Self { folder, cluster, catalog, files: 0, missing: Vec::new() }
    }

    /// Writes the files and enters them in `saved`.
    pub(super) fn write(
        &mut self,
        info: &KeyspaceInfo,
        saved: &mut SavedKeyspace,
    ) -> Result<(), Problem> {
        if info.keyspace.protocol.is_hashed() {
            return self.write_leaderless(info, saved);
        }
        let mut streams = Vec::new();
        for (range, owner) in self.cluster.ranges(info.keyspace.id, self.catalog) {
            let what = format!("keys and streams of {} {}", saved.name, bounds(&range));
            let Some(shard) = owner else {
                self.missing.push(format!("{what}: no folder has their shard"));
                continue;
            };
            saved.history = saved.history.or(shard.state.history_limits().map(Into::into));
            let (name, mut writer) = self.new_file("shard")?;
            let read = |query: &RangeQuery| strict_page(shard, query);
            self.copy_keys(&what, query(range.start.clone(), range.key_end()), read, &mut writer)?;
            for stream in shard.state.stream_names().filter(|it| range.contains(&stream_home(it))) {
                let file = self.write_messages(shard, stream)?;
                streams.extend(file.map(|(info, file)| (stream.clone(), info, Some(file))));
            }
            saved.ranges.push(SavedRange {
                shard: shard.state.shard().0,
                start: Key(range.start),
                end: range.end.map(Key),
                revision: shard.state.revision().0,
                file: DataFile::new(name, writer.finish()?),
            });
        }
        streams.sort_by(|a, b| a.0.cmp(&b.0));
        saved.streams = stream_files(self.folder, &saved.name, streams)?;
        Ok(())
    }

    /// Writes the streams of the hidden keyspace of a partitioned stream, which has no keys.
    pub(super) fn write_partitions(
        &mut self,
        hidden: &KeyspaceInfo,
        record: &Partitions,
    ) -> Result<SavedPartitions, Problem> {
        let mut saved = SavedKeyspace { name: record.keyspace_name(), ..SavedKeyspace::default() };
        self.write(hidden, &mut saved)?;
        for path in saved.ranges.iter().map(|range| self.folder.join(&range.file.name)) {
            std::fs::remove_file(&path).map_err(failed("removal", &path))?;
        }
        let stream = Key(record.stream.clone());
        Ok(SavedPartitions { stream, partitions: record.count, streams: saved.streams })
    }

    fn write_leaderless(
        &mut self,
        info: &KeyspaceInfo,
        saved: &mut SavedKeyspace,
    ) -> Result<(), Problem> {
        let stores = &self.cluster.leaderless;
        let shards: Vec<_> = info.shards.iter().filter_map(|it| stores.get(&it.shard)).collect();
        let (name, all) = (&saved.name, info.shards.len());
        if shards.len() < all {
            let count = all - shards.len();
            self.missing.push(format!("{count} of {all} shards of {name}: no folder has them"));
        }
        for shard in info.shards.iter().map(|it| it.shard) {
            if stores.contains_key(&shard) && !self.cluster.caught_up.contains(&shard) {
                let cause = "its replicas had not caught up, or can't be read";
                self.missing.push(format!("keys of shard {shard} of {name}: {cause}"));
            }
        }
        for (range, list) in
            saved.ranges.iter_mut().zip([None, Some(counters as List), Some(elements)])
        {
            let mut writer = BlockWriter::create(self.folder, &range.file.name)?;
            for shard in &shards {
                let failure = |error: MachineError| damaged(&error);
                if let Some(list) = list {
                    self.copy_list(name, |from| list(shard, from).map_err(failure), &mut writer)?;
                } else {
                    let read = |query: &RangeQuery| values(shard, query).map_err(failure);
                    self.copy_keys(name, query(Bytes::new(), KeyEnd::ToEnd), read, &mut writer)?;
                }
            }
            range.file.summary = writer.finish()?;
        }
        Ok(())
    }

    /// Returns `None` for a stream that can't be read to its end. A damaged message is saved without
    /// its body, so that the others keep their offsets.
    fn write_messages(
        &mut self,
        Stored { state, engine }: &Stored<StateMachine>,
        stream: &Bytes,
    ) -> Result<Option<(SavedStream, DataFile)>, Problem> {
        let ((name, mut writer), mut from) = (self.new_file("messages")?, 0);
        loop {
            let messages = match state.messages(
                &**engine,
                (stream, None),
                from,
                (PAGE_MESSAGES, PAGE_BYTES),
            ) {
                Ok(page) => page.messages,
                Err(Failure { message, .. }) => {
                    self.missing.push(format!("stream {}: {message}", stream.escape_ascii()));
                    match state.message_or_remains(&**engine, stream, from) {
                        Ok(remains) => Vec::from_iter(remains),
                        Err(_) => return Ok(None),
                    }
                }
            };
            let Some(last) = messages.last() else { break };
            from = last.offset + 1;
            writer.write(&LoadData::Messages { stream: stream.clone(), messages })?;
        }
        let (described, pull) = state.describe(stream)?;
        let mut info = state.stream_info(stream)?;
        state.list_deferred(&**engine, stream, &mut info, usize::MAX)?;
        let mut saved = SavedStream::new(info, described, pull);
        saved.controls = state.saved_controls(stream);
        Ok(Some((saved, DataFile::new(name, writer.finish()?))))
    }

    /// Copies the keys of a range, except for those with damaged values or in damaged blocks.
    fn copy_keys(
        &mut self,
        what: &str,
        mut rest: RangeQuery,
        read: impl Fn(&RangeQuery) -> Result<Page, Failure>,
        writer: &mut BlockWriter,
    ) -> Result<(), Problem> {
        loop {
            let more = match read(&rest) {
                Ok((pairs, more)) => writer.write_pairs(pairs).map(|_| more)?,
                Err(_) => self.copy_key_by_key(what, &rest, &read, writer)?,
            };
            let Some(start) = more else { return Ok(()) };
            rest.start = start;
        }
    }

    /// Copies what can be read of one page. Returns where the next one begins.
    fn copy_key_by_key(
        &mut self,
        what: &str,
        page: &RangeQuery,
        read: impl Fn(&RangeQuery) -> Result<Page, Failure>,
        writer: &mut BlockWriter,
    ) -> Result<Option<Bytes>, Problem> {
        let list = |limit| read(&keys_from(&page.start, page, limit));
        let (keys, more) = match list(PAGE_KEYS).or_else(|_| list(1)) {
            Ok(listed) => listed,
            Err(failure) => {
                // A page reads one key ahead, so its first key may be intact.
                if let Ok((pairs, _)) = read(&query(page.start.clone(), KeyEnd::Single)) {
                    writer.write_pairs(pairs)?;
                }
                let end = key_after_damage(page, read);
                let lost = bounds(&KeyRange { start: page.start.clone(), end: end.clone() });
                self.missing.push(format!("of {what}, keys {lost}: {}", failure.message));
                return Ok(end);
            }
        };
        for (KeyValue { key, .. }, _) in keys {
            match read(&query(key, KeyEnd::Single)) {
                Ok((pairs, _)) => _ = writer.write_pairs(pairs)?,
                Err(Failure { message, .. }) => self.missing.push(format!("of {what}: {message}")),
            }
        }
        Ok(more)
    }

    fn note_missing_from(&mut self, what: &str, from: &[u8], failure: &Failure) {
        let (from, message) = (from.escape_ascii(), &failure.message);
        self.missing.push(format!("of {what}, keys from \"{from}\": {message}"));
    }

    /// Copies pages up to the first that can't be read.
    fn copy_list(
        &mut self,
        what: &str,
        read: impl Fn(Bytes) -> Result<Page, Failure>,
        writer: &mut BlockWriter,
    ) -> Result<(), Problem> {
        let mut next = Some(Bytes::new());
        while let Some(from) = next.take() {
            match read(from.clone()) {
                Ok((pairs, more)) => {
                    writer.write_pairs(pairs)?;
                    next = more;
                }
                Err(failure) => self.note_missing_from(what, &from, &failure),
            }
        }
        Ok(())
    }

    fn new_file(&mut self, kind: &str) -> Result<(String, BlockWriter), Problem> {
        self.files += 1;
        let name = format!("{kind}-{}", self.files);
        BlockWriter::create(self.folder, &name).map(|writer| (name, writer)).map_err(Problem::from)
    }
}

fn bounds(KeyRange { start, end }: &KeyRange) -> String {
    let end =
        end.as_ref().map_or("the end".to_owned(), |end| format!("\"{}\"", end.escape_ascii()));
    format!("from \"{}\" to {end}", start.escape_ascii())
}

fn query(start: Bytes, end: KeyEnd) -> RangeQuery {
    RangeQuery { bytes_max: Some(PAGE_BYTES), ..RangeQuery::new(start, end) }
}

/// The text includes the cause, which tells damaged blocks apart.
fn damaged(error: &MachineError) -> Failure {
    let cause = std::error::Error::source(error).map(|it| format!(": {it}"));
    Failure::new(Code::Damaged, format!("{error}{}", cause.unwrap_or_default()))
}

fn keys_from(start: &[u8], range: &RangeQuery, limit: u64) -> RangeQuery {
    let start = Bytes::copy_from_slice(start);
    RangeQuery { start, keys_only: true, limit: Some(limit), ..range.clone() }
}

/// The first key that can be read of a range that begins at a damaged block.
fn key_after_damage(
    range: &RangeQuery,
    read: impl Fn(&RangeQuery) -> Result<Page, Failure>,
) -> Option<Bytes> {
    let first_from = |start: &[u8]| match &range.end {
        KeyEnd::Until(end) if start >= &end[..] => Ok((Vec::new(), None)),
        _ => read(&keys_from(start, range, 1)),
    };
    let (keys, more) = next_readable(&range.start, first_from)?;
    keys.into_iter().next().map(|(kv, _)| kv.key).or(more)
}

/// The deadlines of leases are not stored, so their keys get the full TTL, as from a new leader.
fn strict_page(
    Stored { state, engine }: &Stored<StateMachine>,
    query: &RangeQuery,
) -> Result<Page, Failure> {
    let (page, times) = state.expiring_range(&*engine.view(), query)?;
    let (times, now) = (BTreeMap::from_iter(times), SystemTime::now());
    let pairs = page.kvs.into_iter().map(|kv| {
        let time = match kv.lease.and_then(|id| state.lease(id)) {
            Some(lease) => Some(now + Duration::from_millis(lease.ttl_ms)),
            None => times.get(&kv.key).map(|time| from_millis(time.0)),
        };
        (kv, time)
    });
    Ok((pairs.collect(), page.more))
}

fn values(
    Stored { state, engine }: &Stored<VersionStore>,
    query: &RangeQuery,
) -> Result<Page, MachineError> {
    let (page, _) = state.range(&*engine.view(), query, Timestamp(0), &mut 0)?;
    if query.keys_only {
        return Ok((page.kvs.into_iter().map(|kv| (kv, None)).collect(), page.more));
    }
    let mut pairs = Vec::new();
    for kv in page.kvs {
        let row = state.get(&**engine, &kv.key)?;
        let versions = row.versions().iter().rev();
        pairs.extend(
            versions.map(|it| pair(kv.key.clone(), it.value.clone(), row.expires_at(&it.id))),
        );
    }
    Ok((pairs, page.more))
}

fn counters(shard: &Stored<VersionStore>, cursor: Bytes) -> Result<Page, MachineError> {
    let page = shard.state.counters(&*shard.engine.view(), &list(cursor))?;
    Ok((
        page.items.into_iter().map(|(key, sum)| pair(key, sum.to_string(), None)).collect(),
        page.next,
    ))
}

fn elements(shard: &Stored<VersionStore>, cursor: Bytes) -> Result<Page, MachineError> {
    let page = shard.state.elements(&*shard.engine.view(), &list(cursor))?;
    Ok((page.items.into_iter().map(|(key, element)| pair(key, element, None)).collect(), page.next))
}

fn list(cursor: Bytes) -> ListQuery {
    ListQuery { start: Bytes::new(), end: KeyEnd::ToEnd, cursor }
}
