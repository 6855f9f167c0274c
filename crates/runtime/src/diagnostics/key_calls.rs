//! The gets and puts of a session. They are so cheap that a [`Record`] for each would add a tenth
//! to their cost, so only those get one that fail, are slow or are traced. The others are counted
//! together with the rest of their frame.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::{Command, Op};
use atoll_base::ShardId;
use atoll_client::observer::Response;
use atoll_cluster::RequestBody;
use bytes::Bytes;

use super::clients::Api;
use super::keys::{Keys, Summary};
use super::record::{Record, RequestKind};
use super::sampler::Sampler;
use super::state::Requester;

/// A get or put in flight.
pub struct KeyCall {
    requester: Arc<Requester>,
    began: Instant,
    shard: ShardId,
    key: Bytes,
    bytes: u64,
    is_put: bool,
}

fn name(is_put: bool) -> &'static str {
    if is_put { "Put" } else { "Get" }
}

impl KeyCall {
    /// Returns `None` for other requests.
    #[inline]
    pub fn of(
        requester: &Arc<Requester>,
        shard: ShardId,
        body: &RequestBody,
        began: Instant,
    ) -> Option<Self> {
        let (key, value_bytes, is_put) = match body {
            _ if shard == ShardId::SYSTEM => return None,
            // Gateways read the key of one zero byte to learn the shard's revision.
            RequestBody::Get { key, .. } if key[..] != [0] => (key, 0, false),
            RequestBody::Command(Command { op: Op::Put(put), .. }) => {
                (&put.key, put.value.len(), true)
            }
            _ => return None,
        };
        let bytes = (key.len() + value_bytes) as u64;
        Some(Self { requester: requester.clone(), began, shard, key: key.clone(), bytes, is_put })
    }

    fn into_record(self) -> Box<Record> {
        let keys = Some(Keys::key(self.shard, &self.key));
        let call = RequestKind { api: Api::Library, name: name(self.is_put), waits: false };
        let mut record = Box::new(Record::new(self.requester, call, self.began));
        record.work.summary = Summary { keys, is_write: self.is_put, bytes: self.bytes };
        record
    }
}

/// Calls of one kind that began and ended together.
struct Group {
    requester: Arc<Requester>,
    began: Instant,
    is_put: bool,
    took: Duration,
    calls: u64,
    bytes: u64,
}

/// Counts the calls of one session.
#[derive(Default)]
pub struct KeyCallCounter {
    sampler: Option<Sampler>,
    group: Option<Group>,
}

impl KeyCallCounter {
    /// Counts a call, or returns its record for the caller to finish. [`Self::flush`] must follow
    /// the last call that ended at `now`.
    #[inline]
    pub fn add(&mut self, call: KeyCall, response: &Response, now: Instant) -> Option<Box<Record>> {
        let Ok(body) = response else { return Some(call.into_record()) };
        let KeyCall { requester, began, is_put, .. } = &call;
        let (diagnostics, bytes) = (&requester.diagnostics, call.bytes + body.size());
        match &mut self.group {
            Some(group) if group.began == *began && group.is_put == *is_put => {
                group.calls += 1;
                group.bytes += bytes;
            }
            _ => {
                let took = now - *began;
                if took >= diagnostics.slow_request_time || diagnostics.traces.is_some() {
                    return Some(call.into_record());
                }
                self.flush(now);
                let (requester, began, is_put) = (requester.clone(), *began, *is_put);
                self.group = Some(Group { requester, began, is_put, took, calls: 1, bytes });
            }
        }
        let new_sampler = || requester.connection.new_sampler(now);
        if let Some(weight) = self.sampler.get_or_insert_with(new_sampler).next(now) {
            let keys = Keys::key(call.shard, &call.key);
            diagnostics.hot_keys.add(&keys, (*is_put, weight), requester.describe(), now);
        }
        None
    }

    /// Adds the counted calls to the latencies and to the rates of their connection.
    pub fn flush(&mut self, now: Instant) {
        if let Some(Group { requester, is_put, took, calls, bytes, .. }) = self.group.take() {
            let (latencies, connection) = (&requester.diagnostics.latencies, &requester.connection);
            latencies.observe(connection.number, (Api::Library, name(is_put)), took, calls);
            connection.count(Api::Library, (calls, bytes), now);
        }
    }
}
