//! Checks that a state machine equals one that is opened from its records (APPLY-1).
//!
//! Indexes and totals are kept up to date in memory, and computed anew at a restart. If the two
//! differ, a replica that has restarted applies later entries differently from its peers. The patterns
//! of the comparisons have no `..`, so a new field must be classified there.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::BatchWriter;
use atoll_base::{Entry, EntryKind, Timestamp};
use atoll_storage::{Engine, EngineOp, Tree};
use bytes::Bytes;

use crate::error::MachineError;
use crate::state_machine::StateMachine;

/// By then most delays, ages and windows of streams have ended.
const MUCH_LATER: Duration = Duration::from_secs(86_400);

/// Fails with the name of the first listed field that is not equal in `$loaded`.
macro_rules! require_same {
    ($loaded:expr, $($field:ident),+) => {
        $(if *$field != $loaded.$field {
            return Err(stringify!($field));
        })+
    };
}
pub(crate) use require_same;

/// The new value of each record that an entry changes.
type Changes = BTreeMap<(Tree, Bytes), Option<Bytes>>;

impl StateMachine {
    pub(crate) fn check_against_reload(&self, engine: &dyn Engine) -> Result<(), MachineError> {
        let scope = &self.scope;
        let limits = self.limits.clone();
        let loaded = Self::open(scope.shard, scope.keyspace, scope.range.clone(), limits, engine)?;
        self.compare(&loaded).map_err(|field| {
            scope.inconsistent(format!("`{field}` differs after a reload (APPLY-1)"))
        })?;
        self.compare_cleanups(&loaded, engine)
    }

    fn compare(&self, loaded: &Self) -> Result<(), &'static str> {
        let Self {
            scope: _,
            limits,
            state,
            shape,
            retention,
            segments,
            sessions,
            counters,
            leases,
            expiry,
            locks,
            intents,
            streams,
            streams_changed_at: _,
            limits_kept,
            in_batch,
        } = self;
        require_same!(loaded, limits, state, shape, retention, segments, counters);
        require_same!(loaded, leases, expiry, locks, limits_kept, in_batch);
        sessions.compare(&loaded.sessions)?;
        intents.compare(&loaded.intents)?;
        streams.compare(&loaded.streams)
    }

    /// The lists of streams with work for the cleanup can't be compared: after a reload they name
    /// all streams. But if one lacks a stream, the next cleanup does less than after a reload.
    fn compare_cleanups(&self, loaded: &Self, engine: &dyn Engine) -> Result<(), MachineError> {
        if self.stream_names().next().is_none() && loaded.next_stream_cleaning().is_none() {
            return Ok(());
        }
        // An earlier time would make the cleanup look at all streams.
        let now = self.streams.clock().latest.max(self.state.clock);
        let later = Timestamp(now.0.saturating_add(MUCH_LATER.as_millis() as u64));
        for stamp in [now, later] {
            let own = self.changes_of_empty_entry(stamp, engine)?;
            let wanted = loaded.changes_of_empty_entry(stamp, engine)?;
            let mut places = own.keys().chain(wanted.keys());
            if let Some(place) = places.find(|it| own.get(it) != wanted.get(it)) {
                let what = format!("the cleanup of {place:?} differs after a reload (APPLY-1)");
                return Err(self.scope.inconsistent(what));
            }
        }
        Ok(())
    }

    /// Applies an entry without commands to a copy. The engine is not written.
    fn changes_of_empty_entry(
        &self,
        stamp: Timestamp,
        engine: &dyn Engine,
    ) -> Result<Changes, MachineError> {
        let entry = Entry {
            term: self.state.term,
            index: self.state.applied.next(),
            kind: EntryKind::Commands,
            payload: BatchWriter::new(stamp).finish(),
        };
        let mut copy = self.clone();
        let mut batch = copy.begin(engine);
        batch.apply(&entry, &mut Vec::new())?;
        let mut changes = Changes::new();
        for op in batch.finish()?.writes.into_ops() {
            let (tree, key, value) = match op {
                EngineOp::Put { tree, key, value } => (tree, key, Some(value)),
                EngineOp::Delete { tree, key } => (tree, key, None),
                EngineOp::DeleteRange { tree, from, to } => (tree, from, to),
            };
            // A record may be written again without a change.
            if engine.get(tree, &key).map_err(|e| self.scope.engine(e))? != value {
                changes.insert((tree, key), value);
            }
        }
        Ok(changes)
    }
}
