//! An unreplicated state machine, and its content without revisions for comparisons.

use atoll_base::{Entry, EntryKind, KeyspaceId, Revision, ShardId, Term, Timestamp};
use atoll_state_machine::{
    BatchWriter, Command, KeyRange, KeyValue, MachineLimits, Message, Op, RangePage, RangeQuery,
    Reply, StateMachine, StreamOp, StreamOptions, TxnResult,
};
use atoll_storage::{Engine, MemEngine};

use super::workload::{KEYS, KEYS_PER_SHARD, key};

pub(super) struct Shard {
    pub(super) range: KeyRange,
    pub(super) engine: MemEngine,
    pub(super) state: StateMachine,
}

impl Shard {
    /// Creates a shard and the streams whose names lie in `range`.
    pub(super) fn new(id: ShardId, range: KeyRange) -> Self {
        let engine = MemEngine::new();
        let mut shard = Self { state: open(id, &range, &engine), range, engine };
        for stream in (0..KEYS).step_by(KEYS_PER_SHARD as usize).map(key) {
            let create = StreamOp::Create { stream, options: StreamOptions::default() };
            shard.apply(&Command::anonymous(Op::Stream(create)));
        }
        shard
    }

    pub(super) fn restart(&mut self) {
        self.state.check(&self.engine).expect("memory and engine agree");
        self.state = open(self.state.shard(), &self.range, &self.engine);
    }

    pub(super) fn apply(&mut self, command: &Command) -> Reply {
        let mut payload = BatchWriter::new(Timestamp(1));
        payload.push(command);
        let (index, payload) = (self.state.applied().next(), payload.finish());
        let entry = Entry { term: Term(1), index, kind: EntryKind::Commands, payload };
        let (mut batch, mut replies) = (self.state.begin(&self.engine), Vec::new());
        batch.apply(&entry, &mut replies).expect("an entry is applied");
        let applied = batch.finish().expect("a batch is finished");
        self.engine.write(applied.writes).expect("the engine has no faults");
        replies.remove(0)
    }

    pub(super) fn read(&self, query: &RangeQuery) -> RangePage {
        self.state.range(&*self.engine.view(), query).expect("the shard holds the range")
    }

    /// The keys of `range` and the messages of its stream.
    pub(super) fn content(&self, range: &KeyRange) -> (Vec<KeyValue>, Vec<Message>) {
        let mut kvs = self.read(&RangeQuery::new(range.start.clone(), range.key_end())).kvs;
        kvs.iter_mut().for_each(clear);
        let page = self.state.messages(&self.engine, (&range.start, None), 1, (u64::MAX, u64::MAX));
        (kvs, page.expect("the range has a stream").messages)
    }
}

fn open(id: ShardId, range: &KeyRange, engine: &MemEngine) -> StateMachine {
    StateMachine::open(id, KeyspaceId::DEFAULT, range.clone(), MachineLimits::default(), engine)
        .expect("the engine has no faults")
}

/// Each shard counts its own revisions.
pub(super) fn clear_revisions(results: &mut [TxnResult]) {
    for result in results {
        match result {
            TxnResult::Put { previous } => previous.iter_mut().for_each(clear),
            TxnResult::Delete { previous, .. } => previous.iter_mut().for_each(clear),
            TxnResult::Range(page) => {
                page.revision = Revision::ZERO;
                page.kvs.iter_mut().for_each(clear);
            }
            TxnResult::Txn { results, .. } => clear_revisions(results),
            TxnResult::Stream(_) => {}
        }
    }
}

fn clear(kv: &mut KeyValue) {
    (kv.create_revision, kv.mod_revision) = (Revision::ZERO, Revision::ZERO);
}
