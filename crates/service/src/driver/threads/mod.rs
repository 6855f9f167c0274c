//! The threads of a node.

pub(super) mod lane;
pub(super) mod log;
pub(super) mod maintenance;
mod running;
mod stages;
mod traffic;

pub(super) use running::Running;
