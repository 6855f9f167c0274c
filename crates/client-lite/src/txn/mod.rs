//! Transactions over any keys of strict keyspaces.

pub(crate) mod attempt;
mod changes;
mod contention;
pub(crate) mod coordinator;
mod delegate;
mod guarded_group;
mod guarded_write;
mod guards;
mod increment;
pub(crate) mod once;
pub(crate) mod publication;
mod routing;
pub(crate) mod scan;
mod terms;
pub(crate) mod ticket;
pub(crate) mod transaction;
pub(crate) mod turn;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_api::queued_job::QueuedJobId;
use atoll_api::{
    Command, CommandId, Compare, Expiry, KeyEnd, NewMessage, Op, PutOp, RangeQuery, Refused, Reply,
    StreamStep, TxnOp, TxnResult, TxnStep,
};
use atoll_base::{Code, Failure, KeyspaceId, Revision, ShardId};
use atoll_client_connection::clock::millis;
use atoll_cluster::call::Call;
use atoll_cluster::txn::Plan;
use atoll_cluster::{RequestBody, ResponseBody};
use bytes::Bytes;
use tokio::time::Instant;

use self::changes::span;
use self::routing::ChosenPartitions;
use self::terms::Terms;
use crate::kv::expiry::check_no_lease;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;
use crate::stream::{
    Delivery, NamedJob, PublishedJob, Settlement, forbid_growth, retry_at_byte_quota, timestamp,
};

/// An if/then/else transaction: conditions, the steps to run if all hold, and the steps to run
/// otherwise. It is atomic across shards and keyspaces.
///
/// Within one shard it costs as much as a put. Across shards it takes two round trips, during which
/// its keys are locked and other requests to them wait.
///
/// ```no_run
/// # use atoll_client_lite::{Client, Failure, when};
/// # async fn example(client: Client) -> Result<(), Failure> {
/// let done = client
///     .keyspace("orders")
///     .txn()
///     .when(when::missing("order/18"))
///     .put("order/18", "new")
///     .keyspace("audit")
///     .put("2024-05-17/18", "created")
///     .commit()
///     .await?;
/// println!("created: {}", done.succeeded);
/// # Ok(())
/// # }
/// ```
pub struct Txn {
    home: Keyspace,
    /// The keyspaces used so far.
    keyspaces: Vec<Arc<str>>,
    /// Index of the keyspace for new conditions and steps.
    current: usize,
    branch: Branch,
    compares: Vec<(usize, Compare)>,
    then: Vec<(usize, TxnStep)>,
    otherwise: Vec<(usize, TxnStep)>,
    /// The deliveries acknowledged in each branch.
    acknowledged: Vec<(Branch, Arc<Settlement>)>,
    /// The keyspaces in which the acknowledged messages were delivered.
    delivered_in: Vec<Keyspace>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Branch {
    Then,
    Otherwise,
}

/// The result of a transaction.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TxnResponse {
    /// The shard that decided the outcome: usually that of the first key written.
    pub shard: ShardId,
    /// That shard's revision after the transaction.
    pub revision: Revision,
    /// Whether the conditions held.
    pub succeeded: bool,
    /// One result per executed step, in order.
    pub results: Vec<TxnResult>,
}

impl Keyspace {
    /// Starts a transaction, with this keyspace selected.
    #[must_use]
    pub fn txn(&self) -> Txn {
        Txn {
            keyspaces: vec![Arc::clone(&self.name)],
            home: self.clone(),
            current: 0,
            branch: Branch::Then,
            compares: Vec::new(),
            then: Vec::new(),
            otherwise: Vec::new(),
            acknowledged: Vec::new(),
            delivered_in: Vec::new(),
        }
    }

    /// Commits a prebuilt transaction.
    ///
    /// # Errors
    /// As [`Txn::commit`].
    pub async fn transact(&self, op: TxnOp) -> Result<TxnResponse, Failure> {
        self.decide(op).await.map_err(|it| it.0)
    }

    /// For gateways: as [`Keyspace::transact`]. With an id, `op` goes undivided to the key's shard.
    #[doc(hidden)]
    pub async fn carry_out_txn(
        &self,
        op: TxnOp,
        id: Option<(CommandId, Bytes)>,
    ) -> Result<Reply, Refused> {
        let Some((id, key)) = id else {
            let TxnResponse { revision, succeeded, results, .. } = self.decide(op).await?;
            return Ok(Reply::Txn { revision, succeeded, results });
        };
        for step in op.then.iter().chain(&op.otherwise) {
            self.inner().check_cluster_of_cancels(step)?;
        }
        let has_names =
            op.own_steps().filter_map(TxnStep::on_stream).any(|it| it.job_name().is_some());
        let spare = has_names.then(|| op.clone());
        let first = self.send_txn(op, id, &key).await;
        let without_growth = || {
            let mut op = spare?;
            forbid_growth(op.then.iter_mut().chain(&mut op.otherwise))
                .then(|| self.send_txn(op, id, &key))
        };
        retry_at_byte_quota(first, |it| it.as_mut().err().map(|it| &mut it.0), without_growth).await
    }

    async fn send_txn(&self, op: TxnOp, id: CommandId, key: &Bytes) -> Result<Reply, Refused> {
        let op = match self.guard(Op::Txn(op)) {
            Op::Guarded(write) => return self.write_guarded_once(key, id, write).await,
            op => op,
        };
        let body = RequestBody::Command(Command { id: Some(id), op });
        let dest = Where::Key { keyspace: self.target(), key };
        let mut call = Call::of(&body);
        match self.inner().run(&mut call, dest, self.deadline(), |_| body.clone()).await {
            Ok((_, ResponseBody::Command(reply))) => Ok(reply),
            Ok((_, other)) => Err(unexpected("a command", &other).into()),
            Err(failure) => Err(Refused(failure, call.place)),
        }
    }

    async fn decide(&self, op: TxnOp) -> Result<TxnResponse, Refused> {
        let terms = Terms { user: self.user.as_deref(), ..Terms::until(self.deadline()) };
        let id = match self.bound_id {
            Some(id) => id,
            None => self.inner().keyspace_id(self.name(), terms.deadline).await?,
        };
        let plan = Plan { guards: self.guards().to_vec(), ..Plan::of(id, op) };
        self.inner().decide(&plan, terms).await
    }
}

impl Txn {
    /// Selects the keyspace for the following conditions and steps.
    #[must_use]
    pub fn keyspace(mut self, name: &str) -> Self {
        let known = self.keyspaces.iter().position(|known| **known == *name);
        self.current = known.unwrap_or_else(|| {
            self.keyspaces.push(Arc::from(name));
            self.keyspaces.len() - 1
        });
        self
    }

    /// Adds a condition; all must hold. See [`when`] for the usual ones.
    #[must_use]
    pub fn when(mut self, condition: Compare) -> Self {
        self.compares.push((self.current, condition));
        self
    }

    /// Starts the else branch: the following steps run if a condition does not hold.
    #[must_use]
    pub fn otherwise(mut self) -> Self {
        self.branch = Branch::Otherwise;
        self
    }

    /// Adds any step.
    #[must_use]
    pub fn step(mut self, step: TxnStep) -> Self {
        match self.branch {
            Branch::Then => self.then.push((self.current, step)),
            Branch::Otherwise => self.otherwise.push((self.current, step)),
        }
        self
    }

    /// Adds a put. A transaction may set each key only once.
    #[must_use]
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.step(TxnStep::put(key, value))
    }

    /// Adds a put of a key that is deleted after `ttl`.
    #[must_use]
    pub fn put_with_ttl(
        self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) -> Self {
        self.put_op_with_ttl(
            PutOp { key: key.into(), value: value.into(), ..PutOp::default() },
            ttl,
        )
    }

    /// As [`Txn::put_with_ttl`], with the options of a put except `lease`.
    #[must_use]
    pub fn put_op_with_ttl(self, op: PutOp, ttl: Duration) -> Self {
        self.step(TxnStep::ExpiringPut(op, Expiry::After(millis(ttl))))
    }

    /// As [`Txn::put_op_with_ttl`], for a key that expires at `time`.
    #[must_use]
    pub fn put_op_until(self, op: PutOp, time: SystemTime) -> Self {
        self.step(TxnStep::ExpiringPut(op, expiry_at(time)))
    }

    /// Adds a delete.
    #[must_use]
    pub fn delete(self, keys: Keys) -> Self {
        let (key, end) = span(&keys);
        self.step(TxnStep::delete(key, end))
    }

    /// Adds a read of one key.
    #[must_use]
    pub fn get(self, key: impl Into<Bytes>) -> Self {
        self.step(TxnStep::Range(RangeQuery::new(key.into(), KeyEnd::Single)))
    }

    /// Adds a range read.
    #[must_use]
    pub fn range(self, keys: Keys) -> Self {
        let (start, end) = span(&keys);
        self.step(TxnStep::Range(RangeQuery::new(start, end)))
    }

    /// Adds a step that appends a message to a stream. Its result tells whether the message was left
    /// out as a duplicate.
    #[must_use]
    pub fn publish(self, stream: impl Into<Bytes>, message: NewMessage) -> Self {
        self.step(TxnStep::Stream(StreamStep::Publish { stream: stream.into(), message }))
    }

    /// As [`Txn::publish`], for a message that is due at `time` and has no delay.
    #[must_use]
    pub fn publish_at(
        self,
        stream: impl Into<Bytes>,
        message: NewMessage,
        time: SystemTime,
    ) -> Self {
        let due = timestamp(time);
        self.step(TxnStep::Stream(StreamStep::PublishAt { stream: stream.into(), message, due }))
    }

    /// Adds a step that cancels a job, as [`Stream::cancel_job`](crate::Stream::cancel_job) does. Its
    /// result is a [`TxnResult::Delete`] of one job. If it comes too late, the count is 0, and the other
    /// steps still apply.
    #[must_use]
    pub fn cancel_job(self, stream: impl Into<Bytes>, job: QueuedJobId) -> Self {
        self.step(TxnStep::Stream(StreamStep::Cancel { stream: stream.into(), job }))
    }

    /// Adds a step that publishes a named job, as
    /// [`Stream::publish_named_job`](crate::Stream::publish_named_job) does. Its result is that of
    /// [`Txn::publish`]. A transaction may use each name of a stream once.
    #[must_use]
    pub fn publish_named_job(self, stream: impl Into<Bytes>, job: NamedJob) -> Self {
        self.step(TxnStep::Stream(job.into_step(stream.into())))
    }

    /// As [`Txn::cancel_job`], for the waiting jobs of a name. The result counts them.
    #[must_use]
    pub fn cancel_named_job(self, stream: impl Into<Bytes>, name: impl Into<Bytes>) -> Self {
        self.step(TxnStep::Stream(StreamStep::CancelNamed {
            stream: stream.into(),
            name: name.into(),
        }))
    }

    /// Adds a step that acknowledges a delivery. If this worker no longer holds the message, the
    /// transaction fails with `PreconditionFailed`.
    #[must_use]
    pub fn ack(self, delivery: &Delivery) -> Self {
        self.finish(delivery, StreamStep::Ack(delivery.own_id()))
    }

    /// Adds a step that makes a message a dead letter, as [`Delivery::reject`] does. It fails like
    /// [`Txn::ack`].
    #[must_use]
    pub fn reject(self, delivery: &Delivery, reason: &str) -> Self {
        self.finish(delivery, StreamStep::reject(delivery.own_id(), reason))
    }

    /// Adds a step that gives a message back for `delay`, as [`Delivery::postpone`] does. It fails
    /// like [`Txn::ack`].
    #[must_use]
    pub fn postpone(self, delivery: &Delivery, delay: Duration) -> Self {
        self.settle(delivery, postpone_step(delivery, Expiry::After(millis(delay))))
    }

    /// As [`Txn::postpone`], until `time` by the cluster's clock.
    #[must_use]
    pub fn postpone_until(self, delivery: &Delivery, time: SystemTime) -> Self {
        self.settle(delivery, postpone_step(delivery, expiry_at(time)))
    }

    /// Adds a step after which the message does not come again, under the guards of its worker.
    fn finish(mut self, delivery: &Delivery, step: StreamStep) -> Self {
        for guard in delivery.keyspace().guards() {
            if !self.home.guards().contains(guard) {
                self.home = self.home.guarded_by(guard.clone());
            }
        }
        self.settle(delivery, step)
    }

    /// Adds a step that gives a message back until `pause` is over, as [`Delivery::nak`] does. It
    /// fails like [`Txn::ack`].
    #[must_use]
    pub fn nak(self, delivery: &Delivery, pause: Option<Duration>) -> Self {
        self.nak_with_reason(delivery, pause, "")
    }

    /// As [`Txn::nak`], with a reason as in [`Delivery::nak_with_reason`].
    #[must_use]
    pub fn nak_with_reason(
        self,
        delivery: &Delivery,
        pause: Option<Duration>,
        reason: &str,
    ) -> Self {
        self.settle(delivery, nak_step(delivery, pause, reason))
    }

    fn settle(mut self, delivery: &Delivery, step: StreamStep) -> Self {
        self.acknowledged.push((self.branch, delivery.settlement()));
        self.delivered_in.push(delivery.keyspace().clone());
        let current = self.current;
        Self { current, ..self.keyspace(delivery.keyspace().name()).step(TxnStep::Stream(step)) }
    }

    /// Marks the deliveries of the executed branch as acknowledged.
    fn note_acknowledged(&self, succeeded: bool) {
        let done = if succeeded { Branch::Then } else { Branch::Otherwise };
        for (_, settled) in self.acknowledged.iter().filter(|(branch, _)| *branch == done) {
            settled.mark_settled();
        }
    }

    /// Commits the transaction. Cancel safe: a dropped commit is applied completely or not at all.
    ///
    /// # Errors
    /// As [`Keyspace::put`]; `Conflict` if conflicts persist until the deadline; `TooLarge` for
    /// more than 64 shards. A failed condition is not an error. If the outcome is unknown, the
    /// failure contains a [`TxnTicket`](crate::TxnTicket). `ReplyForgotten` if it was applied
    /// but its results are lost, as when the node that coordinated it in another region fails.
    pub async fn commit(self) -> Result<TxnResponse, Failure> {
        Ok(self.commit_noting(None).await?.0)
    }

    /// As [`Txn::commit`], and returns the job of each publish that ran, in order. Those of nested
    /// transactions are left out.
    ///
    /// # Errors
    /// As [`Txn::commit`].
    pub async fn commit_with_jobs(self) -> Result<(TxnResponse, Vec<PublishedJob>), Failure> {
        self.commit_noting(Some(&ChosenPartitions::default())).await
    }

    async fn commit_noting(
        self,
        partitions: Option<&ChosenPartitions>,
    ) -> Result<(TxnResponse, Vec<PublishedJob>), Failure> {
        let deadline = self.home.deadline();
        let plan = self.plan(deadline).await?;
        let terms = Terms { user: self.home.user.as_deref(), partitions, ..Terms::until(deadline) };
        let response = self.home.inner().decide(&plan, terms).await.map_err(|it| it.0)?;
        self.note_acknowledged(response.succeeded);
        let first_step = if response.succeeded { 0 } else { plan.then.len() };
        let Some(partitions) = partitions else { return Ok((response, Vec::new())) };
        let client = self.home.client();
        let jobs = partitions.jobs(client, (&plan, first_step), &response.results, deadline).await;
        Ok((response, jobs))
    }

    /// Builds the plan, resolving keyspace names to ids.
    async fn plan(&self, deadline: Instant) -> Result<Plan, Failure> {
        for (_, step) in self.then.iter().chain(&self.otherwise) {
            if let TxnStep::ExpiringPut(op, _) = step {
                check_no_lease(op)?;
            }
        }
        let mut ids: Vec<KeyspaceId> = Vec::new();
        for name in &self.keyspaces {
            // Deliveries are lost when their keyspace loses its name, so they go by the name.
            let is_bound = *name == self.home.name && self.home.bound_id.is_some();
            let id = match is_bound && self.delivered_in.is_empty() {
                true => self.home.id().await?,
                false => self.home.inner().keyspace_id(name, deadline).await?,
            };
            check_deliveries(&self.delivered_in, name, id)?;
            ids.push(id);
        }
        let steps = |steps: &[(usize, TxnStep)]| -> Vec<(KeyspaceId, TxnStep)> {
            steps.iter().map(|(at, step)| (ids[*at], step.clone())).collect()
        };
        Ok(Plan {
            compares: self.compares.iter().map(|(at, c)| (ids[*at], c.clone())).collect(),
            then: steps(&self.then),
            otherwise: steps(&self.otherwise),
            guards: self.home.guards().to_vec(),
        })
    }
}

fn expiry_at(time: SystemTime) -> Expiry {
    Expiry::At(timestamp(time))
}

fn nak_step(delivery: &Delivery, pause: Option<Duration>, reason: &str) -> StreamStep {
    StreamStep::nak_with_reason(delivery.own_id(), pause.map(millis), reason)
}

fn postpone_step(delivery: &Delivery, until: Expiry) -> StreamStep {
    StreamStep::Postpone { delivery: delivery.own_id(), until }
}

/// Refuses the acknowledgement of a message that was delivered in an earlier keyspace of this name.
fn check_deliveries(delivered_in: &[Keyspace], name: &str, id: KeyspaceId) -> Result<(), Failure> {
    if delivered_in.iter().all(|it| it.name() != name || it.bound_id == Some(id)) {
        return Ok(());
    }
    let text = format!("ack refused: keyspace {name} was replaced after the message was delivered");
    Err(Failure::new(Code::PreconditionFailed, text))
}

/// The usual conditions of transactions.
pub mod when {
    use atoll_api::{Compare, CompareTarget, KeyEnd, Relation};
    use atoll_base::Revision;
    use bytes::Bytes;

    fn one(key: impl Into<Bytes>, relation: Relation, target: CompareTarget) -> Compare {
        Compare { key: key.into(), end: KeyEnd::Single, target, relation }
    }

    /// The key exists.
    #[must_use]
    pub fn exists(key: impl Into<Bytes>) -> Compare {
        one(key, Relation::Greater, CompareTarget::Version(0))
    }

    /// The key does not exist.
    #[must_use]
    pub fn missing(key: impl Into<Bytes>) -> Compare {
        one(key, Relation::Equal, CompareTarget::Version(0))
    }

    /// The range contains exactly `count` keys.
    #[must_use]
    pub fn count_is(keys: &crate::Keys, count: u64) -> Compare {
        let (key, end) = super::span(keys);
        Compare { key, end, target: CompareTarget::Count(count), relation: Relation::Equal }
    }

    /// The key was last changed at this revision.
    #[must_use]
    pub fn unchanged_since(key: impl Into<Bytes>, revision: Revision) -> Compare {
        one(key, Relation::Equal, CompareTarget::Mod(revision))
    }

    /// The key exists and has this value.
    #[must_use]
    pub fn value_is(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Compare {
        one(key, Relation::Equal, CompareTarget::Value(value.into()))
    }
}
