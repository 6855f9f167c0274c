//! Streams with extras, which JetStream's API creates: their options, conditional publishes, the index
//! by subject, and the removal and expiry of any message.

pub(super) mod conditional;
pub(super) mod configure;
pub(super) mod expire;
mod expired;
pub(super) mod filter_index;
mod protection;
pub(super) mod removal;
pub(super) mod search;
pub(super) mod subjects;
pub(super) mod ttl;
