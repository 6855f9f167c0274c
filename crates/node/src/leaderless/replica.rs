//! The phases of a leaderless replica.
//!
//! ```text
//!   Opening ─persist─> Running ─order─> Retiring ─persist─> Unlogging ─fsync─> Deleting ─> Deleted
//! ```
//!
//! A replica that was removed from its shard keeps running until a majority of the voters has its
//! updates. A crash after that resumes at `Retiring`.

use atoll_base::{Code, Epoch, Failure, LogIndex, Time};
use atoll_cluster::report::WAITING_FOR_ANOTHER_SNAPSHOT;
use atoll_cluster::{Descriptor, ReplicaStatus, ReportedState, RequestBody, ShardRequest};
use atoll_raft::Member;
use atoll_replica::CoreWrite;
use atoll_replica::leaderless::{Members, TERM};
use atoll_state_machine::versions::{Area, Lifecycle};
use atoll_storage::{LogRecord, RecoveredShard};
use bytes::Bytes;

use super::admission::{admit, redirect_from_damage};
use super::open::{Phase, empty_store, first_phase};
use super::running::Running;
use super::snapshot::discard_some;
use super::state::members_of;
use crate::pending_request::{PendingRequest, check_removed};
use crate::records::erase_shard_records;
use crate::turn::TurnContext;

/// What the persist that is in progress covers.
struct Persisting {
    members: Members,
    pub(crate) applied: LogIndex,
    /// The change that the replica waits for.
    is_awaited: bool,
}

/// A replica of a leaderless shard.
pub(crate) struct Replica {
    /// The newest one, persisted or not.
    pub(crate) descriptor: Descriptor,
    pub(crate) phase: Phase,
    pub(crate) timer: Option<Time>,
    pub(crate) retire_requests: Vec<PendingRequest>,
    /// Set while it has paused for a rebuild (`scrub`).
    pub(super) handover_until: Option<Time>,
    persisting: Option<Persisting>,
}

impl Replica {
    pub(crate) fn open(
        descriptor: Descriptor,
        log: RecoveredShard,
        turn: &mut TurnContext,
    ) -> Self {
        let phase = first_phase(&descriptor, log, turn).unwrap_or_else(|reason| {
            tracing::error!(shard = descriptor.shard.0, reason, "leaderless replica can't start");
            Phase::Stopped(reason)
        });
        Self {
            descriptor,
            phase,
            timer: None,
            retire_requests: Vec::new(),
            handover_until: None,
            persisting: None,
        }
    }

    pub(crate) fn is_member(&self, turn: &TurnContext) -> bool {
        self.descriptor.members.iter().any(|member| member.node == turn.config.node)
    }

    /// The epoch of a request for data is not compared: a shard's keys never change, and a client
    /// may be cut off from the catalog.
    pub(super) fn on_request(&mut self, request: ShardRequest, turn: &mut TurnContext) {
        let pending = PendingRequest::of(&request);
        let accepted = match request.body {
            RequestBody::Status => {
                let status = self.status(turn);
                return turn.answer_status(pending, status);
            }
            RequestBody::Retire(members) => self.retire(pending, members.epoch, turn),
            RequestBody::Members(_) => {
                let epoch = request.epoch.max(self.descriptor.epoch);
                self.running(turn).and_then(|running| running.await_members(pending, epoch, turn))
            }
            body => admit(&self.descriptor, body, turn).and_then(|(request, form)| {
                if request.op.is_write() && self.running(turn)?.waits_for_repair(turn.now) {
                    redirect_from_damage(&self.descriptor, turn)?;
                }
                self.running(turn)?.on_request(pending, request, form, turn)
            }),
        };
        if let Err(failure) = accepted {
            turn.refuse(pending, failure);
        }
    }

    fn running(&mut self, turn: &TurnContext) -> Result<&mut Running, Failure> {
        let (code, state) = match &mut self.phase {
            Phase::Running(running) => return Ok(running),
            Phase::Stopped(reason) => (Code::Damaged, format!("stopped: {reason}")),
            Phase::Opening(..) => (Code::NotLeader, "starting".to_owned()),
            _ => (Code::NotLeader, "removed".to_owned()),
        };
        let (shard, node) = (self.descriptor.shard, turn.config.node);
        Err(Failure::new(code, format!("the replica of shard {shard} on node {node} is {state}")))
    }

    fn retire(
        &mut self,
        request: PendingRequest,
        epoch: Epoch,
        turn: &mut TurnContext,
    ) -> Result<(), Failure> {
        let (shard, known, node) = (self.descriptor.shard, self.descriptor.epoch, turn.config.node);
        check_removed(&self.descriptor, node, epoch)?;
        match &self.phase {
            Phase::Opening(it, _) | Phase::Running(it) if !it.group.can_retire() => {
                let text = format!("node {node} is handing over its writes to shard {shard}");
                return Err(Failure::new(Code::Overloaded, text));
            }
            Phase::Opening(..) | Phase::Running(_) | Phase::Stopped(_) => {
                tracing::info!(shard = shard.0, epoch = known.0, "replica is retired");
                self.begin_deletion(turn);
            }
            _ => {}
        }
        self.retire_requests.push(request);
        Ok(())
    }

    /// Deletes the replica. If it is a member afterwards, it starts again without data.
    pub(super) fn begin_deletion(&mut self, turn: &mut TurnContext) {
        self.refuse_waiting(turn);
        let mut store = empty_store(&self.descriptor, Lifecycle::Retired, turn);
        store.save(&mut turn.applied, |_| {});
        (self.phase, self.persisting) = (Phase::Retiring(store), None);
    }

    pub(super) fn written(&mut self, write: CoreWrite) {
        self.phase = match std::mem::replace(&mut self.phase, Phase::Deleted) {
            Phase::Running(mut running) => {
                running.group.log.written(write);
                Phase::Running(running)
            }
            Phase::Unlogging(store) if write.index == LogIndex::ZERO => {
                Phase::Deleting(store, Area::Staged, Bytes::new())
            }
            other => other,
        };
    }

    pub(super) fn apply(&mut self, turn: &mut TurnContext) {
        if let Err(reason) = self.try_apply(turn) {
            self.stop(reason, turn);
        }
        self.continue_rebuild(turn);
    }

    fn try_apply(&mut self, turn: &mut TurnContext) -> Result<(), String> {
        match &mut self.phase {
            Phase::Running(running) => running.apply(turn)?,
            Phase::Deleting(store, area, cursor) => match discard_some(store, *area, cursor, turn)?
            {
                Some(next) => *cursor = next,
                None if *area == Area::Staged => (*area, *cursor) = (Area::Current, Bytes::new()),
                None => {
                    erase_shard_records(self.descriptor.shard, &mut turn.applied);
                    self.phase = Phase::Deleted;
                }
            },
            _ => {}
        }
        Ok(())
    }

    pub(crate) fn serve(&mut self, turn: &mut TurnContext) {
        if let Phase::Running(running) = &mut self.phase
            && let Err(reason) = running.serve(&self.descriptor, turn)
        {
            self.stop(reason, turn);
        }
    }

    pub(crate) fn next_deadline(&self, now: Time) -> Option<Time> {
        match &self.phase {
            Phase::Running(it) => Time::earliest([it.next_deadline(now), self.handover_until]),
            Phase::Deleting(..) | Phase::Deleted => Some(now),
            _ => None,
        }
    }

    /// Whether to persist the engine now. After a persist in progress this is evaluated again.
    pub(crate) fn needs_persist(&self) -> bool {
        let is_behind = |it: &Running| it.group.members().epoch < self.descriptor.epoch;
        self.persisting.is_none()
            && (self.awaits_persist() || matches!(&self.phase, Phase::Running(it) if is_behind(it)))
    }

    fn awaits_persist(&self) -> bool {
        match &self.phase {
            Phase::Opening(..) | Phase::Retiring(_) => true,
            Phase::Running(running) => running.snapshots.is_merged(),
            _ => false,
        }
    }

    pub(super) fn begin_persist(&mut self) {
        let applied = match &self.phase {
            Phase::Running(running) => running.group.log.applied_index(),
            _ => LogIndex::ZERO,
        };
        let (members, is_awaited) = (members_of(&self.descriptor), self.awaits_persist());
        self.persisting = Some(Persisting { members, applied, is_awaited });
    }

    /// Returns the first entry of the log, if that moved.
    pub(super) fn end_persist(&mut self, turn: &mut TurnContext) -> Option<LogIndex> {
        let Persisting { members, applied, is_awaited } = self.persisting.take()?;
        let shard = self.descriptor.shard;
        self.phase = match std::mem::replace(&mut self.phase, Phase::Deleted) {
            Phase::Opening(running, records) => {
                turn.sink.batch.records.extend(records);
                Phase::Running(running)
            }
            Phase::Retiring(store) => {
                turn.sink.batch.records.push(LogRecord::ShardRemoved { shard });
                let write = CoreWrite { shard, write: 0, term: TERM, index: LogIndex::ZERO };
                turn.sink.writes.push(write);
                Phase::Unlogging(store)
            }
            other => other,
        };
        let Phase::Running(running) = &mut self.phase else { return None };
        if members.epoch > running.group.members().epoch {
            running.group.change_members(members);
        }
        if is_awaited {
            running.finish_snapshot();
        }
        running.truncate(applied, turn)
    }

    pub(super) fn stop(&mut self, reason: String, turn: &mut TurnContext) {
        if !matches!(self.phase, Phase::Stopped(_)) {
            tracing::error!(shard = self.descriptor.shard.0, reason, "leaderless replica stops");
            self.refuse_waiting(turn);
            self.phase = Phase::Stopped(reason);
        }
    }

    pub(crate) fn refuse_waiting(&mut self, turn: &mut TurnContext) {
        let mut waiting = std::mem::take(&mut self.retire_requests);
        if let Phase::Running(running) = &mut self.phase {
            waiting.extend(std::mem::take(&mut running.requests).into_pending());
        }
        let shard = self.descriptor.shard;
        let text = format!("this replica of shard {shard} stopped before the outcome was known");
        for request in waiting {
            turn.refuse(request, Failure::new(Code::Indeterminate, text.clone()));
        }
    }

    pub(super) fn status(&self, turn: &TurnContext) -> ReplicaStatus {
        let Descriptor { shard, epoch, ref members, .. } = self.descriptor;
        let members = members.iter().map(|m| Member { node: m.node, role: m.role }).collect();
        let state = match &self.phase {
            Phase::Running(it) if it.is_serving() && it.needs_snapshot(turn.now) => {
                ReportedState::Installing
            }
            Phase::Running(running) => running.state(),
            Phase::Opening(..) => ReportedState::Joining,
            Phase::Stopped(_) => ReportedState::Quarantined,
            _ => ReportedState::Removed,
        };
        let state = state.name();
        let node = turn.config.node;
        let mut status = ReplicaStatus { node, shard, epoch, state, members, ..Default::default() };
        if let Phase::Running(running) = &self.phase {
            let group = &running.group;
            (status.first_index, status.last_index) = group.log.range();
            status.applied_index = group.log.applied_index();
            status.commit_index = status.applied_index;
            if running.is_voter() {
                status.waits_for = group.change_waits_for(turn.now).unwrap_or_default();
            }
            if running.snapshots.is_over_budget() {
                WAITING_FOR_ANOTHER_SNAPSHOT.clone_into(&mut status.waits_for);
            }
        }
        status
    }
}
