//! One shard's state machine: in-memory state, opening and reads.
//!
//! The owner calls [`StateMachine::begin`](crate::StateMachine::begin), then
//! [`ApplyBatch::apply`](crate::ApplyBatch::apply) for every committed entry in order, then
//! [`ApplyBatch::finish`](crate::ApplyBatch::finish). It writes the engine batch before it serves
//! replies, events and reads. Reads between `finish` and the engine's write would see the old state
//! under the new revision. After any error, from the state machine or from the engine's write, the
//! in-memory state may be ahead of the engine: drop it and open it again.

use std::ops::Range;

use atoll_api::{Expiries, KeyEnd, KeyRange, KeyValue, RangePage, RangeQuery};
use atoll_base::codec::DecodeError;
use atoll_base::ordkey::successor;
use atoll_base::{Failure, KeyspaceId, LogIndex, Revision, ShardId, Term, Timestamp};
use atoll_storage::engine::Pair;
use atoll_storage::{Direction, Engine, EngineError, ReadView, Tree};
use bytes::Bytes;

use crate::counters::Counters;
use crate::error::{MachineError, damaged};
use crate::expiry::ExpiryIndex;
use crate::intent::IntentTable;
use crate::keys::{self, Scope};
use crate::knobs;
use crate::kv::{self, Retention, Segments};
use crate::lease::LeaseTable;
use crate::limits::MachineLimits;
use crate::lock::LockTable;
use crate::metered::Meter;
use crate::overlay::{HeadReads, Reads};
use crate::session::SessionTable;
use crate::shape::Shape;
use crate::state::State;
use crate::stop::Stop;
use crate::stream::StreamTable;

/// The state machine of one replica of a shard.
#[derive(Clone, Debug)]
pub struct StateMachine {
    pub(crate) scope: Scope,
    pub(crate) limits: MachineLimits,
    pub(crate) state: State,
    pub(crate) shape: Shape,
    pub(crate) retention: Retention,
    pub(crate) segments: Segments,
    pub(crate) sessions: SessionTable,
    pub(crate) counters: Counters,
    pub(crate) leases: LeaseTable,
    pub(crate) expiry: ExpiryIndex,
    pub(crate) locks: LockTable,
    pub(crate) intents: IntentTable,
    pub(crate) streams: StreamTable,
    /// Not stored, so it begins at the applied index.
    pub(crate) streams_changed_at: LogIndex,
    /// The limits are in the engine.
    pub(crate) limits_kept: bool,
    /// A batch was begun and not finished, so memory and engine differ.
    pub(crate) in_batch: bool,
}

impl StateMachine {
    /// Opens the state machine of `shard`, which holds the keys `range` of `keyspace`. If the
    /// engine has no state for it, it starts empty; `limits` apply only then.
    ///
    /// # Errors
    /// [`MachineError::SnapshotUnfinished`] when an install was interrupted,
    /// [`MachineError::Record`] and [`MachineError::Engine`] when the engine's content can't be
    /// read.
    pub fn open(
        shard: ShardId,
        keyspace: KeyspaceId,
        range: KeyRange,
        limits: MachineLimits,
        engine: &dyn Engine,
    ) -> Result<Self, MachineError> {
        let scope = Scope { shard, keyspace, range };
        let get = |tag| engine.get(Tree::Meta, &scope.meta_key(tag)).map_err(|e| scope.engine(e));
        if get(keys::INSTALLING)?.is_some() {
            return Err(MachineError::SnapshotUnfinished { shard });
        }
        let state = match get(keys::STATE)? {
            Some(bytes) => State::decode(bytes).map_err(|e| scope.record("state", e))?,
            None => State::default(),
        };
        let (limits, limits_kept) = match get(keys::LIMITS)? {
            Some(bytes) => {
                (MachineLimits::decode(bytes).map_err(|e| scope.record("limits", e))?, true)
            }
            None => (limits, false),
        };
        let mut sessions = SessionTable::default();
        let view = engine.view();
        let view = &&*view;
        for pair in scope.records(view, keys::SESSION..keys::FORGOTTEN + 1) {
            let (key, value) = pair?;
            sessions.load(&key, value).map_err(|e| scope.record("session", e))?;
        }
        let counters = match get(keys::COUNTERS)? {
            Some(bytes) => Counters::decode(bytes).map_err(|e| scope.record("counters", e))?,
            None => Counters::default(),
        };
        let (leases, locks, intents, streams) = load_tables(&scope, view)?;
        let shape = Shape::load(&scope, view)?;
        let expiry = ExpiryIndex::load(&scope, view)?;
        Ok(Self {
            retention: Retention::load(&scope, view)?,
            segments: Segments::load(&scope, view)?,
            scope,
            limits,
            state,
            shape,
            sessions,
            counters,
            leases,
            expiry,
            locks,
            intents,
            streams,
            streams_changed_at: state.applied,
            limits_kept,
            in_batch: false,
        })
    }

    /// Whether the engine has a state of `shard`, complete or not.
    ///
    /// # Errors
    /// When the engine fails.
    pub fn is_stored(shard: ShardId, engine: &dyn Engine) -> Result<bool, EngineError> {
        let scope = Scope { shard, keyspace: KeyspaceId::SYSTEM, range: KeyRange::ALL };
        Ok(engine.get(Tree::Meta, &scope.meta_key(keys::STATE))?.is_some())
    }

    /// The shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.scope.shard
    }

    /// The keyspace that its data belongs to.
    #[must_use]
    pub fn keyspace(&self) -> KeyspaceId {
        self.scope.keyspace
    }

    /// The last entry applied.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.state.applied
    }

    /// The term of the last entry applied.
    #[must_use]
    pub fn applied_term(&self) -> Term {
        self.state.term
    }

    /// The current revision; 1 before the first change.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// The oldest revision that can be read.
    #[must_use]
    pub fn compact_revision(&self) -> Revision {
        self.state.compacted
    }

    /// The log's clock: the latest timestamp of any batch.
    #[must_use]
    pub fn clock(&self) -> Timestamp {
        self.state.clock
    }

    /// The limits in force.
    #[must_use]
    pub fn limits(&self) -> &MachineLimits {
        &self.limits
    }

    /// Whether compacted history awaits garbage collection. Every entry collects some; on an idle
    /// shard the leader proposes empty ones.
    #[must_use]
    pub fn must_collect(&self) -> bool {
        self.state.must_collect()
    }

    /// The number of client sessions.
    #[must_use]
    pub fn session_count(&self) -> usize {
        self.sessions.len()
    }

    /// Reads `key` at revision `at`, or at the current one.
    ///
    /// # Errors
    /// `StaleEpoch` for a key that is not the shard's, `Compacted` and `FutureRevision` for a
    /// revision that can't be read, `Damaged` when the engine fails.
    pub fn get(
        &self,
        engine: &dyn Engine,
        key: &[u8],
        at: Option<Revision>,
    ) -> Result<Option<KeyValue>, Failure> {
        kv::check_holds(&self.scope, key)?;
        kv::check_readable(&self.state, &self.shape, key, &KeyEnd::Single, at)?;
        let found = match at {
            Some(at) if at < self.state.revision => {
                let view = engine.view();
                kv::read_at(&&*view, &self.scope, key, at)
            }
            _ => kv::read_current(&self.scope, engine.get(self.scope.current(), key)),
        };
        let found = found.and_then(|it| it.map(|it| it.into_record(&self.scope, key)).transpose());
        let found = found.map_err(|e| damaged(&e))?;
        Ok(found.map(|record| record.with_key(Bytes::copy_from_slice(key))))
    }

    /// Reads one page of a range. For a consistent scan, pass the first page's `revision` as `at`
    /// for later pages; they may use another view.
    ///
    /// # Errors
    /// As [`StateMachine::get`].
    pub fn range(&self, view: &dyn ReadView, query: &RangeQuery) -> Result<RangePage, Failure> {
        self.expiring_range(view, query).map(|(page, _)| page)
    }

    /// As [`StateMachine::range`], with the expiry times of the page's keys.
    ///
    /// # Errors
    /// As [`StateMachine::get`].
    pub fn expiring_range(
        &self,
        view: &dyn ReadView,
        query: &RangeQuery,
    ) -> Result<(RangePage, Expiries), Failure> {
        self.metered_range(view, query).0
    }

    /// As [`StateMachine::expiring_range`], and also returns the bytes that the read has visited.
    pub fn metered_range(
        &self,
        view: &dyn ReadView,
        query: &RangeQuery,
    ) -> (Result<(RangePage, Expiries), Failure>, u64) {
        match self.check_range(query) {
            Ok(()) => self.metered_range_before_compaction(view, query),
            Err(failure) => (Err(failure), 0),
        }
    }

    /// As [`StateMachine::metered_range`], for a `view` from before a compaction, in which this
    /// shard's keys could be read at the query's revision.
    pub fn metered_range_before_compaction(
        &self,
        view: &dyn ReadView,
        query: &RangeQuery,
    ) -> (Result<(RangePage, Expiries), Failure>, u64) {
        let meter = Meter::new(knobs::page_visited_bytes_max());
        (self.read_page(view, &meter, query), meter.bytes())
    }

    fn check_range(&self, query: &RangeQuery) -> Result<(), Failure> {
        kv::check_covers(&self.scope, &query.start, &query.end)?;
        kv::check_readable(&self.state, &self.shape, &query.start, &query.end, query.at)
    }

    /// Reads only the values that the page returns.
    fn read_page(
        &self,
        view: &dyn ReadView,
        meter: &Meter,
        query: &RangeQuery,
    ) -> Result<(RangePage, Expiries), Failure> {
        let heads = HeadReads(view);
        if query.keys_only || query.count_only {
            return self.read_from(&meter.on(&heads), query);
        }
        if !query.count_total {
            return self.read_from(&meter.on(&view), query);
        }
        let values = RangeQuery { count_total: false, ..query.clone() };
        let (mut page, expiries) = self.read_from(&meter.on(&view), &values)?;
        if let Some(key) = page.uncounted.take() {
            let mut rest = RangeQuery { count_only: true, ..query.clone() };
            match query.direction {
                Direction::Forward => rest.start = key,
                Direction::Backward => rest.end = KeyEnd::Until(successor(&key)),
            }
            let (counted, _) = self.read_from(&meter.on(&heads), &rest)?;
            page.count += counted.count;
            page.uncounted = counted.uncounted;
        }
        Ok((page, expiries))
    }

    fn read_from(
        &self,
        reads: &impl Reads,
        query: &RangeQuery,
    ) -> Result<(RangePage, Expiries), Failure> {
        let found =
            kv::read_expiring_range(reads, &self.scope, &self.limits, self.state.revision, query);
        found.map_err(Stop::into_failure)
    }
}

/// Reads the tables that a shard keeps in memory, except for its sessions.
pub(crate) fn load_tables(
    scope: &Scope,
    view: &impl Reads,
) -> Result<(LeaseTable, LockTable, IntentTable, StreamTable), MachineError> {
    let (mut leases, mut locks) = (LeaseTable::default(), LockTable::default());
    for pair in scope.records(view, keys::LEASE..keys::CLAIM + 1) {
        let (key, value) = pair?;
        let loaded = match key.get(8) {
            Some(&(keys::LEASE | keys::ATTACHED)) => leases.load(&key, value),
            _ => locks.load(&key, value),
        };
        loaded.map_err(|e| scope.record("lease or lock", e))?;
    }
    let mut intents = IntentTable::default();
    for pair in scope.records(view, keys::INTENT..keys::DECISION + 1) {
        let (key, value) = pair?;
        intents.load(&key, value).map_err(|e| scope.record("transaction", e))?;
    }
    let mut streams = StreamTable::default();
    for pair in scope.records(view, keys::STREAM..keys::CONTROL + 1) {
        let (key, value) = pair?;
        streams.load(&key, value).map_err(|e| scope.record("stream", e))?;
    }
    streams.loaded(scope, view)?;
    Ok((leases, locks, intents, streams))
}

impl Scope {
    pub(crate) fn engine(&self, source: EngineError) -> MachineError {
        MachineError::Engine { shard: self.shard, source }
    }

    pub(crate) fn record(&self, what: &'static str, source: DecodeError) -> MachineError {
        MachineError::Record { shard: self.shard, what, source }
    }

    pub(crate) fn inconsistent(&self, what: impl Into<String>) -> MachineError {
        MachineError::Inconsistent { shard: self.shard, what: what.into() }
    }

    /// The error for a request that needs the lost value of `key`.
    pub(crate) fn damaged_value(&self, key: &[u8]) -> MachineError {
        MachineError::damaged_value(self.shard, key)
    }

    /// The pairs of `span` in ascending order.
    pub(crate) fn scan<'a>(
        &'a self,
        reads: &'a dyn Reads,
        tree: Tree,
        span: &keys::Span,
    ) -> impl Iterator<Item = Result<Pair, MachineError>> + use<'a> {
        let pairs = reads.scan(tree, keys::borrowed(span), Direction::Forward);
        pairs.map(|pair| pair.map_err(|e| self.engine(e)))
    }

    /// The shard's own records with one of `tags`, in ascending order.
    pub(crate) fn records<'a>(
        &'a self,
        reads: &'a dyn Reads,
        tags: Range<u8>,
    ) -> impl Iterator<Item = Result<Pair, MachineError>> + use<'a> {
        self.scan(reads, Tree::Meta, &self.meta_span(tags))
    }
}
