//! Optimistic transactions, written as closures that are retried on conflict.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atoll_api::{
    Compare, CompareTarget, Guard, KeyEnd, KeyValue, NewMessage, PartKey, PutOp, StreamStep,
    TxnStep,
};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Failure, KeyspaceId, LeaseId, Revision, ShardId};
use atoll_cluster::call::Call;
use atoll_cluster::txn::{Outcome, Plan, RangeRead};
use atoll_cluster::{RequestBody, ResponseBody};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::contention::Contention;
use super::terms::Terms;
use super::ticket::without_effect;
use crate::client::Client;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;
use crate::stream::Delivery;
use crate::stream::Settlement;
use crate::txn::{check_deliveries, span};

/// The handle through which a closure reads and writes; see [`Client::transaction`].
#[derive(Clone)]
pub struct Transaction {
    client: Client,
    deadline: Instant,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    keyspaces: BTreeMap<String, Changes>,
    /// The read set, as conditions that the commit validates.
    unchanged: Vec<(KeyspaceId, Compare)>,
    guards: Vec<Guard>,
    /// To be set for deliveries once their acks are committed.
    settled: Vec<Arc<Settlement>>,
    /// The keyspaces in which those messages were delivered.
    delivered_in: Vec<Keyspace>,
}

/// Cached reads and buffered writes for one keyspace.
#[derive(Default)]
struct Changes {
    /// Single keys that were read.
    read: BTreeMap<Bytes, Option<Bytes>>,
    /// Newer than the deletes that cover them.
    puts: BTreeMap<Bytes, PutOp>,
    deletes: Vec<Keys>,
    messages: Vec<StreamStep>,
}

impl Client {
    /// Runs a closure that reads and writes keys of any strict keyspaces, and commits it
    /// atomically. On a conflict the closure runs again, so it must have no side effects. One that
    /// keeps losing gets priority over younger writers. Takes at most
    /// [`Options::timeout`](crate::Options::timeout).
    ///
    /// # Errors
    /// The closure's error, if its reads were consistent; `Conflict` if conflicts persist until the
    /// deadline; otherwise as [`Txn::commit`](crate::Txn::commit).
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client::{Client, Failure};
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
        let deadline = self.default_deadline();
        let mut contention = Contention::new(self.inner());
        loop {
            let transaction = Transaction { client: self.clone(), deadline, state: Arc::default() };
            let result = run(transaction.clone()).await;
            let state = std::mem::take(&mut *transaction.lock());
            let terms = Terms { priority: contention.priority(), ..Terms::until(deadline) };
            let outcome = match result.is_ok() {
                true => self.commit(state, terms).await,
                // The error may be caused by inconsistent reads.
                false => self.check(state.unchanged, terms).await,
            };
            match outcome {
                Ok(None) => return result.map_err(|failure| contention.explain(failure)),
                Ok(Some(failure)) => contention.pause(failure, deadline).await?,
                Err(failure) => return Err(contention.explain(failure)),
            }
        }
    }

    /// Commits the transaction. Returns `Some` with the reason if it must be retried.
    async fn commit(&self, state: State, terms: Terms<'_>) -> Result<Option<Failure>, Failure> {
        let State { keyspaces, unchanged, guards, settled, delivered_in } = state;
        let mut then = Vec::new();
        for (name, changes) in keyspaces {
            let id = self.inner().keyspace_id(&name, terms.deadline).await?;
            check_deliveries(&delivered_in, &name, id)?;
            then.extend(changes.into_steps().into_iter().map(|step| (id, step)));
        }
        if then.is_empty() {
            return self.check(unchanged, terms).await;
        }
        let plan = Plan { compares: unchanged, then, otherwise: Vec::new(), guards };
        let again = self.commit_plan(&plan, terms).await?;
        if again.is_none() {
            settled.iter().for_each(|it| it.mark_settled());
        }
        Ok(again)
    }

    async fn commit_plan(&self, plan: &Plan, terms: Terms<'_>) -> Result<Option<Failure>, Failure> {
        let terms = Terms { selected: Some(true), needs_results: false, ..terms };
        match self.inner().attempt_plan(plan, terms).await? {
            Outcome::Done { succeeded, .. } => Ok((!succeeded).then(changed)),
            Outcome::Repeat(failure) => Ok(Some(failure)),
            Outcome::Failed(failure) => Err(failure),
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
            return again.map_err(without_effect);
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

impl Changes {
    fn is_deleted(&self, key: &Bytes) -> bool {
        self.deletes.iter().any(|keys| contains(keys, key))
    }

    /// The value of a key, if the transaction has written or read it.
    fn known(&self, key: &Bytes) -> Option<Option<Bytes>> {
        match self.puts.get(key) {
            Some(put) => Some(Some(put.value.clone())),
            None if self.is_deleted(key) => Some(None),
            None => self.read.get(key).cloned(),
        }
    }

    fn into_steps(self) -> Vec<TxnStep> {
        // A command may not delete a key that it puts, so ranges are cut around those.
        let mut pieces = Vec::new();
        for mut rest in self.deletes {
            for key in self.puts.keys() {
                if contains(&rest, key) {
                    pieces.push(Keys::between(rest.start().clone(), key.clone()));
                    rest = rest.clip(&successor(key), None);
                }
            }
            pieces.push(rest);
        }
        let deletes = pieces.iter().filter(|keys| !keys.is_empty()).map(span);
        let deletes = deletes.map(|(key, end)| TxnStep::delete(key, end));
        let messages = self.messages.into_iter().map(TxnStep::Stream);
        self.puts.into_values().map(TxnStep::Put).chain(deletes).chain(messages).collect()
    }
}

fn contains(keys: &Keys, key: &Bytes) -> bool {
    keys.start() <= key && keys.end().is_none_or(|end| key < end)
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
        if let Some(known) = self.with(keyspace, |changes| changes.known(&key)) {
            return Ok(known);
        }
        let value =
            self.read(keyspace, key.clone(), KeyEnd::Single).await?.pop().map(|kv| kv.value);
        self.with(keyspace, |changes| changes.read.insert(key, value.clone()));
        Ok(value)
    }

    /// All keys of a range with their values, this transaction's writes included. The closure runs
    /// again if a key of the range is added, changed or deleted before the commit.
    ///
    /// # Errors
    /// `TooLarge` beyond 100,000 keys or 64 MiB; as [`Keyspace::get`](crate::Keyspace::get).
    pub async fn range(
        &self,
        keyspace: &str,
        keys: Keys,
    ) -> Result<BTreeMap<Bytes, Bytes>, Failure> {
        if keys.is_empty() {
            return Ok(BTreeMap::new());
        }
        let found = self.read(keyspace, keys.start().clone(), keys.key_end()).await?;
        Ok(self.with(keyspace, |changes| {
            let kept = found.into_iter().filter(|kv| !changes.is_deleted(&kv.key));
            let mut all: BTreeMap<_, _> = kept.map(|kv| (kv.key, kv.value)).collect();
            let own = changes.puts.values().filter(|put| contains(&keys, &put.key));
            all.extend(own.map(|put| (put.key.clone(), put.value.clone())));
            all
        }))
    }

    /// Sets a key when the transaction is committed.
    pub fn put(&self, keyspace: &str, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let put = PutOp { key: key.into(), value: value.into(), ..PutOp::default() };
        self.with(keyspace, |changes| changes.puts.insert(put.key.clone(), put));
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
        self.with(keyspace, |changes| changes.puts.insert(put.key.clone(), put));
    }

    /// Deletes a key when the transaction is committed.
    pub fn delete(&self, keyspace: &str, key: impl Into<Bytes>) {
        self.delete_range(keyspace, Keys::one(key));
    }

    /// Deletes a range when the transaction is committed, except for keys that it puts later.
    pub fn delete_range(&self, keyspace: &str, keys: Keys) {
        self.with(keyspace, |changes| {
            changes.puts.retain(|key, _| !contains(&keys, key));
            changes.deletes.push(keys);
        });
    }

    /// Appends a message to a stream when the transaction is committed.
    pub fn publish(&self, keyspace: &str, stream: impl Into<Bytes>, message: NewMessage) {
        let step = StreamStep::Publish { stream: stream.into(), message };
        self.with(keyspace, |changes| changes.messages.push(step));
    }

    /// Acknowledges a message when the transaction is committed. If another worker has it by then,
    /// the transaction fails with `PreconditionFailed`.
    pub fn ack(&self, delivery: &Delivery) {
        let step = StreamStep::Ack(delivery.own_id());
        self.with(delivery.keyspace().name(), |changes| changes.messages.push(step));
        let mut state = self.lock();
        state.settled.push(delivery.settlement());
        state.delivered_in.push(delivery.keyspace().clone());
    }

    /// Makes the writes conditional on a lock, as
    /// [`Keyspace::guarded_by`](crate::Keyspace::guarded_by) does.
    pub fn guarded_by(&self, guard: Guard) {
        self.lock().guards.push(guard);
    }

    async fn read(
        &self,
        keyspace: &str,
        start: Bytes,
        end: KeyEnd,
    ) -> Result<Vec<KeyValue>, Failure> {
        let inner = self.client.inner();
        let id = inner.keyspace_id(keyspace, self.deadline).await?;
        let read = inner.read_range(RangeRead::new(id, start, end), self.deadline).await?;
        self.lock().unchanged.extend(read.unchanged);
        Ok(read.kvs)
    }

    fn with<T>(&self, keyspace: &str, change: impl FnOnce(&mut Changes) -> T) -> T {
        change(self.lock().keyspaces.entry(keyspace.to_owned()).or_default())
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
