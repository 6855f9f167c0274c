//! Drives the cores of the group: it stores their writes and delivers their messages.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use atoll_base::{LogIndex, NodeId, Time};
use atoll_raft::{Body, Config, Input, Membership, Message, Output, RaftCore, validate_group};

use super::replica::{Replica, Snapshot};
use crate::text::{Kind, describe};

/// So long that only `elect` lets it pass.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(3_600);
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct Group {
    pub(super) replicas: BTreeMap<NodeId, Replica>,
    /// What the steps have printed.
    pub(super) lines: Vec<String>,
    pub(super) prints_messages: bool,
    now: Time,
    network: VecDeque<Message>,
    /// The data of the snapshots that leaders have offered.
    offered: BTreeMap<LogIndex, Snapshot>,
}

impl Group {
    pub(super) fn new(nodes: u64) -> Self {
        let mut group = Self {
            replicas: (1..=nodes).map(|id| (NodeId(id), Replica::default())).collect(),
            lines: Vec::new(),
            prints_messages: false,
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

    pub(super) fn elect(&mut self, id: NodeId) -> Result<(), String> {
        if self.core(id)?.is_leader() {
            return Err(format!("node {id} is a leader already"));
        }
        // A node that is behind learns the current term from its first attempt.
        for _ in 0..2 {
            let term = self.core(id)?.term();
            self.tick(id, 2 * ELECTION_TIMEOUT);
            self.deliver(|message| Kind::of(&message.body) == Kind::Election);
            if self.core(id)?.is_leader() {
                return Ok(());
            }
            if self.core(id)?.term() == term {
                break;
            }
        }
        self.lines.push(format!("node {id} is not elected"));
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

    fn core(&self, id: NodeId) -> Result<&RaftCore, String> {
        self.replicas[&id].core.as_ref().ok_or_else(|| format!("node {id} is stopped"))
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
            if !passes(&mut message) || self.core(message.to).is_err() {
                continue;
            }
            let Message { from, to, term, body } = &message;
            if self.prints_messages && Kind::of(body) != Kind::Heartbeat {
                self.lines.push(format!("{from} -> {to}  term {term}  {}", describe(body)));
            }
            self.step(message.to, Input::Message(message));
        }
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
        validate_group(&self.replicas.values().flat_map(|it| &it.core).collect::<Vec<_>>());
    }
}
