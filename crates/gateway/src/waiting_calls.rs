//! Limits the calls of one connection that can wait indefinitely.
//!
//! A client queues further calls when all HTTP/2 streams are in use. If lock waiters and watches
//! could take them all, the unlock or put that they wait for would never be sent.

use std::sync::Arc;

use atoll_base::{Code, Failure};
use atoll_transport::status::to_status;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::json;
use super::method::describe;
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

    /// Starts a call, or refuses it if too many wait on the connection or are open on the node.
    pub(super) fn spawn(&self, service: &Service, call: IncomingCall) {
        let path = call.head.uri.path();
        let method = describe(json::grpc_path(path).unwrap_or(path));
        let Some(method) = method.filter(|it| it.stays_open()) else {
            return service.spawn(call, ());
        };
        let permit = method.depends_on_others().then(|| self.take_permit());
        let count = |permit| Ok((permit, service.count_open_call(method, &call.head.headers)?));
        match permit.transpose().and_then(count) {
            Ok(held) => service.spawn(call, held),
            Err(failure) => {
                service.handled.count(call.head.uri.path(), tonic::Code::ResourceExhausted);
                service.refuse(call, to_status(&failure));
            }
        }
    }

    fn take_permit(&self) -> Result<OwnedSemaphorePermit, Failure> {
        self.permits.clone().try_acquire_owned().map_err(|_| {
            let limit = self.limit;
            let text = format!("call refused: too many wait on this connection, limit {limit}");
            Failure::new(Code::Overloaded, text)
        })
    }
}
