//! A shard takes over the keys of its right neighbor (`atoll_cluster::plan::merge`).
//!
//! The two replicas may be in different lanes, and share only the engine. When the catalog marks
//! the right shard as merged, its lane stops the replica and records that. What stays in the
//! engine, the *remnant*, then belongs to the left shard's lane, which absorbs or deletes it.
//! Engine batches survive a crash as a prefix, so a shard that was absorbed has always stopped.
//!
//! * **SHARD-2** A key has one serving shard: the right one is closed on all of its members before
//!   the left one gets its keys.
//!
//! A replica of the left shard that finds no complete remnant is rebuilt from a snapshot.

use atoll_api::{AbsorbOp, KeyRange, MergeOp};
use atoll_base::{Entry, Epoch, ShardId, injected_bug};
use atoll_cluster::{Descriptor, Merge};
use atoll_state_machine::StateMachine;
use atoll_storage::LogRecord;

use crate::lane::Lane;
use crate::records::{self, Held, RecordsError};
use crate::strict::replica::{Replica, ReplicaState};
use crate::strict::reshape::STOP_POLL;
use crate::strict::snapshot::staged as staged_snapshot;
use crate::turn::TurnContext;

/// The tombstone epoch of a merged shard, which blocks every descriptor.
pub(crate) const MERGED: Epoch = Epoch(u64::MAX);

impl Replica {
    /// The merge step that the descriptor requires.
    pub(crate) fn ordered_merge(&self, state_machine: &StateMachine) -> Option<MergeOp> {
        let epoch = self.descriptor.epoch;
        match self.descriptor.merge {
            Some(Merge::Closing { .. }) => Some(MergeOp::Close(epoch)),
            // The merge was cancelled, maybe epochs ago. The current epoch may require another
            // step.
            _ if state_machine.is_closed() => {
                Some(MergeOp::Open(state_machine.shape_epoch().next()))
            }
            Some(Merge::Absorbing { right, closed_at }) => {
                let (start, end) = (self.held.range.end.clone()?, self.descriptor.end.clone());
                let range = KeyRange { start, end };
                Some(MergeOp::Absorb(AbsorbOp { epoch, right, closed_at, range }))
            }
            _ => None,
        }
    }

    /// Truncates `entries` so that an absorb command is applied alone, and only when the remnant
    /// exists. Returns that command if it is next.
    pub(crate) fn gate_absorb(
        &mut self,
        entries: &mut Vec<Entry>,
        turn: &mut TurnContext,
    ) -> Option<AbsorbOp> {
        let state_machine = self.state_machine()?;
        let mut places = entries.iter().enumerate();
        let (at, op) = places.find_map(|(at, entry)| Some((at, AbsorbOp::of_entry(entry)?)))?;
        entries.truncate(at.max(1));
        if at > 0 || !state_machine.would_absorb(&op) {
            return None;
        }
        let engine = turn.engine.as_ref();
        let cause = match records::descriptor(engine, op.right) {
            Ok(Some(right)) if !right.dropped && !injected_bug!(MergedStillRunning) => {
                atoll_base::cov_mark!("a merge waited for a replica to stop");
                // The entry proves the merge, even if this node's catalog is behind.
                let merge = Some(Merge::Merged { left: self.shard(), absorbed_at: op.epoch });
                let epoch = op.closed_at.next();
                if self.reshaping.retry_at.is_none() {
                    turn.described.push(Descriptor { dropped: true, merge, epoch, ..right });
                    self.reshaping.retry_at = Some(turn.now.after(STOP_POLL));
                }
                entries.clear();
                return None;
            }
            Ok(Some(_)) if state_machine.can_absorb(&op, engine) => return Some(op),
            Ok(_) => "its final state is not on this node".to_owned(),
            Err(error) => error.to_string(),
        };
        atoll_base::cov_mark!("a merge found no state to absorb");
        entries.clear();
        self.state_lost(format!("it can't absorb shard {}: {cause}", op.right), turn);
        None
    }

    /// The entry with `op` was applied in this turn.
    pub(crate) fn on_absorbed(&mut self, op: AbsorbOp, turn: &mut TurnContext) {
        atoll_base::cov_mark!("a shard was merged");
        tracing::info!(shard = self.shard().0, right = op.right.0, "shards merged");
        self.held.range.end = op.range.end;
        records::put_held(&mut turn.applied, self.shard(), &self.held);
        records::remove(&mut turn.applied, op.right);
        // The events in memory lack those of the right shard.
        self.watches.reset(self.revision());
        // So do the holds on history, and the revision may have jumped.
        self.timers.history.widen(turn.now, turn.config.maintenance.history_hold);
    }

    /// Whether this replica may yet absorb a remnant from its log.
    fn may_absorb(&self, absorbed_at: Epoch, remnant: &Held, turn: &TurnContext) -> bool {
        // A removed replica gets no more entries, and a later split may give the keys to this node.
        if self.descriptor.epoch > absorbed_at && self.is_replaced(turn) {
            return false;
        }
        let blocks = |wanted: &KeyRange| wanted.intersection(&remnant.range).is_some();
        !matches!(self.condition, ReplicaState::Witness)
            && !self.held.range.is_empty()
            && !self.reshaping.wanted.as_ref().is_some_and(blocks)
            && self.state_machine().is_none_or(|it| it.shape_epoch() < absorbed_at)
    }
}

impl Lane {
    /// A shard was merged. Every lane is notified, and again after the shard has stopped.
    pub(crate) fn on_merged(&mut self, merged: Descriptor) {
        let shard = merged.shard;
        if let Err(error) = self.stop_merged(&merged).and_then(|()| self.adopt_remnant(merged)) {
            tracing::error!(shard = shard.0, %error, "merged replica can't be removed");
        }
    }

    pub(crate) fn owns(&self, shard: ShardId) -> bool {
        shard.0 % u64::from(self.turn.config.lanes) == u64::from(self.turn.config.lane.0)
    }

    fn stop_merged(&mut self, merged: &Descriptor) -> Result<(), RecordsError> {
        let (shard, engine) = (merged.shard, self.turn.engine.clone());
        if !self.owns(shard) {
            return Ok(());
        }
        self.waiting.remove(&shard);
        self.opening.remove(&shard);
        self.turn.in_sync.remove(&shard);
        self.bootstrap_replicas.cancel(shard);
        // Earlier inputs of this turn may have left records of the shard.
        self.write_engine();
        let running = records::descriptor(engine.as_ref(), shard)?.filter(|it| !it.dropped);
        let has_log = self.undescribed.remove(&shard).is_some();
        let is_retiring = self.retirements.cancel_return(shard);
        // After the loss of an engine, this record may be all that is left of the replica.
        let has_former = records::former(engine.as_ref(), shard)?.is_some();
        if running.is_none() && !has_log && !is_retiring && !has_former {
            return Ok(());
        }
        let was_stopped = records::replica_tombstone(engine.as_ref(), shard)? == Some(MERGED);
        let held = records::held(engine.as_ref(), shard)?;
        let held = match &running {
            Some(running) => held.or_else(|| Some(Held::described(running))),
            // A deletion that a power loss interrupted.
            None => held.filter(|_| !was_stopped && !is_retiring),
        };
        if let Some(replica) = self.replicas.get_mut(&shard) {
            replica.watches.narrow(&replica.held.emptied().range, &mut self.turn);
        }
        self.take_out(shard, "it was merged");
        let batch = &mut self.turn.applied;
        records::put_replica_tombstone(batch, shard, MERGED);
        // The tombstone keeps the replica from ever starting again, so nothing needs its old members.
        records::remove_former(batch, shard);
        staged_snapshot::forget(engine.as_ref(), batch, shard);
        if let Some(held) = held {
            records::put_descriptor(batch, merged);
            records::put_held(batch, shard, &held);
            self.turn.described.push(merged.clone());
        }
        self.write_engine();
        self.maintenance.after_persist().merged.push(shard);
        Ok(())
    }

    fn adopt_remnant(&mut self, merged: Descriptor) -> Result<(), RecordsError> {
        let (shard, engine) = (merged.shard, self.turn.engine.as_ref());
        let Some(left) = merged.merged_into().filter(|left| self.owns(*left)) else {
            return Ok(());
        };
        if records::descriptor(engine, shard)?.is_some_and(|stored| stored.dropped)
            && let Some(held) = records::held(engine, shard)?
        {
            self.remnants.insert(shard, (merged, held));
            // The left replica may be waiting for the remnant.
            self.guarded(left, |replica, _| replica.reshaping.wanted = None);
        }
        Ok(())
    }

    /// The tombstones of these shards are on disk: their logs are not needed any more.
    pub(crate) fn drop_merged_logs(&mut self, shards: Vec<ShardId>) {
        let records = shards.into_iter().map(|shard| LogRecord::ShardRemoved { shard });
        self.turn.sink.batch.records.extend(records.filter(|_| !injected_bug!(MergedLogKept)));
    }

    /// Deletes remnants that will not be absorbed. Called after the turn's engine write.
    pub(crate) fn sweep_remnants(&mut self) {
        if self.remnants.is_empty() {
            return;
        }
        for (shard, (merged, held)) in std::mem::take(&mut self.remnants) {
            let Some(Merge::Merged { left, absorbed_at }) = merged.merge else { continue };
            let is_opening = self.opening.contains_key(&left);
            let left = self.replicas.get(&left);
            if is_opening
                || left.is_some_and(|left| left.may_absorb(absorbed_at, &held, &self.turn))
            {
                self.remnants.insert(shard, (merged, held));
            } else if matches!(records::is_described(self.turn.engine.as_ref(), shard), Ok(true)) {
                atoll_base::cov_mark!("a merged shard was deleted without being absorbed");
                self.clear_leftover(merged, &held);
            }
        }
    }
}
