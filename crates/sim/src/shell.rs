//! State shared by all simulated drivers: settings, the initial catalog and the injected bug.
//!
//! These bugs are injected in the inputs and outputs of lanes.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_api::pull_op::PullOp;
use atoll_api::{Command, Op, StreamOp, Unsettled};
use atoll_base::{
    Code, Epoch, Failure, Incarnation, KeyspaceId, LaneId, LogIndex, NodeId, Rng, ShardId,
};
use atoll_cluster::{
    Catalog, Consistency, Descriptor, Protocol, ReplicaMember, RequestBody, ResponseBody,
    ShardOptions, ShardRequest,
};
use atoll_node::Output;
use atoll_raft::{Body, Role};
use atoll_replica::{PeerBody, PeerMessage};
use atoll_storage::{LogHardState, LogRecord};
use bytes::Bytes;

use crate::mix::Mix;
use crate::shape::{LaneSettings, Shape};
use crate::shell_bug::ShellBug;
use crate::value::shard_start;

/// Settings and the injected bug.
pub(crate) struct Shell {
    pub(crate) shape: Shape,
    pub(crate) mix: Mix,
    pub(crate) settings: LaneSettings,
    pub(crate) founding: Vec<Descriptor>,
    /// The newest descriptor of each shard that any node has received.
    described: BTreeMap<ShardId, Descriptor>,
    shell_bug: Option<ShellBug>,
    /// An injected bug: nodes keep the partners that they have.
    pub(crate) ignores_partners: bool,
    /// Nodes get the changes of the catalog at once, as servers do through their watch. Otherwise
    /// they only poll, which delays a change as a broken watch would.
    pub(crate) has_catalog_watches: bool,
    rng: Rng,
    healed: bool,
    /// The lane that takes no more turns.
    stuck: Option<(NodeId, LaneId)>,
    turns: u64,
    /// Transactions that leaders reported as abandoned, with their users.
    pub(crate) unsettled: Vec<(Unsettled, Option<Arc<str>>)>,
}

impl Shell {
    pub(crate) fn new(
        shape: Shape,
        mix: Mix,
        settings: LaneSettings,
        shell_bug: Option<ShellBug>,
        rng: Rng,
    ) -> Self {
        let founding = founding(&shape);
        Self {
            shape,
            mix,
            settings,
            described: founding.iter().map(|d| (d.shard, d.clone())).collect(),
            founding,
            shell_bug,
            ignores_partners: false,
            has_catalog_watches: false,
            rng,
            healed: false,
            stuck: None,
            turns: 0,
            unsettled: Vec::new(),
        }
    }

    /// Records descriptors that a node received.
    pub(crate) fn on_descriptors(&mut self, descriptors: &[Descriptor]) {
        for descriptor in descriptors {
            let known = self.described.get(&descriptor.shard);
            if known.is_none_or(|known| known.epoch < descriptor.epoch) {
                self.described.insert(descriptor.shard, descriptor.clone());
            }
        }
    }

    /// The newest descriptor of a shard.
    pub(crate) fn descriptor(&self, shard: ShardId) -> Option<&Descriptor> {
        self.described.get(&shard)
    }

    /// The keyspace of a shard of the workload.
    pub(crate) fn keyspace(&self, shard: ShardId) -> KeyspaceId {
        self.described.get(&shard).map_or(KeyspaceId::SYSTEM, |d| d.keyspace)
    }

    /// The shard of the workload that holds a key.
    pub(crate) fn shard_of(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<&Descriptor> {
        let shards = self.founding.iter().filter_map(|d| self.described.get(&d.shard));
        let mut homes = shards.filter(|d| d.keyspace == keyspace && d.contains(key));
        homes.next()
    }

    /// The initial descriptors of a node's replicas.
    pub(crate) fn initial_descriptors(&self, node: NodeId) -> Vec<Descriptor> {
        let mine = |d: &&Descriptor| d.members.iter().any(|member| member.node == node);
        self.founding.iter().filter(mine).cloned().collect()
    }

    /// The shards that hold the workload.
    pub(crate) fn user_shards(&self) -> Vec<ShardId> {
        self.founding.iter().map(|d| d.shard).filter(|shard| *shard != ShardId::SYSTEM).collect()
    }

    /// Where a shard's replicas are.
    pub(crate) fn members(&self, shard: ShardId) -> Vec<NodeId> {
        let found = self.described.get(&shard);
        found.map(|d| d.members.iter().map(|m| m.node).collect()).unwrap_or_default()
    }

    pub(crate) fn heal(&mut self) {
        self.healed = true;
    }

    pub(crate) fn injects(&self, shell_bug: ShellBug) -> bool {
        self.shell_bug == Some(shell_bug)
    }

    /// Whether a lane never takes a turn again.
    pub(crate) fn is_stuck(&mut self, node: NodeId, lane: LaneId) -> bool {
        if !self.injects(ShellBug::LaneStuck) {
            return false;
        }
        self.turns += 1;
        if self.turns == 3_000 {
            self.stuck = Some((node, lane));
        }
        self.stuck == Some((node, lane))
    }

    /// Injects the bug into a lane's output.
    pub(crate) fn corrupt_output(&mut self, output: &mut Output) {
        match self.shell_bug {
            Some(ShellBug::PromiseEarly) => {
                let Some(write) = &mut output.write else { return };
                for (to, messages) in std::mem::take(&mut write.after) {
                    output.messages.entry(to).or_default().extend(messages);
                }
            }
            Some(ShellBug::VotesForgotten) => {
                let Some(write) = &mut output.write else { return };
                for record in &mut write.batch.records {
                    if let LogRecord::HardState { state, .. } = record {
                        let LogHardState { log_generation, log_loss, .. } = *state;
                        *state =
                            LogHardState { log_generation, log_loss, ..LogHardState::default() };
                    }
                }
            }
            Some(ShellBug::EntryDropped) if self.rng.chance(1, 50) => {
                let Some(write) = &mut output.write else { return };
                write.batch.records.retain(|r| !matches!(r, LogRecord::Entry { .. }));
            }
            Some(ShellBug::CommitAhead) => {
                for message in output.messages.values_mut().flatten() {
                    let PeerBody::Raft(message) = &mut message.body else { continue };
                    if let Body::Append { commit, prev_index, entries, .. } = &mut message.body {
                        *commit = LogIndex(prev_index.0 + entries.len() as u64);
                    }
                }
            }
            Some(ShellBug::WatchSkips | ShellBug::WatchRepeats) => self.corrupt_watches(output),
            Some(ShellBug::RefusalLies) => {
                for answer in &mut output.answers {
                    let was_done = matches!(answer.body, Ok(ResponseBody::Command(_)));
                    if was_done && self.rng.chance(1, 30) {
                        let text = "the guard does not hold";
                        answer.body = Err(Failure::new(Code::PreconditionFailed, text));
                    }
                }
            }
            _ => {}
        }
    }

    fn corrupt_watches(&mut self, output: &mut Output) {
        let mut again = Vec::new();
        for answer in &mut output.answers {
            if !self.rng.chance(1, 20) {
                continue;
            }
            let Ok(ResponseBody::Watch(batch)) = &mut answer.body else { continue };
            if self.injects(ShellBug::WatchRepeats) && !batch.events.is_empty() {
                again.push(answer.clone());
            } else {
                batch.events.pop();
            }
        }
        output.answers.extend(again);
    }

    /// Injects the bug into a client request.
    pub(crate) fn corrupt_request(&mut self, request: &mut ShardRequest) {
        match (&mut request.body, self.shell_bug) {
            (RequestBody::Command(command), Some(ShellBug::IdsStripped))
                if !matches!(command.op, Op::Intent(_)) =>
            {
                command.id = None;
            }
            (RequestBody::Get { consistency, .. }, Some(ShellBug::StaleReads)) => {
                *consistency = Consistency::Stale { max: None };
            }
            (RequestBody::Range { query, .. }, Some(ShellBug::TornScans)) => query.at = None,
            (
                RequestBody::Command(Command { op: Op::Stream(StreamOp::Pull { op, .. }), .. }),
                bug,
            ) => match (op, bug) {
                (PullOp::Take { offsets, .. }, Some(ShellBug::TakeSkips)) => offsets.truncate(3),
                (PullOp::PutConsumer { options, .. }, Some(ShellBug::WaitsDropped)) => {
                    options.wait_ms.fill(0);
                }
                _ => {}
            },
            _ => {}
        }
    }

    /// Tampers with what a node receives from a peer.
    pub(crate) fn tamper(&mut self, messages: &mut Vec<PeerMessage>) {
        match self.shell_bug {
            Some(ShellBug::PayloadFlips) if self.rng.chance(1, 50) => {
                for message in messages {
                    let PeerBody::Raft(message) = &mut message.body else { continue };
                    let Body::Append { entries, .. } = &mut message.body else { continue };
                    if let Some(entry) = entries.last_mut().filter(|e| e.payload.len() > 12) {
                        let mut payload = entry.payload.to_vec();
                        *payload.last_mut().expect("it is not empty") ^= 1;
                        entry.payload = Bytes::from(payload);
                    }
                }
            }
            Some(ShellBug::NoElections) if self.healed => messages.retain(|message| {
                let PeerBody::Raft(message) = &message.body else { return true };
                !matches!(message.body, Body::PreVote { .. } | Body::Vote { .. })
            }),
            _ => {}
        }
    }
}

/// The catalog that every node starts with: shard 1 and the workload's shards.
fn founding(shape: &Shape) -> Vec<Descriptor> {
    (0..=shape.shards as u64)
        .map(|n| {
            let shard = ShardId(n + 1);
            let keyspace = match n {
                0 => KeyspaceId::SYSTEM,
                // Shards share keyspaces in pairs.
                n => KeyspaceId(1 + n.div_ceil(2) as u32),
            };
            let (start, end) = match n {
                0 => (Bytes::new(), None),
                _ => (shard_start(shard), Some(shard_start(ShardId(shard.0 + 1)))),
            };
            let primary_backup = shape.primary_backup.filter(|_| n > 0);
            let members = (0..primary_backup.map_or(shape.replicas, |it| it.replicas))
                .map(|r| ReplicaMember {
                    node: NodeId(1 + ((n as usize + r) % shape.nodes) as u64),
                    incarnation: Incarnation(1),
                    role: Role::Voter,
                })
                .collect();
            Descriptor {
                shard,
                keyspace,
                start,
                end,
                epoch: Epoch(1),
                members,
                protocol: primary_backup.map_or(Protocol::Raft, |_| Protocol::PrimaryBackup),
                options: ShardOptions {
                    lease_reads: primary_backup.is_some_and(|it| it.lease_reads),
                    ..ShardOptions::default()
                },
                ..Catalog::system_descriptor(&[])
            }
        })
        .collect()
}
