//! Ends the watches of a replica that no longer follows its leader.
//!
//! **WATCH-7** A watch is never silent while the shard changes elsewhere. A replica can't tell
//! whether the others have a leader, so it gives up its watches whenever it stops receiving the
//! log: when it is cut off, waits for a snapshot, or can't write. Clients resume at another replica.

use atoll_base::{Code, Failure, injected_bug};

use super::replica::Replica;
use crate::turn::TurnContext;

/// How many of the shortest election timeouts a replica waits. An ordinary failover is over sooner.
const TIMEOUTS_MAX: u32 = 3;

impl Replica {
    /// Renews the time at which the replica gives up, and ends its watches once that has passed.
    /// Runs after events are sent, so that a new watch still gets the history that is here.
    pub(crate) fn check_leader_contact(&mut self, turn: &mut TurnContext) {
        let core = self.group.core();
        let applies = self.state_machine().is_some()
            && self.incoming.is_none()
            && (!self.lacks_in_sync_replicas(turn) || injected_bug!(CutOffPrimaryKeepsWatches));
        let contact = &mut self.leader_contact;
        let durable = std::mem::replace(&mut contact.durable, core.durable());
        let has_led = std::mem::replace(&mut contact.is_leader, core.is_leader());
        // A quiesced replica is woken when the link to its leader fails (QUIESCE-1).
        if applies && (core.is_leader() || core.is_quiesced()) {
            contact.give_up_at = None;
            return;
        }
        let timeout = turn.config.raft.election_timeout_min;
        let patience = timeout * TIMEOUTS_MAX;
        // A leader that is cut off has waited for its followers before it stepped down.
        let left = if has_led { timeout } else { patience };
        let give_up_at = contact.give_up_at.get_or_insert(turn.now.after(left));
        let is_writing = core.durable() >= core.last_index() || core.durable() > durable;
        if let Some(heard) = core.last_contact().filter(|_| applies && is_writing) {
            *give_up_at = heard.after(patience).max(*give_up_at);
        }
        if injected_bug!(WatchStaysCutOff) {
            contact.give_up_at = None;
        } else if *give_up_at <= turn.now {
            self.give_up_watches(turn);
        }
    }

    /// A primary with too few backups does not step down, and goes on sending heartbeats. But the
    /// replicas that it can't reach may have replaced it.
    fn lacks_in_sync_replicas(&self, turn: &TurnContext) -> bool {
        let core = self.group.core();
        let Some(record) = core.in_sync().filter(|it| it.min_in_sync > 1) else { return false };
        if core.is_leader() {
            return core.in_sync_shortage().is_some();
        }
        let reachable = record.nodes.iter().filter(|node| turn.peers.get(node) != Some(&false));
        reachable.count() < record.min_in_sync as usize
    }

    fn give_up_watches(&mut self, turn: &mut TurnContext) {
        self.timers.lock_waiters.leadership_lost(turn);
        if !self.watches.is_empty() {
            atoll_base::cov_mark!("a replica without a leader gave up its watches");
            let (shard, node) = (self.shard(), turn.config.node);
            let text = format!("the replica of shard {shard} on node {node} follows no leader");
            self.watches.fail_all(&Failure::new(Code::NoLeader, text), turn);
        }
    }
}
