//! Reports the snapshots of a leaderless replica to its lane's `catch_ups`.
//!
//! The receiver chooses its sender, so it is the receiver that waits for its turn. The sender knows
//! how much is left, and keeps the log.

use atoll_base::{NodeId, Time};
use atoll_replica::DiskState;

use super::running::Running;
use super::state::Incoming;
use crate::catch_ups::Lag;
use crate::log_hold::LogHold;
use crate::turn::TurnContext;

impl Running {
    /// Returns whether this replica may fetch a snapshot.
    pub(super) fn report_incoming(&self, turn: &mut TurnContext) -> bool {
        let receiver = (self.shard, turn.config.node);
        let copies = self.group.snapshot_sources(turn.now).count();
        let is_over = matches!(self.snapshots.incoming, Incoming::Discarding(_) | Incoming::Merged);
        if is_over || self.snapshots.is_idle() && copies == 0 {
            turn.catch_ups.end(receiver);
            return false;
        }
        let is_needed = self.majority_needs(turn.config.node, turn);
        let lag = Lag {
            needs_snapshot: true,
            position: Some(self.snapshots.handled_bytes),
            copies,
            is_ready: true,
            is_urgent: is_needed || !self.snapshots.is_idle(),
            ..Lag::default()
        };
        turn.catch_ups.report(receiver, lag, turn.now)
    }

    fn majority_needs(&self, node: NodeId, turn: &TurnContext) -> bool {
        turn.majority_needs(node, self.group.members().voters.iter().copied())
    }

    /// Whether it lacks updates that only a snapshot can supply. It then takes no later update of the
    /// others, so it counts for none of their quorums.
    pub(super) fn needs_snapshot(&self, now: Time) -> bool {
        matches!(self.snapshots.incoming, Incoming::Fetching(_))
            || self.group.snapshot_sources(now).next().is_some()
    }

    /// Reports the receivers of this replica's snapshots, until they have its log too.
    pub(super) fn report_outgoing(&mut self, turn: &mut TurnContext) {
        if turn.now < self.snapshots.report_at {
            return;
        }
        self.snapshots.report_at = turn.now.after(turn.config.raft.election_timeout_min);
        for (&node, hold) in &self.snapshots.log_holds {
            match self.lag_of(node, hold, turn) {
                Some(lag) => _ = turn.catch_ups.report((self.shard, node), lag, turn.now),
                None => turn.catch_ups.end((self.shard, node)),
            }
        }
    }

    fn lag_of(&self, node: NodeId, hold: &LogHold, turn: &TurnContext) -> Option<Lag> {
        let held = hold.first().filter(|_| turn.now < hold.until && !turn.is_down(node))?;
        let log = &self.group.log;
        let received = log.bytes_through(held.max(self.group.first_needed_by(node)?).prev());
        let missed = log.bytes_through(log.applied_index()).saturating_sub(received);
        let is_healthy = turn.health.of(node).disk == DiskState::Healthy;
        let log_pressure = if is_healthy { hold.pressure(turn.log_budget) } else { 0 };
        let lag = Lag { is_ready: true, is_urgent: true, log_pressure, ..Lag::default() };
        if self.group.updates_within_log(node, turn.now).is_some() {
            let lag = Lag { position: Some(received), left_bytes: Some(missed), ..lag };
            return (missed > 0).then_some(lag);
        }
        let window = self.snapshots.outgoing.get(&node).map(|it| &it.window);
        let sent = window.filter(|it| !it.has_sent_all()).map(|it| it.acknowledged_bytes());
        let unsent = |(_, total): (_, u64)| sent.map_or(0, |it| total.saturating_sub(it));
        Some(Lag {
            needs_snapshot: true,
            position: sent,
            left_bytes: self.size.counted.map(|it| unsent(it) + missed),
            is_installing: sent.is_none(),
            blocks_quorum: self.group.members().voters.contains(&node)
                && self.majority_needs(node, turn),
            ..lag
        })
    }
}
