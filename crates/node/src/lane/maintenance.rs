//! Background work of a lane: persists the engine, compacts logs and expires sessions.
//!
//! A log is compacted only up to the index that the engine has persisted. A leader also retains
//! entries for followers that lag slightly. For those that lag further, see `log_hold`.

pub(crate) mod scrub;

use std::time::Duration;

use atoll_api::Op;
use atoll_base::{LogIndex, ShardId, Timestamp, injected_bug};
use atoll_cluster::ResponseBody;
use atoll_state_machine::{ARCHIVE_SWEEP_INTERVAL, StateMachine};

use super::state::AfterPersist;
use crate::knobs;
use crate::lane::Lane;
use crate::output::Output;
use crate::strict::replica::{Replica, ReplicaState};
use crate::strict::snapshot::state::SnapshotReceiver;
use crate::turn::TurnContext;

/// Sessions expire when unused for this long, by log timestamps.
const SESSION_TTL: Duration = Duration::from_secs(3600);

impl Lane {
    pub(crate) fn run_lane_maintenance(&mut self, output: &mut Output) {
        self.maintenance.pinned |= std::mem::take(&mut self.turn.wants_persist);
        self.request_persist(output);
        self.sweep_sessions();
        let catalog = self.replicas.get_mut(&ShardId::SYSTEM);
        if catalog.is_some_and(|r| std::mem::take(&mut r.catalog_changed)) {
            self.emit_catalog();
        }
        output.release.append(&mut self.maintenance.release);
    }

    fn request_persist(&mut self, output: &mut Output) {
        let settings = &self.turn.config.maintenance;
        let maintenance = &mut self.maintenance;
        if maintenance.persisting.is_some() {
            return;
        }
        let installed = maintenance.may_have_installed
            && self.replicas.values().any(Replica::has_complete_snapshot);
        maintenance.may_have_installed = installed;
        if maintenance.applied_bytes == 0 && !installed && !maintenance.pinned {
            return;
        }
        let due = installed
            || maintenance.pinned
            || maintenance.applied_bytes >= settings.persist_bytes
            || self.turn.now >= maintenance.due_at();
        if !due {
            return;
        }
        (maintenance.applied_bytes, maintenance.grown_to) = (0, 0);
        maintenance.pinned = false;
        maintenance.requested_at = self.turn.now;
        maintenance.last_request += 1;
        let applies = |r: &Replica| {
            r.state_machine().is_some() || matches!(r.condition, ReplicaState::Witness)
        };
        let serving = self.replicas.iter().filter(|(_, r)| applies(r));
        let applied = serving.map(|(shard, r)| (*shard, r.applied)).collect();
        self.leaderless.begin_persist();
        let complete = self.replicas.iter().filter(|(_, r)| r.has_complete_snapshot());
        let installed = complete.map(|(shard, _)| *shard).collect();
        let next = std::mem::take(&mut maintenance.next);
        maintenance.persisting = Some(AfterPersist { applied, installed, ..next });
        output.persist = Some(maintenance.last_request);
    }

    pub(crate) fn on_persisted(&mut self, request: u64) {
        let is_covered = self.maintenance.last_request <= request;
        let Some(done) = self.maintenance.persisting.take_if(|_| is_covered) else { return };
        self.turn.answers.extend(done.refusals);
        for caller in done.retired {
            self.turn.answer(caller, ResponseBody::Retired);
        }
        for retirement in done.pending_retirements {
            self.retire_persisted(retirement);
        }
        self.finish_bootstrap(done.bootstrapped);
        self.forget_logs(done.dropped);
        self.drop_merged_logs(done.merged);
        for shard in done.installed {
            self.guarded(shard, |replica, turn| replica.finish_incoming(turn));
        }
        self.enforce_log_budget();
        self.maintenance.release.extend(self.leaderless.end_persist(&mut self.turn));
        for (shard, applied) in done.applied {
            let cut = self.guarded(shard, |replica, turn| replica.compact_log(applied, turn));
            if let Some(Some(first)) = cut {
                self.maintenance.release.push((shard, first));
            }
        }
    }

    fn sweep_sessions(&mut self) {
        let now = self.turn.now;
        if now.since(self.maintenance.archives_at) < ARCHIVE_SWEEP_INTERVAL {
            return;
        }
        self.maintenance.archives_at = now;
        let are_all_due = now.since(self.maintenance.sessions_at) >= knobs::session_sweep();
        if are_all_due {
            self.maintenance.sessions_at = now;
            self.maintenance.sessions_time = Some(self.turn.expiry_time());
        }
        // The frequent sweeps don't follow the wall clock, or each short jump of it would end all sessions.
        let Some(then) = self.maintenance.sessions_time else { return };
        let elapsed_ms = now.since(self.maintenance.sessions_at).as_millis() as u64;
        let time = self.turn.expiry_time().min(Timestamp(then.0.saturating_add(elapsed_ms)));
        let leading = self.replicas.iter().filter(|(_, it)| {
            it.leads()
                && (are_all_due || it.state_machine().is_some_and(StateMachine::archives_sessions))
        });
        let leading: Vec<ShardId> = leading.map(|(shard, _)| *shard).collect();
        for shard in leading {
            self.guarded(shard, |replica, turn| replica.expire_sessions(time, turn));
        }
    }
}

impl Replica {
    /// Compacts the log, at most through `persisted`. Returns the new first index if it changed.
    fn compact_log(&mut self, persisted: LogIndex, turn: &mut TurnContext) -> Option<LogIndex> {
        let persisted = if injected_bug!(LogCutTooFar) { self.applied } else { persisted };
        self.persisted = self.persisted.max(persisted);
        if self.keeps_log_for_child() {
            return None;
        }
        let keep = match self.condition {
            // A witness never sends entries.
            ReplicaState::Witness => 0,
            _ => turn.config.maintenance.log_keep_entries,
        };
        let mut first = LogIndex(self.persisted.0.saturating_sub(keep)).next();
        self.review_lagging(turn);
        let held = self.first_held(turn.now);
        if self.leads() {
            // Retain entries for a lagging follower, up to a limit beyond which it gets a snapshot.
            let reach = LogIndex(self.persisted.0.saturating_sub(keep.saturating_mul(4))).next();
            let behind = self.group.core().progress().iter().map(|(_, p)| p.matched.next()).min();
            first = first.min(behind.unwrap_or(first)).max(reach);
        }
        first = first.max(self.pinned_through.min(self.persisted).next());
        first = held.map_or(first, |held| held.min(first));
        let before = self.group.first_index();
        self.group.compact(turn.now, first, &mut turn.sink);
        self.drain_output(turn);
        (self.group.first_index() > before).then(|| self.group.first_index())
    }

    pub(crate) fn has_complete_snapshot(&self) -> bool {
        self.incoming.as_ref().is_some_and(SnapshotReceiver::is_complete) && !self.awaits_task()
    }

    /// Proposes to expire idle sessions.
    fn expire_sessions(&mut self, time: Timestamp, turn: &mut TurnContext) {
        if self.state_machine().is_some() && time.0 > 0 {
            let ttl = u64::try_from(SESSION_TTL.as_millis()).unwrap_or(u64::MAX);
            let unused_since = Timestamp(time.0.saturating_sub(ttl));
            self.propose_cleanup(Op::ExpireSessions { unused_since }, turn);
        }
    }

    /// Returns whether the command was proposed.
    pub(crate) fn propose_cleanup(&mut self, op: Op, turn: &mut TurnContext) -> bool {
        let Err(failure) = self.propose_op(op, turn) else { return true };
        tracing::debug!(shard = self.shard().0, %failure, "cleanup proposal rejected");
        false
    }
}
