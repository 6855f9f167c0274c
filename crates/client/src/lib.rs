//! The client library: an async handle to a cluster.
//!
//! ```no_run
//! # async fn example() -> Result<(), atoll_client::Failure> {
//! use atoll_client::{Client, Keys};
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
//! ```text
//!   keyspace, scan, txn, transaction, snapshot,
//!   batch, watch, stream, admin                   public API
//!   locks (also semaphores, elections, leases), job
//!              coordinator                        cross-shard transactions
//!   subjects (publish-subscribe, over a connection of its own)
//!              call (locate, send, retry)         runs `atoll_cluster::call`
//!      map + catalog_watcher   ids                routing; command ids
//!              node_connection (slots, watch)     one multiplexed connection
//!              link (remote | local)              the network, or the node in this process
//! ```
//!
//! # Invariants
//! - CLIENT-1 All retries of a write carry the same command id, and no other write uses that id.
//! - CLIENT-2 A failure reports `Happened::No` only if no attempt can have had an effect.
//! - CLIENT-3 Pending requests are bounded in number or bytes by [`Options`], and end by their
//!   deadline.
//!
//! `docs/design/client.md` explains the design.

mod address;
mod admin;
mod auth;
#[cfg(feature = "backup")]
pub mod backup;
mod balance;
mod barrier;
mod batch;
mod cached;
mod call;
mod catalog_change;
mod catalog_watcher;
mod check;
mod client;
mod clock;
mod coordinator;
mod deprecated;
mod expiry;
mod expiry_times;
mod gateway;
mod ids;
mod job;
#[cfg(feature = "json")]
pub mod json;
mod keys;
mod keyspace;
mod large_delete;
mod leader_search;
mod leaderless;
mod lease_copies;
mod lease_grant;
pub mod link;
mod load;
mod lock_list;
mod locks;
mod locks_and_leases;
mod map;
mod members;
mod merge;
mod node_connection;
mod operation;
mod options;
pub mod password;
mod position;
mod primary_backup;
mod scan;
mod snapshot;
mod split;
mod stream;
mod subjects;
mod transaction;
mod txn;
mod txn_attempt;
mod txn_ticket;
mod upgrade;
mod versions;
mod watch;

pub use admin::{ClusterStatus, KeyspaceInfo, NodeStatus};
pub use atoll_base::{
    ClusterFormat, Code, Failure, Happened, KeyspaceId, LeaseId, NodeId, Retry, Revision, ShardId,
};
pub use atoll_cluster::auth::{
    Action, Auth, AuthChange, AuthMode, Password, Permission, ROOT, RoleRecord, Secret, UserRecord,
};
pub use atoll_cluster::balance::{
    BalanceSettings, KeyspacePolicy, MoveStatus, NodeMode, NodePolicy, Pin,
};
pub use atoll_cluster::catalog::{KeyspaceRecord, NodeRecord};
pub use atoll_cluster::job::{JobId, JobState, Phase, ResultLocation, Task};
pub use atoll_cluster::leaderless::Copies;
pub use atoll_cluster::plan::KeyspaceSpec;
pub use atoll_cluster::retry::RetryPolicy;
pub use atoll_cluster::scrub::{CheckFinding, CheckOutcome, CheckReport};
pub use atoll_cluster::{
    Consistency, Descriptor, FollowerStatus, Include, KeepAliveResponse, LeaseStatus, Merge,
    Protocol, ReplicaMember, ReplicaStatus, ShardOptions,
};
pub use atoll_job::Job;
pub use atoll_raft::{InSyncRecord, Role};
pub use atoll_state_machine::stream::MESSAGE_KEY_BYTES_MAX;
pub use atoll_state_machine::versions::Write;
pub use atoll_state_machine::{
    AcquireOp, Appended, Busy, Compare, CompareTarget, ConsumerInfo, DeleteOp, DeliveryId, Event,
    EventKind, Guard, Header, KeyEnd, KeyRange, KeyValue, Leadership, LeaseOp, LeaseReply,
    ListedLock, LockHolder, LockInfo, LockOp, LockReply, LockRequestId, Message, Mode, NewMessage,
    PutOp, RangePage, RangeQuery, Record, Relation, Retention, StreamInfo, StreamOptions,
    StreamReply, StreamStatus, StreamStep, StreamUpdate, Token, TxnOp, TxnResult, TxnStep,
    Unsettled, Wait,
};
pub use atoll_state_machine::{ConsumerPosition, LoadData};
pub use atoll_storage::Direction;
pub use atoll_transport::{Tls, TlsError};
pub use auth::AuthResponse;
pub use balance::{Balancer, Drain, MoveFeed};
pub use barrier::{Barrier, Latch};
pub use batch::{Batch, BatchResponse};
pub use bytes::Bytes;
pub use cached::{CacheBuilder, CacheStats, Cached};
pub use check::ClusterCheck;
pub use client::{Client, ClientBuilder};
#[allow(deprecated, reason = "old names stay usable")]
pub use deprecated::*;
pub use job::{ATTEMPTS_MAX, JobHandle, JobResults, Jobs, JobsFeed};
pub use keys::Keys;
pub use keyspace::{DeleteResponse, GetResponse, Keyspace, Previous, PutResponse, ReadOptions};
pub use leaderless::{Listing, SessionToken};
pub use link::NodeInfo;
pub use load::{LoadedKeyspace, Loader};
pub use locks::{
    Candidacy, Election, HeldLock, Leader, Lease, LeaseState, Leases, Lock, Observation, Semaphore,
    TryAcquireResult,
};
pub use members::{MemberChange, MemberProgress};
pub use operation::OperationInfo;
pub use options::Options;
pub use position::WatchPosition;
pub use scan::{Page, Scan};
pub use snapshot::{Snapshot, SnapshotKeyspace, SnapshotPart};
pub use stream::{Consumer, ConsumerBuilder, Delivery, MessageReader, ReadBuilder, Stream};
pub use subjects::{
    PublishBuilder, Received, RequestBuilder, SubjectMessage, SubscribeBuilder, Subscription,
};
pub use transaction::Transaction;
pub use txn::{Txn, TxnResponse, when};
pub use txn_ticket::{TxnOutcome, TxnTicket};
pub use versions::{Context, Versions, Written};
pub use watch::{Watch, WatchBuilder, WatchResponse};
