//! The audit of a node's health monitor.

use super::Monitor;
use crate::audit::Audit;

impl Monitor {
    /// Adds its violated invariants and its unfinished work to `audit`.
    pub fn audit(&self, audit: &mut Audit) {
        let Self {
            node: _,
            election_timeout: _,
            peers: _,
            clocks: _,
            disk,
            is_out_of_connections: _,
            backlog: _,
            log_pressure,
            health: _,
        } = self;
        disk.audit(audit);
        audit.ends(*log_pressure == 0, "writers that are slowed down");
    }
}
