//! What all gateways share: HTTP/2 connections, gRPC frames, access control, and the description of
//! each request.
//!
//! ```text
//!   serving (accept) ─> connection ─┬─> a gateway's batch of calls, on the connection's task
//!                                   └─> stream (a task) ─> service: access ─┬─> a fast path
//!                                                                           └─> tonic's routes
//! ```
//!
//! A JSON request (`json`) becomes a gRPC call before the access check.
//!
//! It imports no gateway: they register their routes and fast paths with [`service::Service`].

pub mod accept;
pub mod access;
pub(crate) mod authority;
pub(crate) mod budgeted_body;
pub(crate) mod connection;
pub mod cut_off;
pub mod deadline;
pub mod etcd;
pub mod fast_path;
pub mod frames;
mod gzip;
pub mod http_route;
pub mod in_flight;
mod json;
mod keyspace_name;
pub mod method;
pub mod peer_port;
pub mod recorded;
pub mod response;
mod response_counter;
pub mod service;
pub mod serving;
pub mod silence_limits;
pub mod site;
pub mod stream;
pub mod streaming;
pub(crate) mod waiting_calls;

pub use json::{FromJson, json_routes};
