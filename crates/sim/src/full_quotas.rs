//! The times at which the keyspaces are over their byte quotas.
//!
//! A gateway then refuses the commands that add data. It leaves that to the lane, which knows whether
//! an earlier copy of the command was applied.

use std::ops::Range;
use std::time::Duration;

use atoll_api::Space;
use atoll_base::{Code, Failure, NodeId, Retry, Rng, ShardId, Time};
use atoll_cluster::{RequestBody, ShardRequest};

/// Each node learns of a change this much later than the one before it.
const NODE_LAG: Duration = Duration::from_millis(10);

/// Empty in a run without quotas.
#[derive(Clone, Default, Debug)]
pub(crate) struct FullQuotas(Vec<Range<Time>>);

impl FullQuotas {
    /// Draws short periods within the fault phase.
    pub(crate) fn random(rng: &mut Rng, duration: Duration) -> Self {
        let (mut periods, mut at) = (Vec::new(), Time::ZERO);
        loop {
            let from = at.after(Duration::from_millis(rng.range(100, 2_000)));
            at = from.after(Duration::from_millis(rng.range(20, 400)));
            if at > Time::ZERO.after(duration) {
                return Self(periods);
            }
            periods.push(from..at);
        }
    }

    /// The refusal that the gateway of `node` has for a request at `now`.
    pub(crate) fn refusal(
        &self,
        node: NodeId,
        request: &ShardRequest,
        now: Time,
    ) -> Option<Failure> {
        let RequestBody::Command(command) = &request.body else { return None };
        let lag = NODE_LAG * node.0 as u32;
        let is_full = self.0.iter().any(|it| (it.start.after(lag)..it.end).contains(&now));
        let is_refused = is_full
            && request.shard != ShardId::SYSTEM
            && command.id.is_some()
            && command.op.describe().space == Space::Grows;
        let refusal = || Failure::new(Code::DiskFull, "the keyspace is over its byte quota");
        is_refused.then(|| refusal().with_retry(Retry::Never))
    }
}
