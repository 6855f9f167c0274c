//! The records of a session's requests in flight.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use atoll_cluster::ShardRequest;
use foldhash::HashMap;

use crate::diagnostics::{Record, Requester};
use crate::driver::Batch;
use crate::mutex::lock;

/// A larger table is freed after its burst of calls.
const CAPACITY_KEPT: usize = 512;

/// Records by the id of their call. They are bounded like the calls.
#[derive(Default)]
pub(super) struct Records(Mutex<HashMap<u64, Record>>);

impl Records {
    pub(super) fn begin(&self, requester: &Arc<Requester>, request: &ShardRequest, now: Instant) {
        if let Some(record) = Record::of_session(requester, request.shard, &request.body, now) {
            lock(&self.0).insert(request.id, record);
        }
    }

    /// Ends the records of the requests that a batch answers.
    pub(super) fn finish(&self, batch: &Batch, now: Instant) {
        let mut records = lock(&self.0);
        if records.is_empty() {
            return;
        }
        for answer in &batch.answers {
            if let Some(mut record) = records.remove(&answer.id) {
                record.on_response(&answer.body, batch.stages_of(answer.id));
                record.finish_direct((batch.left_at, now));
            }
        }
        if records.is_empty() && records.capacity() > CAPACITY_KEPT {
            *records = HashMap::default();
        }
    }
}
