//! Measures where a lane spends the time of requests, for the slow log and for traces.
//!
//! Only stages of some length are noted, so a request of the usual speed is in no table.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use atoll_base::{Happened, LogWriteId};
use atoll_cluster::{CallerId, RequestBody, ShardResponse};
use atoll_node::{Input, Output};
use atoll_wire::v1::StageTimes;
use foldhash::HashMap;

/// Requests that are never answered, such as those of a caller that has left, end here.
const NOTED_MAX: usize = 1 << 16;

type RequestId = (CallerId, u64);

/// The stages of the requests of one lane.
pub(super) struct StageTimer {
    time_min: Duration,
    /// The requests of the current turn that only read, and those that write.
    reads: Vec<RequestId>,
    writes: Vec<RequestId>,
    /// The writes to the log that are not durable yet, with their requests.
    syncing: VecDeque<(LogWriteId, Instant, Vec<RequestId>)>,
    noted: HashMap<RequestId, StageTimes>,
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

impl StageTimer {
    pub(super) fn new(time_min: Duration) -> Self {
        let (reads, writes) = (Vec::new(), Vec::new());
        Self { time_min, reads, writes, syncing: VecDeque::new(), noted: HashMap::default() }
    }

    /// Takes the inputs of a turn, of which the oldest has `waited`. `synced_at` returns when the
    /// log thread has finished the lane's last write.
    pub(super) fn on_inputs(
        &mut self,
        inputs: &[Input],
        waited: Duration,
        synced_at: impl Fn() -> Instant,
    ) {
        self.reads.clear();
        self.writes.clear();
        if self.noted.len() > NOTED_MAX {
            self.noted = HashMap::default();
        }
        for input in inputs {
            match input {
                Input::Requests(requests) => {
                    for request in requests {
                        let id = (request.origin, request.id);
                        match &request.body {
                            RequestBody::WatchCredit { .. } => {}
                            RequestBody::Command(_) => self.writes.push(id),
                            RequestBody::Leaderless(it) if it.op.is_write() => self.writes.push(id),
                            _ => self.reads.push(id),
                        }
                    }
                }
                Input::Written { ticket, .. } => {
                    while let Some((_, since, ids)) =
                        self.syncing.pop_front_if(|it| it.0 <= *ticket)
                    {
                        note_disk(&mut self.noted, &ids, synced_at() - since, self.time_min);
                    }
                }
                _ => {}
            }
        }
        if waited >= self.time_min {
            for id in self.reads.iter().chain(&self.writes) {
                self.noted
                    .insert(*id, StageTimes { queue_us: micros(waited), ..Default::default() });
            }
        }
    }

    /// Takes the output of a turn that `took` so long. Returns the stages of delayed responses.
    pub(super) fn on_output(
        &mut self,
        output: &Output,
        took: Duration,
        now: Instant,
    ) -> Vec<(CallerId, StageTimes)> {
        if let Some(write) = output.write.as_ref().filter(|_| !self.writes.is_empty()) {
            self.syncing.push_back((write.ticket, now, std::mem::take(&mut self.writes)));
        }
        // A request may reach its deadline because the disk does not respond at all.
        let is_late =
            |it: &ShardResponse| it.body.as_ref().is_err_and(|it| it.happened != Happened::No);
        if !self.syncing.is_empty() && output.answers.iter().any(is_late) {
            for (_, since, ids) in &self.syncing {
                note_disk(&mut self.noted, ids, now - *since, self.time_min);
            }
        }
        let apply_us = if took >= self.time_min { micros(took) } else { 0 };
        if apply_us == 0 && self.noted.is_empty() {
            return Vec::new();
        }
        let stages = |answer: &ShardResponse| {
            let noted = self.noted.remove(&(answer.origin, answer.id));
            let noted = noted.or((apply_us > 0).then(StageTimes::default))?;
            Some((answer.origin, StageTimes { id: answer.id, apply_us, ..noted }))
        };
        output.answers.iter().filter_map(stages).collect()
    }
}

fn note_disk(
    noted: &mut HashMap<RequestId, StageTimes>,
    ids: &[RequestId],
    took: Duration,
    time_min: Duration,
) {
    if took >= time_min {
        ids.iter().for_each(|id| noted.entry(*id).or_default().disk_us = micros(took));
    }
}
