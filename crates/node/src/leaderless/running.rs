//! A leaderless replica that exchanges updates: its log and its rows, turn by turn.

use std::time::Duration;

use atoll_base::{Epoch, LogIndex, NodeId, ShardId, Time, VersionVector};
use atoll_cluster::{Descriptor, ReportedState};
use atoll_replica::leaderless::{LeaderlessGroup, LeaderlessStart, Update, UpdateLog};
use atoll_replica::{ExchangeBody, ExchangeMessage, SyncState};
use atoll_state_machine::versions::{DeleteSteps, Lifecycle, VersionState};
use atoll_state_machine::{MachineError, OnDamage, UpdatePlace, VersionStore};
use bytes::Bytes;

use super::state::{Requests, RowBytes, Snapshots, VersionExpiry, members_of, random};
use crate::error_text::text_of;
use crate::knobs;
use crate::meter::Meter;
use crate::rebuild_source::READ_RETRY_PAUSE;
use crate::turn::TurnContext;

/// How long entries that a replica lacks may pin the oldest log segment.
const PINNED_MAX: Duration = Duration::from_secs(30);

pub(crate) struct Running {
    pub(super) shard: ShardId,
    pub(super) group: LeaderlessGroup,
    pub(super) store: VersionStore,
    pub(super) requests: Requests,
    pub(super) expiry: VersionExpiry,
    pub(super) snapshots: Snapshots,
    pub(super) meter: Meter,
    pub(super) size: RowBytes,
    /// Since when the entries up to this index have pinned a segment.
    pub(super) pinned: Option<(Time, LogIndex)>,
    /// When updates are applied again after a failed read.
    read_retry_at: Time,
    delete_steps: DeleteSteps,
    /// Whether the engine has the next update, to complete it if the log loses it.
    pub(super) stores_next_update: bool,
    /// The first update to replay is not applied yet, and may be a delete that a crash interrupted.
    awaits_replay: bool,
    /// The failed read that has aborted the last batch.
    pub(super) read_error: Option<MachineError>,
    /// Until when it takes no writes, because it is about to be rebuilt.
    pub(super) redirects_until: Time,
}

impl Running {
    pub(super) fn new(
        descriptor: &Descriptor,
        store: VersionStore,
        log: UpdateLog,
        turn: &TurnContext,
    ) -> Self {
        let VersionState { id, lifecycle, stable, .. } = store.state().clone();
        let sync = match lifecycle {
            Lifecycle::Rebuilding => SyncState::Rebuilding,
            _ => SyncState::Syncing,
        };
        let (shard, members) = (descriptor.shard, members_of(descriptor));
        let seed = random(shard, turn);
        let start = LeaderlessStart { shard, id, members, stable, sync, log, seed };
        let mut group = LeaderlessGroup::new(start);
        let snapshots = Snapshots::resume(&store, &mut group);
        Self {
            shard,
            delete_steps: DeleteSteps::default(),
            stores_next_update: false,
            awaits_replay: !group.log.is_replayed(),
            read_error: None,
            group,
            store,
            requests: Requests::default(),
            expiry: VersionExpiry::default(),
            snapshots,
            meter: Meter::default(),
            size: RowBytes::default(),
            pinned: None,
            read_retry_at: Time::ZERO,
            redirects_until: Time::ZERO,
        }
    }

    pub(super) fn on_message(
        &mut self,
        sender: (NodeId, Epoch),
        message: ExchangeMessage,
        turn: &mut TurnContext,
    ) {
        let (from, _) = sender;
        let handled = match self.group.on_message(turn.now, sender, message, &mut turn.sink) {
            Ok(Some(ExchangeBody::SnapshotPull { transfer, after })) => {
                self.on_pull(from, transfer, after, turn)
            }
            Ok(Some(ExchangeBody::SnapshotChunk(chunk))) => self.on_chunk(*chunk, turn),
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = handled {
            tracing::warn!(shard = self.shard.0, from = from.0, error, "message is not usable");
        }
    }

    /// Applies what is durable, within the turn's budget.
    pub(super) fn apply(&mut self, turn: &mut TurnContext) -> Result<(), String> {
        self.advance_snapshot(turn)?;
        let budget = turn.config.limits.apply_bytes_per_turn;
        let mut entries = self.group.log.to_apply(budget).map_err(|error| error.to_string())?;
        if entries.is_empty() || turn.now < self.read_retry_at {
            return Ok(());
        }
        let mut own = Vec::new();
        let on_damage = self.on_damage();
        let mut batch = self.store.begin(turn.engine.as_ref());
        batch.on_damage = on_damage;
        let mut applied = 0;
        let had_steps = self.delete_steps.have_begun();
        for entry in &entries {
            let update = Update::decode(entry.payload.clone()).map_err(|e| e.to_string())?;
            let Update { origin, number, before, body } = update;
            let place = UpdatePlace { index: entry.index, origin, number, before: &before };
            if self.awaits_replay && applied == 0 {
                self.awaits_replay = DeleteSteps::are_possible(body.clone());
            }
            match batch.apply_in_steps(place, body, &mut self.delete_steps) {
                Ok(None) => break,
                Ok(Some(replaced)) if origin == self.group.id() => {
                    own.push((number, replaced, entry.payload.len()));
                }
                Ok(_) => {}
                Err(error) => {
                    batch.abort();
                    self.read_retry_at = retry_time(&error, turn)?;
                    self.read_error = Some(error);
                    return Ok(());
                }
            }
            applied += 1;
            if had_steps || batch.has_visited_enough() {
                break;
            }
        }
        self.awaits_replay = false;
        self.read_error = None;
        let unfinished = entries.get(applied).filter(|_| self.delete_steps.have_begun());
        let unfinished = unfinished.map(|entry| entry.payload.clone());
        entries.truncate(applied);
        for (number, replaced, bytes) in own {
            self.meter.writes += replaced.len() as u64;
            self.meter.written_bytes += bytes as u64;
            self.requests.applied(number, replaced);
        }
        let (writes, growth) = batch.finish_with_growth();
        self.size.changed += (writes.byte_size() as u64).max(growth.unsigned_abs());
        self.size.balance = self.size.balance.wrapping_add(growth);
        if let Some((_, bytes)) = &mut self.size.counted {
            *bytes = bytes.saturating_add_signed(growth);
        }
        turn.applied.append(writes);
        self.record_unfinished(applied > 0, unfinished, turn);
        self.group.applied(turn.now, entries, &mut turn.sink);
        Ok(())
    }

    /// Keeps the payload of an update in the engine from its first step until it is applied.
    fn record_unfinished(
        &mut self,
        has_advanced: bool,
        unfinished: Option<Bytes>,
        turn: &mut TurnContext,
    ) {
        let has_changed = if self.stores_next_update { has_advanced } else { unfinished.is_some() };
        if has_changed {
            self.stores_next_update = unfinished.is_some();
            self.store.set_unfinished_update(&mut turn.applied, unfinished);
        }
    }

    /// Whether the rows may show a part of a long delete, so that they must not be read.
    pub(super) fn is_within_update(&self) -> bool {
        self.awaits_replay || self.delete_steps.have_begun()
    }

    /// Its rows must stay equal to those of other voters.
    pub(super) fn on_damage(&self) -> OnDamage {
        let is_alone = self.group.members().voters == [self.group.id().node];
        if is_alone { OnDamage::Skip } else { OnDamage::Fail }
    }

    /// Whether a damaged value keeps it from taking writes.
    pub(super) fn waits_for_repair(&self, now: Time) -> bool {
        now < self.redirects_until.max(self.read_retry_at)
    }

    /// The updates of the other voters, if this replica could be rebuilt now. That needs all of them.
    pub(super) fn updates_of_sources(&self, turn: &TurnContext) -> Option<VersionVector> {
        let mut all = None;
        for node in self.group.members().voters.iter().filter(|it| **it != turn.config.node) {
            let has = self.group.updates_within_log(*node, turn.now);
            let has = has.filter(|_| turn.peers.get(node) != Some(&false))?;
            all.get_or_insert(VersionVector::EMPTY).merge(has);
        }
        all
    }

    pub(super) fn serve(
        &mut self,
        descriptor: &Descriptor,
        turn: &mut TurnContext,
    ) -> Result<(), String> {
        self.group.tick(turn.now, &mut turn.sink);
        self.record_sync(turn);
        self.report_outgoing(turn);
        self.expiry.wake_at = None;
        if turn.check_not_stalled(descriptor).is_ok() {
            self.delete_expired(turn)?;
        }
        self.serve_requests(turn);
        // Sends the probes of the rounds that requests have started.
        self.group.tick(turn.now, &mut turn.sink);
        self.group.log.flush(&mut turn.sink);
        Ok(())
    }

    /// Losing this record in a crash is safe: the replica then waits for more voters.
    fn record_sync(&mut self, turn: &mut TurnContext) {
        let (state, stable) = (self.store.state(), self.group.stable());
        let lifecycle = match self.group.sync_state() {
            SyncState::Synced => Lifecycle::Ready,
            _ => state.lifecycle,
        };
        if state.lifecycle != lifecycle || state.stable != *stable {
            self.store.save(&mut turn.applied, |state| {
                (state.lifecycle, state.stable) = (lifecycle, stable.clone());
            });
        }
    }

    /// The engine is persisted up to this entry. Returns the first entry kept, if that moved.
    pub(super) fn truncate(
        &mut self,
        persisted: LogIndex,
        turn: &mut TurnContext,
    ) -> Option<LogIndex> {
        let keep = turn
            .config
            .maintenance
            .log_keep_entries
            .saturating_mul(knobs::leaderless_keep_factor());
        let mut expired = LogIndex(persisted.0.saturating_sub(keep));
        if let Some((_, index)) = self.pinned.take_if(|(at, _)| turn.now.since(*at) >= PINNED_MAX) {
            expired = expired.max(index);
        }
        let held = self.snapshots.first_held(&self.group, persisted, turn.now);
        let last = held.map_or(persisted, |first| persisted.min(first.prev()));
        self.group.truncate(last, expired, &mut turn.sink)
    }

    pub(super) fn next_deadline(&self, now: Time) -> Option<Time> {
        Time::earliest([
            self.group.log.has_durable().then_some(now.max(self.read_retry_at)),
            self.group.next_deadline(),
            self.requests.next_deadline(),
            self.expiry.wake_at,
            self.snapshot_deadline(now),
        ])
    }

    pub(super) fn is_voter(&self) -> bool {
        self.group.members().voters.contains(&self.group.id().node)
    }

    pub(super) fn is_serving(&self) -> bool {
        self.is_voter()
            && !self.group.is_paused()
            && self.store.state().lifecycle == Lifecycle::Ready
    }

    /// The state shown in status output.
    pub(super) fn state(&self) -> ReportedState {
        match self.store.state().lifecycle {
            _ if self.is_serving() => ReportedState::Leaderless,
            _ if !self.group.members().contains(self.group.id().node) => ReportedState::Removed,
            _ if self.group.is_paused() => ReportedState::Installing,
            Lifecycle::Joining => ReportedState::Joining,
            Lifecycle::Rebuilding => ReportedState::Rebuilding,
            Lifecycle::Ready | Lifecycle::Retired => ReportedState::Learner,
        }
    }
}

/// When to repeat a step whose read has failed. Other errors stop the replica.
pub(super) fn retry_time(error: &MachineError, turn: &TurnContext) -> Result<Time, String> {
    if !error.is_failed_read() && !matches!(error, MachineError::DamagedValue { .. }) {
        return Err(text_of(error));
    }
    tracing::debug!(error = text_of(error), "replica waits until it can read a value");
    Ok(turn.now.after(READ_RETRY_PAUSE))
}
