//! A replica's log of updates, its own and those of others, in causal order.

use std::collections::{BTreeMap, VecDeque};

use atoll_base::codec::DecodeError;
use atoll_base::{Entry, EntryKind, LogIndex, ReplicaId, Term, VersionVector, injected_bug};
use atoll_storage::{LogError, LogRecord, ShardLog, StartReason, WrittenEntry};
use bytes::Bytes;

use super::update::Update;
use crate::knobs;
use crate::sink::{CoreWrite, Sink};

/// There are no leaders: all entries have this term.
pub const TERM: Term = Term(1);
/// What a waiting update costs besides its payload.
const EARLY_OVERHEAD_BYTES: usize = 128;

/// Why a log can't be used.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log can't be read.
    #[error("log can't be read")]
    Log(#[from] LogError),
    /// An entry is not a valid update.
    #[error("log entry is not a valid update")]
    Entry(#[from] DecodeError),
    /// The log does not match the engine.
    #[error("log does not match the engine at entry {0}")]
    Mismatch(LogIndex),
}

#[derive(Clone, Copy)]
struct Slot {
    origin: ReplicaId,
    number: u64,
    bytes: usize,
}

/// The result of [`UpdateLog::check`]. The default describes an empty log.
#[derive(Default)]
pub struct CheckedEntries(Vec<Slot>);

/// The log of a leaderless replica.
pub struct UpdateLog {
    log: ShardLog,
    slots: VecDeque<Slot>,
    bytes: usize,
    unapplied_bytes: usize,
    /// The log holds every update that is in `taken` and not in this.
    pub(super) truncated: VersionVector,
    /// The updates in the log and before it, durable or not.
    pub(super) taken: VersionVector,
    /// The updates that are durable and applied.
    pub(super) has: VersionVector,
    applied: LogIndex,
    /// The last entry at the start.
    recovered: LogIndex,
    durable: LogIndex,
    /// The last entry for which a write was requested.
    writing: LogIndex,
    /// Updates that arrived before their dependencies, by origin and number.
    early: BTreeMap<ReplicaId, BTreeMap<u64, (Update, Bytes)>>,
    early_bytes: usize,
}

impl UpdateLog {
    /// Checks a recovered log against an engine that has applied it up to `applied` and has the
    /// updates `has`.
    ///
    /// # Errors
    /// [`StartError`] when the log is unreadable or does not match.
    pub fn check(
        log: &ShardLog,
        applied: LogIndex,
        has: &VersionVector,
    ) -> Result<CheckedEntries, StartError> {
        let (mut index, last) = (log.first_index(), log.last_index());
        if applied > last || applied.next() < index {
            return Err(StartError::Mismatch(applied));
        }
        let (mut slots, mut entries, mut taken) = (Vec::new(), Vec::new(), has.clone());
        while index <= last {
            log.entries(index, last.next(), knobs::fetch_bytes_max(), &mut entries)?;
            for entry in entries.drain(..) {
                let bytes = entry.cost();
                let Update { origin, number, before, .. } = Update::decode(entry.payload)?;
                if !taken.covers(&before) || taken.has(origin, number) != (index <= applied) {
                    return Err(StartError::Mismatch(index));
                }
                taken.advance(origin, number);
                slots.push(Slot { origin, number, bytes });
                index = index.next();
            }
        }
        Ok(CheckedEntries(slots))
    }

    /// Continues a log whose entries were checked against `applied` and `has`.
    #[must_use]
    pub fn new(
        log: ShardLog,
        entries: CheckedEntries,
        applied: LogIndex,
        has: VersionVector,
    ) -> Self {
        let last = log.last_index();
        let mut this = Self {
            log,
            slots: VecDeque::new(),
            bytes: 0,
            unapplied_bytes: 0,
            truncated: VersionVector::EMPTY,
            taken: has.clone(),
            has,
            applied,
            recovered: last,
            durable: last,
            writing: last,
            early: BTreeMap::new(),
            early_bytes: 0,
        };
        entries.0.into_iter().for_each(|slot| this.push(slot));
        this.truncated = this.find_truncated();
        this
    }

    /// Whether `has` includes again all that the replica reported before its start.
    #[must_use]
    pub fn is_replayed(&self) -> bool {
        self.applied >= self.recovered
    }

    /// A merged snapshot leaves gaps: only each origin's last run of numbers can be served.
    fn find_truncated(&self) -> VersionVector {
        let mut before: BTreeMap<ReplicaId, u64> = self.taken.iter().collect();
        for slot in self.slots.iter().rev() {
            if let Some(number) = before.get_mut(&slot.origin).filter(|n| **n == slot.number) {
                *number -= 1;
            }
        }
        let mut truncated = VersionVector::EMPTY;
        before.into_iter().for_each(|(origin, number)| truncated.advance(origin, number));
        truncated
    }

    /// Appends the next update of `origin`, which is this replica, and returns its number.
    pub fn write(&mut self, origin: ReplicaId, body: Bytes, sink: &mut Sink) -> u64 {
        let number = self.taken.get(origin) + 1;
        let update = Update { origin, number, before: self.taken.clone(), body };
        self.append(&update, update.encode(), sink);
        number
    }

    /// Appends another replica's update and those that waited for it, or keeps it for later.
    pub(super) fn accept(&mut self, payload: &[u8], sink: &mut Sink) -> Result<(), DecodeError> {
        // A slice would keep the network's whole buffer alive.
        let payload = Bytes::copy_from_slice(payload);
        let update = Update::decode(payload.clone())?;
        if self.taken.has(update.origin, update.number) || self.is_full() {
            return Ok(());
        }
        if self.is_next(&update) {
            self.append(&update, payload, sink);
            while let Some((update, payload)) = self.next_early() {
                self.append(&update, payload, sink);
            }
            return Ok(());
        }
        atoll_base::cov_mark!("an update overtook another that it needs");
        let cost = payload.len() + EARLY_OVERHEAD_BYTES;
        if self.early_bytes + cost <= knobs::early_bytes_max() {
            self.early.entry(update.origin).or_default().entry(update.number).or_insert_with(
                || {
                    self.early_bytes += cost;
                    (update, payload)
                },
            );
        }
        Ok(())
    }

    /// Whether all dependencies of `update` are in the log (LEADERLESS-1, LEADERLESS-3).
    fn is_next(&self, update: &Update) -> bool {
        update.number == self.taken.get(update.origin) + 1
            && (self.taken.covers(&update.before) || injected_bug!(CausalOrderIgnored))
    }

    /// An update that waited and can be appended now.
    fn next_early(&mut self) -> Option<(Update, Bytes)> {
        for waiting in self.early.values_mut() {
            let taken = &self.taken;
            while let Some(first) =
                waiting.first_entry().filter(|e| taken.covers(&e.get().0.before))
            {
                let (update, payload) = first.remove();
                self.early_bytes -= payload.len() + EARLY_OVERHEAD_BYTES;
                if !taken.has(update.origin, update.number) {
                    return Some((update, payload));
                }
            }
        }
        None
    }

    fn append(&mut self, update: &Update, payload: Bytes, sink: &mut Sink) {
        let (origin, number) = (update.origin, update.number);
        assert_eq!(number, self.taken.get(origin) + 1, "updates of {origin:?} are taken in order");
        let index = self.log.last_index().next();
        let entry = Entry { term: TERM, index, kind: EntryKind::Update, payload };
        self.log.append(std::slice::from_ref(&entry));
        self.push(Slot { origin, number, bytes: entry.cost() });
        sink.batch.records.push(LogRecord::Entry { shard: self.log.shard(), entry });
    }

    fn push(&mut self, slot: Slot) {
        let index = self.log.first_index().plus(self.slots.len() as u64);
        self.taken.advance(slot.origin, slot.number);
        self.bytes += slot.bytes;
        self.unapplied_bytes += if index > self.applied { slot.bytes } else { 0 };
        self.slots.push_back(slot);
    }

    /// Requests the write of what was appended in this turn.
    pub fn flush(&mut self, sink: &mut Sink) {
        let (shard, index) = (self.log.shard(), self.log.last_index());
        if index > self.writing {
            self.writing = index;
            sink.writes.push(CoreWrite { shard, write: index.0, term: TERM, index });
        }
        if injected_bug!(UpdateSentBeforeSync) {
            self.durable = index;
        }
    }

    /// A log write is durable.
    pub fn written(&mut self, done: CoreWrite) {
        self.durable = self.durable.max(done.index);
    }

    /// Notes where an entry is on disk, so that its payload may leave memory.
    pub fn located(&mut self, entry: &WrittenEntry) {
        self.log.located(entry.index, entry.term, entry.location);
    }

    /// The durable entries that are to be applied next, about `bytes_max` of them.
    ///
    /// # Errors
    /// [`LogError`] when the log can't be read there.
    pub fn to_apply(&self, bytes_max: usize) -> Result<Vec<Entry>, LogError> {
        let mut entries = Vec::new();
        self.log.entries(self.applied.next(), self.durable.next(), bytes_max, &mut entries)?;
        Ok(entries)
    }

    /// The next entry is applied. Returns its origin.
    pub(super) fn mark_applied(&mut self, index: LogIndex) -> ReplicaId {
        assert_eq!(index, self.applied.next(), "entries are applied in order");
        let slot = self.slot(index);
        self.applied = index;
        self.has.advance(slot.origin, slot.number);
        self.unapplied_bytes -= slot.bytes;
        self.log.settle(index);
        slot.origin
    }

    /// The engine has merged a snapshot and durably has these updates.
    pub(super) fn merged(&mut self, has: &VersionVector) {
        assert!(self.is_applied(), "a snapshot is merged between updates");
        self.has.merge(has);
        self.taken.merge(has);
        self.truncated = self.find_truncated();
    }

    fn slot(&self, index: LogIndex) -> Slot {
        self.slots[(index.0 - self.log.first_index().0) as usize]
    }

    /// The applied updates that `vector` lacks, as many as fit one message, and whether there are
    /// more.
    ///
    /// # Errors
    /// [`LogError`] when the log can't be read there.
    pub fn missing_from(&self, vector: &VersionVector) -> Result<(Vec<Bytes>, bool), LogError> {
        // Searching from the end makes the cost depend on the difference, not on the log.
        let lacks = |slot: Slot| !vector.has(slot.origin, slot.number);
        let mut count: u64 = self.has.iter().map(|(id, n)| n.saturating_sub(vector.get(id))).sum();
        let mut index = self.applied.next();
        while count > 0 && index > self.log.first_index() {
            index = index.prev();
            count -= u64::from(lacks(self.slot(index)));
        }
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while index <= self.applied && bytes < knobs::fetch_bytes_max() {
            if lacks(self.slot(index)) {
                self.log.entries(index, index.next(), 1, &mut entries)?;
                bytes += self.slot(index).bytes;
            }
            index = index.next();
        }
        Ok((entries.into_iter().map(|entry| entry.payload).collect(), index <= self.applied))
    }

    /// Removes entries up to `persisted` that are in `common`, at most `expired`, or beyond the
    /// limit of bytes. Returns the first entry kept, if that moved.
    pub(super) fn truncate(
        &mut self,
        persisted: LogIndex,
        common: &VersionVector,
        expired: LogIndex,
        sink: &mut Sink,
    ) -> Option<LogIndex> {
        let mut first = self.log.first_index();
        while let Some(slot) = self.slots.pop_front_if(|slot| {
            let is_needed = !common.has(slot.origin, slot.number);
            first <= persisted
                && (!is_needed || first <= expired || self.bytes > knobs::kept_bytes_max())
        }) {
            self.truncated.advance(slot.origin, slot.number);
            self.bytes -= slot.bytes;
            first = first.next();
        }
        if first == self.log.first_index() {
            return None;
        }
        self.log.compact(first);
        let (shard, prev_term, reason) = (self.log.shard(), TERM, StartReason::Cut);
        sink.batch.records.push(LogRecord::LogStart { shard, first, prev_term, reason });
        Some(first)
    }

    /// The first entry that this vector lacks, or the one after the last.
    pub(super) fn first_missing_from(&self, vector: &VersionVector) -> LogIndex {
        let known = self.slots.iter().take_while(|slot| vector.has(slot.origin, slot.number));
        LogIndex(self.log.first_index().0 + known.count() as u64)
    }

    /// The updates that are durable and applied.
    #[must_use]
    pub fn has(&self) -> &VersionVector {
        &self.has
    }

    /// As [`ShardLog::bytes_through`].
    #[must_use]
    pub fn bytes_through(&self, index: LogIndex) -> u64 {
        self.log.bytes_through(index)
    }

    /// The last entry applied.
    #[must_use]
    pub fn applied_index(&self) -> LogIndex {
        self.applied
    }

    /// Whether every entry is applied.
    #[must_use]
    pub fn is_applied(&self) -> bool {
        self.applied == self.log.last_index()
    }

    /// Whether too many bytes wait for the disk.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.unapplied_bytes > knobs::unapplied_bytes_max()
    }

    /// Whether durable entries wait to be applied.
    #[must_use]
    pub fn has_durable(&self) -> bool {
        self.applied < self.durable
    }

    /// The first entry kept, and the last one.
    #[must_use]
    pub fn range(&self) -> (LogIndex, LogIndex) {
        (self.log.first_index(), self.log.last_index())
    }

    /// Checks the log's invariants; for tests and simulations.
    ///
    /// # Panics
    /// When one does not hold.
    pub fn validate(&self) {
        let (first, last) = self.range();
        assert_eq!(self.slots.len() as u64, last.next().0 - first.0, "every entry has a slot");
        assert!(self.taken.covers(&self.has), "what is applied was taken");
        assert!(self.has.covers(&self.truncated), "only what is applied leaves the log");
        assert!(self.applied <= self.durable && self.durable <= last, "durable, then applied");
        assert_eq!(self.truncated, self.find_truncated(), "the log explains the vector");
    }
}
