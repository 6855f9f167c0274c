//! Drives the cores of the group: it stores their writes and delivers their messages.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use atoll_base::{Entry, LogIndex, NodeId, Term, Time};
use atoll_raft::{
    Body, Config, Input, Membership, Message, Output, RaftCore, ReadContext, check_group,
};

use super::replica::{Replica, Snapshot, State};
use crate::text::{Kind, describe};

/// So long that only `elect` lets it pass.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3_600);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A message that has left the network.
#[derive(Clone, Debug)]
pub struct Sent {
    /// The message.
    pub message: Message,
    /// Whether it did not reach its recipient.
    pub is_lost: bool,
}

/// The nodes of one group, and the network between them.
pub struct Group {
    /// The messages that are lost, besides those that a step does not deliver.
    pub loses: Box<dyn Fn(&Message) -> bool>,
    /// All messages so far.
    pub sent: Vec<Sent>,
    /// For each read that has ended: the state that it has seen, or `None` if it was refused.
    pub reads: Vec<Option<State>>,
    /// The first of Raft's invariants that the cores have broken.
    pub violation: Option<String>,
    pub(super) replicas: BTreeMap<NodeId, Replica>,
    /// What the steps have printed.
    pub(super) lines: Vec<String>,
    pub(super) prints_messages: bool,
    configure: fn(&mut Config),
    last_read: u64,
    now: Time,
    network: VecDeque<Message>,
    /// The data of the snapshots that leaders have offered.
    offered: BTreeMap<LogIndex, Snapshot>,
}

impl Group {
    pub(super) fn new(nodes: u64) -> Self {
        Self::with_config(nodes, |_| {})
    }

    /// Starts the nodes from 1 to `nodes`. `configure` changes the settings of each core.
    #[must_use]
    pub fn with_config(nodes: u64, configure: fn(&mut Config)) -> Self {
        let mut group = Self {
            loses: Box::new(|_| false),
            sent: Vec::new(),
            reads: Vec::new(),
            violation: None,
            replicas: (1..=nodes).map(|id| (NodeId(id), Replica::default())).collect(),
            lines: Vec::new(),
            prints_messages: false,
            configure,
            last_read: 0,
            now: Time::ZERO,
            network: VecDeque::new(),
            offered: BTreeMap::new(),
        };
        (1..=nodes).for_each(|id| group.start(NodeId(id)).expect("a new node is stopped"));
        group
    }

    pub(super) fn start(&mut self, id: NodeId) -> Result<(), String> {
        if self.core(id).is_ok() {
            return Err(format!("node {id} is running"));
        }
        let mut config = Config::new(id, id.0);
        config.election_timeout_min = ELECTION_TIMEOUT;
        config.heartbeat_interval = HEARTBEAT_INTERVAL;
        (self.configure)(&mut config);
        let (now, voters) = (self.now, Membership::of_voters(self.replicas.keys().copied()));
        let it = self.replica(id);
        let core = RaftCore::new(config, now, it.disk.hard_state, voters, it.applied, &it.disk);
        it.core = Some(core.expect("the disk is intact"));
        Ok(())
    }

    pub(super) fn stop(&mut self, id: NodeId) -> Result<(), String> {
        self.core(id)?;
        let it = self.replica(id);
        it.core = None;
        it.load_snapshot();
        Ok(())
    }

    /// The candidates time out at the same moment, and only `voters` get their requests.
    pub(super) fn elect(&mut self, candidates: &[NodeId], voters: &[NodeId]) -> Result<(), String> {
        // A node that is behind learns the current term from its first attempt.
        for _ in 0..2 {
            let terms = self.terms(candidates)?;
            self.time_out(candidates, voters)?;
            let is_behind = self.network.is_empty() && self.terms(candidates)? != terms;
            // The voters take turns in which candidate they hear first.
            let running = voters.iter().filter(|it| self.core(**it).is_ok());
            let others: Vec<_> = running.filter(|it| !candidates.contains(it)).collect();
            let first: Vec<_> = candidates.iter().cycle().zip(others).collect();
            self.deliver_only(|it| first.contains(&(&it.from, &it.to)));
            self.deliver(|it| is_part_of_election(it, candidates, voters));
            // A sole voter wins without a message.
            if !is_behind
                || candidates.iter().any(|id| self.core(*id).is_ok_and(|it| it.is_leader()))
            {
                break;
            }
        }
        for id in candidates {
            if !self.core(*id)?.is_leader() {
                self.lines.push(format!("node {id} is not elected"));
            }
        }
        Ok(())
    }

    /// The candidates time out at the same moment, and hold their pre-votes among `voters`. Their
    /// requests for votes stay in the network.
    ///
    /// # Errors
    /// If one of them is stopped, or is a leader.
    pub fn time_out(&mut self, candidates: &[NodeId], voters: &[NodeId]) -> Result<(), String> {
        for id in candidates {
            if self.core(*id)?.is_leader() {
                return Err(format!("node {id} is a leader already"));
            }
        }
        self.now = self.now.after(2 * ELECTION_TIMEOUT);
        candidates.iter().for_each(|id| self.step(*id, Input::Tick));
        self.network.retain(|it| is_part_of_election(it, candidates, voters));
        self.deliver_only(|it| matches!(it.body, Body::PreVote { .. } | Body::PreVoteReply { .. }));
        Ok(())
    }

    fn terms(&self, ids: &[NodeId]) -> Result<Vec<Term>, String> {
        ids.iter().map(|id| self.core(*id).map(RaftCore::term)).collect()
    }

    /// Asks a node for a linearizable read, and delivers the messages that this causes. The result
    /// is in [`Self::reads`] once the node has confirmed or refused the read.
    ///
    /// # Errors
    /// If the node is stopped.
    pub fn read(&mut self, id: NodeId) -> Result<(), String> {
        self.core(id)?;
        self.last_read += 1;
        self.step(id, Input::Read(ReadContext(self.last_read)));
        self.deliver(|_| true);
        Ok(())
    }

    pub(super) fn put(&mut self, id: NodeId, command: &str) -> Result<(), String> {
        self.require_leader(id)?;
        self.step(id, Input::Propose(vec![command.to_owned().into()]));
        self.network.clear();
        Ok(())
    }

    pub(super) fn send(
        &mut self,
        id: NodeId,
        to: &[NodeId],
        until: LogIndex,
    ) -> Result<(), String> {
        self.require_leader(id)?;
        // The responses to the first heartbeat start the appends. The second has the commit index.
        for _ in 0..2 {
            self.tick(id, 2 * HEARTBEAT_INTERVAL);
            self.deliver(|message| {
                match &mut message.body {
                    Body::Append { entries, .. } => entries.retain(|entry| entry.index <= until),
                    Body::Snapshot { index, .. } if *index > until => return false,
                    _ => {}
                }
                message.to == id || to.contains(&message.to)
            });
        }
        Ok(())
    }

    pub(super) fn compact(&mut self, id: NodeId) -> Result<(), String> {
        self.core(id)?;
        let it = self.replica(id);
        it.disk.snapshot = it.snapshot();
        let (first, prev_term) = (it.applied.next(), it.disk.snapshot.term);
        it.disk.entries.retain(|entry| entry.index >= first);
        self.step(id, Input::Compacted { first, prev_term });
        Ok(())
    }

    /// The core of a node of the group.
    ///
    /// # Errors
    /// If the node is stopped.
    pub fn core(&self, id: NodeId) -> Result<&RaftCore, String> {
        self.replicas[&id].core.as_ref().ok_or_else(|| format!("node {id} is stopped"))
    }

    /// The entries on a node's disk.
    #[must_use]
    pub fn log(&self, id: NodeId) -> &[Entry] {
        &self.replicas[&id].disk.entries
    }

    /// The keys and values that a node has applied.
    #[must_use]
    pub fn state(&self, id: NodeId) -> &State {
        &self.replicas[&id].state
    }

    fn require_leader(&self, id: NodeId) -> Result<(), String> {
        if self.core(id)?.is_leader() { Ok(()) } else { Err(format!("node {id} is not a leader")) }
    }

    fn replica(&mut self, id: NodeId) -> &mut Replica {
        self.replicas.get_mut(&id).expect("the steps name only nodes of the group")
    }

    /// Lets time pass, and fires the timers of one node.
    fn tick(&mut self, id: NodeId, time: Duration) {
        self.now = self.now.after(time);
        self.step(id, Input::Tick);
    }

    /// Delivers the messages that pass the filter, and their responses. The others are lost.
    fn deliver(&mut self, passes: impl Fn(&mut Message) -> bool) {
        while let Some(mut message) = self.network.pop_front() {
            if passes(&mut message) {
                self.arrive(message);
            }
        }
    }

    /// Delivers the messages and responses that are wanted. The others stay in the network.
    pub fn deliver_only(&mut self, is_wanted: impl Fn(&Message) -> bool) {
        while let Some(at) = self.network.iter().position(&is_wanted) {
            let message = self.network.remove(at).expect("it was found there");
            self.arrive(message);
        }
    }

    fn arrive(&mut self, message: Message) {
        let is_lost = self.core(message.to).is_err() || (self.loses)(&message);
        self.sent.push(Sent { message: message.clone(), is_lost });
        if is_lost {
            return;
        }
        let Message { from, to, term, body } = &message;
        if self.prints_messages && Kind::of(body) != Kind::Heartbeat {
            self.lines.push(format!("{from} -> {to}  term {term}  {}", describe(body)));
        }
        self.step(message.to, Input::Message(message));
    }

    /// Gives a core an input, and carries out its output in the order of [`atoll_raft::output`].
    fn step(&mut self, id: NodeId, input: Input) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            let it = self.replicas.get_mut(&id).expect("a node of the group");
            let mut out = Output::default();
            it.core.as_mut().expect("it runs").step(self.now, input, &it.disk, &mut out);
            self.network.extend(out.messages);
            if let Some(write) = out.write {
                it.disk.hard_state = write.hard_state.unwrap_or(it.disk.hard_state);
                if let Some(first) = write.entries.first() {
                    it.disk.entries.retain(|entry| entry.index < first.index);
                }
                it.disk.entries.extend(write.entries);
                self.network.extend(write.after);
                let (write, term, index) = (write.id, write.term, write.index);
                inputs.push_back(Input::Written { write, term, index });
            }
            if let Some(commit) = out.commit {
                it.apply_to(commit);
                inputs.push_back(Input::Applied(commit));
            }
            // Every committed entry is applied at once, so a confirmed read need not wait.
            self.reads.extend(out.reads.iter().map(|_| Some(it.state.clone())));
            self.reads.extend(out.reads_failed.iter().map(|_| None));
            let core = it.core.as_ref().expect("it runs");
            for to in out.snapshots_wanted {
                let index = it.disk.snapshot.index;
                self.offered.insert(index, it.disk.snapshot.clone());
                self.network.extend(core.snapshot_message(to, index));
                inputs.push_back(Input::SnapshotSent { to, index, ok: true });
            }
            // A core offers only a snapshot whose last entry is missing from its log.
            if let Some((_, index, term, membership)) = out.snapshot_offered {
                it.disk.snapshot = self.offered[&index].clone();
                it.disk.entries.clear();
                it.load_snapshot();
                inputs.push_back(Input::SnapshotInstalled { index, term, membership });
            }
        }
        if self.violation.is_none() {
            let cores: Vec<_> = self.replicas.values().flat_map(|it| &it.core).collect();
            self.violation = check_group(&cores).err();
        }
    }
}

/// Whether a message of an election is between a candidate and a voter. Candidates don't hear each
/// other, because one of them would then give up before it requests votes.
fn is_part_of_election(message: &Message, candidates: &[NodeId], voters: &[NodeId]) -> bool {
    let is_voter = |id| voters.contains(id) && !candidates.contains(id);
    Kind::of(&message.body) == Kind::Election && (is_voter(&message.from) || is_voter(&message.to))
}
