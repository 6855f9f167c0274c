//! Runs the [`Coordinator`] of a cross-shard transaction: sends its requests and passes the
//! responses back.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::Unsettled;
use atoll_base::{Code, Failure};
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::call::{IdPool, moved};
use atoll_cluster::txn::{Coordinator, Outcome, Part, Request, Step};
use atoll_cluster::{RequestBody, ResponseBody};
use futures_util::future::join_all;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::terms::Terms;
use super::ticket::with_ticket;
use crate::client::Client;
use crate::rpc::bulk::{is_waiting_for_rate_quotas, wait_for_rate_quotas};
use crate::rpc::call::{Inner, Where};
use crate::rpc::outcome::name_user;

/// Time allowed to finish a decided transaction. After that, the nodes finish it.
pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a drop waits for recovery. A keyspace that is unavailable must still be droppable.
const DROP_WAIT: Duration = Duration::from_secs(5);

impl Inner {
    /// Makes one commit attempt, in a task that continues if the caller is cancelled.
    pub(crate) async fn attempt_txn(
        self: &Arc<Self>,
        parts: Vec<Part>,
        Terms { selected, user, once, stores_results, priority, deadline, .. }: Terms<'_>,
    ) -> Result<Outcome, Failure> {
        let anchor = self.locate(Where::Part(&parts[0].key), deadline).await?;
        if anchor.shard != parts[0].shard {
            return Ok(Outcome::Repeat(moved()));
        }
        let id_guard =
            anchor.state.ids.take(IdPool::Writes, self.caller(&anchor).as_deref().or(user))?;
        if let Some(priority) = priority {
            let parts: Vec<_> = parts.iter().map(|it| (it.shard, &it.key, &it.op)).collect();
            priority.reserve(parts, Some(id_guard.id.into()), deadline).await;
        }
        let (caller, outcome) = oneshot::channel();
        let (open, request) = (Open::new(self), once.map(|(id, _)| id));
        let commit = Box::pin(async move {
            let (inner, anchor) = (&open.inner, parts[0].key.clone());
            let mut coordinator = Coordinator::commit(id_guard.id, parts);
            if let Some(request) = request {
                coordinator = coordinator.once(request, selected.unwrap_or(true));
            }
            if stores_results {
                coordinator = coordinator.storing_results(inner.map.load().catalog.format());
            }
            if let Some(outcome) = inner.coordinate(&mut coordinator, deadline).await {
                // The caller may have been cancelled.
                let _ = caller.send(with_ticket(inner, outcome, &id_guard, &anchor, selected));
            }
            inner.coordinate(&mut coordinator, deadline).await;
            drop(open);
        });
        let is_bulk = is_waiting_for_rate_quotas();
        tokio::spawn(atoll_client_connection::observer::inherited(async move {
            if is_bulk { wait_for_rate_quotas(commit).await } else { commit.await }
        }));
        outcome.await.map_err(|_| {
            let text = "the runtime ended while a transaction was being committed";
            Failure::new(Code::Indeterminate, text)
        })
    }

    /// Carries out the coordinator's steps until it reports an outcome or ends.
    pub(crate) async fn coordinate(
        &self,
        coordinator: &mut Coordinator,
        deadline: Instant,
    ) -> Option<Outcome> {
        loop {
            match coordinator.next_step() {
                Step::Send(requests) => self.exchange(coordinator, requests, deadline).await,
                Step::Release(requests) => {
                    self.exchange(coordinator, requests, Instant::now() + SETTLE_TIMEOUT).await;
                }
                Step::FindKeyspace(id) => {
                    let exists = |()| self.map.load().catalog.keyspace_name(id).is_some();
                    coordinator.on_keyspace(self.newest_map(deadline).await.map(exists));
                }
                Step::Report(outcome) => return Some(outcome),
                _ => return None,
            }
        }
    }

    /// Runs the calls concurrently.
    pub(super) async fn exchange(
        &self,
        coordinator: &mut Coordinator,
        requests: Vec<Request>,
        deadline: Instant,
    ) {
        let calls =
            requests.into_iter().map(|Request { number, to, mut body, mut call, .. }| async move {
                name_user(&mut body, || self.user_of_txn(&to));
                let result =
                    self.run(&mut call, Where::Part(&to), deadline, |_| body.clone()).await;
                (number, ResponseBody::join_place(result.map(|(_, response)| response), call.place))
            });
        for (number, result) in join_all(calls).await {
            coordinator.on_response(number, result);
        }
    }
}

/// Counts a transaction as unfinished until dropped.
pub(super) struct Open {
    pub(super) inner: Arc<Inner>,
}

impl Open {
    pub(super) fn new(inner: &Arc<Inner>) -> Self {
        inner.transactions.send_modify(|open| *open += 1);
        Self { inner: Arc::clone(inner) }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.inner.transactions.send_modify(|open| *open -= 1);
    }
}

impl Client {
    /// Waits, for a limited time, until no other shard needs the decisions in these keyspaces.
    ///
    /// Boxed, so that only this crate compiles it.
    pub(crate) fn await_resolved<'a>(&'a self, keyspaces: &'a [&'a str]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let deadline = self.default_deadline().min(Instant::now() + DROP_WAIT);
            if self.inner().newest_map(deadline).await.is_err() {
                return;
            }
            let map = self.inner().map.load_full();
            let all = map.catalog.keyspaces().map(|it| it.name.as_str());
            let is_meant = |name: &&str| {
                let parent = map.catalog.stream_in(name).map(|(parent, _)| parent);
                keyspaces.iter().any(|it| it == name || Some(*it) == parent)
            };
            let shards = all
                .filter(is_meant)
                .flat_map(|it| map.find_range(it.into(), b"", None).unwrap_or_default());
            let resolved = |shard| self.inner().read(shard, RequestBody::AwaitResolved, deadline);
            join_all(shards.map(|it| resolved(Where::Shard(it.shard)))).await;
        })
    }

    /// Finishes a transaction that its coordinator abandoned. Nodes call this for the transactions
    /// that their shards report. Idempotent.
    pub async fn settle(&self, found: Unsettled) {
        self.settle_as(found, None).await;
    }

    /// As [`Self::settle`], in the name of the user who has left the intent or the decision. So it
    /// does not commit another user's transaction with the same id. Only for nodes.
    #[doc(hidden)]
    pub async fn settle_as(&self, found: Unsettled, owner: Option<Arc<str>>) {
        let mut coordinator = Coordinator::recover(found);
        while let Step::Release(mut requests) = coordinator.next_step() {
            for request in &mut requests {
                if let RequestBody::Command(command) = &mut request.body {
                    command.set_user(owner.clone());
                }
            }
            self.inner()
                .exchange(&mut coordinator, requests, Instant::now() + SETTLE_TIMEOUT)
                .await;
        }
    }

    /// Waits until no transaction of this client holds locks any more.
    pub(crate) async fn transactions_ended(&self) {
        // Cannot fail: `Inner` owns the sender.
        let _ = self.inner().transactions.subscribe().wait_for(|open| *open == 0).await;
    }
}
