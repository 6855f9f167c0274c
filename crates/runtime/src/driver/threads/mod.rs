//! The threads of a node.

pub(super) mod lane;
pub(super) mod log;
pub(super) mod maintenance;
pub(super) mod network_threads;
mod offload;
mod running;
pub(super) mod scheduler;
mod stages;
mod traffic;

pub(super) use running::Running;
