//! Checks of what single replicas hold, and of what they delete.
//!
//! Clients notice these faults only if another fault follows, or if they wait for long.

use std::time::Duration;

use atoll_base::{LogIndex, NodeId, ShardId, cov_mark};
use atoll_node::Lane;
use atoll_raft::{RaftCore, validate_group};

use super::{SimNode, World, index};
use crate::check::{Violation, require};
use crate::network::Place;

/// A replica that is cut off ends its watches within this many election timeouts, plus
/// [`LINK_MARGIN`]. A leader needs up to two of them to step down.
const WATCH_TIMEOUTS: u32 = 5;
/// A quiesced replica begins to wait only when its links have failed.
const LINK_MARGIN: Duration = Duration::from_secs(1);

impl World {
    /// RAFT-4: what a replica takes for committed is what its leaders have committed.
    pub(super) fn check_commits(&self, node: &SimNode) -> Result<(), Violation> {
        if !self.shell.mix.is_ordinary {
            return Ok(());
        }
        for (shard, _, core) in cores(node).filter(|(.., it)| it.commit() >= it.first_index()) {
            let index = core.commit();
            let held = core.term_at(index);
            let committed = self.observer.logs.committed_term(shard, index);
            require(committed.is_none() || held == committed, "committed entries stay", || {
                format!(
                    "shard {shard} entry {index}: node {} takes one of {held:?} for committed, \
                     its leaders one of {committed:?}",
                    node.id
                )
            })?;
        }
        Ok(())
    }

    /// RAFT-1, RAFT-3 and RAFT-4 between the cores of each shard that have lost nothing.
    pub(super) fn validate_groups(&self) {
        let mut all = Vec::from_iter(self.nodes.iter().flat_map(cores));
        all.retain(|(.., core)| self.shell.mix.is_ordinary && !core.is_recovering());
        all.sort_by_key(|(shard, ..)| *shard);
        for group in all.chunk_by(|a, b| a.0 == b.0) {
            validate_group(&Vec::from_iter(group.iter().map(|(.., core)| *core)));
        }
    }

    /// WATCH-7: a node that is cut off keeps no watch of a shard that may change elsewhere.
    pub(super) fn check_watches(&mut self) -> Result<(), Violation> {
        let now = self.fabric.now();
        let bound = self.shell.settings.0.election_timeout_min * WATCH_TIMEOUTS + LINK_MARGIN;
        for i in (0..self.nodes.len()).filter(|_| self.shell.mix.is_ordinary) {
            let is_cut_off = self.is_cut_off(self.nodes[i].id);
            let node = &mut self.nodes[i];
            let is_waiting = is_cut_off && node.paused_until <= now;
            let Some(running) = &mut node.running else { continue };
            running.cut_off_at = is_waiting.then(|| running.cut_off_at.unwrap_or(now));
            let Some(since) = running.cut_off_at.filter(|it| now.since(*it) > bound) else {
                continue;
            };
            let holds_catalog = cores(node)
                .any(|(shard, _, core)| shard == ShardId::SYSTEM && is_only_candidate(core));
            for (shard, lane, core) in cores(node) {
                if lane.watches(shard) == 0 || is_only_candidate(core) {
                    continue;
                }
                // Nobody replaces a primary without the catalog, so its shard can't change elsewhere.
                let stays_primary = holds_catalog && core.in_sync().is_some() && core.is_leader();
                if stays_primary {
                    // Allowed by docs/design/primary-backup.md: "Failover needs the catalog"
                    cov_mark!(
                        "exempt: a primary that is cut off with the catalog kept its watches"
                    );
                }
                require(stays_primary, "watch", || {
                    format!(
                        "WATCH-7: node {} is cut off since {since:?}, and keeps a watch of shard \
                         {shard}",
                        node.id
                    )
                })?;
            }
        }
        Ok(())
    }

    /// Checks the replicas that have been deleted or have given up their votes in this step.
    pub(super) fn check_observed_replicas(&mut self) -> Result<(), Violation> {
        while let Some((shard, node)) = self.observer.deletions.pop() {
            self.check_deletion(shard, node)?;
        }
        while let Some((shard, node)) = self.observer.lost_votes.pop() {
            self.check_lost_vote(shard, node)?;
        }
        Ok(())
    }

    /// SHARD-6: a member since the split keeps its vote unless its disk was damaged. The shard would
    /// otherwise stop at the next failure of a node, which few runs have in time.
    fn check_lost_vote(&self, shard: ShardId, node: NodeId) -> Result<(), Violation> {
        let it = &self.nodes[index(node)];
        let is_sound = !it.is_damaged && it.lost_engine.is_none() && it.damaged_shards.is_none();
        let child = self.observer.catalog.live_shard(shard).filter(|it| it.parent.is_some());
        // The first members of a shard have its id as their incarnation.
        let mut members = child.into_iter().flat_map(|it| &it.members);
        let must_vote =
            is_sound && members.any(|it| it.node == node && it.incarnation.0 == shard.0);
        require(!must_vote || !self.shell.mix.is_ordinary, "votes", || {
            format!("SHARD-6: node {node} has lost nothing, and gives up its vote in shard {shard}")
        })
    }

    /// No replica is deleted while its leader counts its entries, under the newest descriptor.
    fn check_deletion(&self, shard: ShardId, node: NodeId) -> Result<(), Violation> {
        let descriptor = self.observer.catalog.live_shard(shard);
        let Some(descriptor) = descriptor.filter(|it| it.role_of(node).is_some()) else {
            return Ok(());
        };
        let statuses = self.nodes.iter().flat_map(SimNode::lanes).flat_map(Lane::statuses);
        let current = statuses.filter(|it| it.shard == shard && it.epoch == descriptor.epoch);
        let mut followers = current.flat_map(|it| it.progress);
        let counted = followers.find(|it| it.node == node && it.matched > LogIndex::ZERO);
        require(counted.is_none() || !self.shell.mix.is_ordinary, "retirement", || {
            format!(
                "node {node} deletes its replica of shard {shard}, whose leader has {counted:?}"
            )
        })
    }

    fn is_cut_off(&self, node: NodeId) -> bool {
        let mut peers = self.nodes.iter().filter(|peer| peer.id != node);
        peers.all(|peer| self.fabric.network.is_cut(Place::Node(peer.id), Place::Node(node)))
    }
}

fn cores(node: &SimNode) -> impl Iterator<Item = (ShardId, &Lane, &RaftCore)> {
    node.lanes().flat_map(|lane| {
        lane.conditions().filter_map(move |(shard, ..)| Some((shard, lane, lane.core(shard)?)))
    })
}

/// Whether no other replica can lead the shard.
fn is_only_candidate(core: &RaftCore) -> bool {
    let membership = core.membership();
    match core.in_sync() {
        Some(record) => core.is_leader() && record.nodes.len() == 1,
        None => {
            membership.nodes().into_iter().filter(|it| membership.is_voter(*it)).eq([core.id()])
        }
    }
}
