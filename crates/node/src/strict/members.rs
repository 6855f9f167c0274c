//! Membership reconciliation: the leader changes its group until it matches the descriptor.
//!
//! The descriptor is the desired state. The leader compares it with the current configuration and
//! takes the next step: add new voters as learners, wait until they catch up, transfer leadership
//! if it is itself removed, then change the voters through a joint configuration (Raft thesis 4.3).
//! The step depends only on the two configurations, so a new leader resumes the change.
//!
//! * **MEMBER-1** One change at a time, each committed before the next starts.
//! * **MEMBER-2** A learner is promoted only when it has nearly caught up, so commits never wait
//!   for a new member.
//! * **MEMBER-3** The voters change only when a majority of the new ones has just made an entry of
//!   this leader durable (`member_probe`): a removal beside a node that is dead, cut off or can't
//!   write must not stop the group (known failure T16).
//! * **MEMBER-4** The leader appends the initial configuration to the log before it reports the
//!   members as settled, so a restarted replica never infers it from a newer descriptor.
//! * **MEMBER-5** A configuration carries the epoch of its descriptor. A leader with an older
//!   descriptor changes nothing: it would undo its predecessor's change.
//!
//! A primary-backup group takes the same steps, without joint configurations. Its core takes a
//! member out of the in-sync set before it accepts the member's removal.

use std::collections::BTreeSet;

use atoll_api::BatchWriter;
use atoll_base::{Code, Failure, LogIndex, NodeId};
use atoll_cluster::report::with_silent_nodes;
use atoll_cluster::{ConfirmedMembers, Descriptor, ResponseBody};
use atoll_raft::{Input, Member, Membership, ProposalOutcome, RaftCore, Role, SendState};

use super::member_probe::{Evidence, Verdict, WAITING_FOR_IN_SYNC, silent_after};
use super::replica::{Replica, not_leader};
use super::state::Probe;
use crate::knobs;
use crate::pending_request::PendingRequest;
use crate::turn::TurnContext;

const WAITING_FOR_PROBE: &str = "the new members to acknowledge an entry";

/// What a leader does next.
#[derive(PartialEq, Eq, Debug)]
enum Step {
    /// The configuration matches the descriptor.
    Settled,
    /// Wait for the described condition.
    Wait(String),
    /// Propose an entry that shows which members can write.
    Probe,
    /// Propose these members.
    Change(Membership),
    /// Transfer leadership to this node.
    Transfer(NodeId),
}

impl Replica {
    /// Responds once the configuration matches the descriptor. Rejects the request if `expected` is
    /// not empty and differs from the descriptor.
    pub(crate) fn await_members(
        &mut self,
        caller: PendingRequest,
        expected: &[Member],
        turn: &mut TurnContext,
    ) {
        let shard = self.shard();
        let desired = desired_members(&self.descriptor);
        let is_desired = |member: &Member| desired.members.get(&member.node) == Some(&member.role);
        let is_as_expected =
            expected.len() == desired.members.len() && expected.iter().all(is_desired);
        if !expected.is_empty() && !is_as_expected {
            let epoch = self.descriptor.epoch;
            let text = format!("shard {shard} has other members at epoch {epoch}");
            turn.refuse(caller, Failure::new(Code::StaleEpoch, text));
            return;
        }
        self.members.callers.push(caller);
        self.members.unsettle();
    }

    /// Makes the next step towards the descriptor, if this replica leads.
    pub(crate) fn reconcile(&mut self, turn: &mut TurnContext) {
        if self.members.is_settled || !self.leads() {
            return;
        }
        // Keep the group awake, so that every heartbeat retries a blocked step. The core's output
        // for this input is handled together with that for its next one.
        self.group.step(turn.now, Input::Wake, &mut turn.sink);
        // Splits and merges precede membership changes.
        if self.follow_range(turn) {
            return;
        }
        let witnesses = new_witnesses(self.group.core(), &self.descriptor);
        self.group.prepare_witnesses(turn.now, witnesses);
        let evidence = self.evidence(turn);
        match next_step(&evidence, &self.descriptor, self.is_recorded()) {
            Step::Settled => self.settle_members(turn),
            Step::Wait(reason) => self.members.waits_for = reason,
            Step::Probe => self.propose_probe(turn),
            Step::Change(target) => self.propose_members(target, turn),
            Step::Transfer(to) => {
                self.members.waits_for = format!("a leadership transfer to node {to}");
                self.step(Input::Transfer(to), turn);
            }
        }
    }

    fn evidence(&self, turn: &TurnContext) -> Evidence<'_> {
        let core = self.group.core();
        let timeout = turn.config.raft.election_timeout_min;
        // Only an entry of this leader shows who can write now (MEMBER-3).
        let probe = self.members.probe.filter(|probe| probe.term == core.term());
        Evidence { core, probe, now: turn.now, timeout }
    }

    fn propose_probe(&mut self, turn: &mut TurnContext) {
        self.members.waits_for = WAITING_FOR_PROBE.to_owned();
        let repeats = self.evidence(turn).probe.map_or(0, |it| it.repeats + 1);
        // A shard below min-in-sync commits nothing, so its uncommitted bytes never fall below the
        // limit. The probe would be refused for good, and a dead voter could not be removed.
        if self.group.core().in_sync_shortage().is_some() {
            self.group.limit_uncommitted_bytes(usize::MAX);
        }
        let probe = BatchWriter::new(turn.wall).finish();
        let proposed = self.propose(vec![probe], turn);
        self.group.limit_uncommitted_bytes(turn.config.raft.uncommitted_bytes_max);
        // A rejected proposal is repeated with the next heartbeat.
        if let Ok((term, index)) = proposed {
            self.members.probe = Some(Probe { term, index, at: turn.now, repeats });
        }
    }

    fn propose_members(&mut self, mut target: Membership, turn: &mut TurnContext) {
        target.epoch = self.descriptor.epoch;
        let shard = self.shard();
        self.group.step(turn.now, Input::ChangeMembership(target.clone()), &mut turn.sink);
        let outcome = self.group.output().proposal.take();
        self.members.waits_for = match outcome {
            Some(ProposalOutcome::Appended { .. }) => {
                tracing::info!(shard = shard.0, members = ?target.members, "changing members");
                "the group to agree on its members".to_owned()
            }
            _ if self.group.core().in_sync().is_some() => {
                let evidence = self.evidence(turn);
                let nodes = target.members.keys().copied();
                let silent = nodes.filter(|node| evidence.is_silent(*node));
                with_silent_nodes(WAITING_FOR_IN_SYNC.to_owned(), silent)
            }
            _ => "its leader to be able to change members".to_owned(),
        };
        self.drain_output(turn);
    }

    fn settle_members(&mut self, turn: &mut TurnContext) {
        self.members.is_settled = true;
        self.members.waits_for.clear();
        let core = self.group.core();
        let members = ConfirmedMembers {
            epoch: self.descriptor.epoch,
            index: core.membership_index(),
            term: core.term_at(core.commit()).unwrap_or_default(),
        };
        for caller in std::mem::take(&mut self.members.callers) {
            turn.answer(caller, ResponseBody::Members(members));
        }
    }

    /// Redirects pending requests to the new leader.
    pub(crate) fn stop_awaiting_members(&mut self, leader: Option<NodeId>, turn: &mut TurnContext) {
        self.members.unsettle();
        self.members.waits_for.clear();
        self.members.refuse_all(&not_leader(self.descriptor.shard, leader), turn);
    }

    pub(crate) fn expire_members(&mut self, turn: &mut TurnContext) {
        let now = turn.now;
        let shard = self.shard();
        for caller in self.members.callers.extract_if(.., |caller| caller.deadline <= now) {
            let text = format!("shard {shard} waits for {}", self.members.waits_for);
            turn.refuse(caller, Failure::new(Code::DeadlineExceeded, text));
        }
    }

    /// The error, if leadership can't be transferred to `to` now.
    fn transfer_error(&self, to: NodeId, turn: &TurnContext) -> Option<Failure> {
        let core = self.group.core();
        let shard = self.shard();
        if !core.membership().can_lead(to) {
            let is_witness = core.membership().role(to) == Some(Role::Witness);
            let what = if is_witness { "a witness" } else { "not a voter" };
            let text = format!("node {to} is {what} of shard {shard} and can't lead it");
            return Some(Failure::new(Code::InvalidArgument, text));
        }
        // Only one request is remembered, so a second would take the first one's response away.
        if let Some((_, other)) = &self.transfer {
            let text = format!("shard {shard} is transferring leadership to node {other}");
            return Some(Failure::new(Code::Overloaded, text));
        }
        let follower =
            core.progress().iter().find(|(node, _)| *node == to).map(|(_, progress)| progress);
        // Silence is normal in a quiesced group, unless the follower's node is down.
        let silence = follower
            .filter(|progress| !core.is_quiesced() || !progress.alive)
            .map(|progress| turn.now.since(progress.last_contact))
            .filter(|silence| *silence > silent_after(turn.config.raft.election_timeout_min));
        // A silent node is refused for its silence. The fault that it last reported may be
        // outdated, and would send the operator to its disk when the node has to be started.
        if let Some(fault) = self.fault_of(to, turn).filter(|_| silence.is_none()) {
            let text = format!("node {to} has {fault} and can't take shard {shard} over");
            return Some(Failure::new(Code::PreconditionFailed, text));
        }
        if core.is_out_of_sync(to) {
            let text = format!("node {to} is not in sync and can't take shard {shard} over");
            return Some(Failure::new(Code::PreconditionFailed, text));
        }
        if let Some(silent) = silence {
            let text = format!(
                "node {to} was not heard from for {:.1} s and can't take shard {shard} over",
                silent.as_secs_f64()
            );
            return Some(Failure::new(Code::PreconditionFailed, text));
        }
        super::catch_up::needs_snapshot(follower?).then(|| {
            let text = format!("node {to} is copying shard {shard} and can't take it over yet");
            Failure::new(Code::PreconditionFailed, text)
        })
    }

    /// Responds to a pending transfer request once its outcome is known.
    pub(crate) fn follow_transfer(&mut self, turn: &mut TurnContext) {
        let core = self.group.core();
        let leader = core.leader();
        // Without a leader an election is going on, which the target may still win.
        let has_ended = leader.is_some() && !core.is_transferring();
        let Some((caller, to)) = self.transfer.take_if(|(_, to)| leader == Some(*to) || has_ended)
        else {
            return;
        };
        if leader == Some(to) {
            turn.answer(caller, ResponseBody::Transferred);
        } else if self.leads() {
            let text = format!("node {to} did not take shard {} over in time", self.shard());
            turn.refuse(caller, Failure::new(Code::DeadlineExceeded, text));
        } else {
            turn.refuse(caller, not_leader(self.shard(), leader));
        }
    }

    /// Starts a leadership transfer.
    pub(crate) fn transfer(&mut self, caller: PendingRequest, to: NodeId, turn: &mut TurnContext) {
        if self.group.core().leader() == Some(to) {
            turn.answer(caller, ResponseBody::Transferred);
        } else if let Some(refusal) = self.transfer_error(to, turn) {
            turn.refuse(caller, refusal);
        } else {
            self.transfer = Some((caller, to));
            self.step(Input::Transfer(to), turn);
        }
    }
}

/// The target configuration of a descriptor.
pub(crate) fn desired_members(descriptor: &Descriptor) -> Membership {
    let mut membership = Membership::default();
    for member in &descriptor.members {
        membership.members.insert(member.node, member.role);
    }
    // The first voter is the preferred leader, which spreads leaders over the nodes.
    if let Some(first) = descriptor.members.iter().find(|m| m.role == Role::Voter) {
        membership.priorities.insert(first.node, 1);
    }
    membership
}

/// Plans the leader's next step.
fn next_step(evidence: &Evidence<'_>, descriptor: &Descriptor, is_recorded: bool) -> Step {
    let core = evidence.core;
    let current = core.membership();
    if current.epoch > descriptor.epoch {
        atoll_base::cov_mark!("a leader's descriptor was older than its configuration");
        return Step::Wait(format!(
            "its leader to receive epoch {} from the catalog",
            current.epoch
        ));
    }
    let desired = Membership {
        epoch: current.epoch,
        ..desired_members(&without_witness_switches(current, descriptor))
    };
    // MEMBER-1 has one exception. Below min-in-sync, the open change may be unable to commit
    // without a new replica, so a change that adds one must not wait for it.
    let needs_member = core.in_sync_shortage().is_some()
        && desired.members.keys().any(|node| !current.contains(*node));
    let has_open_change = core.membership_index() > core.applied();
    if current.is_joint() || has_open_change && !needs_member {
        return Step::Wait("the group to agree on its members".to_owned());
    }
    if *current == desired {
        if let Some(node) = core.returning_backup() {
            return Step::Wait(format!("node {node} to be in sync"));
        }
        // MEMBER-4: the initial configuration may not be in the log yet.
        return if is_recorded { Step::Settled } else { Step::Change(desired) };
    }
    let new_learners = new_learners(current, &desired);
    if !new_learners.is_empty() {
        let mut target = current.clone();
        target.members.extend(new_learners);
        return Step::Change(target);
    }
    if let Some(reason) = lagging(evidence, &desired) {
        return Step::Wait(reason);
    }
    let stays = |node: &NodeId| desired.can_lead(*node) && current.can_lead(*node);
    let target = if must_promote_first(core, &desired) {
        // The backup can't leave the in-sync set before the learner has joined it, and the learner
        // can't join before it votes. In one change, each would wait for the other.
        let mut target = current.clone();
        target.members.extend(desired.members.iter().filter(|(_, role)| **role == Role::Voter));
        target
    } else if current.members.keys().any(stays) {
        desired
    } else {
        atoll_base::cov_mark!("a group moved as a whole");
        // The leader stays a voter until one of the new voters can take over.
        desired.with(core.id(), Role::Voter)
    };
    match evidence.verdict(&target) {
        Verdict::Safe if target.can_lead(core.id()) => Step::Change(target),
        Verdict::Safe => plan_transfer(evidence, &target),
        Verdict::NeedsProbe => Step::Probe,
        Verdict::Pending => Step::Wait(WAITING_FOR_PROBE.to_owned()),
        Verdict::Blocked(reason) => Step::Wait(reason),
    }
}

/// Whether a backup can leave only after a learner has replaced it in the in-sync set. A learner joins
/// that set only once it votes.
fn must_promote_first(core: &RaftCore, desired: &Membership) -> bool {
    let current = core.membership();
    let voters = |membership: &Membership| {
        membership.members.keys().filter(|node| membership.can_lead(**node)).count()
    };
    let stays = |node: &&NodeId| current.can_lead(**node) && desired.can_lead(**node);
    let staying_voters = current.members.keys().filter(stays).count();
    let replaces_voter = staying_voters < voters(current).min(voters(desired));
    // A voter that is out of sync does not help to keep the minimum, so only the record counts.
    let would_fall_short = |record: &atoll_raft::InSyncRecord| {
        let staying_in_sync = record.nodes.iter().filter(|node| desired.can_lead(**node)).count();
        staying_in_sync.max(1) < record.min_in_sync as usize
    };
    core.in_sync().is_some_and(would_fall_short) && replaces_voter
}

/// The descriptor without members that switch between witness and data replica. Those are removed
/// first and then added again (`witness`, WITNESS-1).
fn without_witness_switches(current: &Membership, descriptor: &Descriptor) -> Descriptor {
    let mut reduced = descriptor.clone();
    reduced.members.retain(|member| {
        let current_role = current.members.get(&member.node);
        current_role.is_none_or(|role| (*role == Role::Witness) == (member.role == Role::Witness))
    });
    reduced
}

/// The witnesses that are no members yet. They get the log before their vote, as learners do.
fn new_witnesses(core: &RaftCore, descriptor: &Descriptor) -> BTreeSet<NodeId> {
    let current = core.membership();
    // A new witness waits until the last change is applied. That change may have removed it as a
    // replica with data, and a snapshot from before would tell it that it still holds data.
    let is_due = current.epoch <= descriptor.epoch
        && core.membership_index() <= core.applied()
        && !atoll_base::injected_bug!(WitnessUnprepared);
    let witnesses = descriptor.members.iter().filter(|m| is_due && m.role == Role::Witness);
    witnesses.map(|m| m.node).filter(|node| !current.contains(*node)).collect()
}

/// The new voters, which start as learners (MEMBER-2).
fn new_learners(current: &Membership, desired: &Membership) -> Vec<(NodeId, Role)> {
    let is_new = |node: &NodeId| !current.members.contains_key(node);
    let new = desired.members.iter().filter(|(node, role)| is_new(node) && **role == Role::Voter);
    new.map(|(node, _)| (*node, Role::Learner)).collect()
}

/// Describes a learner that is too far behind for its promotion, if any.
fn lagging(evidence: &Evidence<'_>, desired: &Membership) -> Option<String> {
    let core = evidence.core;
    let current = core.membership();
    let becomes_voter = |node: &NodeId| {
        desired.members.get(node) == Some(&Role::Voter)
            && current.members.get(node) == Some(&Role::Learner)
    };
    let last = core.last_index();
    core.progress().iter().filter(|(node, _)| becomes_voter(node)).find_map(|(node, progress)| {
        // A replica that lost entries may have lost its vote too, and does not vote until it has
        // recovered. If it were promoted and then crashed, the group might never elect a leader.
        let is_recovering = progress.recovery_target.is_some();
        let is_near = progress.state == SendState::Replicate
            && last.0 - progress.matched.0 <= knobs::caught_up_entries();
        let state = match progress.state {
            SendState::Snapshot => "is getting a snapshot, and has",
            _ if is_recovering => "is being rebuilt after damage, and has",
            _ => "has",
        };
        (!is_near || is_recovering).then(|| {
            atoll_base::cov_mark!("a change waited for a learner to catch up");
            let matched = progress.matched;
            let text = format!("node {node} to catch up: it {state} {matched} of {last} entries");
            with_silent_nodes(text, Some(*node).filter(|node| evidence.is_silent(*node)))
        })
    })
}

/// Plans the transfer by a leader that is removed or demoted. Its successor makes the change.
fn plan_transfer(evidence: &Evidence<'_>, desired: &Membership) -> Step {
    let core = evidence.core;
    let me = core.id();
    let current = core.membership();
    let probe = evidence.probe.map_or(LogIndex::ZERO, |it| it.index);
    let staying = || {
        let stays = |node| desired.can_lead(node) && current.can_lead(node);
        core.progress().iter().filter(move |(node, _)| stays(*node))
    };
    let able = staying().filter(|(node, progress)| {
        let is_replicating = progress.alive && progress.state == SendState::Replicate;
        is_replicating && progress.matched >= probe && !core.is_out_of_sync(*node)
    });
    let has_fast_disk = |node| !core.slow_disks().contains(node);
    let is_not_avoided = |node| !core.avoided_as_leaders().contains(node);
    let best = able
        .max_by_key(|(node, progress)| {
            (has_fast_disk(node), is_not_avoided(node), desired.priority(*node), progress.matched)
        })
        .map(|(node, _)| *node);
    let Some(to) = best else {
        let text = "a remaining voter that can take over the leadership".to_owned();
        let silent = staying().map(|(node, _)| *node).filter(|node| evidence.is_silent(*node));
        return Step::Wait(with_silent_nodes(text, silent));
    };
    if current.priority(to) <= current.priority(me) && current.priority(me) > 0 {
        atoll_base::cov_mark!("a leader gave up being preferred before it left");
        // The successor becomes the preferred leader first, or it would transfer leadership back.
        let mut target = current.clone();
        target.priorities = [(to, 1)].into();
        return Step::Change(target);
    }
    // A backup can't take over while the catalog has no majority. The leader refuses writes during
    // each attempt, so it pauses between them.
    if core.is_transferring() || core.is_transfer_paused(to, evidence.now) {
        return Step::Wait(format!("a leadership transfer to node {to}"));
    }
    atoll_base::cov_mark!("a leader transferred leadership before its removal");
    Step::Transfer(to)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use atoll_base::{Entry, Term, Time};
    use atoll_raft::{Body, Config, HardState, LogReader, Message, Output, ReadError};
    use bytes::Bytes;

    use super::*;

    const LEADER: NodeId = NodeId(1);
    const LEARNER: NodeId = NodeId(2);

    /// The test's entries all stay in the core's memory.
    struct EmptyLog;

    impl LogReader for EmptyLog {
        fn first_index(&self) -> LogIndex {
            LogIndex(1)
        }
        fn last_index(&self) -> LogIndex {
            LogIndex::ZERO
        }
        fn term(&self, _: LogIndex) -> Result<Term, ReadError> {
            Ok(Term::ZERO)
        }
        fn entries(
            &self,
            from: LogIndex,
            to: LogIndex,
            _: usize,
            _: &mut Vec<Entry>,
        ) -> Result<(), ReadError> {
            unreachable!("entries {from} to {to}")
        }
    }

    /// Steps the core, and completes the resulting writes and applies immediately.
    fn step(core: &mut RaftCore, now: Time, input: Input) {
        let (mut out, mut next) = (Output::default(), Some(input));
        while let Some(input) = next.take() {
            core.step(now, input, &EmptyLog, &mut out);
            if let Some(write) = out.write.take() {
                next =
                    Some(Input::Written { write: write.id, term: write.term, index: write.index });
            } else if let Some(commit) = out.commit {
                next = Some(Input::Applied(commit));
            }
            out.clear();
        }
    }

    fn receive(core: &mut RaftCore, now: Time, body: Body) {
        let (from, to, term) = (LEARNER, LEADER, core.term());
        step(core, now, Input::Message(Message { from, to, term, body }));
    }

    #[test]
    fn recovering_learner_is_not_promoted() {
        let membership = Membership::of_voters([LEADER]).with(LEARNER, Role::Learner);
        let (config, hard) = (Config::new(LEADER, 1), HardState::default());
        let mut core =
            RaftCore::new(config, Time::ZERO, hard, membership, LogIndex::ZERO, &EmptyLog).unwrap();
        let now = core.next_deadline().unwrap();
        step(&mut core, now, Input::Tick);
        assert!(core.is_leader());
        step(&mut core, now, Input::Propose(vec![Bytes::from_static(b"one")]));
        let last = core.last_index();
        let desired = Membership::of_voters([LEADER, LEARNER]);
        let acknowledges = |log_generation| Body::AppendReply { matched: last, log_generation };
        let probe = Some(Probe { term: core.term(), index: last, at: now, repeats: 0 });
        let judge = |core: &RaftCore| {
            let evidence = Evidence { core, probe, now, timeout: Duration::from_secs(1) };
            (lagging(&evidence, &desired), evidence.verdict(&desired))
        };
        assert_eq!(judge(&core).1, Verdict::Pending);
        receive(&mut core, now, acknowledges(0));
        assert_eq!(judge(&core), (None, Verdict::Safe));
        // The learner loses its log and recovers all but the last entry.
        receive(
            &mut core,
            now,
            Body::EntriesLost { log_generation: 1, log_is_lost: false, vote_is_lost: false },
        );
        let (prev_index, conflict_index, conflict_term) = (last, LogIndex(1), Term::ZERO);
        receive(&mut core, now, Body::AppendReject { prev_index, conflict_index, conflict_term });
        receive(&mut core, now, Body::AppendReply { matched: last.prev(), log_generation: 1 });
        let follower = &core.progress().iter().find(|(node, _)| *node == LEARNER).unwrap().1;
        assert_eq!((follower.state, follower.recovery_target), (SendState::Replicate, Some(last)));
        let (reason, verdict) = judge(&core);
        assert!(reason.unwrap().contains("node 2 to catch up: it is being rebuilt"));
        assert_eq!(verdict, Verdict::Pending);
        receive(&mut core, now, acknowledges(1));
        assert_eq!(judge(&core), (None, Verdict::Safe));
    }
}
