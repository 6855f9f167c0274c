//! Sends requests to shards: routing and retries.
//!
//! It imports nothing else of this crate. `call` is the one request loop.

pub(crate) mod barriers;
pub(crate) mod bulk;
pub(crate) mod call;
pub(crate) mod catalog_watcher;
pub(crate) mod conflicts;
mod first_attempt;
pub(crate) mod group;
pub(crate) mod key_order;
pub(crate) mod keys;
pub(crate) mod leader_search;
pub(crate) mod map;
mod near_read;
pub(crate) mod outcome;
pub(crate) mod overlay;
pub(crate) mod renames;
pub(crate) mod yielding;
