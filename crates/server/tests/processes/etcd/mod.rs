//! etcd's API, tested with etcd's tools, over gRPC, and against etcd itself.

mod api;
mod auth;
mod auto_compaction;
mod connections;
mod differential;
mod errors;
mod etcdctl;
mod faults;
mod gzip;
mod http;
mod json;
mod lists;
mod members;
mod metrics;
mod peer;
mod python;
mod random;
mod restore;
mod scale;
mod sleeper;
pub(crate) mod store;
mod ties;

pub(crate) use peer::{Peer, program};
