//! Limits the calls of one connection that can wait indefinitely.
//!
//! A client queues further calls when all HTTP/2 streams are in use. If lock waiters and watches
//! could take them all, the unlock or put that they wait for would never be sent.

use std::sync::Arc;

use atoll_base::{Code, Failure};
use atoll_transport::status::to_status;
use tokio::sync::Semaphore;

use super::json;
use super::method::{Method, describe};
use super::service::Service;
use super::stream::IncomingCall;

/// The waiting calls of one connection.
pub(super) struct WaitingCalls {
    permits: Arc<Semaphore>,
    limit: usize,
}

impl WaitingCalls {
    /// Leaves a quarter of the streams to other calls.
    pub(super) fn new(streams_max: u32) -> Self {
        let limit = streams_max as usize / 4 * 3;
        Self { permits: Arc::new(Semaphore::new(limit)), limit }
    }

    /// Starts a call, or refuses it if too many are waiting.
    pub(super) fn spawn(&self, service: &Service, call: IncomingCall) {
        let path = call.head.uri.path();
        let method = describe(json::grpc_path(path).unwrap_or(path));
        if !method.is_some_and(Method::depends_on_others) {
            return service.spawn(call, ());
        }
        if let Ok(permit) = self.permits.clone().try_acquire_owned() {
            return service.spawn(call, permit);
        }
        let text = format!("call refused: too many wait on this connection, limit {}", self.limit);
        service.handled.count(call.head.uri.path(), tonic::Code::ResourceExhausted);
        service.refuse(call, to_status(&Failure::new(Code::Overloaded, text)));
    }
}
