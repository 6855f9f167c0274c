//! Optimistic transactions, written as closures that are retried on conflict.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, SystemTime};

use atoll_api::increment::Increment;
use atoll_api::queued_job::QueuedJobId;
use atoll_api::{
    Compare, CompareTarget, Expiry, Guard, KeyEnd, KeyValue, NewMessage, PartKey, PutOp, Relation,
    StreamStep, TxnResult,
};
use atoll_base::{Code, Failure, KeyspaceId, LeaseId, Revision, ShardId};
use atoll_client_connection::clock::millis;
use atoll_cluster::call::Call;
use atoll_cluster::txn::{Outcome, Plan, RangeRead};
use atoll_cluster::{RequestBody, ResponseBody};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::changes::Changes;
use super::contention::Contention;
use super::publication::{Cancellation, Publication};
use super::routing::ChosenPartitions;
use super::terms::Terms;
use super::ticket::without_effect;
use super::turn::{QueuedTime, Replaced, Turn, TurnGuard};
use crate::client::Client;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;
use crate::stream::{Delivery, NamedJob, Settlement, timestamp};
use crate::txn::{check_deliveries, expiry_at, nak_step};

/// The longest wait of a transaction without a deadline for its next attempt, and the longest time for
/// which it reserves its keys.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// The handle through which a closure reads and writes; see [`Client::transaction`].
#[derive(Clone)]
pub struct Transaction {
    client: Client,
    /// Without it, each request has the client's timeout.
    deadline: Option<Instant>,
    state: Arc<Mutex<State>>,
    turn: Arc<Turn>,
}

#[derive(Default)]
struct State {
    keyspaces: BTreeMap<String, Changes>,
    /// The keyspace that had each name at its first read.
    read_in: BTreeMap<String, KeyspaceId>,
    /// The read set, as conditions that the commit validates.
    unchanged: Vec<(KeyspaceId, Compare)>,
    guards: Vec<Guard>,
    /// To be set for deliveries once their acks are committed.
    settled: Vec<Arc<Settlement>>,
    /// The keyspaces in which those messages were delivered.
    delivered_in: Vec<Keyspace>,
    /// Why a write of the closure can't be committed.
    refusal: Option<Failure>,
}

impl State {
    /// The keys that it has read and puts.
    fn replaced(&self) -> Replaced {
        let is_put = |keyspace: KeyspaceId, key: &Bytes| {
            let mut names = self.read_in.iter().filter(|(_, id)| **id == keyspace);
            names.any(|(name, _)| self.keyspaces.get(name).is_some_and(|it| it.has_put(key)))
        };
        let replaced = |(keyspace, read): &(KeyspaceId, Compare)| match read.target {
            CompareTarget::Mod(at)
                if read.end == KeyEnd::Single && is_put(*keyspace, &read.key) =>
            {
                Some(((*keyspace, read.key.clone()), at))
            }
            _ => None,
        };
        self.unchanged.iter().filter_map(replaced).collect()
    }
}

impl Client {
    /// Runs a closure that reads and writes keys of any strict keyspaces, and commits it
    /// atomically. On a conflict the closure runs again, so it must have no side effects.
    /// Transactions that conflict on a key then take turns, and one that still keeps losing gets
    /// priority over younger writers. Takes at most
    /// [`Options::timeout`](crate::Options::timeout).
    ///
    /// Cancel safe: a dropped transaction is applied completely or not at all.
    ///
    /// # Errors
    /// The closure's error, if its reads were consistent; `Conflict` if conflicts persist until the
    /// deadline; otherwise as [`Txn::commit`](crate::Txn::commit).
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, Failure};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let visits = client
    ///     .transaction(async |t| {
    ///         let visits = t.get("default", "visits").await?.unwrap_or_default();
    ///         let visits = std::str::from_utf8(&visits).ok().and_then(|v| v.parse().ok());
    ///         let visits: u64 = visits.unwrap_or(0) + 1;
    ///         t.put("default", "visits", visits.to_string());
    ///         Ok(visits)
    ///     })
    ///     .await?;
    /// println!("visit {visits}");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn transaction<T, F>(&self, run: impl Fn(Transaction) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        self.transaction_until(Some(self.default_deadline()), &Arc::default(), run).await
    }

    /// As [`Client::transaction`]. Without `end`, it repeats the closure for as long as it conflicts.
    /// It adds its waits for turns to `queued`.
    pub(crate) async fn transaction_until<T, F>(
        &self,
        end: Option<Instant>,
        queued: &Arc<QueuedTime>,
        run: impl Fn(Transaction) -> F,
    ) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let next_deadline = || end.unwrap_or_else(|| self.default_deadline());
        let mut contention = Contention::new(self.inner());
        let (queued_before, mut conflicted) = (queued.total(), Replaced::new());
        loop {
            let turn =
                Arc::new(Turn::new(self.inner(), contention.identity(), end, queued, conflicted));
            let guard = TurnGuard(Arc::clone(&turn));
            let transaction =
                Transaction { client: self.clone(), deadline: end, state: Arc::default(), turn };
            let began = Instant::now();
            let result = run(transaction.clone()).await;
            contention.add_work(began.elapsed().saturating_sub(transaction.turn.slowest_read()));
            let mut state = std::mem::take(&mut *transaction.lock());
            let result = result.and_then(|value| state.refusal.take().map_or(Ok(value), Err));
            conflicted = state.replaced();
            let terms = Terms { priority: contention.priority(), ..Terms::until(next_deadline()) };
            let outcome = match result.is_ok() {
                true => self.commit(state, terms).await,
                // The error may be caused by inconsistent reads.
                false => self.check(state.unchanged, terms).await,
            };
            match outcome {
                Ok(None) if result.is_ok() => guard.on_committed(&conflicted),
                // The others need not wait for the pause below.
                _ => drop(guard),
            }
            contention.set_queued(queued.total().saturating_sub(queued_before));
            match outcome {
                Ok(None) => return result.map_err(|failure| contention.explain(failure)),
                Ok(Some(failure)) => {
                    contention
                        .pause(failure, end.unwrap_or_else(|| Instant::now() + PAUSE_MAX))
                        .await?
                }
                Err(failure) => return Err(contention.explain(failure)),
            }
        }
    }

    /// Commits the transaction. Returns `Some` with the reason if it must be retried.
    async fn commit(&self, state: State, terms: Terms<'_>) -> Result<Option<Failure>, Failure> {
        let State { keyspaces, read_in, unchanged, guards, settled, delivered_in, .. } = state;
        let (mut then, mut publications) = (Vec::new(), Vec::new());
        let mut cancellations = Vec::new();
        for (name, mut changes) in keyspaces {
            let id = self.inner().keyspace_id(&name, terms.deadline).await?;
            check_deliveries(&delivered_in, &name, id)?;
            publications.append(&mut changes.publications);
            cancellations.append(&mut changes.cancellations);
            then.extend(changes.into_steps().into_iter().map(|step| (id, step)));
        }
        for (name, id) in read_in {
            if self.inner().keyspace_id(&name, terms.deadline).await? != id {
                let text = format!("keyspace {name} was replaced after the transaction read it");
                return Ok(Some(Failure::new(Code::Conflict, text)));
            }
        }
        if then.is_empty() {
            return self.check(unchanged, terms).await;
        }
        let plan = Plan { compares: unchanged, then, otherwise: Vec::new(), guards };
        let chosen = ChosenPartitions::default();
        let partitions = publications.iter().any(Publication::is_awaited).then_some(&chosen);
        let terms = Terms { partitions, ..terms };
        let attempt = self.commit_plan(&plan, terms).await?;
        if let Ok(results) = &attempt {
            settled.iter().for_each(|it| it.mark_settled());
            if let Some(chosen) = partitions {
                let jobs = chosen.jobs(self, (&plan, 0), results, terms.deadline).await;
                Publication::complete(&publications, jobs);
            }
            Cancellation::complete(&cancellations, &plan, results);
        }
        Ok(attempt.err())
    }

    /// Returns the results of the steps, or the reason to retry.
    async fn commit_plan(
        &self,
        plan: &Plan,
        terms: Terms<'_>,
    ) -> Result<Result<Vec<TxnResult>, Failure>, Failure> {
        let terms = Terms { selected: Some(true), needs_results: false, ..terms };
        match self.inner().attempt_plan(plan, terms).await? {
            Outcome::Done { succeeded: true, results, .. } => Ok(Ok(results)),
            Outcome::Done { .. } => Ok(Err(changed())),
            Outcome::Repeat(failure) => Ok(Err(failure)),
            Outcome::Failed(failure, _) => Err(failure),
        }
    }

    /// Checks that all reads were valid at one point in time. Returns the reason to retry if not.
    ///
    /// A key with the same revision as before had it all the time in between. A key that is still
    /// missing may have existed in between, so its absence is known only for the moment of the
    /// check. One shard with such reads is checked first and fixes the moment; several need locks.
    async fn check(
        &self,
        unchanged: Vec<(KeyspaceId, Compare)>,
        terms: Terms<'_>,
    ) -> Result<Option<Failure>, Failure> {
        let deadline = terms.deadline;
        let is_read = |(_, it): &&(_, Compare)| matches!(it.target, CompareTarget::Mod(_));
        if unchanged.iter().filter(is_read).count() < 2 {
            return Ok(None);
        }
        let mut shards: BTreeMap<ShardId, (PartKey, Vec<Compare>)> = BTreeMap::new();
        for (keyspace, compare) in &unchanged {
            let part = PartKey { keyspace: *keyspace, key: compare.key.clone() };
            let shard = self.inner().locate(Where::Part(&part), deadline).await?.shard;
            shards.entry(shard).or_insert((part, Vec::new())).1.push(compare.clone());
        }
        let is_absence = |it: &Compare| {
            it.end != KeyEnd::Single || it.target == CompareTarget::Mod(Revision::ZERO)
        };
        let (first, second): (Vec<_>, Vec<_>) =
            shards.into_values().partition(|(_, compares)| compares.iter().any(is_absence));
        // Only a commit reserves keys.
        if first.len() > 1 || terms.priority.is_some() {
            let plan = Plan { compares: unchanged, ..Plan::default() };
            let again = self.commit_plan(&plan, terms).await;
            return again.map(Result::err).map_err(without_effect);
        }
        let holds =
            self.all_hold(first, deadline).await? && self.all_hold(second, deadline).await?;
        Ok((!holds).then(changed))
    }

    async fn all_hold(
        &self,
        shards: Vec<(PartKey, Vec<Compare>)>,
        deadline: Instant,
    ) -> Result<bool, Failure> {
        let checks = shards.into_iter().map(|(part, compares)| async move {
            let (body, mut call) =
                (RequestBody::Check { compares }, Call::read().ending_if_moved());
            self.inner().read_in_one(&part, body, &mut call, deadline).await
        });
        let mut checks = FuturesUnordered::from_iter(checks);
        while let Some(response) = checks.next().await {
            match response? {
                Some(ResponseBody::Checked(true)) => {}
                Some(ResponseBody::Checked(false)) | None => return Ok(false),
                Some(other) => return Err(unexpected("a check", &other)),
            }
        }
        Ok(true)
    }
}

fn changed() -> Failure {
    Failure::new(Code::Conflict, "a key that the transaction has read was changed")
}

impl Transaction {
    /// Reads a key, including this transaction's own writes.
    ///
    /// # Errors
    /// As [`Keyspace::get`](crate::Keyspace::get).
    pub async fn get(
        &self,
        keyspace: &str,
        key: impl Into<Bytes>,
    ) -> Result<Option<Bytes>, Failure> {
        let key = key.into();
        self.with(keyspace, |changes| changes.check_readable(&Keys::one(key.clone())))?;
        if let Some(known) = self.with(keyspace, |changes| changes.known(&key)) {
            return Ok(known);
        }
        let part = PartKey { keyspace: self.keyspace_id(keyspace).await?, key: key.clone() };
        let value = self.read_key(part).await?.map(|kv| kv.value);
        self.with(keyspace, |changes| changes.read.insert(key, value.clone()));
        Ok(value)
    }

    /// Sets a key when the transaction is committed. The key loses its lease or expiry time.
    pub fn put(&self, keyspace: &str, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let put = PutOp { key: key.into(), value: value.into(), ..PutOp::default() };
        self.put_with(keyspace, put);
    }

    /// As [`Transaction::put`], and attaches the key to a lease of its shard.
    pub fn put_with_lease(
        &self,
        keyspace: &str,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: LeaseId,
    ) {
        let put =
            PutOp { key: key.into(), value: value.into(), lease: Some(lease), ..PutOp::default() };
        self.put_with(keyspace, put);
    }

    /// As [`Transaction::put`], with the options of [`Keyspace::put_with`] except `prev_kv`.
    /// `ignore_lease` keeps the key's lease or expiry time; the transaction then fails with
    /// `NotFound` if the key does not exist.
    pub fn put_with(&self, keyspace: &str, op: PutOp) {
        self.buffer_put(keyspace, op, None);
    }

    /// As [`Transaction::put`], for a key that is deleted after `ttl`.
    pub fn put_with_ttl(
        &self,
        keyspace: &str,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) {
        let put = PutOp { key: key.into(), value: value.into(), ..PutOp::default() };
        self.put_op_with_ttl(keyspace, put, ttl);
    }

    /// As [`Transaction::put_with_ttl`], with the options of [`Transaction::put_with`] except
    /// `lease`.
    pub fn put_op_with_ttl(&self, keyspace: &str, op: PutOp, ttl: Duration) {
        self.buffer_put(keyspace, op, Some(Expiry::After(millis(ttl))));
    }

    /// As [`Transaction::put_op_with_ttl`], for a key that expires at `time`.
    pub fn put_op_until(&self, keyspace: &str, op: PutOp, time: SystemTime) {
        self.buffer_put(keyspace, op, Some(expiry_at(time)));
    }

    fn buffer_put(&self, keyspace: &str, op: PutOp, expiry: Option<Expiry>) {
        if let Err(failure) = self.with(keyspace, |changes| changes.put(op, expiry)) {
            self.lock().refusal.get_or_insert(failure);
        }
    }

    /// Adds to a number when the transaction is committed, as
    /// [`Keyspace::increment_with`] does. It reads nothing, so it causes no retry. The transaction
    /// can't read the key afterwards, and can't also put or delete it.
    pub fn increment(&self, keyspace: &str, increment: Increment) {
        if let Err(failure) = self.with(keyspace, |changes| changes.increment(increment)) {
            self.lock().refusal.get_or_insert(failure);
        }
    }

    /// Deletes a key when the transaction is committed.
    pub fn delete(&self, keyspace: &str, key: impl Into<Bytes>) {
        self.delete_range(keyspace, Keys::one(key));
    }

    /// Deletes a range when the transaction is committed, except for keys that it puts later.
    pub fn delete_range(&self, keyspace: &str, keys: Keys) {
        self.with(keyspace, |changes| changes.delete(keys));
    }

    /// Appends a message to a stream when the transaction is committed. A message with a recent id
    /// is left out, which [`Transaction::publish_with_result`] reports.
    pub fn publish(&self, keyspace: &str, stream: impl Into<Bytes>, message: NewMessage) {
        self.publish_with_result(keyspace, stream, message);
    }

    /// As [`Transaction::publish`], and returns what has the message's result after the commit.
    pub fn publish_with_result(
        &self,
        keyspace: &str,
        stream: impl Into<Bytes>,
        message: NewMessage,
    ) -> Publication {
        self.add_publish(keyspace, StreamStep::Publish { stream: stream.into(), message })
    }

    /// As [`Transaction::publish_with_result`], for a message that is due at `time` and has no
    /// delay.
    pub fn publish_at(
        &self,
        keyspace: &str,
        stream: impl Into<Bytes>,
        message: NewMessage,
        time: SystemTime,
    ) -> Publication {
        let due = timestamp(time);
        self.add_publish(keyspace, StreamStep::PublishAt { stream: stream.into(), message, due })
    }

    /// Cancels a job when the transaction is committed, as
    /// [`Stream::cancel_job`](crate::Stream::cancel_job) does. The transaction also commits if that
    /// comes too late.
    pub fn cancel_job(
        &self,
        keyspace: &str,
        stream: impl Into<Bytes>,
        job: QueuedJobId,
    ) -> Cancellation {
        self.add_cancel(keyspace, StreamStep::Cancel { stream: stream.into(), job })
    }

    /// Publishes a named job when the transaction is committed, as
    /// [`Stream::publish_named_job`](crate::Stream::publish_named_job) does. A transaction may use
    /// each name of a stream once.
    pub fn publish_named_job(
        &self,
        keyspace: &str,
        stream: impl Into<Bytes>,
        job: NamedJob,
    ) -> Publication {
        let stream = stream.into();
        if let Some(key) = job.outdated_result(&stream) {
            self.delete(keyspace, key);
        }
        self.add_publish(keyspace, job.into_step(stream))
    }

    /// As [`Transaction::cancel_job`], for the waiting jobs of a name.
    pub fn cancel_named_job(
        &self,
        keyspace: &str,
        stream: impl Into<Bytes>,
        name: impl Into<Bytes>,
    ) -> Cancellation {
        self.add_cancel(
            keyspace,
            StreamStep::CancelNamed { stream: stream.into(), name: name.into() },
        )
    }

    fn add_cancel(&self, keyspace: &str, step: StreamStep) -> Cancellation {
        let cancellation = Cancellation::new();
        self.with(keyspace, |changes| {
            changes.messages.push(step);
            changes.cancellations.push(cancellation.clone());
        });
        cancellation
    }

    fn add_publish(&self, keyspace: &str, step: StreamStep) -> Publication {
        let publication = Publication::new();
        self.with(keyspace, |changes| {
            changes.messages.push(step);
            changes.publications.push(publication.clone());
        });
        publication
    }

    /// Acknowledges a message when the transaction is committed. If another worker has it by then,
    /// the transaction fails with `PreconditionFailed`.
    pub fn ack(&self, delivery: &Delivery) {
        self.finish(delivery, StreamStep::Ack(delivery.own_id()));
    }

    /// Makes a message a dead letter when the transaction is committed, as [`Delivery::reject`]
    /// does. Fails like [`Transaction::ack`].
    pub fn reject(&self, delivery: &Delivery, reason: &str) {
        self.finish(delivery, StreamStep::reject(delivery.own_id(), reason));
    }

    /// Gives a message back for `delay` when the transaction is committed, as
    /// [`Delivery::postpone`] does. Fails like [`Transaction::ack`].
    pub fn postpone(&self, delivery: &Delivery, delay: Duration) {
        self.settle(delivery, super::postpone_step(delivery, Expiry::After(millis(delay))));
    }

    /// As [`Transaction::postpone`], until `time` by the cluster's clock.
    pub fn postpone_until(&self, delivery: &Delivery, time: SystemTime) {
        self.settle(delivery, super::postpone_step(delivery, Expiry::At(timestamp(time))));
    }

    /// Adds a step after which the message does not come again, under the guards of its worker.
    fn finish(&self, delivery: &Delivery, step: StreamStep) {
        for guard in delivery.keyspace().guards() {
            self.guarded_by(guard.clone());
        }
        self.settle(delivery, step);
    }

    /// Fails a message when the transaction is committed: it comes again after `pause`, as
    /// after [`Delivery::nak`]. Fails like [`Transaction::ack`].
    pub fn nak(&self, delivery: &Delivery, pause: Option<Duration>) {
        self.nak_with_reason(delivery, pause, "");
    }

    /// As [`Transaction::nak`], with a reason as in [`Delivery::nak_with_reason`].
    pub fn nak_with_reason(&self, delivery: &Delivery, pause: Option<Duration>, reason: &str) {
        self.settle(delivery, nak_step(delivery, pause, reason));
    }

    fn settle(&self, delivery: &Delivery, step: StreamStep) {
        self.with(delivery.keyspace().name(), |changes| changes.messages.push(step));
        let mut state = self.lock();
        state.settled.push(delivery.settlement());
        state.delivered_in.push(delivery.keyspace().clone());
    }

    /// Makes the writes conditional on a lock: they fail with `PreconditionFailed` unless it is
    /// held at the commit. A transaction that only one shard can commit, such as a very large one,
    /// is checked as by [`Keyspace::guarded_by`](crate::Keyspace::guarded_by).
    pub fn guarded_by(&self, guard: Guard) {
        let mut state = self.lock();
        if !state.guards.contains(&guard) {
            state.guards.push(guard);
        }
    }

    /// Adds a step that ends a delivery of a runner, in the keyspace `delivered_in`.
    pub(crate) fn end_delivery(&self, delivered_in: &Keyspace, step: StreamStep) {
        for guard in delivered_in.guards() {
            self.guarded_by(guard.clone());
        }
        self.with(delivered_in.name(), |changes| changes.messages.push(step));
        self.lock().delivered_in.push(delivered_in.clone());
    }

    /// Has the closure run again unless the key has another value than this at the commit. Unlike a
    /// read, other changes of the key are no conflict.
    pub(crate) async fn expect_other_value(
        &self,
        keyspace: &str,
        key: Bytes,
        value: Bytes,
    ) -> Result<(), Failure> {
        let (end, target) = (KeyEnd::Single, CompareTarget::Value(value));
        let id = self.keyspace_id(keyspace).await?;
        self.lock()
            .unchanged
            .push((id, Compare { key, end, target, relation: Relation::NotEqual }));
        Ok(())
    }

    fn deadline(&self) -> Instant {
        self.deadline.unwrap_or_else(|| self.client.default_deadline())
    }

    pub(super) async fn keyspace_id(&self, keyspace: &str) -> Result<KeyspaceId, Failure> {
        let id = self.client.inner().keyspace_id(keyspace, self.deadline()).await?;
        let read_in = &mut self.lock().read_in;
        if !read_in.contains_key(keyspace) {
            read_in.insert(keyspace.to_owned(), id);
        }
        Ok(id)
    }

    /// Reads one key, and adds it to the read set.
    async fn read_key(&self, part: PartKey) -> Result<Option<KeyValue>, Failure> {
        let end = KeyEnd::Single;
        if !self.client.inner().has_queues(part.keyspace, &part.key) {
            let read = self.read(RangeRead::new(part.keyspace, part.key, end));
            return Ok(Box::pin(read).await?.kvs.pop());
        }
        let kv = self.turn.get(&part, || self.deadline()).await?;
        let target = CompareTarget::Mod(kv.as_ref().map_or(Revision::ZERO, |kv| kv.mod_revision));
        let compare = Compare { key: part.key, end, target, relation: Relation::Equal };
        self.lock().unchanged.push((part.keyspace, compare));
        Ok(kv)
    }

    /// Carries out a read, and adds it to the read set.
    pub(super) async fn read(&self, read: RangeRead) -> Result<RangeRead, Failure> {
        let on_page = |began| self.turn.on_read(began);
        let mut read = self.client.inner().read_range(read, self.deadline(), on_page).await?;
        self.lock().unchanged.append(&mut read.unchanged);
        Ok(read)
    }

    pub(super) fn with<T>(&self, keyspace: &str, change: impl FnOnce(&mut Changes) -> T) -> T {
        change(self.lock().keyspaces.entry(keyspace.to_owned()).or_default())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
