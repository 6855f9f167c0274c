//! Decides whether enough replicas have taken part in a step of a request.

use atoll_base::{Code, Failure, NodeId, VersionVector, injected_bug};
use atoll_cluster::Copies;
use atoll_replica::SyncState;

use super::admission::can_write;
use super::running::Running;
use super::state::Caller;
use crate::turn::TurnContext;

impl Running {
    /// Whether this replica has all that enough others had when they responded to `round`.
    pub(super) fn is_confirmed(&self, caller: &mut Caller, round: u64, turn: &TurnContext) -> bool {
        self.has_enough(caller, caller.copies, turn, |voters, count| {
            self.group.confirmations_among(voters, round) >= count
        })
    }

    /// Whether a majority has every update that a read has seen. A later quorum read then meets one
    /// of those replicas, and can't return an older value.
    pub(super) fn is_read_replicated(
        &self,
        caller: &mut Caller,
        seen: &VersionVector,
        turn: &TurnContext,
    ) -> bool {
        self.has_enough(caller, Copies::Quorum, turn, |voters, count| {
            let copies = |(origin, number)| self.group.copies_among(voters, origin, number);
            seen.iter().all(|update| copies(update) >= count)
        })
    }

    /// Whether enough replicas have this update of this replica.
    pub(super) fn is_write_replicated(
        &self,
        caller: &mut Caller,
        number: u64,
        turn: &TurnContext,
    ) -> bool {
        let have_stored = |voters: &[NodeId], count| {
            self.group.copies_among(voters, self.group.id(), number) >= count
        };
        // A voter that is rebuilt does not ask a removed replica, so a majority is not enough then.
        if !self.is_voter() {
            let voters = &self.group.members().voters;
            return self.is_handing_over(caller, turn) && have_stored(voters, voters.len());
        }
        self.has_enough(caller, caller.copies, turn, have_stored)
    }

    /// Whether a write can still complete although this replica has lost its vote since it took it.
    /// The voters of a region were chosen with this replica among them, so a local write can't.
    pub(super) fn is_handing_over(&self, caller: &Caller, turn: &TurnContext) -> bool {
        let voters = &self.group.members().voters;
        caller.among.is_none() && voters.iter().all(|it| self.group.is_reachable(*it, turn.now))
    }

    /// Whether the request may go on, which needs `wanted` copies unless its caller accepts fewer
    /// (LEADERLESS-11). `have_responded` tells whether so many of some voters have done their part.
    fn has_enough(
        &self,
        caller: &mut Caller,
        wanted: Copies,
        turn: &TurnContext,
        have_responded: impl Fn(&[NodeId], usize) -> bool,
    ) -> bool {
        let voters = self.counted(caller);
        if self.is_synced() && have_responded(voters, wanted.of(voters.len())) {
            return true;
        }
        if caller.copies != Copies::Auto || !self.is_voter() {
            return false;
        }
        let is_working = |node: &NodeId| {
            *node == turn.config.node
                || can_write(*node, turn)
                    && self.group.is_working(*node, turn.now)
                    && !injected_bug!(QuorumNotAwaited)
        };
        // A working majority may not be enough to sync this replica, so all that work must respond.
        let working: Vec<_> = voters.iter().copied().filter(is_working).collect();
        let goes_on = have_responded(&working, working.len());
        if goes_on {
            atoll_base::cov_mark!("a leaderless request went on without a quorum");
            caller.has_quorum = injected_bug!(QuorumAssumed);
        }
        goes_on
    }

    /// Refuses a request that insists on more replicas than respond.
    pub(super) fn check_reachable(
        &self,
        caller: &Caller,
        turn: &TurnContext,
    ) -> Result<(), Failure> {
        let (copies, voters) = (caller.copies, self.counted(caller));
        if matches!(copies, Copies::One | Copies::Auto) {
            return Ok(());
        }
        let up = voters.iter().filter(|node| turn.peers.get(*node) != Some(&false));
        let reachable = up.filter(|node| self.group.is_reachable(**node, turn.now)).count();
        let (shard, all, needed) = (self.shard, voters.len(), copies.of(voters.len()));
        if reachable >= needed {
            return Ok(());
        }
        let local = if caller.among.is_some() { "local " } else { "" };
        let text = format!(
            "{local}{copies} needs {needed} of {all} copies of shard {shard}, {reachable} reachable"
        );
        Err(Failure::new(Code::Unreachable, text))
    }

    pub(super) fn is_synced(&self) -> bool {
        self.is_voter() && self.group.sync_state() == SyncState::Synced
    }

    /// The voters that count as copies for a request.
    fn counted<'a>(&'a self, caller: &'a Caller) -> &'a [NodeId] {
        caller.among.as_deref().unwrap_or(&self.group.members().voters)
    }
}
