//! The queues between the node's threads and its callers.

pub(super) mod lanes;
pub(super) mod mailbox;
pub(super) mod response_router;
pub(super) mod work;
