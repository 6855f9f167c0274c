//! What the driver reports about the disks of the members, and how the core allows for them.
//!
//! Heartbeats need no disk, so a failed Raft leader is noticed after an election timeout whatever the
//! disks do. But a vote, a transfer of leadership and a backup's acknowledgement wait for syncs. If
//! the group can't do without slow disks, the timeouts of these steps grow with the time of a sync.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{NodeId, Term, Time, injected_bug};

use crate::core::RaftCore;
use crate::quorum::majority;

/// A step waits for writes of two replicas in a row, and each write may wait for an earlier one.
const SYNCS_PER_STEP: u32 = 4;

impl RaftCore {
    /// Names the nodes whose disks hang or are far slower than the others', until the next call. They
    /// rank below those of [`Self::avoid_as_leaders`], campaign late, and leave an in-sync set that
    /// keeps another backup. The same rules apply as for that method.
    pub fn set_slow_disks(&mut self, nodes: BTreeSet<NodeId>) {
        self.slow_disks = nodes;
    }

    /// The nodes given to [`Self::set_slow_disks`].
    #[must_use]
    pub fn slow_disks(&self) -> &BTreeSet<NodeId> {
        &self.slow_disks
    }

    /// Says how long a sync takes on each node, this one included, until the next call. Leave out the
    /// nodes that need only a small part of the election timeout.
    pub fn set_sync_times(&mut self, times: BTreeMap<NodeId, Duration>) {
        self.sync_times = times;
    }

    /// Names the voters of the group that stores the in-sync record, until the next call.
    pub fn set_catalog_voters(&mut self, nodes: Vec<NodeId>) {
        self.catalog_voters = nodes;
    }

    /// How long a change of the in-sync record waits for disks; `None` if no majority is reachable.
    pub(crate) fn catalog_wait(&self) -> Option<Duration> {
        let up = self.catalog_voters.iter().filter(|node| !self.down.contains(node));
        let mut times: Vec<Duration> = up.map(|node| self.sync_time(*node)).collect();
        times.sort_unstable();
        let slowest_needed = times.get(majority(self.catalog_voters.len()) - 1);
        slowest_needed.map(|time| time.saturating_mul(SYNCS_PER_STEP))
    }

    /// How much longer a step may take because it waits for the disks that the group needs.
    #[must_use]
    pub fn disk_wait(&self) -> Duration {
        if self.sync_times.is_empty() || injected_bug!(ElectionsNeedQuickSyncs) {
            return Duration::ZERO;
        }
        let membership = self.membership();
        let mut voters = membership.nodes();
        voters.retain(|node| membership.is_voter(*node));
        // A primary-backup group can do with its quickest replica.
        let needed = if self.config.primary_backup { 1 } else { majority(voters.len()) };
        voters.retain(|node| !self.down.contains(node));
        let mut times: Vec<Duration> = voters.iter().map(|node| self.sync_time(*node)).collect();
        times.sort_unstable();
        times.truncate(needed);
        times.last().map_or(Duration::ZERO, |time| time.saturating_mul(SYNCS_PER_STEP))
    }

    /// Whether the disk of `node` is among the slow ones, and a sync takes it so long that it counts
    /// as failed. An old verdict does not count against a disk while the others are as slow.
    #[must_use]
    pub fn has_hanging_disk(&self, node: NodeId) -> bool {
        self.has_slow_disk(node) && !self.syncs_in_time(node)
    }

    /// Whether a sync of `node` is quick enough for a group to wait for it.
    pub(crate) fn syncs_in_time(&self, node: NodeId) -> bool {
        self.sync_time(node) <= self.failure_timeout() + self.step_time_without(node)
    }

    /// How long a step waits for the slowest disk among the members, apart from disks that hang.
    pub(crate) fn slowest_step_time(&self) -> Duration {
        let counts = |node| self.membership().contains(node) && !self.has_hanging_disk(node);
        let times = self.sync_times.iter().filter(|(node, _)| counts(**node));
        times.map(|(_, time)| *time).max().unwrap_or_default().saturating_mul(SYNCS_PER_STEP)
    }

    /// How long a step waits for the quickest disk among the other voters that are up.
    fn step_time_without(&self, node: NodeId) -> Duration {
        let membership = self.membership();
        let mut others = membership.nodes();
        others.retain(|it| *it != node && membership.is_voter(*it) && !self.down.contains(it));
        let quickest = others.iter().map(|it| self.sync_time(*it)).min();
        quickest.unwrap_or_default().saturating_mul(SYNCS_PER_STEP)
    }

    pub(crate) fn has_slow_disk(&self, node: NodeId) -> bool {
        self.slow_disks.contains(&node)
    }

    /// Notes that the election for `term` has taken a step that this replica knows of.
    pub(crate) fn note_election_step(&mut self, term: Term, now: Time) {
        self.election_step = Some((term, now));
    }

    /// Whether the votes of the last election may still be on their way to the disks.
    pub(crate) fn is_election_waiting_for_disks(&self, now: Time) -> bool {
        self.election_step.is_some_and(|(_, at)| now.since(at) < self.disk_wait())
    }

    pub(crate) fn sync_time(&self, node: NodeId) -> Duration {
        self.sync_times.get(&node).copied().unwrap_or_default()
    }
}
