//! The states that a rescue has read, until they are compared with the replicas.

use std::collections::BTreeMap;

use atoll_base::{LogIndex, Rng, ShardId, Term, cov_mark};

use super::node::SimNode;
use crate::check::{Violation, require};

/// The state of [`Extra::Backups`](crate::Extra::Backups).
#[derive(Default)]
pub(super) struct Rescues {
    /// Set if the run has this part.
    pub(super) rng: Option<Rng>,
    /// The hashes of the rescued states, until a replica has applied the same last entry.
    pub(super) hashes: BTreeMap<ShardId, ((Term, LogIndex), u64)>,
}

impl Rescues {
    /// APPLY-1: a replica that has applied the same entries as a rescued state has the same bytes.
    pub(super) fn compare(&mut self, node: &SimNode) -> Result<(), Violation> {
        let mut compared = Ok(());
        self.hashes.retain(|shard, (last, hash)| {
            let mut replicas = node.lanes().filter_map(|lane| lane.state_machine(*shard));
            let Some(replica) = replicas.find(|it| (it.applied_term(), it.applied()) == *last)
            else {
                return true;
            };
            cov_mark!("a rescued state was compared with a replica");
            let found = replica.state_hash(&node.engine).ok();
            compared = compared.clone().and(require(found == Some(*hash), "rescue", || {
                format!("shard {shard} at {last:?} differs from the replica on node {}", node.id)
            }));
            false
        });
        compared
    }
}
