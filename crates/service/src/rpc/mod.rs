//! The server of the client port: HTTP/2 connections, gRPC frames and access control.
//!
//! ```text
//!   serving (accept) ─> connection ─┬─> a gateway's batch of calls, on the connection's task
//!                                   └─> stream (a task) ─> service: access ─┬─> a fast path
//!                                                                           └─> tonic's routes
//! ```
//!
//! A JSON request (`etcd::json`) becomes a gRPC call before the access check.
//!
//! It imports no gateway: they register their routes and fast paths with [`service::Service`].

pub(crate) mod access;
pub(crate) mod authority;
pub(crate) mod budgeted_body;
pub(crate) mod connection;
pub(crate) mod deadline;
pub(crate) mod etcd;
pub(crate) mod fast_path;
pub(crate) mod frames;
mod gzip;
pub(crate) mod http_route;
pub(crate) mod in_flight;
pub(crate) mod method;
pub(crate) mod peer_port;
pub(crate) mod recorded;
pub(crate) mod response;
pub(crate) mod service;
pub(crate) mod serving;
pub(crate) mod stream;
pub(crate) mod streaming;
pub(crate) mod waiting_calls;
