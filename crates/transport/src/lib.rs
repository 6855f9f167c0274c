//! The network layer: gRPC stubs, links between nodes, and conversions between wire messages and
//! core types.
//!
//! - [`stub`]: generated services and clients.
//! - [`grpc_service`]: serves the methods of a generated service.
//! - [`link`]: connections between a node and its peers.
//! - [`node_token`]: how a node's own client identifies itself.
//! - [`outbox`]: a write buffer that many tasks share for one connection.
//! - [`budget`]: a limit of a node, and each user's share of it.
//! - [`memory`]: fits those limits into the memory of a node.
//! - [`resolve`]: lookups of host names.
//! - [`call`]: encoding and decoding of requests and responses.
//! - [`status`]: conversions between failures and gRPC statuses.
//! - [`accept`](accept()): connection limits and protocol detection for listeners.
//! - [`fatal`]: aborting a node that has lost a thread or task.
//! - [`limits`]: size limits and timeouts for both ends of a connection.
//! - [`wrong_port`]: what listens at an address where a client can open no session.

pub mod accept;
pub mod budget;
pub mod call;
mod connect;
pub mod fatal;
#[cfg(feature = "links")]
pub mod grpc_service;
pub mod limits;
#[cfg(feature = "links")]
pub mod link;
pub mod memory;
pub mod node_token;
pub mod outbox;
mod pin_in_place;
mod rarely_ready;
pub mod resolve;
#[cfg(feature = "links")]
pub mod response_chunks;
mod shared_stream;
pub mod status;
pub mod tls;
pub mod wrong_port;

pub use accept::{
    AcceptLimits, Accepted, AcceptedProtocols, Capacity, ConnectInfo, Protocol, accept, canonical,
};
pub use connect::{connect, root_cause};
pub use pin_in_place::pin_in_place;
pub use rarely_ready::rarely_ready;
pub use shared_stream::SharedStream;
pub use tls::{Callers, Tls, TlsError, TlsIdentity};

/// The generated services and clients; their messages are those of `atoll_wire`.
#[allow(
    missing_docs,
    unreachable_pub,
    clippy::all,
    clippy::pedantic,
    clippy::allow_attributes_without_reason,
    reason = "generated; documented in the schema"
)]
pub mod stub {
    /// Package `atoll.v1`.
    pub mod v1 {
        include!(concat!(env!("OUT_DIR"), "/atoll.v1.rs"));
    }
    /// Package `atoll.peer.v1`.
    pub mod peer_v1 {
        include!(concat!(env!("OUT_DIR"), "/atoll.peer.v1.rs"));
    }
    /// etcd's package `etcdserverpb`.
    pub mod etcdserverpb {
        include!(concat!(env!("OUT_DIR"), "/etcdserverpb.rs"));
    }
    /// etcd's package `v3lockpb`.
    pub mod v3lockpb {
        include!(concat!(env!("OUT_DIR"), "/v3lockpb.rs"));
    }
    /// etcd's package `v3electionpb`.
    pub mod v3electionpb {
        include!(concat!(env!("OUT_DIR"), "/v3electionpb.rs"));
    }
}
