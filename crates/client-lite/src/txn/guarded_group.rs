//! Sends a group of guarded writes whose locks are in other shards.
//!
//! Each write is a transaction of its own. All are prepared at once in the shards of the locks, and
//! then their commits are sent in order. So the group takes two round trips, whatever its size.

use std::sync::Arc;

use atoll_api::{Op, PartKey, Reply};
use atoll_base::{Failure, Retry};
use atoll_client_connection::ids::CommandIdGuard;
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::call::moved;
use atoll_cluster::txn::{Coordinator, Division, Outcome, Step};
use atoll_cluster::{RequestBody, ResponseBody};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::coordinator::{Open, SETTLE_TIMEOUT};
use super::guarded_write::{plan_of, reply_to};
use crate::rpc::call::Inner;
use crate::rpc::group::send_in_order;
use crate::rpc::map::Route;

/// How far the transaction of one write has come.
enum Progress {
    /// Its locks are held, and this command would commit it.
    Prepared(Op),
    /// Its coordinator reports the outcome next.
    Refused,
    Reported(Outcome),
}

impl Inner {
    /// As [`send_in_order`], for writes whose guards the shard can't check.
    pub(crate) fn commit_in_order<'a>(
        self: &'a Arc<Self>,
        (key, route): (&'a PartKey, &'a Route),
        writes: Vec<Op>,
        ids: Vec<CommandIdGuard>,
        deadline: Instant,
    ) -> BoxFuture<'a, Option<Vec<Result<Reply, Failure>>>> {
        Box::pin(async move {
            let begin = |(write, id)| self.coordinator_of(write, id, route);
            let mut coordinators =
                writes.iter().zip(&ids).map(begin).collect::<Option<Vec<_>>>()?;
            let open = Open::new(self);
            let prepares = coordinators.iter_mut().map(|it| self.prepare_locks(it, deadline));
            let progress = join_all(prepares).await;
            // A write must not overtake an earlier one that will be tried again.
            let commits = progress.iter().map_while(|it| match it {
                Progress::Prepared(commit) => Some(commit.clone()),
                Progress::Refused | Progress::Reported(_) => None,
            });
            let commits: Vec<Op> = commits.collect();
            let replies = match commits.is_empty() {
                true => None,
                false => send_in_order(self, (key, route), commits, &ids, deadline).await,
            };
            let mut replies = replies.into_iter().flatten();
            let outcomes = coordinators.iter_mut().zip(progress).map(|(coordinator, progress)| {
                let reply = replies.next().unwrap_or_else(|| Err(moved()));
                self.outcome_of(coordinator, progress, reply, deadline)
            });
            let outcomes = join_all(outcomes).await;
            let mut results = Vec::new();
            for ((write, id), outcome) in writes.iter().zip(&ids).zip(outcomes) {
                if outcome.retires_id() {
                    id.retire();
                }
                results.push(result_of(write, outcome));
            }
            self.runtime.spawn(async move {
                join_all(coordinators.iter_mut().map(|it| open.inner.coordinate(it, deadline)))
                    .await;
                drop((ids, open));
            });
            Some(results)
        })
    }

    /// `None` unless the write commits in the shard of `route`, and has a lock in another one.
    fn coordinator_of(
        &self,
        write: &Op,
        id: &CommandIdGuard,
        route: &Route,
    ) -> Option<Coordinator> {
        let Op::Guarded(write) = write else { return None };
        let (plan, map) = (plan_of(route.keyspace, write)?, self.map.load());
        let division = plan.divide(|keyspace, key| map.find_strict(keyspace, key));
        let Ok(Division::Several(mut parts)) = division else { return None };
        plan.add_foreign_guards(&mut parts, map.catalog.format());
        (parts.len() > 1 && parts[0].shard == route.shard)
            .then(|| Coordinator::commit(id.id, parts))
    }

    async fn prepare_locks(&self, coordinator: &mut Coordinator, deadline: Instant) -> Progress {
        if let Step::Send(prepares) = coordinator.next_step() {
            self.exchange(coordinator, prepares, deadline).await;
        }
        match coordinator.next_step() {
            Step::Send(mut requests) => match requests.pop().map(|it| it.body) {
                Some(RequestBody::Command(commit)) => Progress::Prepared(commit.op),
                other => unreachable!("the prepares are followed by a commit, not by {other:?}"),
            },
            Step::Release(aborts) => {
                self.exchange(coordinator, aborts, Instant::now() + SETTLE_TIMEOUT).await;
                Progress::Refused
            }
            Step::Report(outcome) => Progress::Reported(outcome),
            _ => Progress::Refused,
        }
    }

    /// `reply` is that to the commit, if the transaction was prepared.
    async fn outcome_of(
        &self,
        coordinator: &mut Coordinator,
        progress: Progress,
        reply: Result<Reply, Failure>,
        deadline: Instant,
    ) -> Outcome {
        match progress {
            Progress::Prepared(_) => coordinator.on_response(0, reply.map(ResponseBody::Command)),
            Progress::Refused => {}
            Progress::Reported(outcome) => return outcome,
        }
        let outcome = self.coordinate(coordinator, deadline).await;
        outcome.expect("an attempt whose requests all have responses reports an outcome")
    }
}

fn result_of(write: &Op, outcome: Outcome) -> Result<Reply, Failure> {
    let op = if let Op::Guarded(guarded) = write { &guarded.op } else { write };
    match outcome {
        Outcome::Done { revision, succeeded, results, .. } => {
            reply_to(op, revision, succeeded, results)
        }
        Outcome::Repeat(failure) => Err(failure.with_retry(Retry::Now)),
        Outcome::Failed(failure, _) => Err(failure),
    }
}
