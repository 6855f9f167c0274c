//! Detects cross-shard transactions that their coordinators abandoned. The leader of each
//! participating shard reports them to its node, which commits or aborts them
//! (`atoll_cluster::txn::Settlement`).

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::Time;
use atoll_state_machine::{StateMachine, TxnId, Unsettled};

use crate::replica::{Replica, ReplicaState};
use crate::turn::TurnContext;

/// A live coordinator needs only a few round trips.
const ABANDONED_AFTER: Duration = Duration::from_millis(900);
/// How often a leader scans its intents and decisions.
const LOOK_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of transactions reported per scan.
const REPORTED_MAX: usize = 256;

/// The transactions that a leader has seen unfinished.
#[derive(Default)]
pub(crate) struct Unfinished {
    /// When each was first seen or last reported.
    since: BTreeMap<TxnId, Time>,
    look_at: Option<Time>,
}

impl Unfinished {
    /// The time of the next scan.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.look_at
    }

    fn clear(&mut self) {
        if self.look_at.take().is_some() {
            self.since.clear();
        }
    }

    /// Returns the transactions that have been unfinished for too long.
    fn look(&mut self, state_machine: &StateMachine, now: Time) -> Vec<Unsettled> {
        if self.look_at.is_some_and(|at| at > now) {
            return Vec::new();
        }
        self.look_at = Some(now.after(LOOK_INTERVAL));
        let known = std::mem::take(&mut self.since);
        let mut abandoned = Vec::new();
        for found in state_machine.unsettled() {
            let mut since = known.get(&found.txn).copied().unwrap_or(now);
            let txn = found.txn;
            if now.since(since) >= ABANDONED_AFTER && abandoned.len() < REPORTED_MAX {
                since = now;
                abandoned.push(found);
            }
            self.since.insert(txn, since);
        }
        abandoned
    }
}

impl Replica {
    /// Reports, as the leader, transactions that seem abandoned.
    pub(crate) fn report_unsettled(&mut self, turn: &mut TurnContext) {
        let leads = self.leads();
        match &self.condition {
            ReplicaState::Serving(state_machine) if leads && state_machine.has_unsettled() => {
                let abandoned = self.unfinished.look(state_machine, turn.now);
                if !abandoned.is_empty() {
                    atoll_base::cov_mark!("a leader reported an abandoned transaction");
                }
                turn.unsettled.extend(abandoned);
            }
            _ => self.unfinished.clear(),
        }
    }
}
