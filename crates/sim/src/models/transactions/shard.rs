//! The shards of this model, and their content without revisions for comparisons.

use atoll_api::{
    Command, KeyRange, KeyValue, Message, Op, RangePage, RangeQuery, Reply, StreamOp,
    StreamOptions, TxnResult,
};
use atoll_base::{Revision, ShardId, Timestamp};
use atoll_state_machine::stream::PageSize;
use atoll_storage::{Engine, MemEngine};

use super::workload::{KEYS, KEYS_PER_SHARD, key};
use crate::models::shard::Shard;

impl Shard {
    /// Creates a shard and the streams whose names lie in `range`.
    pub(super) fn new(id: ShardId, range: KeyRange) -> Self {
        let mut shard = Self::open(id, range, MemEngine::new());
        for stream in (0..KEYS).step_by(KEYS_PER_SHARD as usize).map(key) {
            let create = StreamOp::Create { stream, options: StreamOptions::default() };
            shard.apply(&Command::anonymous(Op::Stream(create)));
        }
        shard
    }

    pub(super) fn restart(&mut self) {
        self.state.check(&self.engine).expect("memory and engine agree");
        *self = Self::open(self.state.shard(), self.state.key_range().clone(), self.engine.clone());
    }

    pub(super) fn apply(&mut self, command: &Command) -> Reply {
        self.apply_at(command, Timestamp(1)).0
    }

    pub(super) fn read(&self, query: &RangeQuery) -> RangePage {
        self.state.range(&*self.engine.view(), query).expect("the shard holds the range")
    }

    /// The keys of `range` and the messages of its stream.
    pub(super) fn content(&self, range: &KeyRange) -> (Vec<KeyValue>, Vec<Message>) {
        let mut kvs = self.read(&RangeQuery::new(range.start.clone(), range.key_end())).kvs;
        kvs.iter_mut().for_each(clear);
        let page = self.state.messages(&self.engine, &range.start, None, 1, PageSize::UNLIMITED);
        (kvs, page.expect("the range has a stream").messages)
    }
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
