//! Cluster-wide logic without IO: requests, the catalog, routing, retries, placement.
//!
//! - [`request`], [`stream`]: requests to a shard and their responses.
//! - [`description`]: the name, right, keys and cost of each request.
//! - [`cache`]: when a client may serve a key from its own memory.
//! - [`leaderless`]: requests and responses of leaderless keyspaces.
//! - [`descriptor`], [`catalog`]: cluster metadata, and a local view of it.
//! - [`shared_map`]: the map that makes copies of that view cheap.
//! - [`auth`]: users, roles, and the permission that each request needs.
//! - [`plan`], [`placement`]: changes of the catalog, as transactions.
//! - [`report`]: what nodes tell the balancer about their replicas.
//! - [`usage`]: the bytes and the load of shards and nodes.
//! - [`scrub`]: how replicas are compared and repaired.
//! - [`mapreduce`]: runs of MapReduce, as records and as steps of nodes.
//! - [`call`], [`routing`], [`retry`]: how a caller finds a shard's leader and retries a request.
//! - [`txn`]: transactions over several shards.
//! - [`barrier`], [`pause`], [`snapshot`]: several shards at one moment, for scans and for backups.
//! - [`lease_walk`]: visits the copies of a lease after splits.
//! - [`subjects`]: publish-subscribe: which subscriptions and peers get a message.

mod answer_form;
pub mod auth;
pub mod barrier;
pub mod cache;
pub mod call;
pub mod catalog;
pub mod copysets;
pub mod description;
pub mod descriptor;
pub mod key_queue;
mod key_ranges;
pub mod knobs;
mod lane_address;
pub mod leaderless;
pub mod lease_walk;
pub mod mapreduce;
pub mod pause;
pub mod placement;
pub mod plan;
pub mod quota;
mod replica_status;
pub mod report;
pub mod request;
pub mod reservation;
mod response_size;
pub mod retry;
pub mod routing;
pub mod scrub;
pub mod shared_map;
pub mod snapshot;
pub mod stream;
pub mod subjects;
pub mod txn;
pub mod usage;

pub use answer_form::AnswerForm;
pub use catalog::Catalog;
pub use descriptor::{Descriptor, Merge, Protocol, ReplicaMember, ShardOptions};
pub use lane_address::LaneAddress;
pub use leaderless::{
    Copies, LeaderlessOp, LeaderlessRequest, LeaderlessResponse, LeaderlessResult,
};
pub use replica_status::{FollowerStatus, ReplicaStatus, ReportedState};
pub use request::{
    CallerId, ConfirmedMembers, Consistency, Include, KeepAliveResponse, LeaseStatus, RequestBody,
    ResponseBody, ShardRequest, ShardResponse, WATCH_CREDIT, WatchEvents, WatchSpec,
};
pub use stream::{MessagesQuery, ReadFrom, StreamQuery, StreamQueryResponse};
