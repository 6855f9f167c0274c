//! The start of a leaderless replica: a restart, a new member, or a rebuild.
//!
//! A replica whose log is damaged or does not match its engine keeps what it can read, and
//! continues under a new incarnation: it may have used numbers that it no longer knows of
//! (LEADERLESS-3). The incarnation is persisted before the log is reset, so that a crash in between
//! can't hide the loss.

use atoll_base::{Incarnation, LogIndex, ReplicaId, ShardId, injected_bug};
use atoll_cluster::Descriptor;
use atoll_replica::leaderless::{TERM, Update, UpdateLog};
use atoll_state_machine::versions::{Area, Lifecycle, VersionState};
use atoll_state_machine::{UpdatePlace, VersionStore};
use atoll_storage::{LogRecord, RecoveredShard, ShardLog, StartReason};
use bytes::Bytes;

use super::running::Running;
use super::state::{members_of, random};
use crate::error_text::text_of;
use crate::records::{INITIAL_EPOCH, former};
use crate::turn::TurnContext;

/// Writes the state of an initial member.
pub(crate) fn create_initial(descriptor: &Descriptor, turn: &mut TurnContext) {
    let stable = (descriptor.epoch, members_of(descriptor).voters);
    let mut store = empty_store(descriptor, Lifecycle::Ready, turn);
    store.save(&mut turn.applied, |state| state.stable = stable);
}

/// The phase in which a replica starts, or why it can't.
pub(super) fn first_phase(
    descriptor: &Descriptor,
    recovered: RecoveredShard,
    turn: &mut TurnContext,
) -> Result<Phase, String> {
    let RecoveredShard { mut log, damaged, .. } = recovered;
    let shard = descriptor.shard;
    let state = VersionStore::load(shard, turn.engine.as_ref()).map_err(|e| text_of(&e))?;
    let is_stored = state.is_some();
    let mut store = match state {
        Some(state) => store_of(descriptor, state, turn),
        None => empty_store(descriptor, Lifecycle::Joining, turn),
    };
    let VersionState { lifecycle, applied, has, merge, .. } = store.state().clone();
    if lifecycle == Lifecycle::Retired {
        return Ok(Phase::Retiring(store));
    }
    let is_log_ahead = (!is_stored || merge.is_some()) && log.last_index() > applied;
    // A merged snapshot leaves no trace in the log, and only a later epoch can bring a peer.
    let is_log_complete = (damaged.is_none() && !is_stored)
        && (log.first_index() == LogIndex(1) && descriptor.epoch == INITIAL_EPOCH);
    let has_lost_state =
        !is_stored && former(turn.engine.as_ref(), shard).map_err(|e| text_of(&e))?.is_some();
    let mut unfinished = store.unfinished_update(turn.engine.as_ref()).map_err(|e| text_of(&e))?;
    let checked = match damaged {
        Some(reason) => Err(reason),
        None if is_log_ahead || has_lost_state => Err("its engine lost data".to_owned()),
        None if unfinished.is_some() && log.last_index() <= applied => {
            Err("its log lost a delete that had begun".to_owned())
        }
        None => UpdateLog::check(&log, applied, &has).map_err(|error| error.to_string()),
    };
    let mut records = Vec::new();
    if let Err(reason) = &checked {
        // A learner may lack acknowledged writes.
        if !is_log_complete && members_of(descriptor).voters == [turn.config.node] {
            return Err(format!("{reason}, and there is no other replica to rebuild it from"));
        }
        tracing::warn!(shard = shard.0, reason, "leaderless replica is rebuilt from its peers");
        salvage(&log, unfinished.take(), &mut store, turn)?;
        let (id, last) = (new_id(shard, turn), log.last_index().max(store.state().applied));
        store.save(&mut turn.applied, |state| {
            (state.lifecycle, state.applied) = (Lifecycle::Rebuilding, last);
            state.id = if injected_bug!(IncarnationKept) { state.id } else { id };
        });
        log.reset(last, TERM);
        let (first, reason) = (last.next(), StartReason::Snapshot);
        records.push(LogRecord::ShardRemoved { shard });
        records.push(LogRecord::LogStart { shard, first, prev_term: TERM, reason });
    } else if !is_stored {
        store.save(&mut turn.applied, |_| {});
    }
    // Whether both its incarnation and its epoch were read from the engine.
    let is_persisted = is_stored
        && checked.is_ok()
        && (descriptor.epoch == INITIAL_EPOCH || applied > LogIndex::ZERO);
    let VersionState { applied, has, .. } = store.state().clone();
    let log = UpdateLog::new(log, checked.unwrap_or_default(), applied, has);
    let mut running = Box::new(Running::new(descriptor, store, log, turn));
    running.stores_next_update = unfinished.is_some();
    Ok(if is_persisted { Phase::Running(running) } else { Phase::Opening(running, records) })
}

/// Applies the entries that can still be read: some may be on no other replica. `unfinished` is the
/// engine's copy of the first one, whose steps have already removed rows.
fn salvage(
    log: &ShardLog,
    mut unfinished: Option<Bytes>,
    store: &mut VersionStore,
    turn: &mut TurnContext,
) -> Result<(), String> {
    let had_unfinished = unfinished.is_some();
    let VersionState { applied, mut has, merge: None, .. } = store.state().clone() else {
        return Ok(());
    };
    let read = |index: LogIndex| {
        let mut entries = Vec::new();
        log.entries(index, index.next(), 1, &mut entries).ok()?;
        entries.pop().map(|entry| entry.payload)
    };
    let mut batch = store.begin(turn.engine.as_ref());
    let mut index = applied.next();
    while let Some(payload) = unfinished.take().or_else(|| read(index))
        && let Ok(Update { origin, number, before, body }) = Update::decode(payload)
        && has.covers(&before)
        && !has.has(origin, number)
    {
        let place = UpdatePlace { index, origin, number, before: &before };
        batch.apply(place, body).map_err(|error| text_of(&error))?;
        has.advance(origin, number);
        index = index.next();
    }
    turn.applied.append(batch.finish());
    if had_unfinished {
        store.set_unfinished_update(&mut turn.applied, None);
    }
    Ok(())
}

pub(super) fn empty_store(
    descriptor: &Descriptor,
    lifecycle: Lifecycle,
    turn: &TurnContext,
) -> VersionStore {
    store_of(descriptor, VersionState::new(new_id(descriptor.shard, turn), lifecycle), turn)
}

pub(super) fn store_of(
    descriptor: &Descriptor,
    state: VersionState,
    turn: &TurnContext,
) -> VersionStore {
    let limits = turn.config.limits.state_machine.clone();
    VersionStore::new(descriptor.shard, descriptor.keyspace, limits, state)
}

/// Random, since a node that lost its disk can't know which incarnations it has used.
fn new_id(shard: ShardId, turn: &TurnContext) -> ReplicaId {
    let incarnation = Incarnation((random(shard, turn) >> 16).max(1));
    ReplicaId { node: turn.config.node, incarnation }
}

pub(crate) enum Phase {
    /// Waits until its state is persisted; then these records go to the log.
    Opening(Box<Running>, Vec<LogRecord>),
    Running(Box<Running>),
    /// Waits until its retirement is persisted.
    Retiring(VersionStore),
    /// Waits until the log has dropped the shard.
    Unlogging(VersionStore),
    /// Deletes the rows after this name.
    Deleting(VersionStore, Area, Bytes),
    Deleted,
    /// Does nothing until it is retired or its node restarts, for this reason.
    Stopped(String),
}
