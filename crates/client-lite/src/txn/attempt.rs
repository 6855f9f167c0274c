//! One attempt of a transaction: divides it by shard and takes the cheapest way to commit it.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::{
    Command, CommandId, Guard, GuardedOp, Op, PartKey, Refused, Reply, StreamStep, TxnStep,
};
use atoll_base::{Code, Failure, Happened, Retry, ShardId};
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::call::{Call, IdPool, moved};
use atoll_cluster::txn::{Branch, Division, Outcome, Plan, RangeRead, is_lost_in_move};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use tokio::time::Instant;

use super::routing::has_unrouted_publish;
use super::terms::Terms;
use super::ticket::with_ticket;
use crate::rpc::call::{Inner, Where, unexpected};
use crate::stream::{check_no_delay, forbid_growth, retry_at_byte_quota};

/// How long the report of a missing stream waits for the catalog.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

impl Inner {
    /// Makes one commit attempt.
    pub(crate) async fn attempt_plan(
        self: &Arc<Self>,
        plan: &Plan,
        terms: Terms<'_>,
    ) -> Result<Outcome, Failure> {
        self.locate_locks(&plan.guards, terms.deadline).await?;
        // A repeat of the caller's id must find its first outcome instead.
        if terms.once.is_none()
            && let Err(Refused(failure, place)) = self.check_guards(&plan.guards)
        {
            return Ok(Outcome::Failed(failure, place));
        }
        let steps = || plan.then.iter().chain(&plan.otherwise).map(|(_, step)| step);
        if !steps().any(|step| matches!(step, TxnStep::Stream(_) | TxnStep::Txn(_))) {
            return self.attempt_routed(plan, terms).await;
        }
        for step in steps() {
            self.check_cluster_of_cancels(step)?;
            match step.on_stream() {
                Some(StreamStep::PublishAt { message, .. }) => check_no_delay(message)?,
                Some(StreamStep::PublishNamed { job, .. }) if job.due.is_some() => {
                    check_no_delay(&job.message)?
                }
                _ => {}
            }
        }
        let known = self.map.load().catalog.partitioned().clone();
        let outcome = match self.route_stream_steps(plan, &known, terms.partitions) {
            Ok(routed) => {
                self.require_stream_steps(&routed, terms.deadline).await?;
                // A node with a newer catalog would choose partitions, and not report them.
                let may_delegate = terms.may_delegate
                    && (terms.partitions.is_none() || !has_unrouted_publish(plan, &known));
                let terms = Terms { partitions: None, may_delegate, ..terms };
                Box::pin(self.attempt_within_quota(routed, terms)).await
            }
            Err(failure) => Err(failure),
        };
        // A stream may be missing because this client does not know yet where it is.
        if let Ok(Outcome::Failed(failure, _)) | Err(failure) = &outcome
            && (failure.code, failure.happened) == (Code::NotFound, Happened::No)
            && self.refresh_map(terms.deadline.min(Instant::now() + REFRESH_TIMEOUT)).await.is_ok()
            && *self.map.load().catalog.partitioned() != known
        {
            return Ok(Outcome::Repeat(moved()));
        }
        outcome
    }

    /// Refreshes the map if it lacks the shard of a lock, whose keyspace may be newer than the map.
    async fn locate_locks(&self, guards: &[Guard], deadline: Instant) -> Result<(), Failure> {
        for guard in guards {
            if self.map.load().catalog.has_dropped(guard.keyspace) {
                continue;
            }
            let home = PartKey { keyspace: guard.keyspace, key: guard.lock.clone() };
            match self.locate(Where::Part(&home), deadline).await {
                // The check of the guards tells whether the keyspace was dropped.
                Ok(_) | Err(Failure { code: Code::NotFound, .. }) => {}
                Err(failure) => return Err(failure),
            }
        }
        Ok(())
    }

    /// A full byte quota admits named jobs that add nothing.
    async fn attempt_within_quota(
        self: &Arc<Self>,
        mut plan: Plan,
        terms: Terms<'_>,
    ) -> Result<Outcome, Failure> {
        let first = self.attempt_routed(&plan, terms).await;
        let without_growth = move || {
            let steps = plan.then.iter_mut().chain(&mut plan.otherwise).map(|(_, step)| step);
            // The request to a node that coordinates can't carry the condition.
            let terms = Terms { may_delegate: false, ..terms };
            forbid_growth(steps).then_some(async move { self.attempt_routed(&plan, terms).await })
        };
        retry_at_byte_quota(first, failure_in, without_growth).await
    }

    async fn attempt_routed(
        self: &Arc<Self>,
        plan: &Plan,
        terms: Terms<'_>,
    ) -> Result<Outcome, Failure> {
        let Terms { selected, user, once, priority, deadline, .. } = terms;
        let (division, has_regions) = {
            let map = self.map.load();
            let find = |keyspace, key: &[u8]| map.find_strict(keyspace, key);
            let mut division = match once {
                Some((_, anchor)) => plan.divide_at(anchor, find),
                None => plan.divide(find),
            };
            if let Ok(Division::Several(parts)) = &mut division {
                plan.add_foreign_guards(parts, map.catalog.format());
            }
            (division, map.has_regions)
        };
        if has_regions
            && terms.may_delegate
            && once.is_none()
            && priority.is_none()
            && matches!(division, Ok(Division::Several(_) | Division::ReadFirst))
            && let Some(outcome) = self.delegate(plan, terms).await
        {
            return Ok(outcome);
        }
        let outcome = match division {
            Ok(Division::One { key, op }) => {
                let route = self.locate(Where::Part(&key), deadline).await?;
                let id_guard = route
                    .state
                    .ids
                    .take(IdPool::Writes, self.caller(&route).as_deref().or(user))?;
                if let Some(priority) = priority {
                    let attempt = Some(id_guard.id.into());
                    priority.reserve([(route.shard, &key, &op)], attempt, deadline).await;
                }
                let op = match plan.guards.clone() {
                    guards if guards.is_empty() => Op::Txn(op),
                    guards => Op::Guarded(GuardedOp { guards, op: Box::new(Op::Txn(op)) }),
                };
                let done =
                    self.commit_in_one((id_guard.id, route.shard), &key, op, selected, deadline);
                let outcome = done.await.unwrap_or_else(|it| Outcome::of_failure(it, None));
                Ok(with_ticket(self, outcome, &id_guard, &key, selected))
            }
            Ok(Division::Several(parts)) => match self.attempt_txn(parts, terms).await {
                // An earlier attempt for the caller's id may be why the conditions do not hold.
                Ok(Outcome::Done { succeeded: false, .. })
                    if once.is_some() && selected.is_none() =>
                {
                    Box::pin(self.commit_nothing(terms)).await
                }
                outcome => outcome,
            },
            // A range that was read lies in several shards now.
            Ok(Division::ReadFirst) if selected.is_some() => Err(moved()),
            Ok(Division::ReadFirst) => self.commit_branch(plan, terms).await,
            Err(failure) => Err(failure),
        };
        match outcome {
            Err(failure)
                if (failure.code, failure.happened) == (Code::StaleEpoch, Happened::No) =>
            {
                Ok(Outcome::Repeat(failure))
            }
            other => other,
        }
    }

    async fn commit_in_one(
        &self,
        (id, shard): (CommandId, ShardId),
        key: &PartKey,
        op: Op,
        selected: Option<bool>,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let mut call = Call::txn(id);
        if selected.is_some() {
            // The lock's holder most likely changes what was read, so read again first.
            call = call.ending_on(Code::Conflict);
        }
        let body = |_: &_| RequestBody::Command(Command::anonymous(op.clone()));
        match self.run(&mut call, Where::Part(key), deadline, body).await {
            Ok((shard, response)) => done(shard, response),
            Err(it) if !is_lost_in_move(&it) => Ok(Outcome::of_failure(it, call.place)),
            Err(_) => {
                let reply = self.recorded_reply(id.into(), key, deadline).await?;
                done(shard, ResponseBody::Command(reply.ok_or_else(moved)?))
            }
        }
    }

    /// Stores for the caller's id that its conditions did not hold, unless it has an outcome.
    async fn commit_nothing(self: &Arc<Self>, terms: Terms<'_>) -> Result<Outcome, Failure> {
        // With a priority, the attempt would replace the reservation with an empty one.
        let terms = Terms { selected: Some(false), priority: None, ..terms };
        let mut outcome = self.attempt_plan(&Plan::default(), terms).await?;
        if let Outcome::Done { succeeded, .. } = &mut outcome {
            *succeeded = false;
        }
        Ok(outcome)
    }

    /// Reads the compared keys, selects the branch and commits its steps.
    ///
    /// Boxed, so that only this crate compiles it.
    fn commit_branch<'a>(
        self: &'a Arc<Self>,
        plan: &'a Plan,
        terms: Terms<'a>,
    ) -> BoxFuture<'a, Result<Outcome, Failure>> {
        Box::pin(async move {
            let mut branch = Branch::new(plan);
            while let Some(read) = branch.next_read() {
                branch.on_read(self.read_range(read, terms.deadline, drop).await?);
            }
            let terms = Terms { selected: Some(branch.succeeded()), ..terms };
            let outcome = self.attempt_plan(branch.plan(), terms).await?;
            Ok(branch.outcome(outcome))
        })
    }

    /// Reads the whole range. On failure, the transaction has had no effect. `on_page` gets the
    /// time at which the request for a page began, once it is answered.
    pub(crate) async fn read_range(
        &self,
        mut read: RangeRead,
        deadline: Instant,
        on_page: impl Fn(Instant),
    ) -> Result<RangeRead, Failure> {
        let mut call = Call::read().ending_if_moved();
        loop {
            let next = {
                let map = self.map.load();
                read.next_query(|keyspace, key| map.find_strict(keyspace, key))?
            };
            let Some((key, query)) = next else { return Ok(read) };
            let body = RequestBody::Range {
                query: query.clone(),
                consistency: Consistency::Linearizable,
                user: None,
            };
            let began = Instant::now();
            let response = self.read_in_one(&key, body, &mut call, deadline).await?;
            on_page(began);
            match response {
                Some(ResponseBody::Range { page, .. }) => read.on_page(query, page)?,
                Some(other) => return Err(unexpected("a read", &other)),
                None => {}
            }
        }
    }

    /// Reads keys of one shard; `None` when they may no longer lie in one.
    pub(crate) async fn read_in_one(
        &self,
        key: &PartKey,
        body: RequestBody,
        call: &mut Call,
        deadline: Instant,
    ) -> Result<Option<ResponseBody>, Failure> {
        match self.run(call, Where::Part(key), deadline, |_| body.clone()).await {
            Ok((_, response)) => Ok(Some(response)),
            Err(it) if it.code == Code::StaleEpoch && it.retry != Retry::Never => Ok(None),
            Err(failure) => Err(failure.with_happened(Happened::No)),
        }
    }
}

fn done(shard: ShardId, response: ResponseBody) -> Result<Outcome, Failure> {
    match response {
        ResponseBody::Command(Reply::Txn { revision, succeeded, results }) => {
            Ok(Outcome::Done { shard, revision, succeeded, results })
        }
        other => Err(unexpected("a transaction", &other)),
    }
}

fn failure_in(result: &mut Result<Outcome, Failure>) -> Option<&mut Failure> {
    match result {
        Ok(Outcome::Failed(failure, _)) | Err(failure) => Some(failure),
        Ok(_) => None,
    }
}
