//! The coordinator of cross-shard transactions: sends the requests that [`atoll_cluster::txn`]
//! returns and passes the replies back.

use std::sync::Arc;
use std::time::Duration;

use atoll_base::{ClusterFormat, Code, Failure, Happened, Revision};
use atoll_cluster::retry::Attempts;
use atoll_cluster::txn::{Attempt, Message, Outcome, Part, Settlement};
use atoll_cluster::{Protocol, RequestBody, ResponseBody};
use atoll_state_machine::{
    Command, CommandId, Decision, IntentOp, IntentReply, Op, PartKey, Reply, TxnId, TxnStep,
    Unsettled,
};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::call::{CommandIdGuard, Inner, Where, unexpected};
use crate::client::Client;
use crate::map::Route;
use crate::txn_ticket::with_ticket;

/// Time allowed to finish a decided transaction. After that, the nodes finish it.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a drop waits for recovery. A keyspace that is unavailable must still be droppable.
const DROP_WAIT: Duration = Duration::from_secs(5);

impl Inner {
    /// Makes one commit attempt, in a task that continues if the caller is cancelled.
    pub(crate) async fn attempt_txn(
        self: &Arc<Self>,
        parts: Vec<Part>,
        selected: Option<bool>,
        user: Option<&str>,
        deadline: Instant,
    ) -> Result<Outcome, Failure> {
        let anchor = self.locate(Where::Part(&parts[0].key), deadline).await?;
        if anchor.shard != parts[0].shard {
            return Ok(Outcome::Repeat(moved()));
        }
        let id_guard = CommandIdGuard::for_user(&anchor, user)?;
        let (sender, outcome) = oneshot::channel();
        let open = Open::new(self);
        tokio::spawn(coordinate(open, id_guard, parts, selected, deadline, sender));
        outcome.await.map_err(|_| {
            let text = "the runtime ended while a transaction was being committed";
            Failure::new(Code::Indeterminate, text)
        })
    }

    /// Sends the remaining messages of an attempt whose outcome is known.
    async fn finish(self: &Arc<Self>, attempt: &mut Attempt, mut messages: Vec<Message>) {
        while !messages.is_empty() {
            let take = |number, reply| attempt.on_reply(number, reply);
            messages = self.exchange(messages, None, Instant::now() + SETTLE_TIMEOUT, take).await;
        }
    }

    /// Ensures that a committed transaction is applied outside its anchor's keyspace.
    pub(crate) async fn confirm_commit(
        &self,
        txn: TxnId,
        anchor: &PartKey,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let unknown = |why: &str| {
            let text = format!("the commit is not confirmed in all keyspaces: {why}");
            Failure::new(Code::Indeterminate, text)
        };
        let failed = |failure: Failure| unknown(&failure.message);
        let send =
            |to, op| self.deliver(Message { number: 0, to, shard: None, op }, None, deadline);
        let query = IntentOp::Outcome { txn, key: anchor.key.clone() };
        let reply = send(anchor.clone(), query).await.map_err(failed)?;
        if let IntentReply::Outcome(Some(intents)) = reply {
            for to in intents.into_iter().filter(|part| part.keyspace != anchor.keyspace) {
                let op = IntentOp::Resolve { txn, key: to.key.clone(), decision: Decision::Commit };
                send(to, op).await.map_err(failed)?;
            }
        }
        // The intents are gone. Recovery can only have aborted one if it saw the anchor's keyspace
        // dropped, and then this later read sees that, too.
        self.newest_map(deadline).await.map_err(failed)?;
        match self.map.load().catalog.keyspace_name(anchor.keyspace) {
            Some(_) => Ok(()),
            None => Err(unknown("the keyspace with its decision was dropped")),
        }
    }

    /// Sends the messages concurrently and returns the follow-up messages for their replies.
    async fn exchange(
        self: &Arc<Self>,
        messages: Vec<Message>,
        txn: Option<CommandId>,
        deadline: Instant,
        mut take: impl FnMut(usize, Result<IntentReply, Failure>) -> Vec<Message>,
    ) -> Vec<Message> {
        let mut next = Vec::new();
        let mut messages = messages.into_iter();
        let first = messages.next();
        let mut others = JoinSet::new();
        for message in messages {
            let inner = Arc::clone(self);
            others.spawn(
                async move { (message.number, inner.deliver(message, txn, deadline).await) },
            );
        }
        if let Some(message) = first {
            let number = message.number;
            next.extend(take(number, self.deliver(message, txn, deadline).await));
        }
        while let Some(reply) = others.join_next().await {
            let (number, reply) = reply.expect("a delivery neither panics nor is aborted");
            next.extend(take(number, reply));
        }
        next
    }

    /// Sends one message, retrying until it gets a reply or fails permanently.
    async fn deliver(
        &self,
        message: Message,
        txn: Option<CommandId>,
        deadline: Instant,
    ) -> Result<IntentReply, Failure> {
        let Message { to, shard, op, .. } = message;
        let mut attempts = Attempts::NONE;
        let mut own: Option<CommandIdGuard> = None;
        // An earlier attempt may still be applied.
        let maybe = |failure: Failure, attempts: Attempts| match attempts.uncertain {
            true => failure.with_happened(Happened::Maybe),
            false => failure,
        };
        loop {
            let route = self.locate(Where::Part(&to), deadline).await;
            if let Some(reply) = reply_without_shard(&op, &route) {
                return Ok(reply);
            }
            let route = route.map_err(|failure| maybe(failure, attempts))?;
            if shard.is_some_and(|shard| shard != route.shard) {
                break;
            }
            let id = match (&op, &own) {
                (IntentOp::Prepare { .. }, None) => {
                    Some(own.insert(CommandIdGuard::new(&route)?).id)
                }
                (IntentOp::Prepare { .. }, Some(own)) => Some(own.id),
                (IntentOp::Commit { .. }, _) => txn,
                _ => None,
            };
            let body = RequestBody::Command(Command { id, op: Op::Intent(op.clone()) });
            let failure = match self.attempt(&route, body, deadline).await {
                Ok(ResponseBody::Command(Reply::Intent(reply))) => return Ok(reply),
                Ok(other) => return Err(unexpected("a step of a transaction", &other)),
                Err(failure) => failure,
            };
            match failure.code {
                // A leader may reject a prepare without checking whether an earlier copy was
                // applied.
                Code::Conflict if own.is_some() => return Err(maybe(failure, attempts)),
                // The shard records this rejection for the id, so earlier attempts get it too.
                Code::Conflict if id.is_some() => return Err(failure),
                Code::StaleEpoch if shard.is_some() => break,
                Code::SessionExpired if id.is_some() => {
                    own.iter().for_each(CommandIdGuard::retire);
                    // This attempt was rejected before it was executed.
                    return Err(maybe(failure.with_happened(Happened::No), attempts));
                }
                _ => self.after(failure, &mut attempts, &route, deadline).await?,
            }
        }
        // The shard was split or merged. The reply to an earlier commit moved with its key.
        let Some(id) = txn.filter(|_| attempts.uncertain && matches!(op, IntentOp::Commit { .. }))
        else {
            return Err(maybe(moved(), attempts));
        };
        match self.recorded_reply(id.into(), &to, deadline).await? {
            None => Err(moved()),
            Some(Reply::Intent(reply @ IntentReply::Committed { .. })) => Ok(reply),
            Some(_) => Err(Failure::new(Code::ReplyForgotten, "committed, the reply is not kept")),
        }
    }
}

/// Runs one attempt to completion. Reports a commit as early as it is safe, and any other outcome
/// only after the locks are released, so that the caller can retry.
async fn coordinate(
    open: Open,
    id_guard: CommandIdGuard,
    parts: Vec<Part>,
    selected: Option<bool>,
    deadline: Instant,
    caller: oneshot::Sender<Outcome>,
) {
    let (inner, id) = (&open.inner, id_guard.id);
    let anchor = parts[0].key.clone();
    // These writes would be lost with the decision if the anchor's keyspace were dropped.
    let mut unresolved: Vec<PartKey> = parts
        .iter()
        .filter(|part| part.key.keyspace != anchor.keyspace)
        .filter(|part| part.op.then.iter().any(|step| !matches!(step, TxnStep::Range(_))))
        .map(|part| part.key.clone())
        .collect();
    let (mut attempt, mut messages) = Attempt::begin(id.into(), parts);
    while attempt.outcome().is_none() && !messages.is_empty() {
        let take = |number, reply| attempt.on_reply(number, reply);
        messages = inner.exchange(messages, Some(id), deadline, take).await;
    }
    let Some(mut outcome) = attempt.outcome().cloned() else { return };
    let is_applied = match &outcome {
        Outcome::Done { succeeded, .. } => *succeeded,
        Outcome::Repeat(failure) | Outcome::Failed(failure) => failure.happened == Happened::Yes,
    };
    if !is_applied {
        inner.finish(&mut attempt, std::mem::take(&mut messages)).await;
    } else if !unresolved.is_empty() {
        let targets: Vec<PartKey> = messages.iter().map(|message| message.to.clone()).collect();
        let take = |number: usize, reply| {
            if let Ok(IntentReply::Resolved { had_intent: true, .. }) = reply {
                unresolved.retain(|part| *part != targets[number]);
            }
            attempt.on_reply(number, reply)
        };
        messages = inner.exchange(messages, None, deadline, take).await;
        if !unresolved.is_empty()
            && let Err(failure) = inner.confirm_commit(id.into(), &anchor, deadline).await
        {
            outcome = Outcome::Failed(failure);
        }
    }
    if matches!(&outcome, Outcome::Repeat(failure) if failure.code == Code::SessionExpired) {
        id_guard.retire();
    }
    if let Outcome::Failed(failure) = outcome {
        outcome = Outcome::Failed(with_ticket(failure, &id_guard, &anchor, selected));
    }
    // The caller may have been cancelled.
    let _ = caller.send(outcome);
    inner.finish(&mut attempt, messages).await;
}

/// Counts a transaction as unfinished until dropped.
struct Open {
    inner: Arc<Inner>,
}

impl Open {
    fn new(inner: &Arc<Inner>) -> Self {
        inner.transactions.send_modify(|open| *open += 1);
        Self { inner: Arc::clone(inner) }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.inner.transactions.send_modify(|open| *open -= 1);
    }
}

/// The result of a recovery step for a keyspace that has neither intents nor decisions, because it
/// is dropped or leaderless. `NotFound` comes from a linearizable read of the catalog (MAP-2).
fn reply_without_shard(op: &IntentOp, route: &Result<Route, Failure>) -> Option<IntentReply> {
    let is_empty = match route {
        Ok(route) => route.protocol == Protocol::Leaderless,
        Err(failure) => failure.code == Code::NotFound,
    };
    match op {
        IntentOp::Outcome { .. } if is_empty => Some(IntentReply::Outcome(None)),
        IntentOp::Resolve { .. } if is_empty => {
            Some(IntentReply::Resolved { revision: Revision::ZERO, had_intent: false })
        }
        _ => None,
    }
}

pub(crate) fn moved() -> Failure {
    Failure::new(Code::StaleEpoch, "a shard of the transaction was split or merged")
}

impl Client {
    /// Waits, for a limited time, until no other shard needs the decisions in these keyspaces.
    pub(crate) async fn await_resolved(&self, keyspaces: &[&str]) {
        let deadline = self.default_deadline().min(Instant::now() + DROP_WAIT);
        let is_current = self.inner().newest_map(deadline).await.is_ok();
        let map = self.inner().map.load_full();
        if !is_current || map.catalog.format() < ClusterFormat::V2 {
            return;
        }
        let mut requests = JoinSet::new();
        for name in keyspaces {
            for shard in map.find_range(name, b"", None).unwrap_or_default() {
                let (inner, dest) = (Arc::clone(self.inner()), Where::Shard(shard.shard));
                requests.spawn(async move {
                    inner.read(dest, RequestBody::AwaitResolved, deadline).await
                });
            }
        }
        while requests.join_next().await.is_some() {}
    }

    /// Finishes a transaction that its coordinator abandoned. Nodes call this for the transactions
    /// that their shards report. Idempotent.
    pub async fn settle(&self, found: Unsettled) {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        let (mut settlement, mut messages) = Settlement::begin(found);
        while !messages.is_empty() {
            let take = |_, reply| settlement.on_reply(reply);
            messages = self.inner().exchange(messages, None, deadline, take).await;
        }
    }

    /// Waits until no transaction of this client holds locks any more.
    pub(crate) async fn transactions_ended(&self) {
        // Cannot fail: `Inner` owns the sender.
        let _ = self.inner().transactions.subscribe().wait_for(|open| *open == 0).await;
    }
}
