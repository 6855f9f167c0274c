//! How a primary maintains the in-sync set. It checks its backups with every heartbeat.
//!
//! ```text
//!                 keeps up            has all committed entries
//!   out of sync ──────────> joining ───────────────────────────> in sync
//!        ^                     │       (a change of the record)     │
//!        └─────────────────────┴── silent, slow or damaged ─────────┘
//! ```
//!
//! Commits already wait for a joining backup; under load it would otherwise never have all
//! committed entries. A backup that fails repeatedly rejoins with exponential backoff.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_base::{LogIndex, NodeId, Role, Time, cov_mark, injected_bug};

use crate::core::{RaftCore, StepContext};
use crate::membership::Membership;
use crate::progress::SendState;
use crate::state::Health;

/// Election timeouts in which a backup must respond, and must acknowledge an entry.
const FAILURE_TIMEOUTS: u32 = 2;
/// How often a primary doubles its wait for the catalog at most (`RaftCore::is_isolated`).
const DOUBLINGS_MAX: u8 = 5;

impl RaftCore {
    /// On a primary with too few working in-sync replicas to serve: how many it has and needs.
    #[must_use]
    pub fn in_sync_shortage(&self) -> Option<(usize, usize)> {
        let record = self.in_sync().filter(|record| record.min_in_sync > 1 && self.is_leader())?;
        let working = record.nodes.iter().filter(|node| self.health(**node) != Health::Failed);
        Some((working.count(), record.min_in_sync as usize)).filter(|(has, needs)| has < needs)
    }

    /// On a primary: a voter outside the in-sync set that works, and so is going to join it.
    #[must_use]
    pub fn returning_backup(&self) -> Option<NodeId> {
        let mut nodes = self.progress.iter().map(|(node, _)| *node);
        nodes.find(|node| self.is_awaited(*node) && self.health(*node) != Health::Failed)
    }

    /// Whether `node` is outside the in-sync set, and belongs in it.
    fn is_awaited(&self, node: NodeId) -> bool {
        self.is_out_of_sync(node)
            && self.membership().is_voter(node)
            && !self.is_too_slow(node, self.other_backups(node, &self.primary_backup.record.nodes))
    }

    /// Whether commits would be quicker without `node`, and the set can do without it. A replica
    /// whose disk hangs could neither acknowledge entries nor take over.
    pub(super) fn is_too_slow(&self, node: NodeId, other_backups: usize) -> bool {
        let is_needed = self.needs_backup(other_backups) && !self.has_hanging_disk(node);
        self.has_slow_disk(node)
            && !self.has_slow_disk(self.config.id)
            && (!is_needed || injected_bug!(LastBackupRemoved))
    }

    /// Whether a set with so many backups needs another one, for a takeover or for its minimum.
    fn needs_backup(&self, backups: usize) -> bool {
        backups == 0 || backups + 1 < self.primary_backup.record.min_in_sync as usize
    }

    /// How many of `nodes`, besides `node`, are backups that work and are going to stay.
    fn other_backups(&self, node: NodeId, nodes: &BTreeSet<NodeId>) -> usize {
        let backups = &self.primary_backup.backups;
        let stays = |other| backups.get(other).is_none_or(|backup| !backup.is_leaving);
        let others = nodes.iter().filter(|other| ![node, self.config.id].contains(other));
        others.filter(|other| self.health(**other) != Health::Failed && stays(*other)).count()
    }

    /// The replicas that must acknowledge every entry and every read round; some occur twice.
    pub(crate) fn required(&self) -> impl Iterator<Item = NodeId> {
        let state = &self.primary_backup;
        let requested = state.pending.iter().flat_map(|pending| &pending.record.nodes);
        let joining = state.backups.iter().filter(|(_, it)| it.is_joining).map(|(node, _)| node);
        let added = requested.chain(joining).filter(|_| !injected_bug!(AddedNotRequired));
        state.record.nodes.iter().chain(added).copied()
    }

    /// The last entry that may be committed now: the last one that every required replica has on
    /// disk. Any backup in the in-sync set may take over, so each must have every committed entry.
    pub(crate) fn reached_by_required(&self) -> LogIndex {
        if injected_bug!(BackupsNotAwaited) {
            return self.reached_by(self.config.id);
        }
        self.required().map(|node| self.reached_by(node)).min().unwrap_or_default()
    }

    /// Whether the in-sync set is about to change, so that the group must not quiesce.
    pub(crate) fn is_set_changing(&self) -> bool {
        self.primary_backup.pending.is_some()
            || self.in_sync_shortage().is_some()
            || self.progress.iter().any(|(node, progress)| progress.alive && self.is_awaited(*node))
    }

    /// Whether this primary reaches neither all required replicas nor the catalog. It has probably
    /// been replaced, and steps down so that its clients look for the successor.
    ///
    /// Before it rebuilds a damaged backup, a primary proves with a change of the record that it is
    /// still the primary. That proof begins again with each term, so with a slow catalog it would
    /// never succeed. Each term that has ended without it therefore doubles the time for the next.
    pub(crate) fn is_isolated(&self, now: Time) -> bool {
        // The time is doubled only while too few replicas work, when the primary keeps no watches.
        // Otherwise a primary that is cut off would keep its watches silent for longer (WATCH-7).
        let has_backoff = self.has_unconfirmed_loss()
            && self.in_sync_shortage().is_some()
            && !injected_bug!(RebuildNeedsQuickCatalog);
        let doublings = if has_backoff { self.primary_backup.unproved_terms } else { 0 };
        let pending = self.primary_backup.pending.as_ref();
        let disk_wait = || match self.catalog_wait() {
            // The catalog and a required replica are both out of reach, so no sync can help.
            // Waiting for its own disk would only keep the primary's watches silent while its
            // successor takes writes (WATCH-7).
            None if self.required().any(|node| self.down.contains(&node)) => Duration::ZERO,
            catalog_wait => self.disk_wait().max(catalog_wait.unwrap_or_default()),
        };
        let timeout = || self.failure_timeout() * (1 << doublings.min(DOUBLINGS_MAX)) + disk_wait();
        let is_catalog_silent =
            pending.is_some_and(|request| now >= request.since.after(timeout()));
        is_catalog_silent && self.required().any(|node| self.health(node) == Health::Failed)
    }

    /// Removes failed backups and adds those that caught up.
    pub(crate) fn maintain_set(&mut self, t: &mut StepContext<'_>) {
        self.check_backups(t.now);
        self.start_joins(t.now);
        if let Some(pending) = &self.primary_backup.pending {
            // The request or its response may have been lost, so each heartbeat repeats it.
            t.out.in_sync = Some(pending.record.clone());
        } else {
            let nodes = self.next_set(t.now);
            // A backup that waits for its rebuild needs a successful request, even of the same set.
            if nodes != self.primary_backup.record.nodes || self.has_unconfirmed_loss() {
                self.request_record(t, self.term, nodes);
            }
        }
        self.on_set_changed(t);
    }

    /// Entries and reads may have waited for a replica that is no longer required.
    pub(super) fn on_set_changed(&mut self, t: &mut StepContext<'_>) {
        self.maybe_commit(t);
        self.confirm_reads(t);
    }

    /// Takes the members that `target` drops out of the in-sync set, which must precede the
    /// configuration entry that stops their appends. Returns whether they are out.
    pub(crate) fn release_dropped(&mut self, t: &mut StepContext<'_>, target: &Membership) -> bool {
        let current = self.history.current();
        let is_dropped = |node: &NodeId| current.contains(*node) && !target.contains(*node);
        let later = t.now.after(self.failure_timeout());
        for (_, backup) in self.primary_backup.backups.iter_mut().filter(|(n, _)| is_dropped(n)) {
            backup.is_joining = false;
            backup.join_after = later;
            backup.is_leaving = true;
        }
        if !self.required().any(|node| is_dropped(&node)) {
            return true;
        }
        let state = &self.primary_backup;
        let mut nodes = state.record.nodes.clone();
        nodes.retain(|node| !is_dropped(node));
        let is_enough = nodes.len() >= state.record.min_in_sync as usize;
        // A backup that stays and is about to join does so first.
        let awaits_other = self.returning_backup().is_some_and(|node| target.contains(node));
        let may_shrink = is_enough && !awaits_other && nodes.contains(&self.config.id);
        if state.pending.is_none() && may_shrink {
            cov_mark!("a member left the in-sync set before its removal");
            self.wake(t);
            self.request_record(t, self.term, nodes);
        }
        false
    }

    /// Drops the primary's state on step-down. A request of its term that succeeds late is
    /// harmless: nothing was committed without the replicas that it adds.
    pub(crate) fn forget_backups(&mut self) {
        let is_unproved = self.has_unconfirmed_loss();
        let state = &mut self.primary_backup;
        state.unproved_terms = if is_unproved { state.unproved_terms.saturating_add(1) } else { 0 };
        state.backups.clear();
        state.pending = None;
    }

    fn check_backups(&mut self, now: Time) {
        let timeout = self.failure_timeout();
        let durable = self.durable();
        let disk_waits: Vec<_> =
            self.progress.iter().map(|(node, _)| self.disk_wait_for(*node)).collect();
        // The driver does not repeat a change of members while it waits for an entry of its own, so
        // `is_leaving` lasts that much longer. If it lapsed, the leaving backup would count as one
        // that stays, and its slow replacement would no longer be wanted in the set.
        let probe_wait = self.slowest_step_time();
        let backups = &mut self.primary_backup.backups;
        backups.retain(|node, _| self.history.current().contains(*node));
        for ((node, progress), disk_wait) in self.progress.iter().zip(disk_waits) {
            let backup = backups.entry(*node).or_default();
            let (goal, since) = *backup.goal.get_or_insert((durable, now));
            let has_reached = progress.matched >= goal;
            if has_reached {
                backup.goal = Some((durable, now));
            }
            let silence_max = if progress.alive { timeout } else { self.config.heartbeat_interval };
            let is_silent = now >= progress.last_contact.after(silence_max);
            let is_overdue = || !has_reached && now >= since.after(timeout + disk_wait);
            let has_lost_data = progress.recovery_target.is_some() || progress.is_stateless;
            let has_failed = is_silent || is_overdue() || has_lost_data;
            let keeps_up = has_reached
                && progress.state == SendState::Replicate
                && now <= since.after(self.config.election_timeout_min + disk_wait);
            backup.health = match (has_failed, keeps_up) {
                (true, _) => Health::Failed,
                (false, true) => Health::KeepsUp,
                (false, false) => Health::Behind,
            };
            backup.is_leaving &= now < backup.join_after.after(probe_wait);
            backup.is_joining &= !self.primary_backup.record.nodes.contains(node);
            if has_failed && backup.is_joining {
                backup.back_off(now, timeout);
            }
        }
    }

    /// The extra time that a backup gets for its syncs. One that the set needs gets what its own disk
    /// takes, unless that disk hangs.
    fn disk_wait_for(&self, node: NodeId) -> Duration {
        let own = self.sync_times.get(&node).copied().filter(|_| {
            self.needs_backup(self.other_backups(node, &self.primary_backup.record.nodes))
                && self.syncs_in_time(node)
        });
        // An entry may wait behind an earlier write, and so take two syncs.
        self.disk_wait().max(own.unwrap_or_default() * 2)
    }

    fn start_joins(&mut self, now: Time) {
        // A shard that cannot serve takes any replica, also a learner, and at once.
        let is_short = self.in_sync_shortage().is_some();
        let in_sync = &self.primary_backup.record.nodes;
        let mut too_slow = self.slow_disks.clone();
        too_slow.retain(|node| self.is_too_slow(*node, self.other_backups(*node, in_sync)));
        let state = &mut self.primary_backup;
        for (node, backup) in &mut state.backups {
            let is_voter = self.history.current().role(*node) == Some(Role::Voter);
            let is_due = now >= backup.join_after && !too_slow.contains(node);
            let is_wanted = is_short || is_voter && is_due;
            let is_out = !backup.is_joining && !state.record.nodes.contains(node);
            if is_wanted && is_out && backup.health == Health::KeepsUp {
                backup.is_joining = true;
                // This backup has not confirmed the read lease, so after a takeover it would not
                // wait for the lease to expire.
                self.reads.restart_lease();
            }
        }
    }

    fn next_set(&mut self, now: Time) -> BTreeSet<NodeId> {
        let state = &self.primary_backup;
        let mut nodes = state.record.nodes.clone();
        let min = state.record.min_in_sync as usize;
        // PRIMARY-3: earlier primaries do not require a replica added now. They must be fenced
        // first, by this replica's durable term.
        let has_fenced = self.durable() >= self.term_start;
        // PRIMARY-1: what earlier terms committed lies before this term's first entry.
        let needed = self.commit.max(self.term_start).max(self.history.index());
        for (node, _) in state.backups.iter().filter(|(_, backup)| backup.is_joining && has_fenced)
        {
            if self.reached_by(*node) >= needed || injected_bug!(AddedBehind) {
                cov_mark!("a backup joined the in-sync set");
                nodes.insert(*node);
            }
        }
        // At the minimum even a failed backup stays in the set, and the shard stops serving.
        while nodes.len() > min
            && let Some(node) = self.next_to_leave(&nodes)
        {
            cov_mark!("a failed backup left the in-sync set");
            nodes.remove(&node);
            let timeout = self.failure_timeout();
            if let Some(backup) = self.primary_backup.backups.get_mut(&node) {
                backup.back_off(now, timeout);
            }
        }
        nodes
    }

    /// A backup among `nodes` that has failed, or else one that is too slow.
    fn next_to_leave(&self, nodes: &BTreeSet<NodeId>) -> Option<NodeId> {
        let failed = nodes.iter().find(|node| self.health(**node) == Health::Failed);
        let is_too_slow =
            |node: &&NodeId| self.is_too_slow(**node, self.other_backups(**node, nodes));
        failed.or_else(|| nodes.iter().find(is_too_slow)).copied()
    }

    fn health(&self, node: NodeId) -> Health {
        match self.primary_backup.backups.get(&node) {
            Some(backup) => backup.health,
            None if node == self.config.id => Health::KeepsUp,
            None if self.follower(node).is_some() => Health::Behind,
            // It is not in this log's configuration and receives no appends.
            None => Health::Failed,
        }
    }

    pub(crate) fn failure_timeout(&self) -> Duration {
        self.config.election_timeout_min * FAILURE_TIMEOUTS
    }
}
