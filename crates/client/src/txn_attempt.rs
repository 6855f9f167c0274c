//! One attempt of a transaction: divides it by shard and takes the cheapest way to commit it.

use std::sync::Arc;

use atoll_base::{ClusterFormat, Code, Failure, Happened, ShardId};
use atoll_cluster::retry::Attempts;
use atoll_cluster::txn::{Branch, Division, Outcome, Plan, RangeRead};
use atoll_cluster::{Consistency, RequestBody, ResponseBody};
use atoll_state_machine::{Command, GuardedOp, Op, PartKey, Reply};
use tokio::time::Instant;

use crate::call::{CommandIdGuard, Inner, Where, unexpected};
use crate::txn_ticket::with_ticket;

impl Inner {
    /// Makes one commit attempt. If the client has already selected a branch, `selected` is whether
    /// the caller's conditions held, and the plan's conditions only validate reads.
    pub(crate) async fn attempt_plan(
        self: &Arc<Self>,
        plan: &Plan,
        selected: Option<bool>,
        user: Option<&str>,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let division = {
            let map = self.map.load();
            plan.divide(|keyspace, key| map.find_strict(keyspace, key))
        };
        let outcome = match division {
            Ok(Division::One { key, op }) => {
                let op = match plan.guards.clone() {
                    guards if guards.is_empty() => Op::Txn(op),
                    guards => Op::Guarded(GuardedOp { guards, op: Box::new(Op::Txn(op)) }),
                };
                let route = self.locate(Where::Part(&key), deadline).await?;
                let id_guard = CommandIdGuard::for_user(&route, user)?;
                let outcome = self.commit_in_one(&id_guard, &key, op, selected, deadline).await;
                outcome.map_err(|failure| with_ticket(failure, &id_guard, &key, selected))
            }
            Ok(Division::Several(parts)) => self.attempt_txn(parts, selected, user, deadline).await,
            // A range that was read lies in several shards now.
            Ok(Division::ReadFirst) if selected.is_some() => Err(crate::coordinator::moved()),
            Ok(Division::ReadFirst) => Box::pin(self.commit_branch(plan, user, deadline)).await,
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
        id_guard: &CommandIdGuard,
        key: &PartKey,
        op: Op,
        selected: Option<bool>,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let mut attempts = Attempts::NONE;
        loop {
            let route = match self.locate(Where::Part(key), deadline).await {
                Err(failure) if attempts.uncertain => {
                    return Err(failure.with_happened(Happened::Maybe));
                }
                route => route?,
            };
            let body = RequestBody::Command(Command { id: Some(id_guard.id), op: op.clone() });
            let failure = match self.attempt(&route, body, deadline).await {
                Ok(ResponseBody::Command(Reply::Failed(failure))) | Err(failure) => failure,
                Ok(ResponseBody::Command(reply)) => return done(route.shard, reply),
                Ok(other) => return Err(unexpected("a transaction", &other)),
            };
            if failure.code == Code::SessionExpired && !attempts.uncertain {
                // No attempt was applied, so a retry with a new client id is safe.
                id_guard.retire();
                return Ok(Outcome::Repeat(failure));
            }
            if failure.code == Code::Conflict && selected.is_some() && !attempts.uncertain {
                // The lock's holder most likely changes what was read, so read again first.
                return Ok(Outcome::Repeat(failure));
            }
            self.after(failure.clone(), &mut attempts, &route, deadline).await?;
            if failure.code != Code::StaleEpoch {
                continue;
            }
            // A split may have separated the keys, so the plan must be divided again.
            if !attempts.uncertain {
                return Ok(Outcome::Repeat(failure));
            }
            if self.map.load().catalog.format() >= ClusterFormat::V2 {
                return match self.recorded_reply(id_guard.id.into(), key, deadline).await? {
                    Some(reply) => done(route.shard, reply),
                    None => Ok(Outcome::Repeat(failure)),
                };
            }
        }
    }

    /// Reads the compared keys, selects the branch and commits its steps.
    async fn commit_branch(
        self: &Arc<Self>,
        plan: &Plan,
        user: Option<&str>,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let mut branch = Branch::new(plan);
        while let Some(read) = branch.next_read() {
            branch.on_read(self.read_range(read, deadline).await?);
        }
        let outcome =
            self.attempt_plan(branch.plan(), Some(branch.succeeded()), user, deadline).await?;
        Ok(branch.outcome(outcome))
    }

    /// Reads the whole range. On failure, the transaction has had no effect.
    pub(crate) async fn read_range(
        &self,
        mut read: RangeRead,
        deadline: Instant,
    ) -> Result<RangeRead, Failure> {
        let mut attempts = Attempts::NONE;
        loop {
            let next = {
                let map = self.map.load();
                read.next_query(|keyspace, key| map.find_strict(keyspace, key))?
            };
            let Some((key, query)) = next else { return Ok(read) };
            let body =
                RequestBody::Range { query: query.clone(), consistency: Consistency::Linearizable };
            match self.read_in_one(&key, body, &mut attempts, deadline).await? {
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
        attempts: &mut Attempts,
        deadline: Instant,
    ) -> Result<Option<ResponseBody>, Failure> {
        loop {
            let route = self.locate(Where::Part(key), deadline).await?;
            let failure = match self.attempt(&route, body.clone(), deadline).await {
                Ok(response) => return Ok(Some(response)),
                Err(failure) => failure.with_happened(Happened::No),
            };
            let has_moved = failure.code == Code::StaleEpoch;
            self.after(failure, attempts, &route, deadline).await?;
            if has_moved {
                return Ok(None);
            }
        }
    }
}

fn done(shard: ShardId, reply: Reply) -> Result<Outcome, Failure> {
    match reply {
        Reply::Txn { revision, succeeded, results } => {
            Ok(Outcome::Done { shard, revision, succeeded, results })
        }
        other => Err(unexpected("a transaction", &ResponseBody::Command(other))),
    }
}
