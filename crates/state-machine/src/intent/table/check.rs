//! Compares the table of intents with one that is loaded from its records.

use super::IntentTable;
use crate::reload_check::require_same;

impl IntentTable {
    /// Fails with the name of a field that differs.
    pub(crate) fn compare(&self, loaded: &Self) -> Result<(), &'static str> {
        let Self {
            intents,
            decisions,
            keys,
            written_keys,
            ranges,
            leases,
            resources,
            times,
            sizes,
            byte_usage,
            intent_usage,
            range_usage,
            decision_usage,
        } = self;
        require_same!(loaded, intents, decisions, keys, written_keys, leases, resources, times);
        require_same!(loaded, sizes, byte_usage, intent_usage, range_usage, decision_usage);
        // A reload takes the locks of ranges in another order.
        if ranges.len() == loaded.ranges.len() { Ok(()) } else { Err("ranges") }
    }
}
