//! What a node counts of each gRPC call: its record, its memory, and its code for etcd's metrics.

use std::sync::Arc;

use atoll_runtime::diagnostics::ObservedCall;
use tonic::codegen::http;

use super::access::Remote;
use super::budgeted_body::{BudgetedBody, CallReservation, CallerBudget};
use super::etcd::handled::{CountedCall, HandledCalls};
use super::keyspace_name::KeyspaceName;
use super::recorded;
use super::response::OutgoingBody;
use super::response_counter::ResponseCounter;

/// A call whose headers have arrived.
pub(super) struct CallAccount {
    counted: Option<CountedCall>,
    observed: Option<Arc<ObservedCall>>,
    reservation: CallReservation,
}

/// The budget for the messages of one call.
pub(super) struct BodyBudget {
    pub(super) caller: CallerBudget,
    reservation: CallReservation,
    call_bytes: usize,
    keyspace: Option<KeyspaceName>,
}

impl CallAccount {
    /// `call_bytes` is what the call counts beside its message.
    pub(super) fn begin(
        remote: &Remote,
        handled: &HandledCalls,
        head: &http::request::Parts,
        call_bytes: usize,
    ) -> (Self, BodyBudget) {
        let requester = remote.requester(&head.headers);
        let record = recorded::begin(requester.clone(), head);
        let account = Self {
            counted: handled.begin(head.uri.path()),
            observed: record.map(|(record, scope)| ObservedCall::new(record, scope)),
            reservation: CallReservation::default(),
        };
        let node = remote.access.ctx.request_budget.clone();
        let budget = BodyBudget {
            caller: CallerBudget { node, holder: requester.holder },
            reservation: account.reservation.clone(),
            call_bytes,
            keyspace: KeyspaceName::of(head, &remote.access),
        };
        (account, budget)
    }

    /// The counter for a caller that converts the responses.
    pub(super) fn response_counter(&self) -> ResponseCounter {
        ResponseCounter(self.observed.clone())
    }

    /// Runs and records the call. Its request counts until then, and its responses until they are sent.
    pub(super) async fn run(
        self,
        call: impl Future<Output = http::Response<OutgoingBody>> + Unpin,
    ) -> http::Response<OutgoingBody> {
        let response = match self.observed.clone() {
            Some(observed) => observed.run(call, recorded::failure).await,
            None => call.await,
        };
        let response = response.map(|body| ResponseCounter(self.observed).track_body(body));
        match self.counted {
            Some(counted) => counted.end_with(response),
            None => response,
        }
    }
}

impl BodyBudget {
    /// Counts the messages of `body` as they arrive.
    pub(super) fn count<B>(self, body: B) -> BudgetedBody<B> {
        BudgetedBody::new(body, self.caller, &self.reservation, self.keyspace)
            .with_call_bytes(self.call_bytes)
    }
}
