//! The receive buffer of one subscription.

use std::sync::{Mutex, MutexGuard, PoisonError};

use atoll_base::Failure;
use atoll_cluster::subjects::{Backlog, Received as Item};
use tokio::sync::Notify;

use super::message::{Received, SubjectMessage};

/// Fixed overhead charged per message.
const MESSAGE_BYTES: usize = 64;
/// The subscription's key in its own backlog.
const KEY: u64 = 0;

/// Messages of one subscription, bounded in bytes.
pub(super) struct Mailbox {
    bytes_max: usize,
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    backlog: Backlog<SubjectMessage>,
    failure: Option<Failure>,
}

impl Mailbox {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, state: Mutex::default(), changed: Notify::new() }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn deliver(&self, message: SubjectMessage) {
        let bytes = message.payload.len() + message.subject.len() + MESSAGE_BYTES;
        let backlog = &mut self.lock().backlog;
        if backlog.bytes() + bytes <= self.bytes_max {
            backlog.push(KEY, bytes, message);
        } else {
            backlog.lose(KEY, Some(1));
        }
        self.changed.notify_one();
    }

    /// The node, or the connection to it, lost messages.
    pub(super) fn lost(&self, count: Option<u64>) {
        self.lock().backlog.lose(KEY, count);
        self.changed.notify_one();
    }

    pub(super) fn end(&self, failure: Failure) {
        self.lock().failure = Some(failure);
        self.changed.notify_one();
    }

    /// Why the subscription has ended, if it has.
    pub(super) fn failure(&self) -> Option<Failure> {
        self.lock().failure.clone()
    }

    pub(super) async fn next(&self) -> Result<Received, Failure> {
        loop {
            if let Some(next) = self.take() {
                return next;
            }
            self.changed.notified().await;
        }
    }

    fn take(&self) -> Option<Result<Received, Failure>> {
        let mut state = self.lock();
        match state.backlog.pop() {
            Some((_, Item::Message(message))) => Some(Ok(Received::Message(message))),
            Some((_, Item::Lost(count))) => Some(Ok(Received::Lost(count))),
            None => state.failure.clone().map(Err),
        }
    }
}
