//! An unreplicated state machine on an engine without faults.

use atoll_api::{BatchWriter, Command, Event, KeyRange, Reply};
use atoll_base::{Entry, EntryKind, KeyspaceId, ShardId, Term, Timestamp};
use atoll_state_machine::{MachineLimits, StateMachine};
use atoll_storage::{Engine, MemEngine};

pub(super) struct Shard {
    pub(super) engine: MemEngine,
    pub(super) state: StateMachine,
}

impl Shard {
    pub(super) fn open(id: ShardId, range: KeyRange, engine: MemEngine) -> Self {
        let limits = MachineLimits::default();
        let state = StateMachine::open(id, KeyspaceId::DEFAULT, range, limits, &engine);
        Self { state: state.expect("the engine has no faults"), engine }
    }

    /// Applies a command as one entry with this timestamp.
    pub(super) fn apply_at(&mut self, command: &Command, time: Timestamp) -> (Reply, Vec<Event>) {
        let mut payload = BatchWriter::new(time);
        payload.push(command);
        let (index, payload) = (self.state.applied().next(), payload.finish());
        let entry = Entry { term: Term(1), index, kind: EntryKind::Commands, payload };
        let (mut batch, mut replies) = (self.state.begin(&self.engine), Vec::new());
        batch.apply(&entry, &mut replies).expect("an entry is applied");
        let applied = batch.finish().expect("a batch is finished");
        self.engine.write(applied.writes).expect("the engine has no faults");
        (replies.remove(0).without_place(), applied.events)
    }
}
