//! Puts, deletes, increments and transactions that are sent as one command with guards.
//!
//! Only the shard of a lock knows who holds it (LOCK-7). So such a write is committed as a
//! transaction, which includes that shard if it is another one. Its caller gets the reply that the
//! plain command has.

use atoll_api::increment::Increment;
use atoll_api::{
    Command, CommandId, GuardedOp, Op, PartKey, Refused, Reply, TxnOp, TxnResult, TxnStep,
};
use atoll_base::{Code, Failure, Happened, KeyspaceId, Revision};
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::call::Call;
use atoll_cluster::txn::{Plan, outcome_query};
use atoll_cluster::{RequestBody, ResponseBody};
use bytes::Bytes;
use tokio::time::Instant;

use super::TxnResponse;
use super::terms::Terms;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Applied, Where, unexpected};

impl Keyspace {
    /// Executes a guarded write exactly once.
    ///
    /// Boxed, so that writes without guards don't pay for its size.
    pub(crate) fn write_guarded<'a>(
        &'a self,
        dest: Where<'a>,
        write: GuardedOp,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Applied, Failure>> {
        Box::pin(async move {
            let route = self.inner().locate(dest, deadline).await?;
            let plan = plan_of(route.keyspace, &write).filter(|_| !route.protocol.is_hashed());
            let Some(plan) = plan else {
                // The request is refused, with the reason.
                return self.inner().command(dest, Op::Guarded(write), deadline).await;
            };
            // A node that coordinates in another region can lose the results.
            let terms =
                Terms { user: self.user.as_deref(), may_delegate: false, ..Terms::until(deadline) };
            let TxnResponse { shard, revision, succeeded, results } =
                self.inner().decide(&plan, terms).await.map_err(without_ticket)?;
            Ok(Applied { shard, reply: reply_to(&write.op, revision, succeeded, results)? })
        })
    }

    /// Executes a guarded write unless the caller's id has a reply, which is then returned. The
    /// shard of `key` stores that reply, whether or not it has the locks.
    pub(crate) fn write_guarded_once<'a>(
        &'a self,
        key: &'a Bytes,
        id: CommandId,
        write: GuardedOp,
    ) -> BoxFuture<'a, Result<Reply, Refused>> {
        Box::pin(async move {
            let (inner, deadline) = (self.inner(), self.deadline());
            let dest = Where::Key { keyspace: self.target(), key };
            let op = Op::Guarded(write.clone());
            let body = RequestBody::Command(Command { id: Some(id), op });
            let mut call = Call::of(&body).ending_if_moved();
            let reply = loop {
                let route =
                    inner.locate(dest, deadline).await.map_err(|it| call.on_no_route(it))?;
                call.on_keyspace(route.keyspace)?;
                if !route.protocol.is_hashed()
                    && !inner.has_locks_in(route.shard, &write.guards)
                    && let Some(plan) = plan_of(route.keyspace, &write)
                {
                    let anchor = PartKey { keyspace: route.keyspace, key: key.clone() };
                    break self.commit_with_locks(&plan, (id, &anchor), deadline).await?;
                }
                match inner.run(&mut call, dest, deadline, |_| body.clone()).await {
                    Ok((_, ResponseBody::Command(reply))) => break reply,
                    Ok((_, other)) => return Err(unexpected("a command", &other).into()),
                    // A split may have taken a lock away.
                    Err(it) if it.code == Code::StaleEpoch && Instant::now() < deadline => {}
                    Err(failure) => return Err(Refused(failure, call.place)),
                }
            };
            // The first request with this id may have taken the other way.
            match write.op.reply_to_retry(reply) {
                Reply::Txn { revision, succeeded, results } => {
                    Ok(reply_to(&write.op, revision, succeeded, results)?)
                }
                Reply::CommittedOnce { revision, succeeded, .. } => {
                    Ok(reply_to(&write.op, revision, succeeded, Vec::new())?)
                }
                Reply::Failed(failure) => Err(failure.into()),
                reply => Ok(reply),
            }
        })
    }

    /// Commits `plan` under the caller's id. Returns its reply, or the one that is stored for the id.
    async fn commit_with_locks(
        &self,
        plan: &Plan,
        (id, anchor): (CommandId, &PartKey),
        deadline: Instant,
    ) -> Result<Reply, Refused> {
        let inner = self.inner();
        // The anchor has the results without their nesting.
        let mut steps = plan.then.iter().chain(&plan.otherwise);
        let stores_results = steps.all(|(_, step)| step.nested().is_none());
        let (user, once) = (self.user.as_deref(), Some((id, anchor)));
        let terms = Terms { user, once, stores_results, ..Terms::until(deadline) };
        let refused = match inner.decide(plan, terms).await {
            Ok(TxnResponse { revision, succeeded, results, .. }) => {
                return Ok(Reply::Txn { revision, succeeded, results });
            }
            Err(refused) => refused,
        };
        let query = outcome_query(id.into(), id.checksum, anchor);
        let recorded = inner.query_outcome(query, inner.user_of_txn(anchor), anchor, deadline);
        self.earlier_outcome(plan, (id, anchor), refused, recorded).await
    }
}

/// Only the failure of a call that asks for a transaction has a ticket.
fn without_ticket(Refused(mut failure, _): Refused) -> Failure {
    failure.remove_ticket();
    failure
}

/// The transaction that does the same as a guarded write; `None` if the command takes no guards.
pub(super) fn plan_of(keyspace: KeyspaceId, write: &GuardedOp) -> Option<Plan> {
    let of_step = |step| TxnOp { then: vec![step], ..TxnOp::default() };
    let txn = match Op::clone(&write.op) {
        Op::Put(put) => of_step(TxnStep::Put(put)),
        Op::ExpiringPut(put, expiry) => of_step(TxnStep::ExpiringPut(put, expiry)),
        Op::Increment(op) => of_step(TxnStep::Increment(op.increment)),
        Op::Delete(delete) => of_step(TxnStep::Delete(delete)),
        Op::Txn(txn) => txn,
        _ => return None,
    };
    Some(Plan { guards: write.guards.clone(), ..Plan::of(keyspace, txn) })
}

/// The reply to `op`, from the outcome of its [`plan_of`]. `results` is empty if they were not stored.
pub(super) fn reply_to(
    op: &Op,
    revision: Revision,
    succeeded: bool,
    mut results: Vec<TxnResult>,
) -> Result<Reply, Failure> {
    let reply = match op {
        Op::Txn(txn) => {
            let steps = if succeeded { &txn.then } else { &txn.otherwise };
            (results.len() == steps.len()).then_some(Reply::Txn { revision, succeeded, results })
        }
        _ => match (op, results.pop()) {
            (Op::Put(put) | Op::ExpiringPut(put, _), None) if !put.prev_kv => {
                Some(Reply::Put { revision, previous: None })
            }
            (Op::Increment(op), Some(result)) => Increment::number_in(&result).map(|number| {
                Reply::Incremented { revision, key: op.increment.key.clone(), number }
            }),
            (_, Some(TxnResult::Put { previous })) => Some(Reply::Put { revision, previous }),
            (_, Some(TxnResult::Delete { deleted, previous })) => {
                Some(Reply::Delete { revision, deleted, previous })
            }
            _ => None,
        },
    };
    reply.ok_or_else(|| {
        let text = format!("applied at revision {revision}, the reply is not kept");
        Failure::new(Code::ReplyForgotten, text).with_happened(Happened::Yes)
    })
}
