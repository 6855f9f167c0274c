//! Writes the files of a keyspace from the replicas of stopped nodes.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use atoll_api::stream_home;
use atoll_backup_files::blocks::{BlockWriter, SavedPair, failed};
use atoll_backup_files::folder::Folder;
use atoll_backup_files::manifest::{DataFile, Key, SavedKeyspace, SavedPartitions, SavedRange};
use atoll_backup_files::schedule_file::ScheduleFile;
use atoll_base::Timestamp;
use atoll_client::backup::offline::{pair, stream_files};
use atoll_client::{Bytes, Code, Failure, KeyEnd, KeyRange, KeyValue, KeyspaceInfo, RangeQuery};
use atoll_cluster::Catalog;
use atoll_cluster::catalog::partitions::Partitions;
use atoll_node::offline::{OfflineCluster, Stored};
use atoll_state_machine::versions::ListQuery;
use atoll_state_machine::{MachineError, StateMachine, VersionStore};
use atoll_storage::ReadView;
use atoll_storage::engine::{Gap, Gaps};

use super::stream::StreamWriter;
use crate::exit::Problem;
use crate::expiry::from_millis;

const PAGE_BYTES: u64 = 256 << 10;
const PAGE_KEYS: u64 = 1000;

/// Pairs, and where the next page begins.
type Page = (Vec<SavedPair>, Option<Bytes>);
/// Reads a page of the counters or the elements of a leaderless shard.
type List = fn(&VersionStore, &dyn ReadView, Bytes) -> Result<Page, MachineError>;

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
            let gaps = Gaps::default();
            let view = shard.engine.rescue_view(&gaps);
            let read = |query: &RangeQuery| strict_page(&shard.state, &*view, query);
            self.copy_keys(&what, query(range.start.clone(), range.key_end()), read, &mut writer)?;
            self.note_gaps(&format!("{what}, keys"), &gaps, Bytes::clone);
            for stream in shard.state.stream_names().filter(|it| range.contains(&stream_home(it))) {
                let (name, mut file) = self.new_file("messages")?;
                let schedules = ScheduleFile::new(self.folder, self.files, stream);
                let info = StreamWriter::new(stream, &mut file, &mut self.missing)
                    .write(shard, schedules)?;
                streams.push((stream.clone(), info, Some(DataFile::new(name, file.finish()?))));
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
        let kinds =
            [("keys", None), ("counters", Some(counters as List)), ("sets", Some(elements))];
        for (range, (kind, list)) in saved.ranges.iter_mut().zip(kinds) {
            let mut writer = BlockWriter::create(self.folder, &range.file.name)?;
            for shard in &shards {
                let gaps = Gaps::default();
                let view = shard.engine.rescue_view(&gaps);
                let failure = |error: MachineError| damaged(&error);
                if let Some(list) = list {
                    let read = |from| list(&shard.state, &*view, from).map_err(failure);
                    self.copy_list(name, read, &mut writer)?;
                } else {
                    let read = |query: &RangeQuery| values(shard, &*view, query).map_err(failure);
                    self.copy_keys(name, query(Bytes::new(), KeyEnd::ToEnd), read, &mut writer)?;
                }
                self.note_gaps(&format!("{name}, {kind}"), &gaps, VersionStore::key_of_row);
            }
            range.file.summary = writer.finish()?;
        }
        Ok(())
    }

    /// Copies the keys of a range, except for those with damaged values.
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
                self.note_missing_from(what, &page.start, &failure);
                return Ok(None);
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

    /// `user_key` translates a key of the engine.
    fn note_gaps(&mut self, what: &str, gaps: &Gaps, user_key: fn(&Bytes) -> Bytes) {
        for Gap { from, to, reason } in gaps.take() {
            let lost = bounds(&KeyRange { start: user_key(&from), end: to.as_ref().map(user_key) });
            self.missing.push(format!("of {what} {lost}: {reason}"));
        }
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

fn damaged(error: &MachineError) -> Failure {
    let cause = std::error::Error::source(error).map(|it| format!(": {it}"));
    Failure::new(Code::Damaged, format!("{error}{}", cause.unwrap_or_default()))
}

fn keys_from(start: &[u8], range: &RangeQuery, limit: u64) -> RangeQuery {
    let start = Bytes::copy_from_slice(start);
    RangeQuery { start, keys_only: true, limit: Some(limit), ..range.clone() }
}

/// The deadlines of leases are not stored, so their keys get the full TTL, as from a new leader.
fn strict_page(
    state: &StateMachine,
    view: &dyn ReadView,
    query: &RangeQuery,
) -> Result<Page, Failure> {
    let (page, times) = state.expiring_range(view, query)?;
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
    view: &dyn ReadView,
    query: &RangeQuery,
) -> Result<Page, MachineError> {
    let (page, ..) = state.range(view, query, Timestamp(0), &mut 0)?;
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

fn counters(
    store: &VersionStore,
    view: &dyn ReadView,
    cursor: Bytes,
) -> Result<Page, MachineError> {
    let page = store.counters(view, &list(cursor))?;
    Ok((
        page.items.into_iter().map(|(key, sum)| pair(key, sum.to_string(), None)).collect(),
        page.next,
    ))
}

fn elements(
    store: &VersionStore,
    view: &dyn ReadView,
    cursor: Bytes,
) -> Result<Page, MachineError> {
    let page = store.elements(view, &list(cursor))?;
    Ok((page.items.into_iter().map(|(key, element)| pair(key, element, None)).collect(), page.next))
}

fn list(cursor: Bytes) -> ListQuery {
    ListQuery { start: Bytes::new(), end: KeyEnd::ToEnd, cursor }
}
