//! The audit of the replicas that catch up from a lane.

use super::CatchUps;
use crate::audit::Audit;

impl CatchUps {
    pub(crate) fn audit(&self, audit: &mut Audit) {
        let Self { transfers, exchange_at, bulk_bytes, node: _, tiny_bytes: _, silence_max: _ } =
            self;
        let has_news = !transfers.is_empty() || *bulk_bytes > 0;
        audit
            .require(!has_news || exchange_at.is_some(), "the node's queue will hear of transfers");
        audit.ends(transfers.is_empty(), "transfers to replicas that catch up");
    }
}
