//! The audit of the measurements of a disk.

use super::{Disk, SAMPLES};
use crate::audit::Audit;

impl Disk {
    pub(in crate::health) fn audit(&self, audit: &mut Audit) {
        let Self {
            report_age: _,
            has_bulk_work: _,
            election_timeout: _,
            last: _,
            observed_at: _,
            busy_at: _,
            stalled: _,
            syncs,
            slower_since: _,
            is_slow: _,
            is_like_peers: _,
            state: _,
            is_overdue: _,
            worst: _,
            failed_at: _,
            recovery: _,
        } = self;
        audit.require(syncs.len() <= SAMPLES, "the samples of a disk are limited");
    }
}
