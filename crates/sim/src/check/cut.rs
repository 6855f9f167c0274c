//! On an undamaged disk, no log starts after the engine's persisted index.
//!
//! Source: Raft thesis 5.1 (entries are discarded once a durable snapshot covers them).

use atoll_base::{NodeId, ShardId};

use super::{Violation, require};

/// Checks the `trouble` that `node` reports for `shard` at startup.
///
/// # Errors
/// When its log was cut above what its engine keeps.
pub fn check(node: NodeId, shard: ShardId, trouble: &str) -> Result<(), Violation> {
    let has_gap = trouble.contains("its log begins after");
    require(!has_gap, "log cut", || format!("shard {shard} node {node}: {trouble}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GAP: &str = "its engine ends at entry 0, its log begins after 12";

    #[test]
    fn a_log_that_begins_after_its_engine_ends_is_caught() {
        assert_eq!(check(NodeId(1), ShardId(2), "its disk is full"), Ok(()));
        assert!(check(NodeId(1), ShardId(2), GAP).is_err());
    }
}
