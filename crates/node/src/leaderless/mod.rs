//! The replicas of leaderless shards in a lane.
//!
//! They share the lane's turns, log writes, message batches and engine batches with the others, and
//! nothing else: no replica leads, so each responds to its callers by itself.
//!
//! ```text
//!   step:  requests are admitted, updates of others go to the log
//!   apply: durable updates ─> rows, vector ─> engine; a step of a merge or of a deletion
//!   serve: waiting requests advance, queued writes ─> one update ─> log; probes and fetches
//! ```
//!
//! `replica` has the phases of a replica, `open` its start, `running` the serving phase,
//! `admission`, `requests` and `copies` the request path, and `snapshot` repair beyond the logs.

mod admission;
mod audit;
mod catch_up;
mod copies;
mod expiry;
pub(crate) mod open;
pub(crate) mod replica;
mod requests;
mod running;
mod scrub;
mod snapshot;
pub(crate) mod state;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};

use atoll_base::{Epoch, LogIndex, NodeId, ShardId, Time, VersionVector};
use atoll_cluster::{Descriptor, ReplicaStatus, ReportedState, ShardRequest};
use atoll_replica::{CoreWrite, ExchangeMessage};
use atoll_storage::{Engine, WrittenEntry};

pub(crate) use open::create_initial;

use crate::error_text::panic_text;
use crate::log_hold::LogHold;
use crate::partners::Partners;
use crate::rebuild_source::{READ_RETRY_PAUSE, Source};
use crate::turn::TurnContext;
use open::Phase;
use replica::Replica;

/// The leaderless replicas of one lane.
#[derive(Default)]
pub(crate) struct LeaderlessReplicas {
    pub(crate) replicas: BTreeMap<ShardId, Replica>,
    /// Replicas that had input in this turn.
    pub(crate) touched: BTreeSet<ShardId>,
    pub(crate) timers: BTreeSet<(Time, ShardId)>,
    pub(crate) partners: Partners,
}

impl LeaderlessReplicas {
    pub(crate) fn is_here(&self, shard: ShardId) -> bool {
        self.replicas.contains_key(&shard)
    }

    pub(crate) fn descriptor(&self, shard: ShardId) -> Option<&Descriptor> {
        self.replicas.get(&shard).map(|replica| &replica.descriptor)
    }

    /// The epoch at which this node knows the shard.
    pub(crate) fn epoch(&self, shard: ShardId) -> Option<Epoch> {
        self.replicas.get(&shard).map(|replica| replica.descriptor.epoch)
    }

    /// The catalog has a newer descriptor. It takes effect when it is persisted.
    pub(crate) fn describe(&mut self, descriptor: Descriptor, turn: &mut TurnContext) {
        self.update_partners(&descriptor);
        self.guarded(descriptor.shard, turn, |replica, _| replica.descriptor = descriptor);
    }

    pub(crate) fn update_partners(&mut self, descriptor: &Descriptor) {
        let members = descriptor.members.iter().map(|member| member.node);
        self.partners.update(descriptor.shard, members.collect());
    }

    /// Removes the replica of a dropped keyspace. False when it is not here.
    pub(crate) fn remove(&mut self, shard: ShardId, turn: &mut TurnContext) -> bool {
        self.take(shard).map(|mut replica| replica.refuse_waiting(turn)).is_some()
    }

    pub(crate) fn take(&mut self, shard: ShardId) -> Option<Replica> {
        self.touched.remove(&shard);
        self.partners.remove(shard);
        self.timers.retain(|(_, s)| *s != shard);
        self.replicas.remove(&shard)
    }

    /// Runs `f` on a replica. A failed assertion stops that replica alone.
    pub(crate) fn guarded(
        &mut self,
        shard: ShardId,
        turn: &mut TurnContext,
        f: impl FnOnce(&mut Replica, &mut TurnContext),
    ) {
        let Some(replica) = self.replicas.get_mut(&shard) else { return };
        self.touched.insert(shard);
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| f(replica, turn))) {
            replica.stop(panic_text(panic.as_ref()), turn);
        }
    }

    fn each(&mut self, turn: &mut TurnContext, mut f: impl FnMut(&mut Replica, &mut TurnContext)) {
        for shard in self.replicas.keys().copied().collect::<Vec<_>>() {
            self.guarded(shard, turn, &mut f);
        }
    }

    pub(crate) fn on_message(
        &mut self,
        sender: (NodeId, Epoch),
        shard: ShardId,
        message: ExchangeMessage,
        turn: &mut TurnContext,
    ) {
        self.guarded(shard, turn, |replica, turn| {
            if let Phase::Running(running) = &mut replica.phase {
                running.on_message(sender, message, turn);
            }
        });
    }

    pub(crate) fn on_request(&mut self, request: ShardRequest, turn: &mut TurnContext) {
        self.guarded(request.shard, turn, |replica, turn| replica.on_request(request, turn));
    }

    pub(crate) fn located(&mut self, entry: &WrittenEntry) {
        if let Some(Phase::Running(it)) = self.phase_mut(entry.shard) {
            it.group.log.located(entry);
        }
    }

    pub(crate) fn written(&mut self, write: CoreWrite, turn: &mut TurnContext) {
        self.guarded(write.shard, turn, |replica, _| replica.written(write));
    }

    /// Makes every replica look at its timers in this turn.
    pub(crate) fn wake_all(&mut self) {
        self.touched.extend(self.replicas.keys());
    }

    /// A peer's node can be reached again.
    pub(crate) fn reached(&mut self, node: NodeId, turn: &mut TurnContext) {
        self.each(turn, |replica, turn| {
            if let Phase::Running(running) = &mut replica.phase {
                running.group.reached(node, turn.now);
            }
        });
    }

    /// Adds the turn's changes to its engine batch.
    pub(crate) fn apply(&mut self, turn: &mut TurnContext) {
        if self.touched.is_empty() {
            return;
        }
        for shard in self.touched.clone() {
            self.guarded(shard, turn, Replica::apply);
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// The engine is about to be persisted.
    pub(crate) fn begin_persist(&mut self) {
        self.replicas.values_mut().for_each(Replica::begin_persist);
    }

    /// The engine is persisted. Returns the logs that were truncated, with their first entries.
    pub(crate) fn end_persist(&mut self, turn: &mut TurnContext) -> Vec<(ShardId, LogIndex)> {
        let mut truncated = Vec::new();
        self.each(turn, |replica, turn| {
            truncated.extend(replica.end_persist(turn).map(|at| (replica.descriptor.shard, at)));
        });
        truncated
    }

    /// Notes that the shard pins the oldest log segment. Returns its holds, if it is running.
    pub(crate) fn pin_log(
        &mut self,
        shard: ShardId,
        now: Time,
    ) -> Option<&mut BTreeMap<NodeId, LogHold>> {
        let Some(Phase::Running(running)) = self.phase_mut(shard) else { return None };
        running.pinned.get_or_insert((now, running.group.log.applied_index()));
        Some(&mut running.snapshots.log_holds)
    }

    pub(crate) fn log_holds(
        &mut self,
    ) -> impl Iterator<Item = (ShardId, &mut BTreeMap<NodeId, LogHold>)> {
        self.replicas.iter_mut().filter_map(|(shard, replica)| match &mut replica.phase {
            Phase::Running(running) => Some((*shard, &mut running.snapshots.log_holds)),
            _ => None,
        })
    }

    pub(crate) fn merges_snapshot(&self, shard: ShardId) -> bool {
        let phase = self.replicas.get(&shard).map(|it| &it.phase);
        matches!(phase, Some(Phase::Running(it)) if it.state() == ReportedState::Installing)
    }

    fn phase_mut(&mut self, shard: ShardId) -> Option<&mut Phase> {
        self.replicas.get_mut(&shard).map(|replica| &mut replica.phase)
    }

    /// The engine takes no more writes.
    pub(crate) fn engine_failed(&mut self, reason: &str, turn: &mut TurnContext) {
        self.each(turn, |replica, turn| replica.stop(reason.to_owned(), turn));
    }

    pub(crate) fn statuses(&self, turn: &TurnContext) -> impl Iterator<Item = ReplicaStatus> {
        self.replicas.values().map(move |replica| replica.status(turn))
    }

    /// A rebuild discards the log too, so the sources must have all that the replica has acknowledged.
    pub(crate) fn rebuild_source(&self, shard: ShardId, turn: &TurnContext) -> Source {
        let replica = self.replicas.get(&shard);
        let Some(Replica { descriptor, phase, .. }) = replica else { return Source::None };
        if descriptor.members.len() <= 1 {
            let is_member = descriptor.role_of(turn.config.node).is_some();
            return if is_member { Source::OnlyCopy } else { Source::None };
        }
        let is_up = |node: NodeId| turn.peers.get(&node) == Some(&true);
        match phase {
            Phase::Running(running) => match running.updates_of_sources(turn) {
                Some(all) if all.covers(running.group.log.has()) => Source::Ready,
                Some(_) => Source::CatchingUp,
                None => Source::Missing,
            },
            // It hands nothing over any more.
            Phase::Stopped(_) if descriptor.members.iter().any(|it| is_up(it.node)) => {
                Source::Ready
            }
            _ => Source::Missing,
        }
    }

    /// Sends a replica's writers elsewhere for a moment. Beside steady writes its peers would never
    /// have all its updates.
    pub(crate) fn redirect_writes(&mut self, shard: ShardId, now: Time) {
        if let Some(Replica { phase: Phase::Running(running), .. }) = self.replicas.get_mut(&shard)
        {
            running.redirects_until = now.after(READ_RETRY_PAUSE);
        }
    }

    /// Why a replica has stopped, if it has.
    pub(crate) fn trouble(&self, shard: ShardId) -> Option<String> {
        let Phase::Stopped(reason) = &self.replicas.get(&shard)?.phase else { return None };
        Some(reason.clone())
    }

    /// A replica's version vector and the hash of its rows, if these match the vector.
    pub(crate) fn digest(
        &self,
        shard: ShardId,
        engine: &dyn Engine,
    ) -> Option<Result<(VersionVector, u64), String>> {
        let Phase::Running(running) = &self.replicas.get(&shard)?.phase else { return None };
        running.group.log.validate();
        (!running.group.is_paused() && !running.is_within_update()).then(|| {
            let digest = running.store.digest(engine).map_err(|error| error.to_string())?;
            Ok((running.group.log.has().clone(), digest))
        })
    }
}
