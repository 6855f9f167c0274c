//! Splits a shard in two.
//!
//! A split starts in the catalog: the parent's descriptor shrinks and names the child. A replica's
//! range changes only through its log, so the two differ briefly:
//!
//! ```text
//!   catalog      parent a..m, child m..z      the parent still serves a..z
//!   leader       proposes the split           after that, members may be changed again
//!   every member applies it                   parent a..m; the child's records are in the engine
//!   its lane     makes the child's replica    the preferred leader campaigns at once
//! ```
//!
//! * **SHARD-1** Replicas on a node hold disjoint ranges. A replica without state, even with a log,
//!   is created only when no other one overlaps its range ([`records::holder`]).
//! * **SHARD-3** No state is lost. The parent's log is not compacted until a majority or the whole
//!   in-sync set has persisted the child, and the parent's descriptor therefore no longer names it.
//!   Until then a member that loses power recreates the child from that log.
//! * **SHARD-4** A command that is retried across a split or merge takes effect once.
//! * **SHARD-5** A watch misses no change across a split or merge.
//! * **SHARD-6** A member that missed the split votes without state, but only if its log provably
//!   has every vote and acknowledgement that it gave in the child ([`Lane::has_complete_log`]).

use std::time::Duration;

use atoll_api::{CHILD_START, SplitOp};
use atoll_base::{LogIndex, ShardId, injected_bug};
use atoll_cluster::Descriptor;
use atoll_cluster::catalog::{Record, RecordKey, ShardRecord};
use atoll_state_machine::{AppliedSplit, MachineError, StateMachine};
use atoll_storage::WriteBatch;
use bytes::Bytes;

use crate::knobs;
use crate::lane::Lane;
use crate::records::{self, Held, RecordsError};
use crate::strict::members::desired_members;
use crate::strict::replica::Replica;
use crate::strict::state::FirstCampaigns;
use crate::turn::TurnContext;

/// The interval between a child's first campaigns. Other members may create their replicas later.
const CAMPAIGN_PAUSE: Duration = Duration::from_millis(20);

impl Replica {
    /// The split that the descriptor requires.
    pub(crate) fn ordered_split(&self) -> Option<SplitOp> {
        let descriptor = self.descriptor.child_up_to(self.held.range.end.clone())?;
        let (key, child) = (descriptor.start.clone(), descriptor.shard);
        let record = Record::Shard(ShardRecord { descriptor, unknown: Bytes::new() }).encode();
        let split = SplitOp { key, child, epoch: self.descriptor.epoch, record };
        (self.held.range.end != self.descriptor.end).then_some(split)
    }

    /// The parent's side of a split that was applied in this turn.
    pub(crate) fn on_split(
        &mut self,
        split: AppliedSplit,
        turn: &mut TurnContext,
    ) -> Result<(), MachineError> {
        let AppliedSplit { op, index, term } = split;
        let (shard, name) = (self.shard(), RecordKey::Shard(op.child).to_bytes());
        let Ok(Some(Record::Shard(ShardRecord { descriptor: child, .. }))) =
            Record::decode(&name, &op.record)
        else {
            let what = format!("entry {index} splits off shard {} without a record", op.child);
            return Err(MachineError::Inconsistent { shard, what });
        };
        // The leader may have proposed it before it had applied an earlier split or merge.
        let child = Descriptor { end: self.held.range.end.clone(), ..child };
        atoll_base::cov_mark!("a shard was split");
        tracing::info!(shard = shard.0, child = op.child.0, index = index.0, "shard split");
        records::put_descriptor(&mut turn.applied, &child);
        // The replica may be created from a later descriptor, which has another range.
        records::put_held(&mut turn.applied, child.shard, &Held::described(&child));
        records::put_membership(&mut turn.applied, child.shard, &desired_members(&child).encode());
        // Without this record, a child that finds no log counts as having lost it (SHARD-6).
        if index > self.reshaping.suspect_through {
            records::put_installed(&mut turn.applied, child.shard, CHILD_START, term);
        }
        self.held.range.end = Some(op.key);
        self.held.split_at = op.epoch;
        records::put_held(&mut turn.applied, shard, &self.held);
        turn.described.push(child);

        self.watches.narrow(&self.held.range, turn);
        Ok(())
    }

    /// Whether a member may still need the log to create the child (SHARD-3).
    pub(crate) fn keeps_log_for_child(&self) -> bool {
        self.descriptor.child.is_some() || self.held.split_at >= self.descriptor.epoch
    }

    /// Starts a replica created by a split. The preferred leader campaigns immediately.
    pub(crate) fn begin_as_child(&mut self, turn: &mut TurnContext) {
        self.persisted = if injected_bug!(SplitUnpersisted) { CHILD_START } else { LogIndex::ZERO };
        let me = turn.config.node;
        if self.group.core().membership().priority(me) > 0 {
            self.first_campaigns =
                Some(FirstCampaigns { next_at: turn.now, left: knobs::split_campaigns_max() });
            self.campaign_first(turn);
        }
    }

    /// Repeats the campaign, since the other replicas may not have existed yet.
    pub(crate) fn campaign_first(&mut self, turn: &mut TurnContext) {
        let Some(campaigns) = self.first_campaigns.filter(|it| it.next_at <= turn.now) else {
            return;
        };
        if self.group.core().leader().is_some() || campaigns.left == 0 {
            self.first_campaigns = None;
            return;
        }
        self.first_campaigns = Some(FirstCampaigns {
            next_at: turn.now.after(CAMPAIGN_PAUSE),
            left: campaigns.left - 1,
        });
        self.step(atoll_raft::Input::Campaign, turn);
    }
}

impl Lane {
    /// Defers a descriptor whose range overlaps another local replica (SHARD-1). Returns `false` if
    /// the replica may be created.
    pub(crate) fn waits_for_keys(&mut self, descriptor: &Descriptor) -> bool {
        let shard = descriptor.shard;
        match self.claim_keys(descriptor) {
            Ok(None) => return false,
            Ok(Some(holder)) => {
                atoll_base::cov_mark!("a replica waited for its keys");
                tracing::debug!(shard = shard.0, holder = holder.0, "replica waits for its keys");
            }
            Err(error) => tracing::error!(shard = shard.0, %error, "ranges can't be compared"),
        }
        if self.waiting.get(&shard).is_none_or(|known| known.epoch < descriptor.epoch) {
            self.waiting.insert(shard, descriptor.clone());
        }
        true
    }

    /// Forgets an older descriptor that waits for its keys, since this one omits the node. A replica
    /// made from it would never learn of its removal.
    pub(crate) fn stop_waiting(&mut self, descriptor: &Descriptor) {
        if self.waiting.get(&descriptor.shard).is_some_and(|it| it.epoch < descriptor.epoch) {
            self.waiting.remove(&descriptor.shard);
        }
    }

    /// Records that the shard holds its keys on this node, or returns the shard that does.
    fn claim_keys(&mut self, descriptor: &Descriptor) -> Result<Option<ShardId>, RecordsError> {
        self.write_engine();
        let (shard, engine) = (descriptor.shard, self.turn.engine.as_ref());
        if StateMachine::is_stored(shard, engine)? || injected_bug!(RangesNotCompared) {
            return Ok(None);
        }
        let wanted = Held::described(descriptor);
        let holder = records::holder(engine, shard, &wanted)?;
        let is_kept_out = records::replica_tombstone(engine, shard)? >= Some(descriptor.epoch);
        if holder.is_some() || is_kept_out || records::is_described(engine, shard)? {
            return Ok(holder);
        }
        if let Some(parent) = self.unsplit_parent(descriptor) {
            return Ok(Some(parent));
        }
        // Another lane may claim them at the same time: each writes first and then checks again.
        let mut claim = WriteBatch::new();
        records::put_descriptor(&mut claim, descriptor);
        engine.write(claim)?;
        let holder = records::holder(engine, shard, &wanted)?;
        if holder.is_some() {
            records::remove_descriptor(&mut self.turn.applied, shard);
            self.turn.described.push(descriptor.clone());
        }
        Ok(holder)
    }

    /// The parent of `child`, if the split is unfinished and this node has not applied it. The split
    /// may need this node to commit, and so a snapshot of the parent that has the child's keys.
    fn unsplit_parent(&self, child: &Descriptor) -> Option<ShardId> {
        let parent = child.parent?;
        let (epoch, _) = self.splits.0.get(&parent).filter(|it| it.1 == Some(child.shard))?;
        let applied = StateMachine::stored_shape_epoch(parent, self.turn.engine.as_ref());
        (applied < Some(*epoch)).then_some(parent)
    }

    /// Tells a parent whose split is unfinished which keys its child gets.
    pub(crate) fn tell_parent(&mut self, child: &Descriptor) {
        if let Some(parent) = child.parent
            && self.replicas.get(&parent).is_some_and(|it| it.descriptor.child == Some(child.shard))
        {
            let ordered = Some((child.shard, child.range()));
            self.guarded(parent, |replica, _| replica.reshaping.ordered_child = ordered);
        }
    }

    /// If a split created this replica, starts it without waiting for a persist.
    pub(crate) fn begin_child(&mut self, shard: ShardId) {
        let is_child = |replica: &Replica| {
            replica
                .state_machine()
                .is_some_and(|state_machine| state_machine.applied() == CHILD_START)
        };
        if self.replicas.get(&shard).is_some_and(is_child) {
            self.guarded(shard, |replica, turn| replica.begin_as_child(turn));
            self.maintenance.persist_soon();
        }
    }

    /// Retries deferred descriptors, whose ranges may be free now.
    pub(crate) fn retry_waiting(&mut self) {
        for descriptor in std::mem::take(&mut self.waiting).into_values() {
            self.describe(descriptor);
        }
    }
}
