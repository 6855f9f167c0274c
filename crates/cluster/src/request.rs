//! Requests to a shard and their responses, shared by remote clients, gateways and the simulator.

use std::time::Duration;

use atoll_api::stream_view::{ViewRequest, ViewResponse};
use atoll_api::{
    Command, Compare, DatedVersion, Event, Expiries, KeyEnd, KeyRange, KeyValue, Leadership,
    LeaseOwner, ListedLock, LockInfo, PastRevisions, Place, RangePage, RangeQuery, Reply,
    ShardHistory, UserHash, ValidTokens,
};
use atoll_base::{
    Epoch, Failure, LeaseId, LogIndex, Member, NodeId, Revision, ShardId, Term, Time, Timestamp,
};
use bytes::Bytes;

use crate::key_queue::TxnGet;
use crate::leaderless::{LeaderlessRequest, LeaderlessResponse};
use crate::lease_walk::LeaseExtent;
use crate::pause::{Pause, Paused, Resume};
use crate::quota::{QuotaRequest, QuotaResponse};
use crate::replica_status::ReplicaStatus;
use crate::reservation::Reservation;
use crate::scrub::{ScrubRequest, ScrubResponse};
use crate::stream::{StreamQuery, StreamQueryResponse};

/// A connection or an in-process caller of one node. Responses are routed by it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CallerId(pub u64);

/// One request to one shard.
#[derive(Clone, Debug)]
pub struct ShardRequest {
    /// The caller.
    pub origin: CallerId,
    /// Unique among the caller's requests in flight.
    pub id: u64,
    /// The target shard.
    pub shard: ShardId,
    /// The shard's epoch as the caller knows it; zero for any.
    pub epoch: Epoch,
    /// When the caller stops waiting, on this node's clock.
    pub deadline: Time,
    /// The operation.
    pub body: RequestBody,
}

/// The kinds of requests.
#[derive(Clone, Debug)]
pub enum RequestBody {
    /// A mutating command (also transactions, compaction).
    Command(Command),
    /// One key.
    Get {
        /// The key.
        key: Bytes,
        /// At which revision; `None` for the newest.
        at: Option<Revision>,
        /// The consistency level.
        consistency: Consistency,
    },
    /// One page of a range.
    Range {
        /// The range and its limits.
        query: RangeQuery,
        /// The consistency level.
        consistency: Consistency,
        /// The reader, if that user has a share of the paged reads. Only a node may name one.
        user: Option<UserHash>,
    },
    /// As `Range`, with expiry times. If no key of the page has one, the response is a `Range`.
    ExpiringRange {
        /// The range and its limits.
        query: RangeQuery,
        /// The consistency level.
        consistency: Consistency,
        /// The reader, if that user has a share of the paged reads. Only a node may name one.
        user: Option<UserHash>,
    },
    /// Starts a watch. All its responses carry this request's id.
    Watch(WatchSpec),
    /// Cancels a watch of the same caller.
    CancelWatch {
        /// The watch call's id.
        watch: u64,
    },
    /// Flow control: allows one more batch of events. It has no response. A watch may be
    /// [`WATCH_CREDIT`] batches ahead of its reader.
    WatchCredit {
        /// The watch call's id.
        watch: u64,
    },
    /// Renews leases without a log entry: the leader confirms its leadership and restarts their
    /// timers. A client batches all its leases of a shard.
    KeepAlive {
        /// The lease ids.
        leases: Vec<LeaseId>,
    },
    /// The remaining TTL of a lease.
    Lease {
        /// The lease id.
        id: LeaseId,
        /// Whether to return its keys.
        keys: Include,
    },
    /// As `Lease`, for access control: the response's keys are a key, lock or stream of the lease
    /// that is in none of the ranges, if there is one.
    LeaseOutside {
        /// The lease id.
        id: LeaseId,
        /// What a user may access.
        ranges: Vec<KeyRange>,
    },
    /// The shard's leases, in the order of their ids.
    Leases {
        /// The page starts after this id.
        after: Option<LeaseId>,
        /// The page size.
        limit: usize,
    },
    /// The state of a lock, election or semaphore.
    Lock {
        /// Its name.
        lock: Bytes,
    },
    /// Lists the shard's locks in the order of their names.
    Locks {
        /// The first name.
        from: Bytes,
        /// The page size; a node returns at most 1000.
        limit: u32,
    },
    /// The owners of the sessions that hold a lock, and of the lease of a key.
    LeaseOwners {
        /// The name of the lock or the key.
        name: Bytes,
    },
    /// A request about quotas, which the node answers itself. The shard need not exist.
    Quota(QuotaRequest),
    /// Streams the leader of an election, cancelled and flow-controlled like a watch. A slow reader
    /// receives only the newest change.
    Observe {
        /// The lock's name.
        lock: Bytes,
    },
    /// Reads the messages, deliveries or state of a stream.
    Stream(StreamQuery),
    /// Opens, reads or closes a view of the shard's streams. Only opening needs the leader, or even
    /// a replica.
    StreamView(Box<ViewRequest>),
    /// Describes all replicas of the lane that the shard id maps to. The shard need not exist.
    Report,
    /// Asks the node how it is connected. The shard need not exist.
    NodeHealth,
    /// A step of a check of this node's replica or files.
    Scrub(ScrubRequest),
    /// Transfers leadership to a member.
    Transfer(NodeId),
    /// Waits until this membership is committed and not joint. The leader follows the shard's
    /// descriptor, and refuses the request if that has other members. An empty list stands for the
    /// descriptor's members.
    Members(Vec<Member>),
    /// Orders a node that these members leave out to delete its replica. It does so only if its own
    /// descriptor excludes it too, and no later configuration may include it: absence alone never
    /// deletes (T15).
    Retire(ConfirmedMembers),
    /// Describes this node's replica.
    Status,
    /// Whether these conditions hold, all at one moment, as a linearizable read.
    Check {
        /// The conditions.
        compares: Vec<Compare>,
    },
    /// The shard's revision, with the writes of every transaction over several shards that was
    /// committed before. Refused with `StaleEpoch` when the shard does not hold all of the range.
    Revision {
        /// The shard's range as the caller knows it.
        range: KeyRange,
    },
    /// Keeps history readable for [`HISTORY_KEPT_FOR`]. Refused as [`RequestBody::Revision`].
    KeepHistory {
        /// The shard's range as the caller knows it.
        range: KeyRange,
        /// From this revision on; zero: the current one.
        from: Revision,
    },
    /// The revisions that show a past time, with every transaction that was committed by then.
    /// Refused as [`RequestBody::Revision`].
    AsOf {
        /// Keys of the shard.
        range: KeyRange,
        /// The time.
        time: Timestamp,
    },
    /// A page of the versions of a key, the newest first.
    KeyHistory {
        /// The key.
        key: Bytes,
        /// The page has only older revisions.
        before: Option<Revision>,
    },
    /// The size and the limits of the shard's history.
    History,
    /// The smallest fencing tokens that the shard's locks can still have.
    ValidTokens,
    /// Delays new writes, at most for [`WRITES_DELAYED_MAX`] and a fifth of the time. Zero ends the
    /// delay. Prepared transactions continue.
    DelayWrites {
        /// How long.
        time: Duration,
    },
    /// Asks the node to run a [barrier](crate::barrier) over a range of the shard's keyspace. The
    /// node needs no replica of the shard. Since format 8.
    Barrier {
        /// The keys, in any number of shards.
        range: KeyRange,
    },
    /// The first step of a barrier. Since format 8.
    Pause(Box<Pause>),
    /// The second step of a barrier. Since format 8.
    Resume(Box<Resume>),
    /// Reserves keys for a transaction that keeps losing against others. The response comes when no
    /// older one has any of them.
    Reserve(Box<Reservation>),
    /// Reads a key for a transaction, which may have to wait for its turn.
    TxnGet(Box<TxnGet>),
    /// Returns the revision once the transactions that the shard has committed so far are resolved
    /// in all other shards.
    AwaitResolved,
    /// An operation of a leaderless shard.
    Leaderless(LeaderlessRequest),
}

/// How long history is kept after the last [`RequestBody::KeepHistory`].
pub const HISTORY_KEPT_FOR: Duration = Duration::from_secs(60);

/// The longest delay of writes for a user who may read only some keys, and in builds before
/// format 3.
pub const WRITES_DELAYED_SHORT: Duration = Duration::from_millis(200);

/// The longest delay of writes.
pub const WRITES_DELAYED_MAX: Duration = Duration::from_secs(2);

impl RequestBody {
    /// The user of a read that may take several pages.
    #[must_use]
    pub fn reader(&self) -> Option<UserHash> {
        match self {
            Self::Range { user, .. } | Self::ExpiringRange { user, .. } => *user,
            _ => None,
        }
    }

    /// Replaces the user of such a read. Other requests stay as they are.
    pub fn replace_reader(&mut self, reader: impl FnOnce() -> Option<UserHash>) {
        if let Self::Range { user, .. } | Self::ExpiringRange { user, .. } = self {
            *user = reader();
        }
    }
}

/// How fresh a read must be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Consistency {
    /// Sees every write acknowledged before the read began.
    Linearizable,
    /// Any replica's state, refused when it may be older than `max` (`None`: any age). A `max` of
    /// zero is a linearizable read that a follower can serve: it gets a read index from the leader
    /// and waits until it has applied that.
    Stale {
        /// The oldest state accepted.
        max: Option<Duration>,
    },
}

/// How many batches of events a watch may be ahead of its reader.
pub const WATCH_CREDIT: u32 = 4;

/// The range and options of a watch.
#[derive(Clone, Debug)]
pub struct WatchSpec {
    /// First key.
    pub start: Bytes,
    /// Where the range ends.
    pub end: KeyEnd,
    /// The first revision to deliver; `None`: from now.
    pub from: Option<Revision>,
    /// Whether to deliver puts.
    pub puts: Include,
    /// Whether to deliver deletes.
    pub deletes: Include,
    /// Whether events carry the previous value.
    pub previous: Include,
    /// Whether an idle watch receives progress notifications.
    pub progress: Include,
    /// Whether puts carry their values. Without them the watch serves a cache, and its progress is
    /// reported within milliseconds.
    pub values: Include,
}

impl WatchSpec {
    /// A watch of all puts, with their values, and of all deletes.
    #[must_use]
    pub fn new(start: Bytes, end: KeyEnd, from: Option<Revision>) -> Self {
        let (yes, no) = (Include::Yes, Include::No);
        Self { start, end, from, puts: yes, deletes: yes, previous: no, progress: no, values: yes }
    }
}

/// Whether a response includes an optional part.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Include {
    /// Include it.
    Yes,
    /// Omit it.
    No,
}

/// One batch of a watch: whole revisions, in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchEvents {
    /// The changes.
    pub events: Vec<Event>,
    /// All events up to this revision have been delivered.
    pub through: Revision,
}

/// One response to a request.
#[derive(Clone, Debug)]
pub struct ShardResponse {
    /// The caller.
    pub origin: CallerId,
    /// The request's id.
    pub id: u64,
    /// The result.
    pub body: Result<ResponseBody, Failure>,
    /// The guard or step that a failure is about.
    pub place: Option<Place>,
}

/// The kinds of responses; each belongs to the request of the same name.
#[derive(Clone, Debug)]
pub enum ResponseBody {
    /// A command was applied (a refusal gets here only through [`Self::join_place`]).
    Command(Reply),
    /// One key, as of `revision`.
    Get {
        /// The key's version, if it exists.
        kv: Option<KeyValue>,
        /// The shard's revision that was read.
        revision: Revision,
        /// An upper bound of the data's age; zero for linearizable reads.
        staleness: Duration,
    },
    /// One page.
    Range {
        /// The page.
        page: RangePage,
        /// The shard's newest revision, also where an older one was read.
        newest: Revision,
        /// An upper bound of the data's age; zero for linearizable reads.
        staleness: Duration,
    },
    /// One page in which some keys expire.
    ExpiringRange {
        /// The page.
        page: RangePage,
        /// The keys that expire.
        expiries: Expiries,
        /// As in `Range`.
        staleness: Duration,
    },
    /// The watch has started.
    WatchStarted {
        /// The first revision that it will deliver.
        from: Revision,
    },
    /// Events of a watch.
    Watch(WatchEvents),
    /// The watch ended: revisions that it needs are compacted, or its keys have moved.
    WatchCompacted {
        /// The oldest revision still readable.
        compacted: Revision,
    },
    /// The watch was cancelled.
    WatchCancelled,
    /// One result per lease, in the order of the request.
    KeptAlive(Vec<KeepAliveResponse>),
    /// A lease.
    Lease(LeaseStatus),
    /// The response to `LeaseOutside` for a lease that a user has asked for, with that user's name.
    OwnedLease(LeaseStatus, String),
    /// `KeptAlive` or `Lease` from a shard that was split or merged: it covers that shard only.
    LeaseCopies(Box<(ResponseBody, LeaseExtent)>),
    /// A page of lease ids, ascending.
    Leases(Vec<LeaseId>),
    /// A lock; `None` if it has no holders or waiters.
    Lock(Option<LockInfo>),
    /// A page of locks.
    Locks(Vec<ListedLock>),
    /// The owners of those leases that have one.
    LeaseOwners(Vec<LeaseOwner>),
    /// The result of a request about quotas.
    Quota(QuotaResponse),
    /// The leader of an election.
    Observed(Option<Leadership>),
    /// The result of a stream query.
    Stream(StreamQueryResponse),
    /// The result of a request about a view of streams.
    StreamView(ViewResponse),
    /// The replicas of a lane.
    Report(crate::report::LaneReport),
    /// How the node is connected.
    NodeHealth(NodeHealth),
    /// The result of a step of a check.
    Scrub(ScrubResponse),
    /// The leadership transfer has started; the status shows when it is complete.
    Transferred,
    /// The requested membership is committed and not joint.
    Members(ConfirmedMembers),
    /// The replica is deleted, or was not there.
    Retired,
    /// The replica's state.
    Status(ReplicaStatus),
    /// Whether all conditions hold.
    Checked(bool),
    /// The shard's revision.
    Revision(Revision),
    /// History stays readable.
    HistoryKept {
        /// From this revision on.
        from: Revision,
    },
    /// The revisions that show a past time.
    AsOf(Box<PastRevisions>),
    /// Versions of a key; none after the last page.
    KeyHistory(Vec<DatedVersion>),
    /// The size and the limits of the shard's history.
    History(Box<ShardHistory>),
    /// The smallest fencing tokens that the shard's locks can still have.
    ValidTokens(Box<ValidTokens>),
    /// The delay of writes has started or ended.
    WritesDelayed,
    /// The revisions that show the range at one moment, in key order.
    Barrier(Vec<(KeyRange, Revision)>),
    /// The state of a shard that a barrier has paused.
    Paused(Box<Paused>),
    /// The keys are reserved, or released.
    Reserved,
    /// The key has a queue, and it is not the turn of the transaction.
    Queued,
    /// No response, but a link's report of where the node has spent the time of the response with
    /// the same id, in microseconds: in the queue, for the disk, and to apply it.
    Stages([u32; 3]),
    /// The result of a leaderless operation.
    Leaderless(LeaderlessResponse),
}

impl ResponseBody {
    /// Makes one result of a failure and its place, for its way through a client.
    pub fn join_place(
        result: Result<Self, Failure>,
        place: Option<Place>,
    ) -> Result<Self, Failure> {
        match (result, place) {
            (Err(failure), Some(place)) => Ok(Self::Command(Reply::FailedAt(failure, place))),
            (result, _) => result,
        }
    }

    /// Turns a reply that is a refusal into a failure and its place.
    pub fn split_place(result: Result<Self, Failure>) -> (Result<Self, Failure>, Option<Place>) {
        match result {
            Ok(Self::Command(Reply::FailedAt(failure, place))) => (Err(failure), Some(place)),
            Ok(Self::Command(Reply::Failed(failure))) => (Err(failure), None),
            result => (result, None),
        }
    }

    /// The page, expiry times and staleness in the response to either kind of range request.
    ///
    /// # Errors
    /// The response, if it is of another kind.
    pub fn into_page(self) -> Result<(RangePage, Expiries, Duration), Box<Self>> {
        match self {
            Self::Range { page, staleness, .. } => Ok((page, Expiries::new(), staleness)),
            Self::ExpiringRange { page, expiries, staleness } => Ok((page, expiries, staleness)),
            other => Err(Box::new(other)),
        }
    }
}

/// The result of renewing one lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct KeepAliveResponse {
    /// The lease.
    pub id: LeaseId,
    /// Its minimum lifetime from when the request was sent; `None`: it has ended or is expiring.
    pub ttl: Option<Duration>,
}

/// A lease as the shard's leader sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LeaseStatus {
    /// The lease.
    pub id: LeaseId,
    /// Its time to live.
    pub ttl: Duration,
    /// The remaining TTL; zero once its expiry is proposed.
    pub left: Duration,
    /// How many keys are attached to it.
    pub attached: u64,
    /// The first page of those keys, in order; empty unless requested.
    pub keys: Vec<Bytes>,
}

/// What a node knows of its own connection to the cluster.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct NodeHealth {
    /// The nodes to which its link is up in both directions.
    pub reached: Vec<NodeId>,
    /// Why clients should not be sent to it, as `/ready` reports.
    pub not_ready: Option<String>,
    /// Describes its disk, if that is slow.
    pub slow_disk: Option<String>,
    /// Describes its disk, if that hangs. The node stays ready unless others have quicker disks.
    pub hanging_disk: Option<String>,
    /// The nodes that have told it that they accept no more clients.
    pub out_of_connections: Vec<NodeId>,
    /// How far its engine has lately lagged behind its writes.
    pub backlog_percent: u32,
    /// How many of its values it has found to be damaged.
    pub damaged_values: u32,
    /// Describes a damaged table that no other node can repair.
    pub damaged_table: Option<String>,
    /// The nodes that were added to its setting `bootstrap`, and are not in its cluster.
    pub only_in_bootstrap: Vec<NodeId>,
}

/// Identifies the members that a group has committed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct ConfirmedMembers {
    /// The epoch of the descriptor that names them.
    pub epoch: Epoch,
    /// The index of their log entry.
    pub index: LogIndex,
    /// The term of the last committed entry. No configuration of an earlier term can follow them.
    /// Nodes of version 0.3 and earlier send 0.
    pub term: Term,
}
