//! Resolves cross-shard transactions that their coordinators abandoned. The leader of any
//! participating shard reports such a transaction, and its node settles it.

use std::sync::{Arc, Mutex, PoisonError};

use atoll_client::{Client, Unsettled};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::node_context::NodeContext;

/// Queue capacity. A dropped report is repeated a second later.
const QUEUE_MAX: usize = 1024;
/// Transactions settled concurrently.
const PARALLEL: usize = 16;

/// Reports of lanes.
pub(crate) struct Reports {
    sender: mpsc::Sender<Unsettled>,
    receiver: Mutex<Option<mpsc::Receiver<Unsettled>>>,
}

impl Reports {
    pub(super) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        Self { sender, receiver: Mutex::new(Some(receiver)) }
    }

    /// Enqueues reports, dropping those that do not fit.
    pub(super) fn push(&self, found: Vec<Unsettled>) {
        for one in found {
            if self.sender.try_send(one).is_err() {
                return;
            }
        }
    }
}

impl NodeContext {
    /// Settles reported transactions until the future is dropped.
    pub(crate) async fn settle_reported(self: Arc<Self>, client: Client) {
        let queue = self.unsettled.receiver.lock().unwrap_or_else(PoisonError::into_inner).take();
        let Some(mut queue) = queue else { return };
        let mut running = JoinSet::new();
        while let Some(found) = queue.recv().await {
            while running.try_join_next().is_some() {}
            if running.len() >= PARALLEL {
                running.join_next().await;
            }
            let client = client.clone();
            running.spawn(async move { client.settle(found).await });
        }
    }
}
