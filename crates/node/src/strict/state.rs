//! The parts of a replica's state that belong to one feature each. The modules of the features change
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::{KeyRange, TxnId, Unsettled};
use atoll_base::{
    Entry, EntryKind, Failure, LogIndex, NodeId, Revision, ShardId, Term, Time, Timestamp,
};
use atoll_state_machine::StateMachine;

use crate::knobs;
use crate::pending_request::PendingRequest;
use crate::turn::TurnContext;

/// The progress of membership reconciliation.
#[derive(Default)]
pub(crate) struct Members {
    /// The configuration matches the descriptor that this leader has.
    pub(crate) is_settled: bool,
    /// What blocks the next step, as status text.
    pub(crate) waits_for: String,
    pub(crate) callers: Vec<PendingRequest>,
    /// The last probe since the descriptor changed.
    pub(crate) probe: Option<Probe>,
}

/// An entry without commands, which a leader proposes to learn which members can write.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Probe {
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
    pub(crate) at: Time,
    /// How many probes before it were acknowledged too late.
    pub(crate) repeats: u32,
}

impl Members {
    /// Restarts reconciliation after a change of descriptor, configuration or leader.
    pub(crate) fn unsettle(&mut self) {
        self.is_settled = false;
    }

    /// Fails all pending requests.
    pub(crate) fn refuse_all(&mut self, failure: &Failure, turn: &mut TurnContext) {
        for caller in self.callers.drain(..) {
            turn.refuse(caller, failure.clone());
        }
    }
}

/// Whether a replica still follows a leader.
#[derive(Default)]
pub(crate) struct LeaderContact {
    /// When the replica ends its watches, unless it hears from a leader before.
    pub(crate) give_up_at: Option<Time>,
    /// The end of the durable log at the last check.
    pub(crate) durable: LogIndex,
    /// Whether the replica led at the last check.
    pub(crate) is_leader: bool,
}

/// What a replica knows of the members that lag, itself among them.
#[derive(Default)]
pub(crate) struct Lagging {
    pub(crate) review_at: Time,
    /// Whether the review is due even if the replica has no other work.
    pub(crate) has_timer: bool,
    /// A follower is up to date if it has this entry, which is chosen anew at `marked_until`.
    pub(crate) recent_commit: LogIndex,
    pub(crate) marked_until: Time,
    /// The followers whose snapshots wait for their turn.
    pub(crate) snapshots_wanted: BTreeSet<NodeId>,
    /// Whether its holds kept old segments at the last review.
    pub(crate) has_segments: bool,
    /// Whether this replica has reached its leader since a link last came up.
    pub(crate) has_caught_up: bool,
    /// Whether it takes no old entries until it has applied more.
    pub(crate) defers_replay: bool,
    /// Until then the leader may not know that this replica has installed a snapshot.
    pub(crate) ignores_offers_until: Time,
}

impl Lagging {
    pub(crate) fn review_soon(&mut self) {
        self.review_at = Time::ZERO;
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.has_timer.then_some(self.review_at)
    }
}

/// The expiry timer of a leader.
#[derive(Default)]
pub(crate) struct KeyExpiry {
    pub(crate) wake_at: Option<Time>,
    pub(crate) last: Option<Batch>,
}

/// What a leader has done about history and fencing marks.
#[derive(Default)]
pub(crate) struct Retention {
    pub(crate) wake_at: Option<Time>,
    /// The compaction that it proposed last.
    pub(crate) trim_proposed: Option<(Term, LogIndex)>,
    /// The note on holds that it proposed last, and what that says.
    pub(crate) holds_noted: Option<(Term, LogIndex)>,
    pub(crate) has_noted_holds: bool,
    /// Since when the shard's time is far ahead, and its last entry about the shard's dates.
    pub(crate) ahead_since: Option<Time>,
    pub(crate) correction_proposed: Option<(Term, LogIndex)>,
    /// The smallest number of fencing marks since it last asked for a sweep.
    pub(crate) fewest_marks: u64,
    pub(crate) sweep_marks_at: Time,
}

/// The batch that was proposed last.
pub(crate) struct Batch {
    /// `None` if the proposal was rejected.
    pub(crate) entry: Option<(Term, LogIndex)>,
    pub(crate) at: Time,
    pub(crate) stamp: Timestamp,
    pub(crate) revision_before: Revision,
}

/// A replica's progress in a split or merge.
#[derive(Default)]
pub(crate) struct Reshaping {
    /// Deletes the state of a removed replica that has missed a split.
    pub(crate) discarding: Option<Box<atoll_state_machine::SnapshotWriter>>,
    /// The child of the last split that a descriptor has ordered, and its keys.
    pub(crate) ordered_child: Option<(ShardId, KeyRange)>,
    /// The entry that it proposed last.
    pub(crate) proposed: Option<(Term, LogIndex)>,
    /// The entry that moves change records beforehand, until it is applied.
    pub(crate) moving: Option<(Term, LogIndex)>,
    /// When to move the records that were written since.
    pub(crate) move_again_at: Time,
    /// When to apply the split or merge; set once it is committed.
    pub(crate) apply_at: Option<Time>,
    /// Since when it waits for prepared transactions.
    pub(crate) draining_since: Option<Time>,
    /// When to try again to apply a split or merge.
    pub(crate) retry_at: Option<Time>,
    /// The range of a snapshot that was rejected because it overlaps another local shard.
    pub(crate) wanted: Option<KeyRange>,
    /// The children of splits up to this entry may have had records in a lost section of the log.
    pub(crate) suspect_through: LogIndex,
}

/// The first campaigns of a child.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FirstCampaigns {
    pub(crate) next_at: Time,
    pub(crate) left: u32,
}

/// A live coordinator needs only a few round trips.
const ABANDONED_AFTER: Duration = Duration::from_millis(900);
/// How often a leader scans its intents and decisions.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

/// The transactions that a leader has seen unfinished.
#[derive(Default)]
pub(crate) struct Unfinished {
    /// When each was first seen or last reported.
    since: BTreeMap<TxnId, Time>,
    look_at: Option<Time>,
}

impl Unfinished {
    /// The time of the next scan.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.look_at
    }

    pub(crate) fn clear(&mut self) {
        if self.look_at.take().is_some() {
            self.since.clear();
        }
    }

    /// Returns the transactions that have been unfinished for too long.
    pub(crate) fn look(&mut self, state_machine: &StateMachine, now: Time) -> Vec<Unsettled> {
        if self.look_at.is_some_and(|at| at > now) {
            return Vec::new();
        }
        self.look_at = Some(now.after(LOOK_INTERVAL));
        let known = std::mem::take(&mut self.since);
        let mut abandoned = Vec::new();
        for found in state_machine.unsettled() {
            let mut since = known.get(&found.txn).copied().unwrap_or(now);
            let txn = found.txn;
            if now.since(since) >= ABANDONED_AFTER && abandoned.len() < knobs::abandoned_per_scan()
            {
                since = now;
                abandoned.push(found);
            }
            self.since.insert(txn, since);
        }
        abandoned
    }
}

/// Whether the entry's payload was stripped for a witness. Leaders never propose empty payloads.
pub(crate) fn is_blank(entry: &Entry) -> bool {
    entry.kind == EntryKind::Commands && entry.payload.is_empty()
}
