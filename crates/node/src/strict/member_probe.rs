//! Decides whether the voters of a group may change now (MEMBER-3).
//!
//! A connection or an answered heartbeat does not show that a member can write, and a new leader has
//! heard from nobody. So the leader proposes an entry without commands, the *probe*. Only members that
//! have made it durable count, and only for a short time after it was proposed.

use std::time::Duration;

use atoll_base::{NodeId, Time, injected_bug};
use atoll_cluster::report::with_silent_nodes;
use atoll_raft::quorum::majority;
use atoll_raft::{Membership, Progress, RaftCore, SendState};

use super::state::Probe;

/// A member counts as unresponsive after this many minimum election timeouts of silence.
const SILENT_TIMEOUTS: u32 = 2;
/// For how many timeouts a probe is evidence. That doubles with each one that was acknowledged too
/// late, so that a group whose disks or links are all slow can change too.
const PROBE_TIMEOUTS: u32 = 3;
const PROBE_DOUBLINGS_MAX: u32 = 6;
/// A member that answers heartbeats is reported after this many timeouts without an acknowledgement.
const OVERDUE_TIMEOUTS: u32 = 10;
/// How long a primary-backup group below its minimum keeps a silent voter that it is to remove.
const RETURN_WAIT: Duration = Duration::from_secs(10);

pub(crate) const WAITING_FOR_IN_SYNC: &str = "enough other replicas to be in sync";

/// How long a member may be silent before it counts as unresponsive.
pub(crate) fn silent_after(election_timeout: Duration) -> Duration {
    election_timeout * SILENT_TIMEOUTS
}

/// Whether a change may be proposed.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Safe,
    /// There is no probe, or it is too old.
    NeedsProbe,
    /// The acknowledgements may still arrive.
    Pending,
    /// The change needs silent nodes, which the text names.
    Blocked(String),
}

/// What a leader knows of its followers.
pub(crate) struct Evidence<'a> {
    pub(crate) core: &'a RaftCore,
    /// The last probe of this term.
    pub(crate) probe: Option<Probe>,
    pub(crate) now: Time,
    /// The minimum election timeout.
    pub(crate) timeout: Duration,
}

impl Evidence<'_> {
    /// A majority of the voters of `target` must have the probe, and so must each that has no vote
    /// yet: it would otherwise enlarge the majority without helping to reach it. A primary-backup
    /// group needs its `min_in_sync` instead, and only before it gives up a voter.
    pub(crate) fn verdict(&self, target: &Membership) -> Verdict {
        let (current, in_sync) = (self.core.membership(), self.core.in_sync());
        let is_leaving = |node: &NodeId| current.is_voter(*node) && !target.is_voter(*node);
        let leaving: Vec<NodeId> = current.members.keys().copied().filter(is_leaving).collect();
        let is_harmless = match in_sync {
            Some(_) => leaving.is_empty(),
            None => target.has_same_voters(current),
        };
        if is_harmless {
            return Verdict::Safe;
        }
        let Some(probe) = self.probe else { return Verdict::NeedsProbe };
        let voters = target.members.keys().copied().filter(|node| target.is_voter(*node));
        let voters: Vec<NodeId> = voters.collect();
        let missing = || voters.iter().copied().filter(|node| !self.has_written(*node, probe));
        let count = voters.len();
        let needed = in_sync.map_or(majority(count), |record| record.min_in_sync as usize);
        let is_short = count - missing().count() < needed;
        if is_short && in_sync.is_some() && leaving.iter().all(|node| self.is_silent(*node)) {
            return self.verdict_on_silent(&leaving, probe);
        }
        let patience = self.timeout * OVERDUE_TIMEOUTS + self.core.disk_wait();
        let is_overdue = self.now.since(probe.at) > patience;
        let silent: Vec<NodeId> =
            missing().filter(|node| is_overdue || self.is_silent(*node)).collect();
        let is_new = |node: &NodeId| !current.is_voter(*node);
        if let Some(node) = silent.iter().copied().find(is_new) {
            return Verdict::Blocked(with_silent_nodes(format!("node {node} to catch up"), [node]));
        }
        if count - silent.len() < needed {
            atoll_base::cov_mark!("a change waited for silent members");
            let text = match in_sync {
                Some(_) => WAITING_FOR_IN_SYNC.to_owned(),
                None => format!("a majority of the new members: {needed} of {count} must answer"),
            };
            return Verdict::Blocked(with_silent_nodes(text, silent));
        }
        if is_short
            || missing().any(|node| is_new(&node))
            || in_sync.is_none() && self.core.commit() < probe.index
        {
            return Verdict::Pending;
        }
        let lifetime = self.timeout * (PROBE_TIMEOUTS << probe.repeats.min(PROBE_DOUBLINGS_MAX));
        let counts = self.now.since(probe.at) <= lifetime
            && !voters.iter().any(|node| self.was_removed_after(*node, probe));
        if counts { Verdict::Safe } else { Verdict::NeedsProbe }
    }

    /// Such a node returns as a witness, and may have got the probe as a data replica. Only an entry
    /// without its payload makes it give up its data, which it must do before it votes.
    fn was_removed_after(&self, node: NodeId, probe: Probe) -> bool {
        !self.core.membership().contains(node)
            && probe.index < self.core.membership_index()
            && self.core.membership_at(probe.index).is_none_or(|it| it.contains(node))
    }

    /// The return of these voters may be all that can restore the minimum. But if they stay away,
    /// they must leave, so that the next failed voter can be replaced.
    fn verdict_on_silent(&self, leaving: &[NodeId], probe: Probe) -> Verdict {
        // A disk that counts as hanging may still acknowledge every probe.
        let unheard = leaving.iter().filter(|node| !self.core.has_hanging_disk(**node));
        if unheard.filter_map(|node| self.progress(*node)).any(|it| it.matched >= probe.index) {
            Verdict::NeedsProbe
        } else if self.now.since(probe.at) > RETURN_WAIT + self.core.disk_wait() {
            Verdict::Safe
        } else {
            Verdict::Pending
        }
    }

    /// Whether a follower is down, has not answered for a while, or has a disk that hangs.
    pub(crate) fn is_silent(&self, node: NodeId) -> bool {
        self.progress(node).is_some_and(|progress| {
            !progress.alive
                || self.now.since(progress.last_contact) > silent_after(self.timeout)
                || self.core.has_hanging_disk(node)
        })
    }

    fn has_written(&self, node: NodeId, probe: Probe) -> bool {
        let Some(progress) = self.progress(node) else {
            let is_own = node == self.core.id();
            return is_own && self.core.durable() >= probe.index
                || injected_bug!(WitnessUnprepared) && !is_own;
        };
        let is_heard = self.now.since(progress.last_contact) <= silent_after(self.timeout);
        if injected_bug!(UnheardVotersCounted) && is_heard && progress.round == 0
            || injected_bug!(HeartbeatsCounted) && is_heard && progress.round > 0
        {
            return true;
        }
        // A replica that is being rebuilt acknowledges entries, but may have lost its vote.
        let is_whole = progress.state != SendState::Snapshot && progress.recovery_target.is_none();
        progress.alive && is_heard && is_whole && progress.matched >= probe.index
    }

    fn progress(&self, node: NodeId) -> Option<&Progress> {
        self.core.progress().iter().find(|(id, _)| *id == node).map(|(_, progress)| progress)
    }
}
