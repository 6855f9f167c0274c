//! Bounds on what clients and peers may take of a node: quotas and bandwidth.

pub(super) mod quota_state;
pub(super) mod quotas;
pub(super) mod snapshot_pacer;
