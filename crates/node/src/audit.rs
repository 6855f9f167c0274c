//! What the parts of a node hold between two turns, for the simulator and tests.
//!
//! Each part has a method `audit` in a module of that name. It takes its struct apart with a pattern
//! that has no `..`, so a new field does not compile until it is classified there:
//!
//! | the field | call |
//! |---|---|
//! | follows from other fields, or has a limit | `Audit::require` |
//! | holds work that ends, or belongs to a caller | `Audit::ends` |
//! | holds a request that awaits its response | `Audit::waits` |
//! | is a setting, a counter, a time or a hint | none |
//!
//! An audit changes nothing. It takes time linear in all timers, requests and watches, so it is not
//! for production use.

use atoll_base::{ShardId, Time};
use atoll_cluster::CallerId;

use crate::pending_request::PendingRequest;

/// The result of [`Lane::audit`](crate::Lane::audit).
#[derive(Default, Debug)]
pub struct Audit {
    /// The invariants that do not hold.
    pub violations: Vec<Finding>,
    /// The work in progress. In a healthy cluster without clients, all of it ends.
    pub unfinished: Vec<Finding>,
    /// The requests that were admitted and have not had their last response.
    pub requests: Vec<WaitingRequest>,
    /// The time of the lane's last turn.
    pub turn_at: Time,
    /// The shard whose replica is being audited.
    pub(crate) shard: Option<ShardId>,
}

/// An invariant, or a kind of work.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Finding {
    /// `None` if it concerns the whole lane or node.
    pub shard: Option<ShardId>,
    /// Its description.
    pub what: &'static str,
}

/// A request that a lane holds.
#[derive(Clone, Copy, Debug)]
pub struct WaitingRequest {
    /// The caller's connection.
    pub origin: CallerId,
    /// The number of the call on that connection.
    pub id: u64,
    /// When it times out. `None` for a watch, and for a request that only waits for this node's disk
    /// or for one of its threads.
    pub deadline: Option<Time>,
}

impl Audit {
    pub(crate) fn require(&mut self, holds: bool, invariant: &'static str) {
        if !holds {
            self.violations.push(Finding { shard: self.shard, what: invariant });
        }
    }

    pub(crate) fn ends(&mut self, has_ended: bool, work: &'static str) {
        if !has_ended {
            self.unfinished.push(Finding { shard: self.shard, what: work });
        }
    }

    pub(crate) fn waits(&mut self, request: &PendingRequest) {
        let PendingRequest { origin, id, deadline, .. } = *request;
        self.requests.push(WaitingRequest { origin, id, deadline: Some(deadline) });
    }

    pub(crate) fn waits_without_deadline(&mut self, origin: CallerId, id: u64) {
        self.requests.push(WaitingRequest { origin, id, deadline: None });
    }
}
