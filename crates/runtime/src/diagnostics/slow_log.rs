//! The latest slow requests, and their lines in the log.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use atoll_wire::v1 as pb;

use crate::mutex::lock;

const KEPT_MAX: usize = 1000;
/// After an election thousands of requests are slow at once. The next line counts those left out.
const LINES_PER_SECOND_MAX: u32 = 100;

/// The slow requests of one node.
#[derive(Default)]
pub(super) struct SlowLog(Mutex<State>);

#[derive(Default)]
struct State {
    kept: VecDeque<pb::SlowRequest>,
    second_end: Option<Instant>,
    lines: u32,
    not_logged: u64,
}

impl SlowLog {
    pub(super) fn add(&self, request: pb::SlowRequest, now: Instant) {
        let mut state = lock(&self.0);
        state.kept.truncate(KEPT_MAX - 1);
        state.kept.push_front(request.clone());
        if state.second_end.is_none_or(|end| end <= now) {
            (state.second_end, state.lines) = (Some(now + Duration::from_secs(1)), 0);
        }
        if state.lines == LINES_PER_SECOND_MAX {
            state.not_logged += 1;
            return;
        }
        state.lines += 1;
        let not_logged = std::mem::take(&mut state.not_logged);
        drop(state);
        log(request, not_logged);
    }

    pub(super) fn report(&self) -> Vec<pb::SlowRequest> {
        lock(&self.0).kept.iter().cloned().collect()
    }
}

fn log(it: pb::SlowRequest, not_logged: u64) {
    let (from, ms) = (it.requester.unwrap_or_default(), |micros: u64| micros / 1000);
    tracing::warn!(
        target: "atoll_slow",
        api = it.api,
        call = it.call,
        keyspace = it.keys.as_ref().map(|keys| &*keys.keyspace),
        keys = it.keys.as_ref().map(super::keys::logged),
        user = from.user,
        address = from.address,
        name = from.name,
        failure = Some(it.failure).filter(|code| !code.is_empty()),
        request_bytes = it.request_bytes,
        response_bytes = it.response_bytes,
        total_ms = ms(it.total_us),
        gateway_ms = ms(it.gateway_us),
        queue_ms = ms(it.queue_us),
        consensus_ms = ms(it.consensus_us),
        disk_ms = ms(it.disk_us),
        apply_ms = ms(it.apply_us),
        not_logged = Some(not_logged).filter(|count| *count > 0),
        "slow request"
    );
}
