//! The client library for applications: an async handle to a cluster.
//!
//! `atoll-client` re-exports this crate with all its features, and adds the tools of operators.
//!
//! ```no_run
//! # async fn example() -> Result<(), atoll_client_lite::Failure> {
//! use atoll_client_lite::{Client, Keys};
//!
//! let client = Client::connect(["127.0.0.1:7400"]).await?;
//! let orders = client.keyspace("default");
//! orders.put("order/17", "paid").await?;
//! let order = orders.get("order/17").await?;
//! let all = orders.scan(Keys::prefix("order/")).collect().await?;
//! # let _ = (order, all);
//! # Ok(())
//! # }
//! ```
//!
//! # Overview
//!
//! The client sends each request directly to the leader of the key's shard. It finds shards and
//! leaders through the catalog, which it reads from any node and then watches, and through leader
//! hints in errors. Tasks share a few connections, and concurrent requests are batched.
//!
//! Every write carries an idempotency key, so it can be retried on any node until its deadline and
//! is applied at most once. Every error is a [`Failure`], which reports whether the request took
//! effect, whether it may be retried, and on which node.
//!
//! A folder imports only those above it.
//!
//! | folder | what it has |
//! |---|---|
//! | `rpc` | routing and the request loop, over the connections of `atoll-client-connection` |
//! | `kv` | the keyspace handle: keys, scans, snapshots, watches, leaderless calls |
//! | `locks` | leases, locks, semaphores, elections |
//! | `stream`, `txn`, `subjects` | streams; transactions over shards; publish-subscribe |
//! | `work` | runners, which call a handler for each job of some streams |
//! | `admin` | keyspaces, users, members, operations |
//! | `job`, `backup` | MapReduce jobs; backup and restore |
//!
//! # Invariants
//! - CLIENT-1 All retries of a write carry the same command id, and no other write uses that id.
//! - CLIENT-2 A failure reports `Happened::No` only if no attempt can have had an effect.
//! - CLIENT-3 Pending requests are bounded in number or bytes by [`Options`], and end by their
//!   deadline.
//!
//! `docs/design/client.md` explains the design.

mod admin;
#[cfg(feature = "backup")]
pub mod backup;
mod barrier;
mod cached;
mod client;
mod kv;
mod locks;
mod mapreduce;
mod rpc;
mod stream;
mod subjects;
mod txn;
mod work;

pub use admin::auth::AuthResponse;
pub use admin::balance::{Balancer, Drain, MoveFeed};
pub use admin::check::ClusterCheck;
pub use admin::keyspace_usage::KeyspaceUsage;
#[doc(hidden)]
pub use admin::keyspace_usage::by_keyspace;
#[doc(hidden)]
pub use admin::members::Removal;
pub use admin::members::{MemberChange, MemberProgress};
pub use admin::operation::OperationInfo;
pub use admin::prefixes::{PrefixUsage, Prefixes};
pub use admin::regions::{Place, RoundTrips};
#[doc(hidden)]
pub use admin::usable::UsableNames;
pub use admin::{ClusterStatus, KeyspaceInfo, NodeStatus, password};
pub use atoll_api::consumer_control::{ConsumerControl, ConsumerLimits, DeliveryRate, WaitReason};
pub use atoll_api::control_op::StreamControls;
pub use atoll_api::increment::Increment;
pub use atoll_api::job_headers::{Backoff, Joined};
pub use atoll_api::queued_job::{
    JOB_ERROR_BYTES_MAX, JOBS_PER_PAGE_MAX, JobOutcome, QueuedJob, QueuedJobCounts, QueuedJobId,
    QueuedJobPage, QueuedJobState,
};
pub use atoll_api::schedule::{
    DUE_HEADER, Missed, Occurrence, Overlap, SCHEDULE_HEADER, Schedule, ScheduleStatus, Timing,
};
pub use atoll_api::stream_op::MESSAGE_KEY_BYTES_MAX;
pub use atoll_api::{
    AcquireOp, Appended, Busy, Compare, CompareTarget, ConsumerInfo, ConsumerPosition, DeleteOp,
    DeliveryId, Event, EventKind, Guard, Header, HistoryLimits, KeyEnd, KeyRange, KeyValue,
    Leadership, LeaseOp, LeaseOwner, LeaseReply, ListedLock, LoadData, LockHolder, LockInfo,
    LockOp, LockReply, LockRequestId, Message, Mode, NewMessage, PutOp, RangePage, RangeQuery,
    Record, Relation, Retention, ShardHistory, StreamInfo, StreamOptions, StreamReply,
    StreamStatus, StreamStep, StreamUpdate, Token, TxnOp, TxnResult, TxnStep, Unsettled, Wait,
    Write,
};
pub use atoll_base::{
    ClusterFormat, Code, Direction, Failure, Happened, InSyncRecord, KeyspaceId, LeaseId, NodeId,
    Retry, Revision, Role, ShardId,
};
pub use atoll_client_connection::link::{self, NodeInfo};
#[doc(hidden)]
pub use atoll_client_connection::observer;
pub use atoll_client_connection::options::Options;
pub use atoll_cluster::auth::{
    Action, Auth, AuthChange, AuthMode, Password, Permission, ROOT, RoleRecord, Secret, UserRecord,
};
pub use atoll_cluster::catalog::balance::{
    BalanceSettings, KeyspacePolicy, NodeMode, NodePolicy, Pin,
};
pub use atoll_cluster::catalog::quota::Quota;
pub use atoll_cluster::catalog::region::{Region, RegionPolicy};
pub use atoll_cluster::catalog::{KeyspaceRecord, NodeRecord};
pub use atoll_cluster::leaderless::Copies;
pub use atoll_cluster::mapreduce::{MapReduceId, MapReduceState, Phase, ResultLocation, Task};
pub use atoll_cluster::placement::{Placement, PlacementProblem};
pub use atoll_cluster::plan::KeyspaceSpec;
pub use atoll_cluster::retry::RetryPolicy;
pub use atoll_cluster::scrub::{CheckFinding, CheckOutcome, CheckReport};
pub use atoll_cluster::usage::{
    ClusterUsage, NodeCatchUp, NodeUsage, ShardUsage, StoredSize, Traffic,
};
pub use atoll_cluster::{
    Consistency, Descriptor, FollowerStatus, Include, KeepAliveResponse, LeaseStatus, Merge,
    Protocol, ReplicaMember, ReplicaStatus, ShardOptions,
};
pub use atoll_controller::balance::{HotShard, MoveStatus};
pub use atoll_job::Job;
pub use atoll_transport::{Tls, TlsError};
pub use barrier::{Barrier, Latch};
pub use bytes::Bytes;
pub use cached::{CacheBuilder, CacheStats, Cached};
pub use client::{Client, ClientBuilder};
pub use kv::batch::{Batch, BatchResponse};
#[doc(hidden)]
pub use kv::keyspace::is_internal;
pub use kv::keyspace::{DeleteResponse, GetResponse, Keyspace, Previous, PutResponse, ReadOptions};
pub use kv::leaderless::{Listing, SessionToken, Written};
pub use kv::load::{LoadedKeyspace, Loader};
pub use kv::past::KeyVersion;
#[doc(hidden)]
pub use kv::past::rfc3339;
pub use kv::position::WatchPosition;
pub use kv::rewind::{Rewind, RewindAction, RewindReport};
pub use kv::scan::{Page, Scan};
pub use kv::snapshot::{Snapshot, SnapshotKeyspace, SnapshotPart};
pub use kv::versions::{Context, Versions};
pub use kv::watch::{Watch, WatchBuilder, WatchResponse};
pub use locks::{
    Candidacy, Election, EtcdLock, EtcdLocks, HeldLock, Leader, Lease, LeaseState, Leases, Lock,
    Observation, Semaphore, TryAcquireResult,
};
pub use mapreduce::{ATTEMPTS_MAX, MapReduce, MapReduceFeed, MapReduceHandle, MapReduceResults};
pub use rpc::bulk::wait_for_rate_quotas;
pub use rpc::keys::Keys;
pub use stream::{
    Consumer, ConsumerBuilder, Delivery, MessageReader, NamedJob, PublishedJob, ReadBuilder,
    SchedulePage, Stream, StreamPosition,
};
#[doc(hidden)]
pub use stream::{WorkInProgress, fetch, pull};
pub use subjects::message::{Received, SubjectMessage};
pub use subjects::{PublishBuilder, RequestBuilder, SubscribeBuilder, Subscription};
#[doc(hidden)]
pub use txn::once::OnceResponse;
pub use txn::publication::{Cancellation, Publication};
pub use txn::scan::TransactionScan;
pub use txn::ticket::{TxnOutcome, TxnTicket};
pub use txn::transaction::Transaction;
pub use txn::{Txn, TxnResponse, when};
pub use work::{
    HandlerError, JobState, JobStatus, NeverRetry, RetryLater, Runner, RunnerBuilder, RunningJob,
};
