//! Transactions under an id of the caller, which any number of nodes may coordinate at once.
//!
//! Each attempt has an id of its own, as in any transaction. Its commit also stores the outcome
//! under the caller's id, and is refused if one is stored (TXN-7). An attempt that ends otherwise
//! may have met the writes of an earlier one, so its result counts only once the anchor has stored
//! it in the same way.

use std::sync::Arc;

use atoll_api::refusal::Refusal;
use atoll_api::{CommandId, PartKey, Refused, Reply, TxnStep};
use atoll_base::{Code, Failure, Happened, Retry};
use atoll_cluster::reservation::Tries;
use atoll_cluster::txn::{Outcome, Plan, outcome_query};
use tokio::time::Instant;

use super::TxnResponse;
use super::contention::Contention;
use super::terms::Terms;
use super::ticket::TxnTicket;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Inner, Where};

/// The outcome of a transaction under the caller's id.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct OnceResponse {
    /// The outcome; without results if it is repeated.
    pub txn: TxnResponse,
    /// Whether an earlier request with the id has decided it.
    pub is_repeated: bool,
}

impl Keyspace {
    /// For gateways: commits `plan` unless `id` has an outcome, which is then returned. Of this
    /// handle only the timeout and the user matter. `tries` is for a caller that reads and commits
    /// again until the conditions hold. After enough of them, the keys stay reserved for the next.
    ///
    /// # Errors
    /// As [`Txn::commit`](crate::Txn::commit); as [`Keyspace::outcome_once`].
    #[doc(hidden)]
    pub async fn commit_once(
        &self,
        plan: &Plan,
        id: CommandId,
        tries: Option<Tries>,
    ) -> Result<OnceResponse, Refused> {
        let (anchor, deadline) = (plan.anchor()?, self.deadline());
        let (user, once) = (self.user.as_deref(), Some((id, &anchor)));
        let terms = Terms { user, once, tries, ..Terms::until(deadline) };
        let refused = match self.inner().decide(plan, terms).await {
            Ok(txn) => return Ok(OnceResponse { txn, is_repeated: false }),
            Err(refused) => refused,
        };
        let recorded = self.inner().recorded(plan, (id, &anchor), deadline);
        let txn = self.earlier_outcome(plan, (id, &anchor), refused, recorded).await?;
        Ok(OnceResponse { txn, is_repeated: true })
    }

    /// After an attempt for the caller's id has failed: what an earlier one has recorded, or else
    /// the failure to report. `recorded` asks the anchor, and aborts the id if it has no outcome.
    pub(super) async fn earlier_outcome<T>(
        &self,
        plan: &Plan,
        (id, anchor): (CommandId, &PartKey),
        Refused(failure, place): Refused,
        recorded: impl Future<Output = Result<Option<T>, Failure>>,
    ) -> Result<T, Refused> {
        let ticket = TxnTicket::new(self.inner(), id.into(), anchor, None);
        let is_refusal = failure.happened == Happened::No;
        // As in all calls with an id, a quota refuses only this copy of the request.
        if is_refusal && let Some(Refusal::RateQuota { .. }) = Refusal::of(&failure) {
            return Err(failure.into());
        }
        // Only the anchor can say that the id had no effect. Asking it would abort the id, which a
        // passing failure is no reason for.
        if is_refusal && failure.retry != Retry::Never {
            let reason = failure.reason().to_vec();
            let text = format!("the last attempt has failed: {}", failure.message);
            let unknown = Failure::new(Code::Indeterminate, text).with_reason(reason);
            return Err(ticket.attach(unknown).into());
        }
        let failure = match recorded.await {
            Ok(Some(outcome)) => return Ok(outcome),
            Ok(None) if !is_refusal || failure.code == Code::AlreadyExists => aborted(),
            Ok(None) => {
                self.inner().check_guards(&plan.guards)?;
                return Err(Refused(failure, place));
            }
            // The anchor's keyspace is dropped or leaderless, and has no outcomes.
            Err(Failure { code: Code::NotFound | Code::Unsupported, .. }) if is_refusal => failure,
            // A client takes this code to mean that no attempt of this call had an effect.
            Err(expired @ Failure { code: Code::SessionExpired, .. }) if !is_refusal => {
                ticket.attach(Failure::new(Code::Indeterminate, expired.message))
            }
            Err(failure) if failure.happened == Happened::No => failure,
            Err(failure) => ticket.attach(failure),
        };
        Err(failure.into())
    }

    /// For gateways: the final outcome of [`Keyspace::commit_once`].
    ///
    /// # Errors
    /// `Conflict` if the transaction was not applied, and now never will be under this id;
    /// `SessionExpired` when the shard no longer knows.
    #[doc(hidden)]
    pub async fn outcome_once(&self, plan: &Plan, id: CommandId) -> Result<OnceResponse, Failure> {
        let txn = self.inner().recorded(plan, (id, &plan.anchor()?), self.deadline()).await?;
        Ok(OnceResponse { txn: txn.ok_or_else(aborted)?, is_repeated: true })
    }
}

impl Inner {
    /// Makes attempts until one is decided or fails.
    pub(super) async fn decide(
        self: &Arc<Self>,
        plan: &Plan,
        terms: Terms<'_>,
    ) -> Result<TxnResponse, Refused> {
        let mut contention = Contention::new(self).on_behalf_of(terms.user);
        if let Some(tries) = terms.tries {
            contention.resume(tries);
        }
        loop {
            let terms = Terms { priority: contention.priority(), ..terms };
            let (deadline, is_tried_again) = (terms.deadline, terms.tries.is_some());
            match self
                .attempt_plan(plan, terms)
                .await
                .unwrap_or_else(|it| Outcome::Failed(it, None))
            {
                Outcome::Done { shard, revision, succeeded, results } => {
                    if !succeeded && is_tried_again {
                        contention.keep_for_next_try(deadline).await;
                    }
                    return Ok(TxnResponse { shard, revision, succeeded, results });
                }
                Outcome::Failed(it, place) => return Err(Refused(contention.explain(it), place)),
                Outcome::Repeat(failure) => contention.pause(failure, deadline).await?,
            }
        }
    }

    /// The stored outcome of a request. If there is none, aborts the request and returns `None`.
    pub(super) async fn recorded(
        &self,
        plan: &Plan,
        (id, anchor): (CommandId, &PartKey),
        deadline: Instant,
    ) -> Result<Option<TxnResponse>, Failure> {
        let query = outcome_query(id.into(), id.checksum, anchor);
        let reply = self.query_outcome(query, self.user_of_txn(anchor), anchor, deadline).await?;
        let (revision, succeeded, attempt) = match reply {
            None => return Ok(None),
            Some(Reply::CommittedOnce { revision, succeeded, attempt }) => {
                (revision, succeeded, attempt)
            }
            Some(_) => {
                let text = "the transaction's id belongs to an earlier request of another kind";
                return Err(Failure::new(Code::InvalidArgument, text));
            }
        };
        let shard = self.locate(Where::Part(anchor), deadline).await;
        let shard = shard.map_err(|failure| failure.with_happened(Happened::Maybe))?.shard;
        let steps = if succeeded { &plan.then } else { &plan.otherwise };
        // A partitioned stream lies in a keyspace of its own.
        if steps
            .iter()
            .any(|(at, step)| *at != anchor.keyspace || matches!(step, TxnStep::Stream(_)))
        {
            self.confirm(attempt, anchor, deadline).await?;
        }
        Ok(Some(TxnResponse { shard, revision, succeeded, results: Vec::new() }))
    }
}

fn aborted() -> Failure {
    let text = "the transaction had no effect and never will under this id: send it with a new one";
    Failure::new(Code::Conflict, text).with_retry(Retry::Never)
}
