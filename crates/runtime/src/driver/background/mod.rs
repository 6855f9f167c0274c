//! Tasks that act for the node or for its replicas, without a client's request.

pub(super) mod balance;
pub(super) mod in_sync;
pub(super) mod settle;
