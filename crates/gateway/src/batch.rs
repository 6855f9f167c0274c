//! The batched path: the task of a connection serves its short calls on keys, without a task
//! or tonic's routing for each.
//!
//! The calls that arrive together reach the node's internal client together, which passes the calls
//! of all connections to a lane or a leader as one batch. The responses leave in one write.
//!
//! Handlers, permissions, budgets and records are those of the general path. A call that turns out
//! to be unusual continues in a task of its own, and nothing of it is repeated.

use std::future::poll_fn;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use atoll_runtime::shares::RequestBudget;
use atoll_runtime::spawn::{Scope, spawn};
use atoll_transport::grpc_service::{GrpcService, UnaryMethod};
use atoll_transport::pin_in_place;
use bytes::Bytes;
use futures_util::FutureExt as _;
use prometheus_client::metrics::counter::Counter;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Request, Status};

use super::access::Login;
use super::access::grpc::check_unary;
use super::call_account::CallAccount;
use super::deadline::{enforced_timeout, within};
use super::etcd::refusal::decode_error;
use super::frames::{ReadAhead, is_plain};
use super::method::{Need, Rule, describe, is_own_api};
use super::response::{RpcResult, whole_response};
use super::service::Service;
use super::stream::{IncomingCall, answer, spawn_call};

/// A call with one request to a shard is polled twice. One with many may read and encode hundreds
/// of megabytes, for which the other calls of its connection must not wait.
const POLLS_MAX: usize = 4;

/// Why a call leaves the batched path.
#[derive(Clone, Copy)]
enum Reason {
    /// It is compressed, or its content type is not that of gRPC.
    Encoding,
    /// The node is starting, or the caller is another node or is not logged in.
    Caller,
    /// Its body is not one small message.
    Size,
    /// It needs several pages, shards or attempts.
    Steps,
}

/// The labels of the reasons, in their order.
const REASONS: [&str; 4] = ["encoding", "caller", "size", "steps"];

/// The methods whose description asks for the batched path.
pub(super) struct BatchedMethods {
    methods: Vec<(UnaryMethod, Need)>,
    unbatched: [Counter; REASONS.len()],
}

/// What the headers say about a call that begins on the batched path.
pub(super) struct Admitted {
    /// The position among the [`BatchedMethods`].
    method: usize,
    /// `None` while users are disabled.
    login: Option<Login>,
    timeout: Option<Duration>,
}

impl BatchedMethods {
    /// `counter` returns the metric for the label of a reason.
    pub(super) fn of(services: &[GrpcService], counter: impl Fn(&'static str) -> Counter) -> Self {
        let batched = |method: UnaryMethod| {
            let description = describe(method.path()).filter(|it| it.is_batched)?;
            let Rule::Unary(need) = description.rule else { return None };
            Some((method, need))
        };
        let methods = services.iter().flat_map(GrpcService::unary_methods).filter_map(batched);
        Self { methods: methods.collect(), unbatched: REASONS.map(counter) }
    }

    fn count(&self, reason: Reason) {
        self.unbatched[reason as usize].inc();
    }
}

/// Returns `None` for a call that takes the general path from its start.
pub(super) fn admit(service: &Service, head: &http::request::Parts) -> Option<Admitted> {
    let (batched, path) = (&service.batched, head.uri.path());
    let method = batched.methods.iter().position(|(method, _)| method.path() == path)?;
    if !is_plain(head) {
        batched.count(Reason::Encoding);
        return None;
    }
    let ctx = &service.remote.access.ctx;
    let is_own_client = ctx.check_client(&head.headers).and(ctx.check_node(&head.headers)).is_ok();
    let Some(has_users) = service.remote.admits_at_once(&head.headers).filter(|_| is_own_client)
    else {
        batched.count(Reason::Caller);
        return None;
    };
    let login = has_users.then(|| service.remote.login(&head.headers));
    Some(Admitted { method, login, timeout: enforced_timeout(path, &head.headers) })
}

/// Serves a call on its connection's task, and returns the bytes of the response that it has encoded
/// there. As in a task of its own, a panic ends only the call.
pub(super) fn serve(
    service: &Arc<Service>,
    call: IncomingCall,
    admitted: Admitted,
) -> impl Future<Output = usize> + Send {
    let IncomingCall { head, body, respond } = call;
    let (account, body_budget) =
        CallAccount::begin(&service.remote, &service.handled, &head, RequestBudget::CALL_BYTES);
    let mut body = ReadAhead::new(body_budget.count(body));
    let flight_guard = service.flight.begin();
    let served = async move {
        let (method, _) = &service.batched.methods[admitted.method];
        let arrival = RequestBudget::ARRIVAL_TIMEOUT.min(admitted.timeout.unwrap_or(Duration::MAX));
        let arrived = within(Some(arrival), pin!(body.only_message())).await;
        let message = match arrived {
            Ok(Some(message)) if method.accepts(&message) => Ok(message),
            Ok(_) => {
                service.batched.count(Reason::Size);
                let response = service.answer(http::Request::from_parts(head, Body::new(body)));
                spawn_call(account.run(response).inspect(|_| drop(flight_guard)), respond, ());
                return 0;
            }
            Err(status) => Err(status),
        };
        // Releases the connection's receive buffer while the call runs.
        drop(body);
        let shared = service.clone();
        let mut call = pin_in_place(|| async move {
            let (_flight_guard, mut bytes) = (flight_guard, 0);
            let handled = pin!(handle(&shared, head, message, admitted));
            let response = handled.map(|result| {
                let result = result.inspect(|it| bytes = it.get_ref().len());
                result.map_or_else(Status::into_http, whole_response)
            });
            // Fails only if the client has cancelled or disconnected.
            let _ = answer(pin!(account.run(response)), respond).await;
            bytes
        });
        let mut polls = 0;
        let ended = poll_fn(|cx| {
            polls += 1;
            if polls > POLLS_MAX { None.into() } else { call.poll_unpin(cx).map(Some) }
        });
        ended.await.unwrap_or_else(|| {
            service.batched.count(Reason::Steps);
            spawn(Scope::Isolated, call);
            0
        })
    };
    // Otherwise a few dozen calls would use up the connection's time slice before it has written.
    let served = tokio::task::coop::unconstrained(served);
    AssertUnwindSafe(served).catch_unwind().map(Result::unwrap_or_default)
}

/// Checks the caller's permissions, and runs the method's handler.
async fn handle(
    service: &Service,
    mut head: http::request::Parts,
    message: Result<Bytes, Status>,
    admitted: Admitted,
) -> RpcResult<Bytes> {
    let ((method, need), message) = (&service.batched.methods[admitted.method], message?);
    if let Some(login) = admitted.login {
        pin_in_place(|| check_unary(&login, &head, *need, &message)).await?;
        head.extensions.insert(login);
    }
    let handled = pin!(method.call(Request::from_http(http::Request::from_parts(head, message))));
    within(admitted.timeout, handled).await.map_err(|status| {
        decode_error(&status).filter(|_| !is_own_api(method.path())).unwrap_or(status)
    })
}
