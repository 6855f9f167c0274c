//! Deletes removed replicas on request.
//!
//! A descriptor that omits this node deletes nothing (known failure T15): it may be stale, or the
//! group may still count this replica. The replica stops serving and waits for a retire request,
//! which is sent after the leader confirms that the removal is committed. It is accepted only if
//!
//! * the local descriptor has at least the request's epoch and omits this node,
//! * no peer has sent it a later epoch than that. A new witness gets the log before its log names it. And
//! * the local log has no later configuration that includes this node. Otherwise the node was added
//!   again, and the group relies on its acknowledgements. A configuration that a former leader has
//!   failed to commit does not count.
//!
//! A replica tombstone then blocks all descriptors up to that epoch, including the bootstrap
//! descriptor. It is persisted *before* the log drops the shard. Otherwise the node could restart
//! with the old descriptor and an empty log, as an initial voter that lost acknowledged entries.
//! Until the log has dropped the shard, a restart may reopen the replica, with or without its data,
//! and the request must be repeated. So the response waits for that log write too.

use atoll_base::{Code, Epoch, Failure, LogWriteId, ShardId, injected_bug};
use atoll_cluster::{Catalog, ConfirmedMembers, Descriptor, ResponseBody};
use atoll_state_machine::SnapshotWriter;
use atoll_storage::WriteBatch;

use super::merge::MERGED;
use super::state::{PendingRetirement, Retiring};
use crate::knobs;
use crate::lane::Lane;
use crate::pending_request::{PendingRequest, check_removed};
use crate::records::{self, Held, RecordsError, erase_shard_records};
use crate::strict::snapshot::staged as staged_snapshot;

impl Lane {
    /// Deletes this node's replica of `shard`, if that is safe.
    pub(crate) fn retire(
        &mut self,
        shard: ShardId,
        caller: PendingRequest,
        members: ConfirmedMembers,
    ) {
        let epoch = members.epoch;
        if let Some(retiring) = self.retirements.in_progress.get_mut(&shard) {
            retiring.callers.push(caller);
            return;
        }
        if !self.replicas.contains_key(&shard)
            && (self.undescribed.contains_key(&shard)
                || self.opening.contains_key(&shard)
                || self.bootstrap_replicas.is_waiting(shard))
        {
            let text = format!("shard {shard} has not started here yet, request has epoch {epoch}");
            return self.turn.refuse(caller, Failure::new(Code::StaleEpoch, text));
        }
        let left = match self.replicas.get(&shard) {
            // There is no replica, but a tombstone must block delayed older descriptors.
            None => Ok(epoch),
            Some(it) => self.check_retirement(shard, members).map(|()| it.descriptor.epoch),
        };
        let tombstone = match left.and_then(|left| self.tombstone(shard, left)) {
            Ok(tombstone) => tombstone,
            Err(failure) => return self.turn.refuse(caller, failure),
        };
        records::put_replica_tombstone(&mut self.turn.applied, shard, tombstone);
        let retirement = PendingRetirement { shard, caller, members, tombstone };
        self.maintenance.after_persist().pending_retirements.push(retirement);
    }

    /// The tombstone epoch for a replica removed at `left`. A late or repeated request never lowers
    /// it.
    fn tombstone(&self, shard: ShardId, left: Epoch) -> Result<Epoch, Failure> {
        let stands = records::replica_tombstone(self.turn.engine.as_ref(), shard);
        let stands = stands.map_err(|error| Failure::new(Code::Internal, error.to_string()))?;
        let waiting = self.maintenance.next.pending_retirements.iter();
        let waiting = waiting.filter(|it| it.shard == shard).map(|it| it.tombstone);
        let tombstone = waiting.chain(stands).fold(left, Epoch::max);
        if tombstone > left {
            atoll_base::cov_mark!("a retire request was older than the tombstone");
        }
        Ok(tombstone)
    }

    /// Starts the deletion once the tombstone is persisted, if the request is still valid.
    pub(crate) fn retire_persisted(&mut self, retirement: PendingRetirement) {
        let PendingRetirement { shard, caller, members, .. } = retirement;
        if let Some(retiring) = self.retirements.in_progress.get_mut(&shard) {
            retiring.callers.push(caller);
            return;
        }
        if !self.replicas.contains_key(&shard) {
            self.turn.answer(caller, ResponseBody::Retired);
            return;
        }
        if let Err(failure) = self.check_retirement(shard, members) {
            atoll_base::cov_mark!("a replica was added again before its deletion");
            return self.turn.refuse(caller, failure);
        }
        let tombstone = match self.tombstone(shard, self.replicas[&shard].descriptor.epoch) {
            Ok(tombstone) => tombstone,
            Err(failure) => return self.turn.refuse(caller, failure),
        };
        let batch = self.begin_retirement(shard, caller, tombstone);
        if let Err(reason) = self.turn.engine.write(batch) {
            tracing::error!(shard = shard.0, %reason, "retired replica can't be cleared");
        }
    }

    fn check_retirement(&self, shard: ShardId, members: ConfirmedMembers) -> Result<(), Failure> {
        let ConfirmedMembers { epoch, index, term } = members;
        let node = self.turn.config.node;
        let replica = &self.replicas[&shard];
        check_removed(&replica.descriptor, node, epoch).inspect_err(|it| match it.code {
            Code::StaleEpoch => {
                atoll_base::cov_mark!("a retire request came before its descriptor")
            }
            _ => atoll_base::cov_mark!("a retire request reached a member"),
        })?;
        let (known, peer_epoch) = (replica.descriptor.epoch, replica.peer_epoch);
        if peer_epoch > known && !injected_bug!(ReaddedReplicaRetired) {
            let text = format!(
                "shard {shard} is at epoch {known} on node {node}, a peer has {peer_epoch}"
            );
            return Err(Failure::new(Code::StaleEpoch, text));
        }
        let core = replica.group.core();
        let at = core.membership_index();
        let is_abandoned = core.term_at(core.last_index()).is_some_and(|last| last < term);
        let is_added_again = core.membership().contains(node) && at > index && !is_abandoned;
        if is_added_again || core.is_leader() {
            atoll_base::cov_mark!("a retire request found a later configuration");
            let text = format!(
                "node {node} is in the configuration of shard {shard} at entry {at}, \
                 request has {index}"
            );
            return Err(Failure::new(Code::PreconditionFailed, text));
        }
        Ok(())
    }

    fn begin_retirement(
        &mut self,
        shard: ShardId,
        caller: PendingRequest,
        tombstone: Epoch,
    ) -> WriteBatch {
        let (descriptor, held) =
            (self.replicas[&shard].descriptor.clone(), self.replicas[&shard].held.clone());
        tracing::info!(shard = shard.0, epoch = descriptor.epoch.0, "replica is retired");
        self.remove_replica(shard, "it left the group");
        let (writer, mut batch) = begin_deletion(shard, &held);
        staged_snapshot::forget(self.turn.engine.as_ref(), &mut batch, shard);
        records::put_replica_tombstone(&mut batch, shard, tombstone);
        let logged = self.next_ticket();
        let (writer, callers) = (Some(writer), vec![caller]);
        let retiring = Retiring { logged, writer, callers, descriptor, later: None };
        self.retirements.in_progress.insert(shard, retiring);
        batch
    }

    /// Deletes the data of a shard without a replica: a split created it after the child's group
    /// had removed this node, or a power loss interrupted its deletion.
    pub(crate) fn clear_leftover(&mut self, descriptor: Descriptor, held: &Held) {
        let shard = descriptor.shard;
        if self.retirements.in_progress.contains_key(&shard) {
            return;
        }
        atoll_base::cov_mark!("keys without a replica were deleted");
        let (writer, batch) = begin_deletion(shard, held);
        if let Err(reason) = self.turn.engine.write(batch) {
            tracing::error!(shard = shard.0, %reason, "leftover keys can't be cleared");
            return;
        }
        let (writer, callers, logged) = (Some(writer), Vec::new(), LogWriteId::ZERO);
        let retiring = Retiring { logged, writer, callers, descriptor, later: None };
        self.retirements.in_progress.insert(shard, retiring);
    }

    /// Continues deletions and merges that a restart interrupted: other shards wait for their keys.
    pub(crate) fn resume_deletions(&mut self) -> Result<(), RecordsError> {
        let engine = self.turn.engine.clone();
        for (shard, (held, is_described)) in records::all_held(engine.as_ref())? {
            if is_described {
                let merged = records::descriptor(engine.as_ref(), shard)?.filter(|it| it.dropped);
                let merged = merged.filter(|_| self.owns(shard));
                self.turn.described.extend(merged);
            } else if self.owns(shard)
                && (!self.undescribed.contains_key(&shard)
                    || records::replica_tombstone(engine.as_ref(), shard)? == Some(MERGED))
            {
                // Its descriptor is gone. One without members creates no replica.
                let (keyspace, epoch) = (held.keyspace, Epoch::ZERO);
                let blank =
                    Descriptor { shard, keyspace, epoch, ..Catalog::system_descriptor(&[]) };
                self.clear_leftover(blank, &held);
            }
        }
        Ok(())
    }

    /// Advances the deletions in progress.
    pub(crate) fn run_retirements(&mut self) {
        if self.retirements.in_progress.is_empty() {
            return;
        }
        let shards: Vec<ShardId> = self.retirements.in_progress.keys().copied().collect();
        for shard in shards {
            let engine = self.turn.engine.clone();
            let Some(retiring) = self.retirements.in_progress.get_mut(&shard) else { continue };
            let done = match clear_some(shard, retiring, engine.as_ref()) {
                Ok(done) => done,
                Err(reason) => {
                    tracing::error!(shard = shard.0, reason, "retired replica can't be cleared");
                    let text = format!("data of shard {shard} can't be deleted: {reason}");
                    let failure = Failure::new(Code::Internal, text);
                    for caller in retiring.callers.drain(..) {
                        self.turn.refuse(caller, failure.clone());
                    }
                    true
                }
            };
            if done && retiring.logged <= self.retirements.durable {
                self.end_retirement(shard);
            }
        }
    }

    fn end_retirement(&mut self, shard: ShardId) {
        let Some(retiring) = self.retirements.in_progress.remove(&shard) else { return };
        atoll_base::cov_mark!("a replica retired");
        // Respond only when the replica tombstone is durable.
        self.maintenance.after_persist().retired.extend(retiring.callers);
        self.turn.described.push(retiring.descriptor);
        if let Some(descriptor) = retiring.later {
            self.describe(descriptor);
        }
    }
}

/// The writer that deletes a replica's keys, and the batch that removes its records.
fn begin_deletion(shard: ShardId, held: &Held) -> (SnapshotWriter, WriteBatch) {
    let mut writer = SnapshotWriter::new(shard, held.keyspace, held.range.clone());
    let mut batch = writer.begin();
    records::remove(&mut batch, shard);
    // Reserve the range until its keys are deleted.
    records::put_held(&mut batch, shard, held);
    (writer, batch)
}

/// Deletes a few batches of keys. Returns whether none are left.
fn clear_some(
    shard: ShardId,
    retiring: &mut Retiring,
    engine: &dyn atoll_storage::Engine,
) -> Result<bool, String> {
    for _ in 0..knobs::clear_steps_per_turn() {
        let Some(writer) = &mut retiring.writer else { return Ok(true) };
        match writer.clear(engine).map_err(|e| e.to_string())? {
            Some(batch) => engine.write(batch).map_err(|e| e.to_string())?,
            None => {
                let Some(writer) = retiring.writer.take() else { return Ok(true) };
                let mut batch = writer.finish_empty();
                erase_shard_records(shard, &mut batch);
                records::remove_held(&mut batch, shard);
                engine.write(batch).map_err(|e| e.to_string())?;
                return Ok(true);
            }
        }
    }
    Ok(false)
}
