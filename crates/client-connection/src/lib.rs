//! A client's connections to single nodes. It knows nothing of shards and their leaders.
//!
//! - [`link`]: the transport to one node, over the network or within the process; logins and relays.
//! - [`node_connection`]: the calls and watches in flight on such a transport.
//! - [`observer`]: the times that a request spends in each stage.
//! - [`options`], [`address`], [`ids`], [`clock`]: limits, endpoints, command ids and time.
//!
//! It is a part of `atoll-client-lite`, and has no stable interface of its own.

pub mod address;
pub mod clock;
pub mod ids;
pub mod link;
pub mod node_connection;
pub mod observer;
pub mod options;
