//! The liveness check (known failure R7): with all faults healed, the group must elect a leader,
//! commit a new entry and converge.

use std::fmt::Write as _;
use std::time::Duration;

use atoll_base::NodeId;
use atoll_raft::Input;

use super::{Health, World};

impl World {
    /// Heals all faults and checks liveness.
    ///
    /// # Panics
    /// When the group does not recover.
    pub fn recover(&mut self) {
        self.cuts.clear();
        self.start_all();
        self.settle();
        for _ in 0..5 {
            self.now = self.now.after(Duration::from_millis(30));
            self.tick_due();
            self.settle();
        }
        let before = self.checks.committed();
        let goes_on = self.until(|w| {
            let leader = w.leader().map(|node| w.core(node));
            leader.is_some_and(|it| {
                it.commit() >= before && !it.is_transferring() && !it.is_interim()
            })
        });
        if !goes_on && !self.careful && !self.can_elect_leader() {
            // All copies of a committed entry may be lost, so electing no leader is correct.
            self.reach("too many logs were lost");
            self.is_over = true;
            return;
        }
        if !goes_on && !self.can_elect_leader() && self.is_newest_log_a_learners() {
            // The voters lost entries that the learner has. An uncommitted change gives it a vote,
            // which it refuses to shorter logs.
            self.reach("the newest log is a learner's");
            self.is_over = true;
            return;
        }
        if !goes_on && !self.has_eligible_leader() {
            // After a membership change and crashes, no remaining voter has a state machine. The
            // committed entries survive, but no replica may lead.
            self.reach("no voter has the state");
            self.is_over = true;
            return;
        }
        assert!(goes_on, "liveness: no leader after healing\n{}", self.describe());
        let mut done = false;
        for _ in 0..200 {
            let Some(leader) = self.leader() else {
                self.pass_deadline();
                continue;
            };
            let text = format!("healed {}", self.core(leader).last_index());
            self.propose(leader, &[&text]);
            self.settle();
            done = self.checks.committed() > before && self.members_converged(leader);
            if done {
                break;
            }
            self.pass_deadline();
        }
        assert!(done, "liveness: nothing commits after healing\n{}", self.describe());
        self.reach("recovered");
    }

    fn start_all(&mut self) {
        let nodes: Vec<NodeId> = self.replicas.keys().copied().collect();
        for node in &nodes {
            // Restart replicas whose damage was only reported: their disks are intact.
            let said = self.replicas[node].health != Health::LogLost;
            if said && self.is_up(*node) && self.core(*node).is_damaged() {
                self.crash(*node, usize::MAX);
            }
            if !self.is_up(*node) {
                self.start(*node);
            }
            self.finish_install(*node);
        }
        // Report every node as alive again.
        for node in &nodes {
            for of in &nodes {
                self.step(*node, Input::PeerLiveness { node: *of, alive: true });
            }
        }
    }

    /// An intact replica with the most up-to-date log.
    fn newest(&self) -> Option<NodeId> {
        let mut up = self.up();
        up.retain(|n| self.replica(*n).has_intact_log());
        let end = |n: &NodeId| {
            let core = self.core(*n);
            (core.term_at(core.last_index()), core.last_index())
        };
        up.into_iter().max_by_key(end)
    }

    fn is_newest_log_a_learners(&self) -> bool {
        self.newest().is_some_and(|n| !self.core(n).membership().can_lead(n))
    }

    fn has_eligible_leader(&self) -> bool {
        let up = self.up();
        let logs = up.iter().map(|n| self.core(*n));
        let best = logs.max_by_key(|c| (c.term_at(c.last_index()), c.last_index()));
        let Some(best) = best else { return false };
        let mut with_state = up.iter().map(|n| self.core(*n)).filter(|core| !core.is_interim());
        with_state.any(|it| it.is_leader() || best.membership().can_lead(it.id()) && it.can_lead())
    }

    fn members_converged(&self, leader: NodeId) -> bool {
        if !self.is_up(leader) || !self.core(leader).is_leader() {
            return false;
        }
        let core = self.core(leader);
        let even = |node: &NodeId| {
            let replica = self.replica(*node);
            replica.applied >= core.commit()
                && replica.health == Health::Intact
                && replica.has_intact_log()
        };
        core.membership().nodes().iter().all(even)
    }

    fn describe(&self) -> String {
        let mut text = String::new();
        for node in self.up() {
            let (c, r) = (self.core(node), self.replica(node));
            let _ = writeln!(
                text,
                "node {node} {:?} term {} leader {:?} first {} commit {} durable {} last {} \
                 applied {} damaged {} recovering {} quiesced {} deadline {:?} members {:?}",
                c.role(),
                c.term(),
                c.leader(),
                c.first_index(),
                c.commit(),
                c.durable(),
                c.last_index(),
                r.applied,
                c.is_damaged(),
                c.is_recovering(),
                c.is_quiesced(),
                c.next_deadline(),
                c.membership(),
            );
            for (of, p) in c.progress() {
                let _ = writeln!(text, "    {of}: {p:?}");
            }
        }
        text
    }
}
