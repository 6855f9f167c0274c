//! Checks and rebuilds of leaderless replicas.
//!
//! Merging a snapshot can't repair rows: where both sides have the same updates, a version that one
//! lacks counts as deleted. So a replica that differs pauses until all voters have its updates
//! (SCRUB-3), deletes itself as if it were retired, and starts again as a new member.

use std::time::Duration;

use atoll_base::{ShardId, VersionVector};
use atoll_cluster::ReportedState;
use atoll_cluster::scrub::{ScrubPosition, ScrubResponse};
use atoll_replica::leaderless::Update;
use atoll_state_machine::UpdatePlace;
use atoll_state_machine::versions::DeleteSteps;
use atoll_storage::Tree;
use atoll_storage::engine::EngineOp;

use super::LeaderlessReplicas;
use super::open::{Phase, store_of};
use super::replica::Replica;
use super::running::Running;
use crate::knobs;
use crate::records::shard_span;
use crate::scrubs::ReplicaHash;
use crate::turn::TurnContext;

/// A replica serves again if the other voters don't have its updates after this long.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

impl LeaderlessReplicas {
    /// Returns the replica if it has caught up. Only then do its rows match its version vector.
    fn readable(&self, shard: ShardId) -> Option<&Running> {
        let Phase::Running(running) = &self.replicas.get(&shard)?.phase else { return None };
        matches!(running.state(), ReportedState::Leaderless | ReportedState::Learner)
            .then_some(running)
    }

    pub(crate) fn begin_hash(&self, shard: ShardId, turn: &TurnContext) -> Option<ReplicaHash> {
        let state = self.readable(shard).filter(|it| !it.is_within_update())?.store.state().clone();
        let descriptor = &self.replicas[&shard].descriptor;
        let at = ScrubPosition { updates: state.has.clone(), ..ScrubPosition::default() };
        let spans = vec![shard_span(Tree::Current(descriptor.keyspace), shard)];
        let mut hash = ReplicaHash::new(descriptor, descriptor.range(), at, spans, turn);
        hash.base = Some((store_of(descriptor, state, turn), turn.engine.view()));
        Some(hash)
    }

    /// Makes the hash cover exactly the updates of `target`, so that replicas can compare hashes.
    ///
    /// Each replica began its hash on a view with other updates. So it replays the missing ones from
    /// its log on that view, and corrects the hash for each row that changes. Replicas with the same
    /// updates have the same rows (LEADERLESS-5). Nothing happens until the log has all of `target`.
    ///
    /// Returns `None` if the hash can't be completed, because an update has left the log or deletes
    /// too much for one turn.
    pub(crate) fn advance_hash(
        &self,
        shard: ShardId,
        hash: &mut ReplicaHash,
        target: &VersionVector,
    ) -> Option<()> {
        let log = &self.readable(shard)?.group.log;
        if !log.has().covers(target) {
            return Some(());
        }
        let (mut store, view) = hash.base.take()?;
        let (mut index, mut read) = (store.state().applied, hash.at.updates.clone());
        let (mut batch, has) = (store.begin_on(view), &mut hash.at.updates);
        for _ in 0..knobs::scrub_log_reads_max() {
            for payload in log.missing_from(&read).ok()?.0 {
                let Update { origin, number, before, body } = Update::decode(payload).ok()?;
                read.advance(origin, number);
                if target.has(origin, number) && has.covers(&before) {
                    index = index.next();
                    let place = UpdatePlace { index, origin, number, before: &before };
                    batch.apply_in_steps(place, body, &mut DeleteSteps::default()).ok()??;
                    has.advance(origin, number);
                }
            }
            if read.covers(target) {
                break;
            }
        }
        for op in batch.finish().into_ops() {
            match op {
                EngineOp::Put { tree: Tree::Current(_), key, value } => {
                    hash.replace(key, Some(value))
                }
                EngineOp::Delete { tree: Tree::Current(_), key } => hash.replace(key, None),
                _ => {}
            }
        }
        (hash.at.updates == *target).then_some(())
    }

    pub(crate) fn begin_rebuild(
        &mut self,
        shard: ShardId,
        turn: &mut TurnContext,
    ) -> Option<ScrubResponse> {
        self.readable(shard).filter(|running| running.snapshots.is_idle())?;
        self.guarded(shard, turn, |replica, turn| {
            if let Phase::Running(running) = &mut replica.phase {
                running.group.pause();
                replica.handover_until = Some(turn.now.after(HANDOVER_TIMEOUT));
            }
        });
        Some(ScrubResponse::Done)
    }
}

impl Replica {
    /// Deletes a replica that has paused for a rebuild, or resumes it.
    pub(super) fn continue_rebuild(&mut self, turn: &mut TurnContext) {
        let (Some(until), Phase::Running(running)) = (self.handover_until.take(), &mut self.phase)
        else {
            return;
        };
        let is_applied = running.group.log.is_applied();
        if is_applied && running.group.is_redundant() {
            tracing::warn!(shard = running.shard.0, "replica differs from the others, rebuilding");
            self.begin_deletion(turn);
        } else if turn.now < until {
            self.handover_until = Some(until);
        } else if is_applied {
            running.group.resume(&running.store.state().has);
        } else {
            self.handover_until = Some(turn.now.after(HANDOVER_TIMEOUT));
        }
    }
}
