//! Batched writes.

use std::collections::BTreeMap;

use atoll_api::{Compare, CompareTarget, KeyEnd, Op, Relation, TxnOp, TxnStep, Write};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Failure, Happened, ShardId};
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::Protocol;
use atoll_cluster::txn::SHARDS_MAX;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::keyspace::Keyspace;
use crate::rpc::call::Where;
use crate::rpc::keys::Keys;

/// Maximum writes per shard transaction.
pub(crate) const STEPS_MAX: usize = 512;
/// Maximum bytes of keys and values per shard transaction.
pub(crate) const BYTES_MAX: usize = 1 << 20;

/// A batch of puts and deletes. In a strict keyspace it is one transaction, if it has at most 512
/// writes and 1 MiB in 64 shards. A larger batch is divided, and [`BatchResponse::parts`] says so. If
/// a key is written more than once, the last write wins.
///
/// ```no_run
/// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
/// let orders = client.keyspace("orders");
/// let done = orders.batch().put("a", "1").put("b", "2").delete("c").commit().await?;
/// println!("{} changes", done.changes);
/// # Ok(())
/// # }
/// ```
pub struct Batch {
    keyspace: Keyspace,
    steps: BTreeMap<Bytes, Option<Bytes>>,
    skips_unchanged: bool,
    is_atomic_if_small: bool,
}

/// The result of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BatchResponse {
    /// The number of puts and deletes, including deletes of missing keys.
    pub changes: u64,
    /// The number of transactions used.
    pub parts: u64,
}

impl Keyspace {
    /// Starts a [`Batch`] of writes to any keys.
    #[must_use]
    pub fn batch(&self) -> Batch {
        Batch {
            keyspace: self.clone(),
            steps: BTreeMap::new(),
            skips_unchanged: false,
            is_atomic_if_small: true,
        }
    }
}

impl Batch {
    /// Adds a put.
    #[must_use]
    pub fn put(mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.steps.insert(key.into(), Some(value.into()));
        self
    }

    /// Adds a delete.
    #[must_use]
    pub fn delete(mut self, key: impl Into<Bytes>) -> Self {
        self.steps.insert(key.into(), None);
        self
    }

    /// Leaves a key untouched if it already has the value of its put, so that repeating the batch
    /// adds no versions. Needs the right to read. Has no effect in a leaderless keyspace.
    #[must_use]
    pub fn skip_unchanged(mut self) -> Self {
        self.skips_unchanged = true;
        self
    }

    /// Commits the writes of each shard separately, which is quicker for bulk loads.
    #[doc(hidden)]
    #[must_use]
    pub fn shard_by_shard(self) -> Self {
        Self { is_atomic_if_small: false, ..self }
    }

    /// The number of distinct keys in the batch.
    #[must_use]
    pub fn len(&self) -> usize {
        self.steps.len()
    }

    /// Whether the batch has no writes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.steps.is_empty()
    }

    /// Commits all parts concurrently.
    ///
    /// # Errors
    /// The first failure, with `Happened::Maybe` if another part may have been applied. Repeating
    /// the batch writes the same values again.
    pub async fn commit(self) -> Result<BatchResponse, Failure> {
        let deadline = self.keyspace.deadline();
        if let Some(key) = self.steps.keys().next() {
            let dest = Where::Key { keyspace: self.keyspace.target(), key };
            if self.keyspace.inner().locate(dest, deadline).await?.protocol == Protocol::Leaderless
            {
                let writes = self.steps.into_iter().map(|(key, value)| match value {
                    Some(value) => Write::put(key, value),
                    None => Write::delete(key),
                });
                return self.keyspace.write_all(writes.collect()).await;
            }
        }
        let changes = self.steps.len() as u64;
        let parts = self.parts(deadline).await?;
        if self.is_one_transaction(parts.len()) {
            match commit_over_shards(&self.keyspace, parts.concat()).await {
                // The lock of a guard, or a split, has added a shard too many.
                Err(Failure { code: Code::TooLarge, happened: Happened::No, .. })
                    if parts.len() + self.keyspace.guards().len() >= SHARDS_MAX => {}
                result => return result.map(|()| BatchResponse { changes, parts: 1 }),
            }
        }
        let count = parts.len() as u64;
        let commits = parts.into_iter().map(|then| commit_part(&self.keyspace, then, deadline));
        let results: Vec<_> = FuturesUnordered::from_iter(commits).collect().await;
        let has_no_effect =
            results.iter().all(|part| part.as_ref().is_err_and(|it| it.happened == Happened::No));
        match results.into_iter().find_map(Result::err) {
            None => Ok(BatchResponse { changes, parts: count }),
            Some(failure) if has_no_effect || count == 1 => Err(failure),
            Some(failure) => Err(failure.with_happened(Happened::Maybe)),
        }
    }

    /// Whether a batch in so many shards would be a single part if they were one shard.
    fn is_one_transaction(&self, shards: usize) -> bool {
        let bytes = self.steps.iter().map(|(key, value)| size(key, value.as_ref()));
        // A transaction over several shards would read the conditions one after the other.
        self.is_atomic_if_small
            && !self.skips_unchanged
            && (2..=SHARDS_MAX).contains(&shards)
            && self.steps.len() <= STEPS_MAX
            && bytes.sum::<usize>() <= BYTES_MAX
    }

    /// The writes in key order, divided at the ends of shards and at the limits.
    async fn parts(&self, deadline: Instant) -> Result<Vec<Vec<TxnStep>>, Failure> {
        let mut parts: Vec<(ShardId, Vec<TxnStep>)> = Vec::new();
        // A conditional put has its key and value twice, and takes three of a transaction's parts.
        let (mut bytes, weight) = (0, 1 + usize::from(self.skips_unchanged));
        for (key, value) in &self.steps {
            let dest = Where::Key { keyspace: self.keyspace.target(), key };
            let shard = self.keyspace.inner().locate(dest, deadline).await?.shard;
            let cost = weight * size(key, value.as_ref());
            let fits = parts.last().is_some_and(|(last, steps)| {
                *last == shard && steps.len() < STEPS_MAX / weight && bytes + cost <= BYTES_MAX
            });
            if !fits {
                parts.push((shard, Vec::new()));
                bytes = 0;
            }
            bytes += cost;
            let (_, steps) = parts.last_mut().expect("one was pushed if there was none");
            steps.push(match value {
                Some(value) if self.skips_unchanged => put_if_changed(key, value),
                Some(value) => TxnStep::put(key.clone(), value.clone()),
                None => TxnStep::delete(key.clone(), KeyEnd::Single),
            });
        }
        Ok(parts.into_iter().map(|(_, steps)| steps).collect())
    }
}

fn size(key: &Bytes, value: Option<&Bytes>) -> usize {
    key.len() + value.map_or(0, Bytes::len)
}

fn put_if_changed(key: &Bytes, value: &Bytes) -> TxnStep {
    let (relation, target) = (Relation::Equal, CompareTarget::Value(value.clone()));
    TxnStep::Txn(TxnOp {
        compares: vec![Compare { key: key.clone(), end: KeyEnd::Single, relation, target }],
        then: Vec::new(),
        otherwise: vec![TxnStep::put(key.clone(), value.clone())],
    })
}

/// Commits the writes of one shard. If that was split in the meantime, they stay one transaction.
async fn commit_part(
    keyspace: &Keyspace,
    then: Vec<TxnStep>,
    deadline: Instant,
) -> Result<(), Failure> {
    let key = |step: &TxnStep| step.first_key().cloned().unwrap_or_default();
    let (Some(first), Some(last)) = (then.first().map(key), then.last().map(key)) else {
        return Err(Failure::new(Code::InvalidArgument, "a part of a batch is empty"));
    };
    let keys = Keys::between(first, successor(&last));
    let op = keyspace.guard(Op::Txn(TxnOp { then: then.clone(), ..TxnOp::default() }));
    let dest = Where::Keys { keyspace: keyspace.target(), keys: &keys };
    match keyspace.write(dest, op, deadline).await {
        Err(failure) if failure.code == Code::StaleEpoch => {
            commit_over_shards(keyspace, then).await
        }
        result => without_reply(result),
    }
}

/// Boxed, so that a batch within one shard does not pay for its size.
fn commit_over_shards(
    keyspace: &Keyspace,
    then: Vec<TxnStep>,
) -> BoxFuture<'_, Result<(), Failure>> {
    let txn = TxnOp { then, ..TxnOp::default() };
    Box::pin(async move { without_reply(keyspace.transact(txn).await) })
}

fn without_reply<T>(result: Result<T, Failure>) -> Result<(), Failure> {
    match result {
        // An earlier attempt was applied.
        Err(failure) if failure.code == Code::ReplyForgotten => Ok(()),
        other => other.map(drop),
    }
}
