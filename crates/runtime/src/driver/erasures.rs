//! The requests to erase deleted values, which wait until the log thread takes them.

use std::collections::BTreeSet;
use std::sync::Mutex;

use atoll_base::{Code, Failure};
use tokio::sync::{oneshot, watch};

use crate::mutex::lock;

pub(super) type Waiter = oneshot::Sender<Result<(), Failure>>;

/// The erasures that wait to begin.
#[derive(Default)]
pub struct Erasures {
    waiters: Mutex<Vec<Waiter>>,
    /// The keyspaces in which clients of this node have asked for an erasure on all nodes.
    pub keyspaces: watch::Sender<BTreeSet<String>>,
}

impl Erasures {
    /// Queues an erasure of the log at once, and returns a future of its result.
    pub(super) fn request(&self) -> impl Future<Output = Result<(), Failure>> + use<> {
        let (waiter, result) = oneshot::channel();
        lock(&self.waiters).push(waiter);
        async {
            let stopping = |_| Err(Failure::new(Code::ShuttingDown, "the node is stopping"));
            result.await.unwrap_or_else(stopping)
        }
    }

    pub(super) fn take_waiters(&self) -> Vec<Waiter> {
        std::mem::take(&mut *lock(&self.waiters))
    }
}
