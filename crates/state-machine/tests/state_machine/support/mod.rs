//! Shared test support: a replica to drive, random operations, and the model.
#![allow(dead_code, reason = "each test file uses a part of it")]

pub(crate) mod lock_model;
pub(crate) mod model;
pub(crate) mod random;
mod shards;

use atoll_api::{BatchWriter, Command, CommandId, Event, JoinOp, KeyRange, Op, Reply, Worker};
use atoll_base::{
    ClientId, ClusterFormat, Entry, EntryKind, KeyspaceId, LogIndex, Sequence, ShardId, Term,
    Timestamp,
};
use atoll_state_machine::{Applied, Effect, MachineLimits, StateMachine};
use atoll_storage::{Engine, MemEngine};
use bytes::Bytes;

pub(crate) const SHARD: ShardId = ShardId(7);

/// A state machine on its engine, and the number of the next entry.
pub(crate) struct Replica {
    pub(crate) engine: MemEngine,
    pub(crate) state_machine: StateMachine,
    limits: MachineLimits,
    /// The effects for the leader.
    pub(crate) effects: Vec<Effect>,
}

pub(crate) fn open(engine: &MemEngine, limits: &MachineLimits) -> StateMachine {
    StateMachine::open(SHARD, KeyspaceId::DEFAULT, KeyRange::ALL, limits.clone(), engine).unwrap()
}

impl Replica {
    pub(crate) fn new(limits: MachineLimits) -> Self {
        let engine = MemEngine::new();
        let state_machine = open(&engine, &limits);
        Self { engine, state_machine, limits, effects: Vec::new() }
    }

    /// With an odd `seed`, the shard follows the rules of format 3.
    pub(crate) fn upgraded_if_odd(mut self, seed: u64) -> Self {
        if seed % 2 == 1 {
            self.run(0, Command::anonymous(Op::UpgradeRules));
        }
        self
    }

    /// Whether the shard has the rules of format 3 or later ones.
    pub(crate) fn has_upgraded_rules(&self) -> bool {
        self.state_machine.rules_to_propose(ClusterFormat::V3).is_none()
    }

    /// Builds the entry that follows the last applied one.
    pub(crate) fn entry(&self, stamp: u64, commands: &[Command]) -> Entry {
        entry(self.state_machine.applied().next(), stamp, commands)
    }

    /// Applies entries in one engine batch.
    pub(crate) fn apply(&mut self, entries: &[Entry]) -> (Vec<Reply>, Vec<Event>) {
        let (replies, events) = self.apply_with_places(entries);
        (replies.into_iter().map(Reply::without_place).collect(), events)
    }

    pub(crate) fn apply_with_places(&mut self, entries: &[Entry]) -> (Vec<Reply>, Vec<Event>) {
        let mut replies = Vec::new();
        let mut batch = self.state_machine.begin(&self.engine);
        for entry in entries {
            batch.apply(entry, &mut replies).unwrap();
        }
        let Applied { writes, events, effects, .. } = batch.finish().unwrap();
        self.engine.write(writes).unwrap();
        self.effects.extend(effects);
        (replies, events)
    }

    /// Applies one command as an entry of its own.
    pub(crate) fn run(&mut self, stamp: u64, command: Command) -> Reply {
        let entry = self.entry(stamp, &[command]);
        self.apply(&[entry]).0.pop().unwrap()
    }

    pub(crate) fn reopen(&mut self) {
        self.state_machine = open(&self.engine, &self.limits);
    }

    pub(crate) fn hash(&self) -> u64 {
        self.state_machine.check(&self.engine).unwrap();
        self.state_machine.state_hash(&self.engine).unwrap()
    }
}

pub(crate) fn entry(index: LogIndex, stamp: u64, commands: &[Command]) -> Entry {
    let mut payload = BatchWriter::new(Timestamp(stamp));
    for command in commands {
        payload.push(command);
    }
    Entry { term: Term(1), index, kind: EntryKind::Commands, payload: payload.finish() }
}

/// The join of a worker that sends no reports and sets no option.
pub(crate) fn plain_join(stream: Bytes, consumer: Bytes, worker: Worker, prefetch: u64) -> JoinOp {
    JoinOp {
        stream,
        consumer,
        worker,
        prefetch,
        from: None,
        by_key: false,
        tries: None,
        hold_ms: None,
        reports: false,
        may_lapse: false,
        is_runner: false,
    }
}

pub(crate) fn identified(client: u64, sequence: u64, first_unacknowledged: u64, op: Op) -> Command {
    let id = CommandId {
        client: ClientId(client),
        sequence: Sequence(sequence),
        first_unacknowledged: Sequence(first_unacknowledged),
        checksum: None,
    };
    Command { id: Some(id), op }
}
