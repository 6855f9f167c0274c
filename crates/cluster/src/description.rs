//! The description of every request to a shard.
//!
//! Permissions, quotas, the record of a request and the limits on waiting calls and watches read a
//! [`RequestDescription`], and do not match on [`RequestBody`]. No match here has a wildcard, so a
//! new request does not compile until it is described. A command has a description of its own,
//! [`Op::describe`].

#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use atoll_api::{Command, Compare, IntentOp, KeyEnd, KeyRange, LockOp, Op, Wait};
use atoll_base::LeaseId;
use bytes::Bytes;

use crate::key_queue::QueueStep;
use crate::leaderless::LeaderlessRequest;
use crate::quota::QuotaRequest;
use crate::request::{Include, RequestBody, WRITES_DELAYED_SHORT};
use crate::reservation::Reservation;
use crate::scrub::ScrubRequest;
use crate::stream::StreamQuery;

/// The properties of one request, from [`RequestBody::describe`].
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct RequestDescription<'a> {
    /// Its name in the slow log and in metrics. Watches have no record, and neither have the
    /// requests that no application makes itself.
    pub name: Option<&'static str>,
    /// The keys that it reads or writes.
    pub keys: RequestKeys<'a>,
    /// The right that the caller needs.
    pub right: RequestRight<'a>,
    /// The right that the caller needs if the shard holds a partition of a stream.
    pub partition_right: PartitionRight<'a>,
    /// Whether the response may name other keys, which the caller may not be allowed to read.
    pub is_filtered: bool,
    /// Whether it counts against the quotas of its keyspace. The cost follows from `keys`.
    pub is_charged: bool,
    /// How long it stays open.
    pub lifetime: Lifetime,
}

/// The keys of a request.
#[derive(Clone, Copy, Debug)]
pub enum RequestKeys<'a> {
    /// It names no keys.
    None,
    /// It reads a key, or a name that is placed like a key.
    Key(&'a Bytes),
    /// It reads the keys from this one on.
    Range(&'a Bytes, &'a KeyEnd),
    /// It reads these keys, which the caller takes the shard to hold unless it is a barrier.
    ShardRange(&'a KeyRange),
    /// It reads a stream.
    Stream(&'a Bytes),
    /// The description of the command has the keys.
    Command(&'a Op),
    /// It reads or writes keys of a leaderless shard.
    Leaderless(&'a LeaderlessRequest),
}

/// The right that a request needs.
#[derive(Clone, Copy, Debug)]
pub enum RequestRight<'a> {
    /// The role `root`.
    Root,
    /// None; any user may make the request.
    Anyone,
    /// Any permission in the keyspace.
    Member,
    /// The permission for what the request does to its keys. If it names none, the permission to
    /// read any key of the keyspace.
    Keys,
    /// The permission to read the whole keyspace.
    ReadAll,
    /// The permission to read the keys of these conditions.
    Compares(&'a [Compare]),
    /// The permission to read all that depends on the lease.
    ShowLease(LeaseId),
    /// The permission to renew these leases.
    RenewLeases(&'a [LeaseId]),
    /// The permission to read or to write this stream.
    ReadOrWrite(&'a Bytes),
    /// Any permission on each key. A transaction may lock the keys that it only reads, too.
    Reserve(&'a Reservation),
}

/// The right that a request to a partition needs on the partitioned stream. The keyspace of the
/// partitions has only those and the leases of their workers.
#[derive(Clone, Copy, Debug)]
pub enum PartitionRight<'a> {
    /// The role `root`.
    Root,
    /// None; any user may make the request.
    Anyone,
    /// Any permission in the stream's keyspace.
    Member,
    /// The permission to read any key of the stream's keyspace.
    ReadSomeKey,
    /// The permission to read the stream.
    Read,
    /// The permission to read and write the stream.
    ReadWrite,
    /// The permission to read or to write the stream.
    ReadOrWrite,
    /// The description of the command has the right.
    Command(&'a Op),
}

/// How long a request stays open.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lifetime {
    /// The shard responds as soon as it can.
    Short,
    /// It may wait for a lock, for messages, or for the turn of a transaction.
    Waits,
    /// It gets responses until it is cancelled, and counts against its user's share of watches.
    Watches,
}

impl RequestBody {
    /// Returns the properties of the request, in constant time.
    #[must_use]
    pub fn describe(&self) -> RequestDescription<'_> {
        use RequestDescription as It;
        match self {
            Self::Command(command) => It::command(command),
            Self::Leaderless(request) if request.op.is_write() => {
                It::charged("LeaderlessWrite", RequestKeys::Leaderless(request))
            }
            Self::Leaderless(request) => {
                It::charged("LeaderlessRead", RequestKeys::Leaderless(request))
            }
            Self::Get { key, .. } => It::charged("Get", RequestKeys::Key(key)),
            Self::TxnGet(get) => {
                let read = It::charged("Get", RequestKeys::Key(&get.key));
                match get.step {
                    QueueStep::Read { .. } => read,
                    // If a quota refused it, the next transaction would have to wait for nothing.
                    QueueStep::Leave => It { is_charged: false, ..read },
                    QueueStep::Wait { .. } => It { lifetime: Lifetime::Waits, ..read },
                }
            }
            Self::Range { query, .. } | Self::ExpiringRange { query, .. } => {
                It::charged("Range", RequestKeys::Range(&query.start, &query.end))
            }
            Self::KeyHistory { key, .. } => It::charged("History", RequestKeys::Key(key)),
            Self::AsOf { range, .. } => It::charged("History", RequestKeys::ShardRange(range)),
            Self::Watch(watch) => It::watch(RequestKeys::Range(&watch.start, &watch.end)),
            Self::Observe { lock } => It::watch(RequestKeys::Key(lock)),
            Self::Stream(query) => It::stream_query(query),
            Self::Lock { lock } => It::charged("ShowLock", RequestKeys::Key(lock)),
            Self::Locks { .. } => It::charged_without_keys("ShowLock", RequestRight::ReadAll),
            Self::Leases { .. } => It::charged_without_keys("ShowLease", RequestRight::Member),
            Self::Check { compares } if compares.is_empty() => {
                It::charged_without_keys("Txn", RequestRight::Member)
            }
            Self::Check { compares } => {
                It::charged_without_keys("Txn", RequestRight::Compares(compares))
            }
            Self::Reserve(reservation) => It {
                partition_right: PartitionRight::ReadOrWrite,
                ..It::free("Txn", RequestRight::Reserve(reservation))
            },
            Self::KeepAlive { leases } => It {
                partition_right: PartitionRight::ReadWrite,
                ..It::free("KeepAlive", RequestRight::RenewLeases(leases))
            },
            Self::Lease { id, keys: Include::Yes } => {
                It::free("ShowLease", RequestRight::ShowLease(*id))
            }
            Self::Lease { keys: Include::No, .. } => It {
                partition_right: PartitionRight::ReadWrite,
                ..It::free("ShowLease", RequestRight::Member)
            },
            Self::LeaseOwners { name } => {
                It { keys: RequestKeys::Key(name), ..It::internal(RequestRight::Keys) }
            }
            Self::Barrier { range } => {
                It { keys: RequestKeys::ShardRange(range), ..It::internal(RequestRight::Keys) }
            }
            Self::DelayWrites { time } if *time > WRITES_DELAYED_SHORT => {
                It::internal(RequestRight::ReadAll)
            }
            // The steps of a snapshot. They reveal no keys, and the shard limits their duration.
            Self::DelayWrites { .. } | Self::KeepHistory { .. } => It::internal(RequestRight::Keys),
            Self::Revision { .. } | Self::History => {
                It { partition_right: PartitionRight::Member, ..It::internal(RequestRight::Member) }
            }
            Self::Status => {
                It { partition_right: PartitionRight::Anyone, ..It::internal(RequestRight::Anyone) }
            }
            Self::Quota(QuotaRequest::Readable) => {
                It { is_filtered: true, ..It::internal(RequestRight::Anyone) }
            }
            Self::CancelWatch { .. }
            | Self::WatchCredit { .. }
            | Self::NodeHealth
            | Self::Scrub(ScrubRequest::Usage | ScrubRequest::UsageAndTraffic) => {
                It::internal(RequestRight::Anyone)
            }
            Self::Quota(_)
            | Self::Scrub(_)
            | Self::LeaseOutside { .. }
            | Self::StreamView(_)
            | Self::Report
            | Self::Transfer(_)
            | Self::Members(_)
            | Self::Retire(_)
            | Self::Pause(_)
            | Self::Resume(_)
            | Self::ValidTokens
            | Self::AwaitResolved => It::internal(RequestRight::Root),
        }
    }

    /// Whether it may wait indefinitely for a lock or for messages. Such requests do not count
    /// towards the in-flight limit, which they would exhaust.
    #[must_use]
    pub fn may_wait(&self) -> bool {
        self.describe().lifetime == Lifetime::Waits
    }

    /// Whether it streams responses until it is cancelled.
    #[must_use]
    pub fn is_watch(&self) -> bool {
        self.describe().lifetime == Lifetime::Watches
    }
}

impl<'a> RequestDescription<'a> {
    /// A step that the library or a node takes by itself. It has no record and no cost.
    fn internal(right: RequestRight<'a>) -> Self {
        Self {
            name: None,
            keys: RequestKeys::None,
            right,
            partition_right: PartitionRight::Root,
            is_filtered: false,
            is_charged: false,
            lifetime: Lifetime::Short,
        }
    }

    /// An application's request that no quota refuses (QUOTA-3).
    fn free(name: &'static str, right: RequestRight<'a>) -> Self {
        Self { name: Some(name), ..Self::internal(right) }
    }

    fn charged_without_keys(name: &'static str, right: RequestRight<'a>) -> Self {
        Self { is_charged: true, ..Self::free(name, right) }
    }

    fn charged(name: &'static str, keys: RequestKeys<'a>) -> Self {
        Self { keys, ..Self::charged_without_keys(name, RequestRight::Keys) }
    }

    fn watch(keys: RequestKeys<'a>) -> Self {
        Self { keys, lifetime: Lifetime::Watches, ..Self::internal(RequestRight::Keys) }
    }

    fn command(Command { id, op }: &'a Command) -> Self {
        let op = op.without_user();
        let waits = matches!(op, Op::Lock(LockOp::Acquire(acquire)) if acquire.wait != Wait::No);
        Self {
            partition_right: PartitionRight::Command(op),
            // Anyone with the ticket of a transaction may ask for its stored reply.
            is_filtered: matches!(
                (id, op),
                (Some(_), Op::Intent(IntentOp::Outcome { .. }))
                    | (_, Op::Intent(IntentOp::OutcomeFor { .. }))
            ),
            lifetime: if waits { Lifetime::Waits } else { Lifetime::Short },
            ..Self::charged(op.name(), RequestKeys::Command(op))
        }
    }

    fn stream_query(query: &'a StreamQuery) -> Self {
        let read = |name, stream: &'a Bytes| Self {
            partition_right: PartitionRight::Read,
            lifetime: if query.may_wait() { Lifetime::Waits } else { Lifetime::Short },
            ..Self::charged(name, RequestKeys::Stream(stream))
        };
        match query {
            StreamQuery::Messages(messages) => read("ReadStream", &messages.stream),
            StreamQuery::Pull { stream, .. }
            | StreamQuery::Jobs { stream, .. }
            | StreamQuery::Job { stream, .. } => read("ReadStream", stream),
            StreamQuery::Deliveries { stream, .. } | StreamQuery::Held { stream, .. } => {
                Self { is_charged: false, ..read("Consume", stream) }
            }
            StreamQuery::Info { stream, .. } | StreamQuery::Controls { stream, .. } => {
                Self { is_charged: false, ..read("ReadStream", stream) }
            }
            StreamQuery::Birth { stream, .. } => Self {
                keys: RequestKeys::Stream(stream),
                partition_right: PartitionRight::ReadOrWrite,
                ..Self::internal(RequestRight::ReadOrWrite(stream))
            },
            StreamQuery::List => Self {
                partition_right: PartitionRight::ReadSomeKey,
                is_filtered: true,
                ..Self::free("ReadStream", RequestRight::Keys)
            },
            StreamQuery::Targets(_) => Self::free("ReadStream", RequestRight::Root),
        }
    }
}
