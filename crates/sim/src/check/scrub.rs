//! The scrub never finds healthy replicas different, whatever faults and changes a shard has. It
//! finds a copy in which one bit is changed, and a rebuild repairs that copy.
//!
//! Source: SCRUB-1 and SCRUB-2.

use std::collections::BTreeMap;

use atoll_base::{NodeId, ShardId, cov_mark};
use atoll_cluster::scrub::right_hash;

use super::{Violation, require};

const CHECKER: &str = "scrub";

/// The comparisons of a run.
#[derive(Default)]
pub(crate) struct Scrub {
    changed_copy: Option<(ShardId, NodeId)>,
    is_rebuilding: bool,
    /// Whether a comparison has found the changed copy.
    is_found: bool,
}

impl Scrub {
    /// The copy that was changed, until it is repaired.
    pub(crate) fn changed_copy(&self) -> Option<(ShardId, NodeId)> {
        self.changed_copy
    }

    pub(crate) fn on_change(&mut self, shard: ShardId, node: NodeId) {
        self.changed_copy = Some((shard, node));
    }

    /// The node with the changed copy has begun to rebuild it.
    pub(crate) fn on_rebuild(&mut self) {
        self.is_rebuilding = true;
    }

    /// Checks the hashes that some of a shard's `copies` have at one position. Returns the node
    /// that must rebuild its copy.
    pub(crate) fn on_hashes(
        &mut self,
        shard: ShardId,
        hashes: &BTreeMap<NodeId, u64>,
        copies: usize,
    ) -> Result<Option<NodeId>, Violation> {
        let changed = self.changed_copy.map(|(_, node)| node);
        let mut healthy = hashes.iter().filter(|(node, _)| Some(**node) != changed);
        let Some((trusted, right)) = healthy.next() else { return Ok(None) };
        require(healthy.all(|(_, hash)| hash == right), CHECKER, || {
            format!("SCRUB-1: healthy replicas of shard {shard} differ: {hashes:?}")
        })?;
        if hashes.len() > 1 {
            cov_mark!("a scrub compared replicas");
        }
        let Some(node) = changed.filter(|_| hashes.len() == copies) else { return Ok(None) };
        if hashes[&node] == *right {
            require(self.is_found, CHECKER, || {
                format!("the changed copy of shard {shard} on node {node} is not found: {hashes:?}")
            })?;
            cov_mark!("a scrub repaired a changed copy");
            self.changed_copy = None;
            return Ok(None);
        }
        self.is_found = true;
        // The operator has to name a node only if the healthy copies are no majority.
        let trusted = (copies < 3).then_some(*trusted);
        require(right_hash(hashes, copies, trusted) == Some(*right), CHECKER, || {
            format!("SCRUB-2: the copy of node {node} is not the one to rebuild: {hashes:?}")
        })?;
        Ok((!self.is_rebuilding).then_some(node))
    }
}
