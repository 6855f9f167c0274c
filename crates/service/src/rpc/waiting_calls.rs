//! Limits the calls of one connection that can wait indefinitely.
//!
//! A client queues further calls when all HTTP/2 streams are in use. If lock waiters and watches
//! could take them all, the unlock or put that they wait for would never be sent.

use std::sync::Arc;

use atoll_base::{Code, Failure};
use atoll_transport::status::to_status;
use tokio::sync::Semaphore;

use super::service::Service;
use super::stream::IncomingCall;

/// Methods, of any service, that wait for another client.
const METHODS: [&str; 7] = ["Lock", "Campaign", "Acquire", "Observe", "Watch", "Read", "Consume"];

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
        let method = call.head.uri.path().rsplit('/').next().unwrap_or_default();
        // The JSON routes have the same names in lower case.
        if !METHODS.iter().any(|name| name.eq_ignore_ascii_case(method)) {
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
