//! Quiescence: after a few idle heartbeats the leader notifies its followers and stops sending, and
//! followers that are up to date stop their election timers.
//!
//! The driver then detects failures, once per node instead of once per group. A group wakes on a
//! proposal or read at the leader, a message (such as a pre-vote from a follower that missed the
//! notification), a member's liveness change, [`Input::Wake`](crate::Input::Wake), or a step-down.
//!
//! Quiescence does not affect safety, since the voting rules stay the same. Liveness depends on the
//! driver: it must report *every* outage of a connected node, however brief, and must not let a
//! follower quiesce under a leader whose node it does not monitor.
//!
//! While the leader's node is up, a quiesced follower acts as if it had just received a heartbeat.
//! On a vote request it wakes itself and the leader, and refuses votes for one more timeout.

use std::time::Duration;

use atoll_base::{LogIndex, NodeId};

use crate::core::{CoreRole, RaftCore, StepContext};
use crate::message::Body;

/// Idle heartbeat intervals before a leader quiesces.
const IDLE_BEATS: u32 = 3;

impl RaftCore {
    /// Whether heartbeats and timers are stopped ([`Config::quiesce`](crate::Config::quiesce)).
    #[must_use]
    pub fn is_quiesced(&self) -> bool {
        self.quiesced
    }

    /// Counts idle heartbeat intervals. Returns whether there were enough to quiesce.
    pub(crate) fn should_quiesce(&mut self) -> bool {
        let idle = self.is_idle_after(self.log.last());
        self.idle_beats = if idle { self.idle_beats + 1 } else { 0 };
        self.idle_beats > IDLE_BEATS
    }

    /// Whether the group may quiesce, and its followers were sent the commit index `announced`.
    pub(crate) fn is_idle_after(&self, announced: LogIndex) -> bool {
        let last = self.log.last();
        let done = self.config.quiesce
            && self.commit == last
            && self.commit >= self.term_start
            && self.durable() == last
            && self.applied == last;
        let all_know = self.progress.iter().all(|(_, p)| {
            !p.alive || (p.matched == last && p.commit_sent >= announced && !p.is_unconfirmed)
        }) && !self
            .progress
            .iter()
            .any(|(_, p)| p.is_stateless && p.alive || p.recovery_target.is_some());
        let enough_alive = self.is_quorum_of(|progress| progress.alive);
        done && all_know
            && enough_alive
            && self.reads.is_idle()
            && self.transfer.is_none()
            && !self.membership().is_joint()
            && self.membership().can_lead(self.config.id)
            && !self.awaits_takeover()
            && !self.is_set_changing()
    }

    /// Whether a live voter has a higher rank. The transfer to it needs the heartbeat timer.
    fn awaits_takeover(&self) -> bool {
        self.progress.iter().any(|(node, p)| p.alive && self.is_better_leader(*node))
    }

    /// Whether this is a quiesced follower whose leader's node is up.
    pub(crate) fn has_quiesced_leader(&self) -> bool {
        self.quiesced
            && self.role == CoreRole::Follower
            && self.leader.is_some_and(|leader| !self.down.contains(&leader))
    }

    pub(crate) fn quiesce(&mut self, t: &mut StepContext<'_>) {
        atoll_base::cov_mark!("a group quiesced");
        self.counters.quiesced += 1;
        let commit = self.commit;
        for at in
            (0..self.progress.len()).filter(|_| !atoll_base::injected_bug!(QuiesceNotAnnounced))
        {
            let node = self.progress[at].0;
            self.send(t, node, Body::Quiesce { commit });
        }
        self.quiesced = true;
        self.heartbeat_deadline = None;
    }

    pub(crate) fn on_quiesce(&mut self, t: &mut StepContext<'_>, from: NodeId, commit: LogIndex) {
        if !self.accept_leader(t, from) {
            return;
        }
        if !self.config.quiesce
            || self.log.last() != commit
            || self.verified.max(self.commit) < commit
            || !self.has_state()
            || self.down.contains(&from)
            || self.is_recovering()
        {
            atoll_base::cov_mark!("a lagging follower refused to quiesce");
            return self.send(t, from, Body::Wake);
        }
        self.commit_to(commit);
        self.quiesced = true;
    }

    /// Resumes heartbeats and timers.
    pub(crate) fn wake(&mut self, t: &mut StepContext<'_>) {
        self.idle_beats = 0;
        if !self.quiesced {
            return;
        }
        self.quiesced = false;
        self.counters.woken += 1;
        if self.role == CoreRole::Leader {
            for (_, progress) in &mut self.progress {
                progress.last_contact = t.now;
            }
            self.heartbeat_deadline = Some(self.next_heartbeat(t.now));
        } else {
            self.restart_election_timer(t.now);
        }
    }

    /// Wakes this replica and its leader, which must respond or be replaced.
    pub(crate) fn on_wake(&mut self, t: &mut StepContext<'_>) {
        let was_quiesced = self.quiesced;
        self.wake(t);
        if was_quiesced
            && self.role != CoreRole::Leader
            && let Some(leader) = self.leader
        {
            atoll_base::cov_mark!("a quiesced follower woke its leader on demand");
            self.send(t, leader, Body::Wake);
        }
    }

    /// Wakes this replica on any message except a late response.
    pub(crate) fn wake_for(&mut self, t: &mut StepContext<'_>, from: NodeId, body: &Body) {
        if !self.quiesced || matches!(body, Body::HeartbeatReply { .. } | Body::AppendReply { .. })
        {
            return;
        }
        let has_quiesced_leader = self.has_quiesced_leader();
        self.wake(t);
        // The sender of these messages has lost contact with the leader.
        let lost = matches!(body, Body::PreVote { .. } | Body::Vote { .. } | Body::Wake);
        if lost && self.role == CoreRole::Leader {
            atoll_base::cov_mark!("a follower without contact woke its quiesced leader");
            self.heartbeat(t);
        }
        if lost
            && has_quiesced_leader
            && let Some(leader) = self.leader.filter(|leader| *leader != from)
        {
            atoll_base::cov_mark!("a quiesced follower refused a vote to protect its leader");
            self.last_contact = Some(t.now);
            self.send(t, leader, Body::Wake);
        }
    }

    /// Wakes the followers when a quiesced leader steps down, which they could not detect.
    pub(crate) fn wake_all(&mut self, t: &mut StepContext<'_>) {
        if self.quiesced {
            atoll_base::cov_mark!("a quiesced leader stepped down and woke its followers");
            for at in 0..self.progress.len() {
                self.send(t, self.progress[at].0, Body::Wake);
            }
        }
    }

    pub(crate) fn on_liveness(&mut self, t: &mut StepContext<'_>, node: NodeId, alive: bool) {
        match alive {
            true => self.down.remove(&node),
            false => self.down.insert(node),
        };
        if let Some(at) = self.follower(node) {
            self.progress[at].1.alive = alive;
            self.progress[at].1.is_unconfirmed = true;
            // A returning follower may need entries, and a failed one may cost the quorum.
            return self.wake(t);
        }
        if alive || self.leader != Some(node) || self.role == CoreRole::Leader {
            return;
        }
        if self.config.primary_backup {
            return self.on_primary_down(t.now);
        }
        // The leader's process or link is down. An early pre-vote can't disrupt a leader that
        // others still reach (thesis 9.6), so failover need not wait for the election timeout. With
        // lease reads, votes must still be refused until the lease expires (thesis 6.4.1).
        let min = self.config.election_timeout_min;
        let span = match self.config.lease_reads {
            true => min,
            false => {
                self.last_contact = None;
                min / 8
            }
        };
        self.quiesced = false;
        let jitter = Duration::from_nanos(self.rng.below(span.as_nanos() as u64));
        let soon = t.now.after(jitter + self.campaign_delay());
        self.election_deadline = Some(self.election_deadline.map_or(soon, |at| at.min(soon)));
    }
}
