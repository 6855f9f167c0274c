//! The parts of a running replica's state, which the modules of the features change.

use std::collections::{BTreeMap, VecDeque};

use atoll_api::{Expiry, Replaces, Write};
use atoll_base::{Epoch, LogIndex, NodeId, Rng, ShardId, Time, Timestamp, VersionVector};
use atoll_cluster::{AnswerForm, Copies, Descriptor, LeaderlessOp, LeaderlessResponse};
use atoll_raft::Role;
use atoll_replica::leaderless::Members;
use atoll_replica::{LeaderlessGroup, SnapshotChunk};
use atoll_state_machine::VersionStore;
use atoll_state_machine::versions::{LoggedWrite, Visits};
use atoll_storage::ReadView;
use bytes::Bytes;

use crate::chunk_window::{EarlyChunks, SendWindow};
use crate::log_hold::LogHold;
use crate::meter::SpanCount;
use crate::pending_request::PendingRequest;
use crate::turn::TurnContext;

/// A number that differs between processes, shards and turns.
pub(super) fn random(shard: ShardId, turn: &TurnContext) -> u64 {
    let time = turn.now.0.rotate_left(16) ^ turn.wall.0;
    Rng::new(turn.config.seed ^ shard.0.rotate_left(32) ^ time).next_u64()
}

pub(super) fn members_of(descriptor: &Descriptor) -> Members {
    let nodes = |role| descriptor.members.iter().filter(move |m| m.role == role).map(|m| m.node);
    let (voters, learners) = (nodes(Role::Voter).collect(), nodes(Role::Learner).collect());
    Members { epoch: descriptor.epoch, voters, learners }
}

/// The bytes of a replica's rows.
#[derive(Default)]
pub(super) struct RowBytes {
    /// When the last count ended, and its result plus the growth since.
    pub(super) counted: Option<(Time, u64)>,
    /// The bytes that were written to the engine since it began.
    pub(super) changed: u64,
    pub(super) count: Option<SpanCount>,
    /// The growth of all updates, for [`ReplicaUsage::byte_balance`](atoll_cluster::usage::ReplicaUsage::byte_balance).
    pub(super) balance: i64,
}

/// The expiry timer of a replica.
#[derive(Default)]
pub(super) struct VersionExpiry {
    pub(super) wake_at: Option<Time>,
    pub(crate) paused_until: Time,
    /// The number of the last update, and the time up to which it deletes.
    pub(crate) last: Option<(u64, Timestamp)>,
}

pub(crate) struct Caller {
    pub(crate) request: PendingRequest,
    pub(crate) form: AnswerForm,
    pub(crate) copies: Copies,
    /// The voters that count as copies; `None`: all.
    pub(crate) among: Option<Vec<NodeId>>,
    /// Whether no step of the request has gone on without a majority of all voters.
    pub(crate) has_quorum: bool,
    pub(crate) expiry: Option<Expiry>,
    pub(crate) progress: WriteProgress,
}

/// The progress of a write. Only a delete of many counters or sets takes more than one update.
#[derive(Default)]
pub(crate) struct WriteProgress {
    /// The keys that its applied updates have replaced.
    pub(crate) replaced: u64,
    /// The range that is left after the update that is not applied yet.
    pub(crate) rest: Option<Write>,
    /// The key of each of its puts with a context, until that update is applied.
    added_versions: Vec<Bytes>,
}

/// What a request waits for.
pub(crate) enum Stage {
    /// These updates, until this time.
    Session(LeaderlessOp, VersionVector, Time),
    /// The confirmation of this round.
    Confirming(LeaderlessOp, u64),
    /// Copies of what was read.
    Read(LeaderlessResponse),
    /// A turn in which deletes have not visited enough yet.
    Deferred(Vec<Write>),
    /// A turn with room for deletes, to delete the rest of a range.
    Deleting(Write),
    /// Copies of this replica's update.
    Written { number: u64, replaced: u64 },
    /// The completion of the change to this epoch.
    Members(Epoch),
}

/// A request whose writes are in an update that is not applied yet.
pub(super) struct Appended {
    pub(super) caller: Caller,
    /// The number of that update.
    pub(super) update: u64,
    /// How many of the update's writes belong to the request.
    pub(super) writes: usize,
}

/// The requests that a replica has admitted.
#[derive(Default)]
pub(super) struct Requests {
    pub(crate) waiting: Vec<(Caller, Stage)>,
    pub(crate) appended: VecDeque<Appended>,
    pub(crate) poll_at: Time,
    /// What the deletes of this turn have visited.
    pub(super) visits: Visits,
    /// For each key, the puts with a context that are accepted and not applied yet.
    pub(super) pending_versions: BTreeMap<Bytes, usize>,
}

impl Requests {
    /// The number of versions that the key may gain from accepted writes.
    pub(super) fn pending_versions(&self, key: &Bytes) -> usize {
        self.pending_versions.get(key).copied().unwrap_or(0)
    }

    /// The caller's writes are about to be appended.
    pub(super) fn accepted(&mut self, caller: &mut Caller, writes: &[LoggedWrite]) {
        for logged in writes {
            if let Write::Put { key, replaces: Replaces::These(_), .. } = &logged.write {
                *self.pending_versions.entry(key.clone()).or_default() += 1;
                caller.progress.added_versions.push(key.clone());
            }
        }
    }

    /// This replica's update is applied; `replaced` has a count for each of its writes.
    pub(super) fn applied(&mut self, number: u64, replaced: Vec<u64>) {
        let mut counts = replaced.into_iter();
        while let Some(Appended { mut caller, writes, .. }) =
            self.appended.pop_front_if(|it| it.update == number)
        {
            let WriteProgress { replaced, rest, added_versions } = &mut caller.progress;
            for key in added_versions.drain(..) {
                if let Some(count @ 2..) = self.pending_versions.remove(&key) {
                    self.pending_versions.insert(key, count - 1);
                }
            }
            *replaced += counts.by_ref().take(writes).sum::<u64>();
            let written = Stage::Written { number, replaced: *replaced };
            let stage = rest.take().map_or(written, Stage::Deleting);
            self.waiting.push((caller, stage));
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Time> {
        (!self.waiting.is_empty()).then_some(self.poll_at)
    }

    pub(super) fn into_pending(self) -> impl Iterator<Item = PendingRequest> {
        let waiting = self.waiting.into_iter().map(|(caller, _)| caller.request);
        waiting.chain(self.appended.into_iter().map(|it| it.caller.request))
    }
}

/// A replica's transfers.
pub(super) struct Snapshots {
    pub(crate) incoming: Incoming,
    pub(crate) outgoing: BTreeMap<NodeId, Outgoing>,
    pub(crate) log_holds: BTreeMap<NodeId, LogHold>,
    /// Fetches that have timed out since the last complete one.
    pub(crate) timeouts: u32,
    /// When staged rows may next be merged.
    pub(crate) write_at: Time,
    /// About what it has staged and merged, which shows progress.
    pub(crate) handled_bytes: u64,
    /// When to report its receivers again.
    pub(crate) report_at: Time,
}

pub(crate) enum Incoming {
    Idle,
    /// Reads its own rows after this name. A merge can't pass a damaged row, and takes no write that
    /// could replace it. So a replica that nobody could rebuild looks for such rows first.
    Verifying(Bytes),
    Fetching(Fetch),
    /// Deletes the staged rows after this name.
    Discarding(Bytes),
    /// The snapshot with this vector and stamp is staged; the log is applied first.
    Draining(VersionVector, u64),
    Merging,
    Merged,
}

pub(crate) struct Fetch {
    pub(crate) from: NodeId,
    pub(crate) transfer: u64,
    pub(crate) after: Bytes,
    /// From the first chunk.
    pub(crate) vector: Option<VersionVector>,
    pub(crate) early: EarlyChunks<Bytes, SnapshotChunk>,
    pub(crate) pull_at: Time,
    /// Zero once the snapshot has turned out to be useless.
    pub(crate) expires: Time,
}

pub(crate) struct Outgoing {
    pub(crate) transfer: u64,
    pub(crate) view: Box<dyn ReadView>,
    pub(crate) vector: VersionVector,
    pub(crate) stamp: u64,
    pub(crate) applied: LogIndex,
    /// Positions are the names of rows.
    pub(crate) window: SendWindow<Bytes>,
    pub(crate) expires: Time,
}

impl Snapshots {
    /// Continues the merge that a restart interrupted, or deletes what was staged.
    pub(super) fn resume(store: &VersionStore, group: &mut LeaderlessGroup) -> Self {
        let mut incoming = Incoming::Discarding(Bytes::new());
        if store.state().merge.is_some() {
            group.pause();
            incoming = Incoming::Merging;
        }
        let (outgoing, log_holds) = Default::default();
        let (write_at, report_at) = (Time::ZERO, Time::ZERO);
        Self { incoming, outgoing, log_holds, timeouts: 0, write_at, handled_bytes: 0, report_at }
    }

    /// Receivers of this replica's snapshots will need the entries from this one on. Ends the holds
    /// of those that have failed, and of those that have all entries up to `persisted`.
    pub(super) fn first_held(
        &mut self,
        group: &LeaderlessGroup,
        persisted: LogIndex,
        now: Time,
    ) -> Option<LogIndex> {
        self.log_holds.retain(|node, hold| {
            let Some(needed) = group.first_needed_by(*node) else { return false };
            // An empty log shows nothing about a receiver that still lacks the snapshot.
            let has_entries = needed > group.log.range().0;
            if has_entries {
                hold.advance(needed, now);
            }
            now < hold.until && !(has_entries && needed > persisted)
        });
        self.log_holds.values().filter_map(LogHold::first).min()
    }

    /// Whether the log has outgrown its budget during a snapshot that is being sent.
    pub(super) fn is_over_budget(&self) -> bool {
        self.log_holds.iter().any(|(to, it)| it.is_over_budget && self.outgoing.contains_key(to))
    }

    /// Whether no snapshot is being received.
    pub(super) fn is_idle(&self) -> bool {
        matches!(self.incoming, Incoming::Idle)
    }

    /// Whether a merge waits to be persisted.
    pub(super) fn is_merged(&self) -> bool {
        matches!(self.incoming, Incoming::Merged)
    }
}
