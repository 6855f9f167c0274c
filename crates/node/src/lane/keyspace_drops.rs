//! Deletes dropped keyspaces in a crash-safe order.
//!
//! 1. The replica stops, and a replica tombstone blocks older descriptors.
//! 2. Once the tombstone is persisted, the log drops the shard.
//! 3. Once that is durable, the shard's records are deleted from the engine. The keyspace's trees
//!    are deleted when all lanes have finished.
//!
//! In any other order a crash could leave an applied index without its keys, or an initial voter
//! that forgot what it acknowledged. After a crash midway the catalog repeats `dropped` and
//! deletion resumes.

use atoll_base::{LogWriteId, ShardId, injected_bug};
use atoll_cluster::Descriptor;
use atoll_storage::LogRecord;

use super::state::Dropped;
use crate::lane::Lane;
use crate::output::Output;
use crate::records::{self, erase_shard_records};
use crate::strict::snapshot::staged as staged_snapshot;

impl Lane {
    /// Starts to delete a dropped shard, if this node has any state of it.
    pub(crate) fn destroy(&mut self, descriptor: &Descriptor) {
        let shard = descriptor.shard;
        let dropped = Dropped { keyspace: descriptor.keyspace, shard };
        self.waiting.remove(&shard);
        self.opening.remove(&shard);
        if self.keyspace_drops.in_progress.contains(&dropped) {
            return;
        }
        if self.undescribed.remove(&shard).is_some() {
            atoll_base::cov_mark!("a log that nothing described was dropped");
        } else if self.replicas.contains_key(&shard) {
            atoll_base::cov_mark!("a replica went with its keyspace");
            self.take_out(shard, "keyspace was dropped");
        } else if self.leaderless.remove(shard, &mut self.turn) {
            self.forget_turn_of(shard);
        } else if !self.bootstrap_replicas.cancel(shard) && !self.keeps_records(shard) {
            return;
        }
        if injected_bug!(DroppedAtOnce) {
            erase_shard_records(shard, &mut self.turn.applied);
        } else {
            records::put_replica_tombstone(&mut self.turn.applied, shard, descriptor.epoch);
        }
        self.keyspace_drops.in_progress.insert(dropped);
        self.maintenance.after_persist().dropped.push(dropped);
    }

    /// Whether a power loss left records in the engine after the log had dropped the shard.
    fn keeps_records(&self, shard: ShardId) -> bool {
        match records::is_described(self.turn.engine.as_ref(), shard) {
            Ok(is_described) => is_described,
            Err(failure) => {
                tracing::error!(shard = shard.0, %failure, "dropped replica can't be read");
                false
            }
        }
    }

    /// Drops the logs of shards whose replica tombstones are persisted.
    pub(crate) fn forget_logs(&mut self, dropped: Vec<Dropped>) {
        let ticket = self.next_ticket();
        for it in dropped {
            self.turn.sink.batch.records.push(LogRecord::ShardRemoved { shard: it.shard });
            self.keyspace_drops.logged.push_back((ticket, it));
        }
    }

    /// Deletes the engine records of the shards that log writes up to `ticket` removed.
    pub(crate) fn finish_drops(&mut self, ticket: LogWriteId, output: &mut Output) {
        while let Some((_, it)) =
            self.keyspace_drops.logged.pop_front_if(|(logged, _)| *logged <= ticket)
        {
            records::remove(&mut self.turn.applied, it.shard);
            staged_snapshot::forget(self.turn.engine.as_ref(), &mut self.turn.applied, it.shard);
            erase_shard_records(it.shard, &mut self.turn.applied);
            self.keyspace_drops.in_progress.remove(&it);
            if !self.keyspace_drops.is_in_progress(it.keyspace) {
                output.dropped.push(it.keyspace);
            }
        }
    }
}
