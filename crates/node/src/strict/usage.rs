//! The size and the load of a replica, for the balancer. Neither is replicated or persisted.
//!
//! A leader counts its keys once, page by page, and keeps the count exact from the events that it
//! applies. A change without events, such as a snapshot, split or merge, starts a new count.
//!
//! History is counted once too, and then estimated: it grows by the versions that events replace,
//! and a compaction removes the same share of its bytes as of its revisions.

use std::collections::VecDeque;

use atoll_api::access::Access;
use atoll_api::{Description, Event, EventKind, KeyRange, Record, Target, TxnOp, TxnStep};
use atoll_base::ordkey::successor;
use atoll_base::{Failure, Revision, Rng};
use atoll_cluster::report::ShardSize;
use atoll_cluster::usage::StoredSize;
use atoll_cluster::{Consistency, RequestBody};
use atoll_state_machine::{KeySize, StateMachine};
use atoll_storage::{Engine, Tree};
use bytes::Bytes;

use super::replica::{Replica, ReplicaState};
use crate::knobs;
use crate::meter::{KEY_COST, Meter, PAGE_COST, SpanCount};

/// Requests between two samples, at most. The gap is random, so periodic clients are sampled fairly.
const SAMPLE_GAP_MAX: u64 = 64;
const SAMPLES: usize = 32;
/// Longer keys are sampled by their prefix.
const SAMPLE_BYTES_MAX: usize = 256;

/// A count of keys and bytes.
pub(crate) struct SizeCount {
    range: KeyRange,
    revision: Revision,
    /// The first key that is not counted yet; `None` when all are.
    next: Option<Bytes>,
    size: ShardSize,
    /// The part of its bytes that is keys.
    key_bytes: u64,
    /// The bytes of old versions, and the compact revision that they are for.
    history: Option<(SpanCount, Revision)>,
    /// What keys and values have gained since the last [`Replica::byte_balance`], counted or not.
    gained: i64,
    /// The other bytes that count against a quota, as of that time.
    other_bytes: Option<u64>,
}

impl Replica {
    pub(crate) fn size(&self) -> Option<ShardSize> {
        self.size.as_ref().filter(|it| it.is_current(&self.held.range, self.revision()))?.size()
    }

    /// The count that has seen every change, which is begun if there is none.
    pub(crate) fn current_count(&mut self) -> Option<(&mut SizeCount, &StateMachine)> {
        let ReplicaState::Serving(state_machine) = &self.condition else { return None };
        let (range, revision) = (&self.held.range, state_machine.revision());
        self.size.take_if(|it| !it.is_current(range, revision));
        let count = self.size.get_or_insert_with(|| SizeCount::new(range.clone(), revision));
        Some((count, state_machine))
    }

    /// See [`ReplicaUsage::byte_balance`](atoll_cluster::usage::ReplicaUsage::byte_balance). A split
    /// or merge does not change it, because a new count begins then.
    pub(crate) fn byte_balance(&mut self) -> i64 {
        if let Some((count, state)) = self.current_count() {
            let other = stream_bytes(state).saturating_add(state.memory_bytes());
            let before = count.other_bytes.replace(other).unwrap_or(other);
            let gained = std::mem::take(&mut count.gained) + other.wrapping_sub(before) as i64;
            self.load.byte_balance = self.load.byte_balance.wrapping_add(gained);
        }
        self.load.byte_balance
    }

    /// The history that replacing all keys would make, if they are counted.
    pub(crate) fn replacement_bytes(&self) -> Option<u64> {
        let (size, count) = self.size().zip(self.size.as_ref())?;
        Some(atoll_state_machine::replacement_bytes(size.keys, count.key_bytes, size.bytes))
    }
}

impl SizeCount {
    pub(crate) fn new(range: KeyRange, revision: Revision) -> Self {
        let (next, size) = (Some(range.start.clone()), ShardSize::default());
        Self {
            next,
            range,
            revision,
            size,
            key_bytes: 0,
            history: None,
            gained: 0,
            other_bytes: None,
        }
    }

    /// Whether the count has seen every change up to this state.
    pub(crate) fn is_current(&self, range: &KeyRange, revision: Revision) -> bool {
        self.range == *range && self.revision == revision
    }

    pub(crate) fn size(&self) -> Option<ShardSize> {
        self.next.is_none().then_some(self.size)
    }

    /// The keys, the history and the messages, once they are counted.
    pub(crate) fn stored(&mut self, state_machine: &StateMachine) -> Option<StoredSize> {
        let (current, new) = (self.size()?, state_machine.compact_revision());
        let (history, compacted) = self.history.as_mut().filter(|(it, _)| it.is_done())?;
        if new > *compacted {
            let retained = |from: Revision| u128::from(self.revision.0.saturating_sub(from.0));
            let bytes = u128::from(history.bytes) * retained(new) / retained(*compacted).max(1);
            (history.bytes, *compacted) = (bytes as u64, new);
        }
        let mut size = StoredSize::default();
        (size.keys, size.live_bytes) = (current.keys, current.bytes);
        size.history_bytes = history.bytes;
        size.stream_bytes = stream_bytes(state_machine);
        Some(size)
    }

    /// Counts one more page of history and returns its cost; `None` when there is no more.
    pub(crate) fn count_history(
        &mut self,
        state_machine: &StateMachine,
        engine: &dyn Engine,
    ) -> Option<u64> {
        let (history, _) = self.history.get_or_insert_with(|| {
            let (shard, keyspace) = (state_machine.shard(), state_machine.keyspace());
            let mut spans = StateMachine::spans(shard, keyspace, self.range.clone()).into_iter();
            let span = spans.find(|(tree, _)| *tree == Tree::History(keyspace));
            (SpanCount::new(span), state_machine.compact_revision())
        });
        history.count_page(engine)
    }

    pub(crate) fn on_applied(&mut self, events: &[Event]) {
        for event in events {
            if event.revision > self.revision.next() {
                // After a gap the count never becomes current again.
                return;
            }
            self.revision = event.revision;
            let bytes = |record: &Record| (event.key.len() + record.value.len()) as i64;
            if let EventKind::Put(new) = &event.kind {
                self.gained += bytes(new);
            }
            self.gained -= event.previous.as_ref().map_or(0, bytes);
            if self.next.as_ref().is_some_and(|next| event.key >= *next) {
                continue;
            }
            if let EventKind::Put(new) = &event.kind {
                self.add(&event.key, new.value.len());
            }
            if let Some(old) = &event.previous {
                let bytes = (event.key.len() + old.value.len()) as u64;
                if let Some((history, _)) = self.history.as_mut().filter(|(it, _)| it.is_done()) {
                    history.bytes += bytes;
                }
                self.key_bytes = self.key_bytes.saturating_sub(event.key.len() as u64);
                self.size.keys = self.size.keys.saturating_sub(1);
                self.size.bytes = self.size.bytes.saturating_sub(bytes);
            }
        }
    }

    /// Counts one more page and returns its cost. The engine must hold all that was applied.
    pub(crate) fn count_page(
        &mut self,
        state_machine: &StateMachine,
        engine: &dyn Engine,
    ) -> Result<u64, Failure> {
        let Some(start) = self.next.clone() else { return Ok(0) };
        let (view, mut cost) = (engine.view(), PAGE_COST);
        for found in state_machine.key_sizes(view.as_ref(), &start) {
            let KeySize { key, value_len, read_bytes } = found?;
            self.add(&key, value_len);
            self.next = Some(successor(&key));
            cost += KEY_COST + read_bytes;
            if cost >= knobs::count_bytes() {
                return Ok(cost);
            }
        }
        self.next = None;
        Ok(cost)
    }

    fn add(&mut self, key: &[u8], value_len: usize) {
        self.size.keys += 1;
        self.key_bytes += key.len() as u64;
        self.size.bytes += (key.len() + value_len) as u64;
    }
}

/// The bytes of messages, of their ids, and of the records of deferred ones.
fn stream_bytes(state_machine: &StateMachine) -> u64 {
    state_machine
        .stream_bytes()
        .saturating_add(state_machine.message_id_bytes())
        .saturating_add(state_machine.backlog_bytes())
}

/// A count of requests, and a sample of their latest keys.
#[derive(Default)]
pub(crate) struct LoadSample {
    /// The number of requests for keys. A split can spread only these.
    pub(crate) requests: u64,
    pub(crate) meter: Meter,
    byte_balance: i64,
    next_sample: u64,
    keys: VecDeque<Bytes>,
}

impl LoadSample {
    pub(crate) fn on_request(&mut self, body: &RequestBody) {
        self.measure(body);
        match body {
            RequestBody::Get { key, .. } => self.count(key),
            RequestBody::TxnGet(get) => self.count(&get.key),
            RequestBody::Range { query, .. } | RequestBody::ExpiringRange { query, .. } => {
                self.count(&query.start)
            }
            RequestBody::Command(command) => self.on_command(&command.op.describe()),
            _ => {}
        }
    }

    fn on_command(&mut self, command: &Description<'_>) {
        let (steps, key) = match command.target {
            Target::Put(put) => (1 + command.earlier_values.len(), Some(&put.key)),
            Target::Delete(delete) => (1, Some(&delete.key)),
            Target::Txn(txn) | Target::Part(txn) => (txn.then.len().max(1), first_written(txn)),
            Target::Shard | Target::Name(_) | Target::Stream(_) => (1, None),
        };
        self.meter.writes += steps as u64;
        if let Some(key) = key {
            self.count(key);
        }
    }

    fn measure(&mut self, body: &RequestBody) {
        use RequestBody::{
            Check, ExpiringRange, Get, KeepAlive, Lease, Lock, Locks, Range, Stream,
        };
        match body {
            Get { consistency, .. }
            | Range { consistency, .. }
            | ExpiringRange { consistency, .. } => match consistency {
                Consistency::Linearizable => self.meter.reads += 1,
                Consistency::Stale { .. } => self.meter.local_reads += 1,
            },
            Stream(_)
            | KeepAlive { .. }
            | Lease { .. }
            | Lock { .. }
            | Locks { .. }
            | RequestBody::TxnGet(_)
            | Check { .. } => {
                self.meter.reads += 1;
            }
            _ => {}
        }
    }

    fn count(&mut self, key: &[u8]) {
        self.requests += 1;
        if self.requests < self.next_sample {
            return;
        }
        self.next_sample = self.requests + Rng::new(self.requests).range(1, SAMPLE_GAP_MAX);
        if self.keys.len() == SAMPLES {
            self.keys.pop_front();
        }
        // A copy, because the key shares its buffer with a whole frame of requests.
        self.keys.push_back(Bytes::copy_from_slice(&key[..key.len().min(SAMPLE_BYTES_MAX)]));
    }

    /// The shortest key that halves the samples. `None` when a split would not spread the load: one
    /// key has half of it, or it moves through the keys in order.
    pub(crate) fn split_key(&self) -> Option<Bytes> {
        if self.keys.len() < SAMPLES {
            return None;
        }
        let mut keys: Vec<&Bytes> = self.keys.iter().collect();
        let (old, new) = (&keys[..SAMPLES / 4], &keys[SAMPLES - SAMPLES / 4..]);
        if old.iter().max() < new.iter().min() || old.iter().min() > new.iter().max() {
            return None;
        }
        keys.sort_unstable();
        let has_hot_key = keys.chunk_by(|a, b| a == b).any(|same| same.len() >= SAMPLES / 2);
        let median = keys[SAMPLES / 2];
        let before = keys.iter().rfind(|it| **it < median)?;
        (!has_hot_key).then(|| atoll_base::ordkey::separator(before, median))
    }
}

fn first_written(txn: &TxnOp) -> Option<&Bytes> {
    let mut keys = txn.then.iter().filter_map(TxnStep::keys);
    keys.find_map(|(access, key, _)| (access == Access::Write).then_some(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_key(key: impl Fn(u32) -> u32) -> Option<u32> {
        let mut sample = LoadSample::default();
        (0..10_000).for_each(|i| sample.count(&key(i).to_be_bytes()));
        sample.split_key().map(|key| u32::from_be_bytes(key[..].try_into().unwrap()))
    }

    #[test]
    fn only_spread_load_has_a_split_key() {
        assert!(split_key(|i| i % 64).is_some_and(|key| (16..48).contains(&key)));
        assert_eq!(split_key(|i| if i % 4 == 0 { i % 64 } else { 7 }), None);
        assert_eq!(split_key(|i| i), None);
    }

    #[test]
    fn count_follows_events_until_a_gap() {
        let record = |value: &'static str| Record {
            mod_revision: Revision(1),
            create_revision: Revision(1),
            version: 1,
            lease: None,
            value: value.into(),
        };
        let event = |revision, key: &'static str, old: Option<_>, new: Option<_>| Event {
            revision: Revision(revision),
            key: key.into(),
            kind: new.map(record).map_or(EventKind::Delete, EventKind::Put),
            previous: old.map(record),
        };
        let mut count = SizeCount::new(KeyRange::ALL, Revision(1));
        count.next = Some("m".into());
        count.on_applied(&[
            event(2, "a", None, Some("1")),
            event(2, "b", None, Some("1")),
            event(3, "m", None, Some("left to the scan")),
            event(4, "a", Some("1"), Some("123")),
            event(5, "b", Some("1"), None),
        ]);
        assert_eq!((count.size, count.size()), (ShardSize { keys: 1, bytes: 4 }, None));
        assert_eq!(count.gained, 4 + 17, "also what is not counted yet");
        assert!(count.is_current(&KeyRange::ALL, Revision(5)));
        count.on_applied(&[event(7, "c", None, Some("1"))]);
        assert!(!count.is_current(&KeyRange::ALL, Revision(7)));
    }
}
