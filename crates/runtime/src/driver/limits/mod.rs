//! Bounds on what clients and peers may take of a node: rates, memory and bandwidth.

pub(super) mod quota_state;
pub(super) mod quotas;
pub(super) mod request_budget;
pub(super) mod snapshot_pacer;
