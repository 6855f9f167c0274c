//! On an undamaged disk, no log starts after the engine's persisted index.
//!
//! Source: Raft thesis 5.1 (entries are discarded once a durable snapshot covers them). A replica
//! that was being deleted is exempt: the engine may drop its data before the log's removal record
//! is durable. It restarts with only its log and is retired again. The log of a split's child begins
//! after [`CHILD_START`] without any cut, and may be durable before the child's state is.

use std::collections::BTreeSet;

use atoll_api::CHILD_START;
use atoll_base::{NodeId, ShardId};

use super::Violation;

/// The replicas that are being deleted.
#[derive(Default, Debug)]
pub struct Cuts {
    leaving: BTreeSet<(NodeId, ShardId)>,
}

impl Cuts {
    /// `node` issued the log record that removes its replica of `shard`.
    pub fn leaves(&mut self, node: NodeId, shard: ShardId) {
        self.leaving.insert((node, shard));
    }

    /// The removal is durable, or a snapshot has rebuilt the replica.
    pub fn is_settled(&mut self, node: NodeId, shard: ShardId) {
        self.leaving.remove(&(node, shard));
    }

    /// Checks the `trouble` that `node` reports for `shard` at startup. `is_child` says whether a
    /// split has created the shard.
    ///
    /// # Errors
    /// When its log was cut above what its engine keeps.
    pub fn check(
        &self,
        node: NodeId,
        shard: ShardId,
        is_child: bool,
        trouble: &str,
    ) -> Result<(), Violation> {
        let Some((_, before_log)) = trouble.split_once("its log begins after ") else {
            return Ok(());
        };
        if is_child && before_log.parse() == Ok(CHILD_START.0) {
            // Allowed by docs/design/sharding.md: "A member that skips the split by a snapshot of the parent starts the child without state"
            atoll_base::cov_mark!("exempt: a restarted child had its log and no state");
            return Ok(());
        }
        if self.leaving.contains(&(node, shard)) {
            // Allowed by docs/design/membership.md: "may restart without its data, and is deleted again"
            atoll_base::cov_mark!("exempt: a replica that was being deleted has a gap");
            return Ok(());
        }
        Err(Violation::new("log cut", format!("shard {shard} node {node}: {trouble}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GAP: &str = "its engine ends at entry 0, its log begins after 12";

    #[test]
    fn a_log_that_begins_after_its_engine_ends_is_caught() {
        let cuts = Cuts::default();
        assert_eq!(cuts.check(NodeId(1), ShardId(2), false, "its disk is full"), Ok(()));
        assert!(cuts.check(NodeId(1), ShardId(2), false, GAP).is_err());
    }

    #[test]
    fn only_a_child_may_lack_the_state_at_its_start() {
        let check =
            |is_child, trouble| Cuts::default().check(NodeId(1), ShardId(2), is_child, trouble);
        let at_start = "its engine ends at entry 0, its log begins after 1";
        assert_eq!(check(true, at_start), Ok(()));
        assert!(check(false, at_start).is_err());
        assert!(check(true, GAP).is_err());
    }

    #[test]
    fn only_retiring_replica_may_lose_data() {
        let mut cuts = Cuts::default();
        cuts.leaves(NodeId(1), ShardId(2));
        assert_eq!(cuts.check(NodeId(1), ShardId(2), false, GAP), Ok(()));
        assert!(cuts.check(NodeId(2), ShardId(2), false, GAP).is_err());
        assert!(cuts.check(NodeId(1), ShardId(3), false, GAP).is_err());
        cuts.is_settled(NodeId(1), ShardId(2));
        assert!(cuts.check(NodeId(1), ShardId(2), false, GAP).is_err());
    }
}
