//! The records of a session's requests in flight.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use atoll_cluster::ShardRequest;
use atoll_runtime::diagnostics::{KeyCall, KeyCallCounter, Record, Requester};
use atoll_runtime::driver::Batch;
use atoll_runtime::mutex::lock;
use foldhash::HashMap;

/// A larger table is freed after its burst of calls.
const CAPACITY_KEPT: usize = 512;

enum Open {
    Key(KeyCall),
    Other(Box<Record>),
}

/// Requests by the id of their call. They are bounded like the calls.
#[derive(Default)]
pub(super) struct Records(Mutex<(HashMap<u64, Open>, KeyCallCounter)>);

impl Records {
    pub(super) fn begin(&self, requester: &Arc<Requester>, request: &ShardRequest, now: Instant) {
        let ShardRequest { id, shard, body, .. } = request;
        if let Some(call) = KeyCall::of(requester, *shard, body, now) {
            lock(&self.0).0.insert(*id, Open::Key(call));
        } else if let Some(record) = Record::of_session(requester, *shard, body, now) {
            lock(&self.0).0.insert(*id, Open::Other(Box::new(record)));
        }
    }

    /// Ends the records of the requests that a batch answers.
    pub(super) fn finish(&self, batch: &Batch, now: Instant) {
        let (open, counter) = &mut *lock(&self.0);
        if open.is_empty() {
            return;
        }
        for answer in &batch.answers {
            let record = match open.remove(&answer.id) {
                Some(Open::Key(call)) => counter.add(call, &answer.body, now),
                Some(Open::Other(record)) => Some(record),
                None => None,
            };
            if let Some(mut record) = record {
                record.on_response(&answer.body, batch.stages_of(answer.id));
                record.finish_direct(batch.left_at, now);
            }
        }
        counter.flush(now);
        if open.is_empty() && open.capacity() > CAPACITY_KEPT {
            *open = HashMap::default();
        }
    }
}
