//! Passes a lane's inputs to its leaderless replicas.

use atoll_base::ShardId;
use atoll_cluster::{ConfirmedMembers, Descriptor};

use crate::lane::Lane;
use crate::leaderless::open::Phase;
use crate::leaderless::replica::Replica;
use crate::records;

impl Lane {
    /// Creates the replica for `descriptor` from its state in the log and the engine.
    pub(crate) fn open_leaderless(&mut self, descriptor: Descriptor) {
        let shard = descriptor.shard;
        let (recovered, _) = self.log_of(shard);
        records::put_descriptor(&mut self.turn.applied, &descriptor);
        self.leaderless.update_partners(&descriptor);
        let replica = Replica::open(descriptor, recovered, &mut self.turn);
        self.leaderless.replicas.insert(shard, replica);
        self.leaderless.touched.insert(shard);
    }

    /// Wakes the replicas that are due, and removes those whose data is deleted.
    pub(crate) fn step_leaderless(&mut self) {
        let all = &mut self.leaderless;
        if all.replicas.is_empty() {
            return;
        }
        let due = all.timers.iter().take_while(|(at, _)| *at <= self.turn.now);
        all.touched.extend(due.map(|(_, shard)| *shard));
        let is_deleted = |s: &ShardId| matches!(all.replicas[s].phase, Phase::Deleted);
        for shard in all.touched.iter().copied().filter(is_deleted).collect::<Vec<_>>() {
            let Some(mut replica) = self.leaderless.take(shard) else { continue };
            if replica.is_member(&self.turn) {
                replica.refuse_waiting(&mut self.turn);
                self.open_leaderless(replica.descriptor);
                continue;
            }
            let epoch = replica.descriptor.epoch;
            records::remove(&mut self.turn.applied, shard);
            records::put_replica_tombstone(&mut self.turn.applied, shard, epoch);
            // Responds when the replica tombstone is persisted.
            replica.retire_requests.into_iter().for_each(|request| {
                self.retire(shard, request, ConfirmedMembers { epoch, ..Default::default() });
            });
        }
    }

    /// The last part of the turn, after the engine write.
    pub(crate) fn serve_leaderless(&mut self) {
        let all = &mut self.leaderless;
        while let Some(shard) = all.touched.first().copied() {
            all.guarded(shard, &mut self.turn, Replica::serve);
            all.touched.remove(&shard);
            let Some(replica) = all.replicas.get_mut(&shard) else { continue };
            if replica.needs_persist() {
                self.maintenance.persist_soon();
            }
            let wanted = replica.next_deadline(self.turn.now);
            if wanted != replica.timer {
                if let Some(old) = std::mem::replace(&mut replica.timer, wanted) {
                    all.timers.remove(&(old, shard));
                }
                all.timers.extend(wanted.map(|at| (at, shard)));
            }
        }
    }
}
