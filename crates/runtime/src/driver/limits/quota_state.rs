//! What a node knows of quotas. `quotas` reads and updates it.

use std::sync::Mutex;
use std::sync::atomic::AtomicBool;

use atoll_cluster::quota::{Limiter, QuotaReport};

/// The quotas as this node enforces them.
#[derive(Default)]
pub(crate) struct QuotaState {
    /// Whether any keyspace has a quota. Otherwise requests take no lock.
    pub(crate) has_any: AtomicBool,
    pub(crate) limiter: Mutex<Limiter>,
    /// This node's last report.
    pub(crate) report: Mutex<QuotaReport>,
}
