//! The audit of a lane's partners.

use std::collections::BTreeMap;

use atoll_base::{NodeId, ShardId};

use super::Partners;
use crate::audit::Audit;

impl Partners {
    pub(crate) fn audit(&self, has_replica: impl Fn(&ShardId) -> bool, audit: &mut Audit) {
        let Self { members, counts, has_changed: _ } = self;
        audit.require(members.keys().all(has_replica), "only the lane's shards have partners");
        let mut counted = BTreeMap::<NodeId, usize>::new();
        for node in members.values().flatten() {
            *counted.entry(*node).or_default() += 1;
        }
        audit.require(counted == *counts, "the groups of each partner are counted");
    }
}
