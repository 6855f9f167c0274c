//! Each request that a lane has taken is answered once, or the lane still holds it. It holds none
//! long after its deadline, and no watch of a caller that is gone.
//!
//! Clients retry after a timeout, so no other checker notices a lost response. Source: the contract
//! of `atoll_node::Input::Requests`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{ShardId, Time};
use atoll_cluster::{CallerId, RequestBody, ResponseBody, ShardRequest, ShardResponse};
use atoll_node::Input;
use atoll_node::audit::Audit;

use super::{Violation, require};

const CHECKER: &str = "responses";
/// The origin of the simulator's own requests. Their ids are not unique.
const NO_CALLER: CallerId = CallerId(u64::MAX);
/// A lane looks for late requests ten times a second, and a write may wait for a barrier's pause.
const OVERDUE_MAX: Duration = Duration::from_millis(500);

/// The requests of one lane that have not had their last response.
#[derive(Default)]
pub(crate) struct Responses {
    open: BTreeMap<(CallerId, u64), Open>,
}

#[derive(Debug)]
struct Open {
    shard: ShardId,
    is_watch: bool,
    /// The lane may drop the request without a response.
    is_caller_gone: bool,
    /// The first turn after which the request was found beyond its deadline.
    overdue_since: Option<Time>,
}

impl Responses {
    /// Takes the inputs of a turn.
    pub(crate) fn on_inputs(&mut self, inputs: &[Input]) {
        for input in inputs {
            match input {
                Input::Requests(requests) => requests.iter().for_each(|it| self.on_request(it)),
                Input::RefusedUnlessRepeated(refused) => self.on_request(&refused.0),
                Input::CallerGone(origin) => {
                    for (_, open) in self.open.range_mut((*origin, 0)..=(*origin, u64::MAX)) {
                        open.is_caller_gone = true;
                    }
                }
                _ => {}
            }
        }
    }

    fn on_request(&mut self, request: &ShardRequest) {
        let has_response = !matches!(request.body, RequestBody::WatchCredit { .. });
        if has_response && request.origin != NO_CALLER {
            let is_watch = matches!(request.body, RequestBody::Watch(_));
            let shard = request.shard;
            let open = Open { shard, is_watch, is_caller_gone: false, overdue_since: None };
            self.open.insert((request.origin, request.id), open);
        }
    }

    /// Takes the responses of a turn.
    pub(crate) fn on_responses(&mut self, responses: &[ShardResponse]) -> Result<(), Violation> {
        for response in responses.iter().filter(|it| it.origin != NO_CALLER) {
            let call = (response.origin, response.id);
            require(self.open.contains_key(&call), CHECKER, || {
                format!("no open request has the response {response:?}")
            })?;
            let goes_on = matches!(
                response.body,
                Ok(ResponseBody::WatchStarted { .. } | ResponseBody::Watch(_))
            );
            if !goes_on {
                self.open.remove(&call);
            }
        }
        Ok(())
    }

    /// Compares the open requests with those that the lane holds.
    pub(crate) fn check(&mut self, audit: &Audit) -> Result<(), Violation> {
        let mut held = BTreeSet::new();
        for request in audit.requests.iter().filter(|it| it.origin != NO_CALLER) {
            let call = (request.origin, request.id);
            let Some(open) = self.open.get_mut(&call).filter(|_| held.insert(call)) else {
                let what = format!("a request is held twice, or after its response: {request:?}");
                return Err(Violation::new(CHECKER, what));
            };
            require(!(open.is_watch && open.is_caller_gone), CHECKER, || {
                format!("a watch outlives its caller: {request:?}, {open:?}")
            })?;
            // Only the lane's own time counts: it may have been paused, or have got the request late.
            if request.deadline.is_some_and(|deadline| deadline <= audit.turn_at) {
                let since = *open.overdue_since.get_or_insert(audit.turn_at);
                require(audit.turn_at.since(since) <= OVERDUE_MAX, CHECKER, || {
                    format!("a request outlives its deadline: {request:?}, {open:?}")
                })?;
            }
        }
        self.open.retain(|call, open| held.contains(call) || !open.is_caller_gone);
        let lost = self.open.iter().find(|(call, _)| !held.contains(call));
        let Some((call, Open { shard, .. })) = lost else { return Ok(()) };
        Err(Violation::new(
            CHECKER,
            format!("a request gets no response: {call:?} to shard {shard}"),
        ))
    }
}
