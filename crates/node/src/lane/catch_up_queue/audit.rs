//! The audit of a node's queue of transfers.

use super::CatchUpQueue;
use crate::audit::Audit;

impl CatchUpQueue {
    /// Adds its unfinished work to `audit`.
    pub fn audit(&self, audit: &mut Audit) {
        let Self { transfers, window: _, bulk_until: _ } = self;
        audit.ends(transfers.is_empty(), "transfers in the node's queue");
    }
}
