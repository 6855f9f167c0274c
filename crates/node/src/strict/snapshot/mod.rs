//! Raft snapshots: sending them, receiving them, and staging them on disk.

pub(crate) mod receiver;
pub(crate) mod sender;
pub(crate) mod staged;
pub(crate) mod state;
