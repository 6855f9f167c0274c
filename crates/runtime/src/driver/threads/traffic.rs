//! The requests of a lane in the last minutes and their times, for the console's plots.
//!
//! One request of each turn is timed, from the lane's queue to its response. It stands for all
//! requests of that turn.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use atoll_base::{ShardId, Timestamp};
use atoll_cluster::usage::{TRAFFIC_INTERVAL_SECONDS, Traffic};
use atoll_cluster::{CallerId, RequestBody, ShardRequest, ShardResponse};
use atoll_node::Input;

/// Intervals that are kept: five minutes.
const INTERVALS: u64 = 60;
/// Requests that are timed at once.
const TIMED_MAX: usize = 256;
/// A request without a response for this long makes room for others.
const TIMED_FOR: Duration = Duration::from_secs(60);

/// Counts of requests by interval and time.
#[derive(Default)]
pub(super) struct TrafficLog {
    /// When each timed request arrived, and how many it stands for.
    timed: BTreeMap<(CallerId, u64), (Instant, u64)>,
    /// Requests that no timed one stands for yet.
    untimed: u64,
    /// By interval and the upper bound of the microseconds.
    counts: BTreeMap<(u64, u64), u64>,
}

impl TrafficLog {
    /// Takes the inputs of a turn, of which the oldest arrived at `arrived`.
    pub(super) fn on_inputs(&mut self, inputs: &[Input], arrived: Instant) {
        let batches = inputs.iter().filter_map(|input| match input {
            Input::Requests(requests) => Some(requests),
            _ => None,
        });
        let mut requests = batches.flatten().filter(|it| is_for_data(it));
        let Some(first) = requests.next() else { return };
        self.untimed += 1 + requests.count() as u64;
        if self.timed.len() == TIMED_MAX {
            self.timed.retain(|_, (at, _)| arrived.duration_since(*at) < TIMED_FOR);
        }
        if self.timed.len() < TIMED_MAX {
            self.timed
                .insert((first.origin, first.id), (arrived, std::mem::take(&mut self.untimed)));
        }
    }

    pub(super) fn on_responses(&mut self, all: &[ShardResponse], now: Instant, wall: Timestamp) {
        for response in all {
            let Some((at, count)) = self.timed.remove(&(response.origin, response.id)) else {
                continue;
            };
            // Three significant bits: at most a quarter too much.
            let micros = now.duration_since(at).as_micros().max(4) as u64;
            let micros = micros.next_multiple_of(1 << (micros.ilog2() - 2));
            let interval = interval_of(wall);
            *self.counts.entry((interval, micros)).or_default() += count;
            // The wall clock may go back.
            while let Some(old) =
                self.counts.first_entry().filter(|it| it.key().0 + INTERVALS < interval)
            {
                old.remove();
            }
            while let Some(later) = self.counts.last_entry().filter(|it| it.key().0 > interval) {
                later.remove();
            }
        }
    }

    pub(super) fn recent(&self, wall: Timestamp) -> Vec<Traffic> {
        let recent = self.counts.range((interval_of(wall).saturating_sub(INTERVALS), 0)..);
        recent.map(|(&(interval, micros), &count)| Traffic::new(interval, micros, count)).collect()
    }
}

fn interval_of(wall: Timestamp) -> u64 {
    wall.0 / 1000 / TRAFFIC_INTERVAL_SECONDS
}

/// Whether it reads or writes a user's data, and does not wait for other clients.
fn is_for_data(request: &ShardRequest) -> bool {
    use RequestBody::{Command, ExpiringRange, Get, Leaderless, Range, Stream, TxnGet};
    let body = &request.body;
    matches!(
        body,
        Command(_)
            | Get { .. }
            | TxnGet(_)
            | Range { .. }
            | ExpiringRange { .. }
            | Stream(_)
            | Leaderless(_)
    ) && request.shard != ShardId::SYSTEM
        && !body.may_wait()
}

#[cfg(test)]
mod tests {
    use atoll_base::{Epoch, Time};
    use atoll_cluster::{Consistency, ResponseBody};

    use super::*;

    #[test]
    fn first_request_of_a_turn_stands_for_all_until_it_is_old() {
        let (mut log, origin, start) = (TrafficLog::default(), CallerId(1), Instant::now());
        let get =
            RequestBody::Get { key: "k".into(), at: None, consistency: Consistency::Linearizable };
        let request = |(id, body)| {
            let (shard, epoch, deadline) = (ShardId(2), Epoch::ZERO, Time::MAX);
            ShardRequest { origin, id, shard, epoch, deadline, body }
        };
        let requests = [(1, RequestBody::Status), (2, get.clone()), (3, get)].map(request);
        log.on_inputs(&[Input::Requests(requests.into())], start);
        let response =
            |id| ShardResponse { origin, id, body: Ok(ResponseBody::Transferred), place: None };
        let (now, wall) = (start + Duration::from_micros(900), Timestamp(50_000));
        log.on_responses(&[1, 2, 3].map(response), now, wall);
        assert_eq!(log.recent(wall), [Traffic::new(10, 1024, 2)]);
        assert_eq!(log.recent(Timestamp(400_000)), []);
    }
}
