//! A stage with one Raft group, whose script controls every message.

use std::collections::BTreeMap;

use atoll_base::{LogIndex, NodeId, Revision, ShardId, Time};
use atoll_raft::{Body, Config, CoreRole};
use atoll_raft_steps::{Group, Sent, run_step};

use super::peer_words;
use super::step::{LogEntry, Message, Run, Stage, State, Step, WAITING};
use crate::check::{Violation, linear};
use crate::history::{Call, History, KeyNumber, OperationNumber, Return};

/// The name of the checker of Raft's invariants.
pub(super) const INVARIANTS: &str = "Raft's invariants";
/// The only key, as the history names it.
const KEY: (ShardId, KeyNumber) = (ShardId(1), KeyNumber(0));

pub(super) struct RaftStage {
    pub(super) group: Group,
    pub(super) shows_votes: bool,
    /// Whether heartbeats and pre-votes are shown.
    pub(super) shows_all: bool,
    nodes: Vec<NodeId>,
    clients: &'static [&'static str],
    cut_off: Option<NodeId>,
    /// How far each node has known its log to be committed. A restart does not undo a commit.
    commits: BTreeMap<NodeId, LogIndex>,
    /// The read that has not ended: its client, its node and its place in the history.
    open_read: Option<(&'static str, NodeId, OperationNumber)>,
    history: History,
    messages: Vec<Message>,
    steps: Vec<Step>,
}

impl RaftStage {
    pub(super) fn new(
        nodes: u64,
        clients: &'static [&'static str],
        configure: fn(&mut Config),
    ) -> Self {
        Self {
            group: Group::with_config(nodes, configure),
            shows_votes: false,
            shows_all: false,
            nodes: (1..=nodes).map(NodeId).collect(),
            clients,
            cut_off: None,
            commits: BTreeMap::new(),
            open_read: None,
            history: History::default(),
            messages: Vec::new(),
            steps: Vec::new(),
        }
    }

    /// Runs steps in the language of `atoll sim --raft`.
    pub(super) fn run(&mut self, steps: &str) {
        for step in steps.split(';') {
            let words: Vec<_> = step.split_whitespace().collect();
            run_step(&mut self.group, &words).expect("the step is possible");
            self.note_commits();
        }
        self.collect_messages();
    }

    /// Loses all messages from and to this node, and no others.
    pub(super) fn cut_off(&mut self, node: Option<u64>) {
        let node = node.map(NodeId);
        self.cut_off = node;
        self.group.loses = Box::new(move |it| node == Some(it.from) || node == Some(it.to));
    }

    /// A client writes the key `x`. The leader responds if it can commit the write.
    pub(super) fn write(&mut self, client: &'static str, leader: u64, value: u64) {
        let (id, node) = (NodeId(leader), name(NodeId(leader)));
        let call = self.history.call(Time::ZERO, 0, KEY, Call::Put(value));
        self.messages.push(Message::new(client, &node, format!("writes x = {value}")));
        self.run(&format!("put {id} x={value}; send {id}"));
        if self.group.core(id).is_ok_and(|core| core.commit() == core.last_index()) {
            self.history.done(call, Return::Put, Revision::ZERO);
            self.messages.push(Message::new(&node, client, "confirms the write".to_owned()));
        }
    }

    /// A client begins to read the key `x`.
    pub(super) fn read(&mut self, client: &'static str, node: u64) {
        let id = NodeId(node);
        self.open_read = Some((client, id, self.history.call(Time::ZERO, 0, KEY, Call::Get)));
        self.messages.push(Message::new(client, &name(id), "reads x".to_owned()));
        self.group.read(id).expect("the node runs");
        self.collect_messages();
    }

    /// Ends the run, and checks the history of its clients.
    pub(super) fn finish(self) -> Run {
        let mut violations = linear::check(self.history.operations(), u64::MAX).violations;
        violations.extend(self.group.violation.map(|what| Violation::new(INVARIANTS, what)));
        Run { steps: self.steps, violations }
    }

    fn note_commits(&mut self) {
        for core in self.nodes.iter().filter_map(|id| self.group.core(*id).ok()) {
            let commit = self.commits.entry(core.id()).or_default();
            *commit = core.commit().max(*commit);
        }
    }

    fn collect_messages(&mut self) {
        let sent = std::mem::take(&mut self.group.sent);
        for Sent { message, is_lost } in sent.iter().filter(|it| !is_rejected(it, &sent)) {
            let preliminary = peer_words::preliminary(message).filter(|_| self.shows_all);
            if let Some(text) = peer_words::raft(message).or(preliminary) {
                let (from, to) = (name(message.from), name(message.to));
                self.messages.push(Message { from, to, text, is_lost: *is_lost });
            }
        }
        let Some(result) = self.group.reads.pop() else { return };
        let (client, node, call) = self.open_read.take().expect("a client has begun the read");
        let text = if let Some(state) = result {
            let value = state["x"].parse().expect("clients write numbers");
            self.history.done(call, Return::Got(Some(value)), Revision::ZERO);
            format!("returns x = {value}")
        } else {
            self.history.refused(call);
            "refuses the read".to_owned()
        };
        self.messages.push(Message::new(&name(node), client, text));
    }

    fn node_state(&self, id: NodeId) -> State {
        let (mut role, mut facts) = ("stopped", Vec::new());
        if let Ok(core) = self.group.core(id) {
            role = match core.role() {
                CoreRole::Leader => "leader",
                CoreRole::Follower => "follower",
                CoreRole::PreCandidate | CoreRole::Candidate => "candidate",
            };
            if self.cut_off == Some(id) {
                facts.push(format!("acts as {role}"));
                role = "cut off";
            }
            facts.push(format!("term {}", core.term()));
            let vote = core.vote().filter(|_| self.shows_votes);
            facts.extend(vote.map(|vote| format!("voted for node {vote}")));
            facts.extend(self.group.state(id).iter().map(|(key, it)| format!("{key} = {it}")));
        }
        let log = self.group.log(id).iter().map(|entry| {
            let text = String::from_utf8_lossy(&entry.payload).into_owned();
            LogEntry { term: entry.term, text, is_committed: entry.index <= self.commits[&id] }
        });
        State { log: log.collect(), ..State::new(&name(id), role, &facts) }
    }

    /// Replaces the group by a new one, to show another course of events.
    pub(super) fn rewind(&mut self, configure: fn(&mut Config)) {
        assert_eq!(self.group.violation, None, "a rewind would hide the violation");
        let steps = std::mem::take(&mut self.steps);
        *self = Self { steps, ..Self::new(self.nodes.len() as u64, self.clients, configure) };
    }
}

impl Stage for RaftStage {
    fn take_messages(&mut self) -> Vec<Message> {
        self.collect_messages();
        std::mem::take(&mut self.messages)
    }

    fn states(&mut self) -> Vec<State> {
        self.note_commits();
        let mut states = Vec::new();
        for client in self.clients {
            let read = self.open_read.filter(|(reader, ..)| reader == client);
            states.push(State::new(client, "client", read.map(|_| WAITING.to_owned()).as_slice()));
        }
        states.extend(self.nodes.iter().map(|id| self.node_state(*id)));
        states
    }

    fn steps(&mut self) -> &mut Vec<Step> {
        &mut self.steps
    }
}

/// Whether this is an append that only found out where two logs differ.
fn is_rejected(Sent { message, .. }: &Sent, all: &[Sent]) -> bool {
    let Body::Append { prev_index: sent, .. } = message.body else { return false };
    let mut responses = all.iter().map(|it| &it.message).filter(|it| it.from == message.to);
    responses
        .any(|it| matches!(it.body, Body::AppendReject { prev_index, .. } if prev_index == sent))
}

fn name(node: NodeId) -> String {
    format!("node {node}")
}
