//! Sends requests to shards: routing, connections, command ids and retries.
//!
//! It imports nothing else of this crate. `call` is the one request loop.

pub(crate) mod address;
pub(crate) mod backoff;
pub(crate) mod bulk;
pub(crate) mod call;
pub(crate) mod catalog_watcher;
pub(crate) mod clock;
pub(crate) mod ids;
pub(crate) mod keys;
pub(crate) mod leader_search;
pub mod link;
pub(crate) mod map;
mod near_read;
pub(crate) mod node_connection;
pub mod observer;
pub(crate) mod options;
