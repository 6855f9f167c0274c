//! The parts of a core's state that belong to one feature each. The modules of the features change
//! them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use atoll_base::{InSyncRecord, LogIndex, NodeId, Term, Time};

use crate::input::ReadContext;

/// The progress of a recovery in the current term.
#[derive(Debug, Default)]
pub(crate) struct RecoveryProgress {
    /// The leader's last index when it learned of the loss. The recovery ends once the durable log
    /// matches the leader's up to there. `None` until the leader has sent it.
    pub(crate) recovery_target: Option<LogIndex>,
    /// The index of an installed snapshot that is not yet reported to the leader.
    pub(crate) installed: Option<LogIndex>,
    /// The highest commit index in the leader's heartbeats. The leader caps that at what this
    /// replica has acknowledged, so the log must have all entries up to it.
    pub(crate) counted: LogIndex,
}

/// The condition of the driver's state machine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum StateHealth {
    /// It reflects all applied entries.
    Intact,
    /// The driver is replacing it with a snapshot.
    Installing,
    /// An interrupted installation destroyed it.
    Lost,
}

/// When a leader may transfer to a voter of higher priority.
#[derive(Clone, Default, Debug)]
pub(crate) struct Handover {
    /// No such transfer begins before this time, which follows an election or the last transfer.
    pub(crate) after: Time,
    /// A recent time, and the commit index at that time. The target must have that index. It need
    /// not have the current one, which a distant voter never has under continuous writes.
    pub(crate) mark: Option<(Time, LogIndex)>,
    /// The targets of all transfers that have timed out in this term. With only the last one, two
    /// lagging voters would erase each other's backoff.
    pub(crate) failed: BTreeSet<NodeId>,
    /// How many transfers have timed out in this term, up to a limit. Each doubles the backoff,
    /// because the leader refuses proposals during a transfer.
    pub(crate) failures: u32,
    /// The end of that backoff. Until then, a voter in `failed` must have the current commit index.
    pub(crate) strict_until: Time,
    /// A target that has repeatedly not taken over, although it had the whole log. Until
    /// `strict_until`, its priority is no reason for another try.
    pub(crate) declined_by: Option<NodeId>,
    /// A target whose transfer has timed out again, and the end of the pause before the next try.
    pub(crate) paused: Option<(NodeId, Time)>,
}

/// A leadership transfer in progress.
#[derive(Debug)]
pub(crate) struct Transfer {
    pub(crate) target: NodeId,
    pub(crate) began: Time,
    pub(crate) deadline: Time,
    /// Whether `TimeoutNow` was sent.
    pub(crate) sent_timeout_now: bool,
}

/// A local or forwarded request for a read index.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Reader {
    Local(ReadContext),
    Remote { node: NodeId, context: u64 },
}

/// A heartbeat round and the reads that wait for it.
#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) number: u64,
    pub(crate) began: Time,
    /// The commit index when the round began. It is the read index of the round's readers.
    pub(crate) index: LogIndex,
    pub(crate) readers: Vec<Reader>,
    /// It was not sent to all followers (`coalesce`).
    pub(crate) is_narrow: bool,
}

/// The leader's reads.
#[derive(Default, Debug)]
pub(crate) struct Reads {
    /// The number of the newest round. None is used twice, or a delayed response to a heartbeat
    /// could confirm later reads (known failure R1).
    pub(crate) round: u64,
    /// The rounds that no quorum has confirmed yet, oldest first.
    pub(crate) rounds: VecDeque<Round>,
    /// The readers that wait for the next round.
    pub(crate) waiting: Vec<Reader>,
    /// When the last confirmed round began. The leader's lease counts from this time.
    pub(crate) lease_from: Option<Time>,
    /// The leader has asked another voter to take over, whose election does not wait for the lease.
    pub(crate) lease_lost: bool,
}

impl Reads {
    /// Resets for a new term. Round numbers keep growing across terms.
    pub(crate) fn begin_term(&mut self) {
        self.round += 1;
        self.rounds.clear();
        self.waiting.clear();
        self.lease_from = None;
        self.lease_lost = false;
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.rounds.iter().all(|round| round.readers.is_empty())
    }

    /// Returns a round number that no earlier heartbeat carried.
    pub(crate) fn next_round(&mut self) -> u64 {
        self.round += 1;
        self.round
    }

    /// Ends the lease until the next round is confirmed.
    pub(crate) fn restart_lease(&mut self) {
        self.lease_from = None;
    }

    /// Ends the lease for the rest of this term.
    pub(crate) fn lose_lease(&mut self) {
        self.lease_lost = true;
    }
}

/// Reads wait this long for the response to the last `ReadIndex` before they get their own. So a
/// near leader gets one request at a time, and a distant one costs a read one round trip, not two.
const FORWARD_INTERVAL: Duration = Duration::from_millis(10);

/// A follower's reads. Each `ReadIndex` is for all reads queued before it.
#[derive(Debug)]
pub(crate) struct ForwardedReads {
    /// The counter from which each request takes its context.
    pub(crate) next: u64,
    /// The requests without a response, oldest first. Their deadline bounds their number.
    pub(crate) in_flight: VecDeque<ForwardedBatch>,
    /// The reads that arrived after the last request. Its response may be too old for them.
    pub(crate) waiting: Vec<ReadContext>,
}

/// One `ReadIndex` request, and the reads that its response serves.
#[derive(Debug)]
pub(crate) struct ForwardedBatch {
    pub(crate) context: u64,
    pub(crate) sent: Time,
    pub(crate) deadline: Time,
    pub(crate) readers: Vec<ReadContext>,
}

impl ForwardedReads {
    /// `start` must differ between restarts, or a delayed response could match a later request
    /// (known failure R1).
    pub(crate) fn new(start: u64) -> Self {
        Self { next: start, in_flight: VecDeque::new(), waiting: Vec::new() }
    }

    pub(crate) fn deadline(&self) -> Option<Time> {
        Time::earliest([self.in_flight.front().map(|batch| batch.deadline), self.held_until()])
    }

    /// Until when the waiting reads are held back.
    pub(crate) fn held_until(&self) -> Option<Time> {
        let last = self.in_flight.back().filter(|_| !self.waiting.is_empty());
        last.map(|batch| batch.sent.after(FORWARD_INTERVAL))
    }
}

/// The state of a primary-backup replica; unused in a Raft group.
#[derive(Default, Debug)]
pub(crate) struct PrimaryBackup {
    /// The newest record received; empty before the first.
    pub(crate) record: InSyncRecord,
    /// The change of the record that this replica has requested from the catalog.
    pub(crate) pending: Option<Pending>,
    /// Primary: the health of the other members.
    pub(crate) backups: BTreeMap<NodeId, Backup>,
    /// Candidate: the term that it was given, while an earlier primary's read lease may be valid.
    pub(crate) appointed: Option<Term>,
    /// Backup: the term and deadline of a transfer that the primary requested.
    pub(crate) transfer: Option<(Term, Time)>,
    /// How many changes of the record this replica has requested.
    pub(crate) requests: u64,
    /// The number of the last request that succeeded. A primary rebuilds a backup only after a
    /// request from after that backup's loss has succeeded, which proves that it is still the
    /// primary.
    pub(crate) succeeded: u64,
    /// How many of this primary's terms in a row have ended while a backup waited for that proof.
    /// Each doubles the time for the next (`RaftCore::is_isolated`).
    pub(crate) unproved_terms: u8,
}

/// A request whose outcome is unknown.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) record: InSyncRecord,
    pub(crate) since: Time,
}

/// The backoff starts at the failure timeout and doubles at most this many times.
const DOUBLINGS_MAX: u32 = 9;
/// Failure timeouts without a failure after which the backoff starts over.
const STABLE_TIMEOUTS: u32 = 60;

/// A backup's health at the last check.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum Health {
    /// It has what the primary had at most one election timeout ago.
    KeepsUp,
    /// It lags further, but has not timed out.
    #[default]
    Behind,
    /// It is silent, too slow, or lost data.
    Failed,
}

/// A primary's view of one other member.
#[derive(Default, Debug)]
pub(super) struct Backup {
    pub(crate) health: Health,
    /// The index that the backup must reach next, and the time at which that was the primary's
    /// durable index. How long the backup takes to reach it decides its health.
    pub(crate) goal: Option<(LogIndex, Time)>,
    /// It is not in the in-sync set yet, but commits already wait for it.
    pub(crate) is_joining: bool,
    /// A change of members is about to drop it, so it does not count as a backup that stays. The
    /// flag lapses at `join_after`, or later with slow disks, unless the change is repeated.
    pub(crate) is_leaving: bool,
    /// Its recent failures. Each doubles the backoff.
    failures: u32,
    /// The end of its backoff. Before then it joins only a set that is below its minimum.
    pub(crate) join_after: Time,
}

impl Backup {
    pub(crate) fn back_off(&mut self, now: Time, timeout: Duration) {
        if now >= self.join_after.after(timeout * STABLE_TIMEOUTS) {
            self.failures = 0;
        }
        self.join_after = now.after(timeout * 2_u32.pow(self.failures));
        self.failures = (self.failures + 1).min(DOUBLINGS_MAX);
        self.is_joining = false;
    }
}
