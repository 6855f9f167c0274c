//! Resolves cross-shard transactions that their coordinators abandoned. The leader of any
//! participating shard reports such a transaction, and its node settles it.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use atoll_client::{Client, Unsettled};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::driver::node_context::NodeContext;
use crate::mutex::lock;
use crate::spawn::{Scope, spawn_in};

/// Queue capacity. A dropped report is repeated a second later.
const QUEUE_MAX: usize = 1024;
/// Transactions settled concurrently. One with an unavailable shard holds its slot for seconds.
const PARALLEL: usize = 256;

/// An abandoned transaction and its owner.
type Report = (Unsettled, Option<Arc<str>>);

/// Reports of lanes.
pub(crate) struct Reports {
    sender: mpsc::Sender<Report>,
    receiver: Mutex<Option<mpsc::Receiver<Report>>>,
}

impl Reports {
    pub(crate) fn new() -> Self {
        let (sender, receiver) = mpsc::channel(QUEUE_MAX);
        Self { sender, receiver: Mutex::new(Some(receiver)) }
    }

    /// Enqueues reports, dropping those that do not fit.
    pub(crate) fn push(&self, found: Vec<Report>) {
        for one in found {
            if self.sender.try_send(one).is_err() {
                return;
            }
        }
    }
}

impl NodeContext {
    /// Settles reported transactions until the future is dropped.
    pub async fn settle_reported(self: Arc<Self>, client: Client) {
        let queue = lock(&self.unsettled.receiver).take();
        let Some(queue) = queue else { return };
        let settle = |(found, owner)| {
            let client = client.clone();
            async move { client.settle_as(found, owner).await }
        };
        run(queue, settle).await;
    }
}

/// Calls `settle` for each report, unless an earlier call for the same one is still running.
async fn run<F>(mut queue: mpsc::Receiver<Report>, settle: impl Fn(Report) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let (mut tasks, mut running) = (JoinSet::new(), BTreeSet::new());
    loop {
        tokio::select! {
            biased;
            Some(ended) = tasks.join_next() => match ended {
                Ok(id) => drop(running.remove(&id)),
                // Its id is lost, and settling twice is harmless.
                Err(_) => running.clear(),
            },
            found = queue.recv(), if tasks.len() < PARALLEL => {
                let Some((found, owner)) = found else { return };
                let id = (found.txn, found.part.clone());
                if running.insert(id.clone()) {
                    let settled = settle((found, owner));
                    spawn_in(&mut tasks, Scope::Isolated, async move {
                        settled.await;
                        id
                    });
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::time::Duration;

    use atoll_api::{PartKey, TxnId};
    use atoll_base::{ClientId, KeyspaceId, Sequence};

    use super::*;

    #[tokio::test]
    async fn repeated_reports_of_a_stuck_transaction_take_one_slot() {
        let (reports, queue) = mpsc::channel(QUEUE_MAX);
        for client in std::iter::repeat_n(1, 2 * PARALLEL).chain([2]) {
            let txn = TxnId { client: ClientId(client), sequence: Sequence(1) };
            let part = PartKey { keyspace: KeyspaceId::DEFAULT, key: "a".into() };
            reports.try_send((Unsettled { txn, anchor: part.clone(), part }, None)).unwrap();
        }
        drop(reports);
        let started = RefCell::new(Vec::new());
        let all = run(queue, |(found, _)| {
            started.borrow_mut().push(found.txn.client.0);
            std::future::pending()
        });
        tokio::time::timeout(Duration::from_secs(30), all).await.unwrap();
        assert_eq!(started.take(), [1, 2]);
    }
}
