//! The hashes of replicas that a scrub has requested, while they are computed.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::{BatchReader, KeyRange};
use atoll_base::{
    Code, Entry, EntryKind, Failure, KeyspaceId, LogIndex, ShardId, Time, injected_bug,
};
use atoll_cluster::Descriptor;
use atoll_cluster::scrub::ScrubPosition;
use atoll_state_machine::VersionStore;
use atoll_state_machine::snapshot::{SpanReader, TreeSpan};
use atoll_storage::engine::{FileVerifier, hash_pair};
use atoll_storage::{EngineError, ReadView};
use bytes::Bytes;

use crate::knobs;
use crate::turn::TurnContext;

/// The checks in progress, by id, with their expiry.
#[derive(Default)]
pub(crate) struct Scrubs {
    pub(crate) replicas: BTreeMap<u64, (Time, ReplicaHash)>,
    pub(crate) files: BTreeMap<u64, (Time, FileVerifier)>,
    pub(crate) damaged_file: Option<String>,
    /// See `Output::replace_engine`.
    pub(crate) replace_engine: Option<String>,
}

/// The hash of one view of a replica: the sum of the hashes of its pairs.
pub(crate) struct ReplicaHash {
    pub(crate) shard: ShardId,
    keyspace: KeyspaceId,
    pub(crate) range: KeyRange,
    pub(crate) at: ScrubPosition,
    reader: SpanReader,
    pub(crate) sum: u64,
    is_reading: bool,
    /// The marker after which to take a new view.
    pub(crate) marker: Option<LogIndex>,
    /// Leaderless: the state that matches the view, and a second handle of the view.
    pub(crate) base: Option<(VersionStore, Box<dyn ReadView>)>,
    /// Leaderless: rows of the view that later updates have changed.
    replaced: BTreeSet<Bytes>,
}

impl ReplicaHash {
    /// The engine must have all that the replica has applied.
    pub(crate) fn new(
        descriptor: &Descriptor,
        range: KeyRange,
        at: ScrubPosition,
        spans: Vec<TreeSpan>,
        turn: &TurnContext,
    ) -> Self {
        let (reader, replaced) = (SpanReader::new(turn.engine.view(), spans), BTreeSet::new());
        Self {
            shard: descriptor.shard,
            keyspace: descriptor.keyspace,
            range,
            at,
            reader,
            sum: 0,
            is_reading: false,
            marker: None,
            base: None,
            replaced,
        }
    }

    /// Hashes `value` in place of the view's row. Call it once per key, before the first page.
    pub(crate) fn replace(&mut self, key: Bytes, value: Option<Bytes>) {
        self.sum = self.sum.wrapping_add(value.map_or(0, |value| hash_pair(&key, &value)));
        self.replaced.insert(key);
    }

    pub(crate) fn read_page(&mut self) -> Result<u64, Failure> {
        (self.is_reading, self.marker, self.base) = (true, None, None);
        let read = self.reader.read(knobs::scrub_page_bytes(), |_, key, value| {
            if !self.replaced.contains(key) {
                let value = if injected_bug!(ScrubIgnoresValues) { &[][..] } else { &value };
                self.sum = self.sum.wrapping_add(hash_pair(key, value));
            }
        });
        read.map_err(|error| unreadable(&error))
    }
}

impl Scrubs {
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.replicas.values().map(|it| it.0).chain(self.files.values().map(|it| it.0)).min()
    }

    /// Ends the hashes of a dropped keyspace. Their views may lose its keys, and the hashes of
    /// healthy replicas would then differ.
    pub(crate) fn on_keyspace_dropped(&mut self, keyspace: KeyspaceId) {
        self.replicas.retain(|_, (_, hash)| hash.keyspace != keyspace);
    }

    /// Ends `entries` with their first marker, if a check of the shard waits for one.
    pub(crate) fn cut_at_marker(&mut self, shard: ShardId, entries: &mut Vec<Entry>) {
        let is_marker = |entry: &Entry| {
            entry.kind == EntryKind::Commands
                && BatchReader::new(entry.payload.clone()).is_ok_and(|mut it| it.next().is_none())
        };
        for (_, hash) in self.replicas.values_mut() {
            if hash.shard == shard
                && !hash.is_reading
                && let Some(at) = entries.iter().position(is_marker)
            {
                hash.marker = Some(entries[at].index);
                entries.truncate(at + 1);
            }
        }
    }
}

pub(crate) fn unreadable(error: &EngineError) -> Failure {
    Failure::new(if error.is_damage() { Code::Damaged } else { Code::Internal }, error.to_string())
}
