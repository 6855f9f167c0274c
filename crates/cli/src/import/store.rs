//! Writes records so that repeating them changes nothing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use atoll_client::{
    Bytes, Code, Copies, Failure, Happened, Keyspace, PutOp, ReadOptions, Revision, Write, when,
};
use atoll_text::record::{Kind, Pair};
use futures_util::future::join_all;
use tokio::sync::Semaphore;

/// Fewer records are written one by one.
const BATCH_RECORDS_MIN: usize = 32;

/// Whether an earlier run may have written a record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sent {
    Never,
    Maybe,
}

/// What became of a record.
pub(super) enum Stored {
    /// A value that stays, at this revision.
    Permanent(Revision),
    /// A value that expires or was in a batch, a counter or an element.
    Other,
    /// Its time had passed, and nothing was written.
    Expired,
    /// The import had stopped.
    NotSent,
}

/// The result of each record.
pub(super) type Results = Vec<Result<Stored, Failure>>;

/// Writes records to a keyspace, with a limit on concurrent writes.
#[derive(Clone)]
pub(super) struct Writer {
    keyspace: Keyspace,
    /// A permit per single write or batch. Closed by the first failure, or when the import stops.
    pub(super) writes: Arc<Semaphore>,
    /// Cleared when a read is denied, since the cluster logs each denial.
    may_read: Arc<AtomicBool>,
}

impl Writer {
    pub(super) fn new(keyspace: Keyspace, parallel: usize) -> Self {
        let (writes, may_read) = (Semaphore::new(parallel), AtomicBool::new(true));
        Self { keyspace, writes: Arc::new(writes), may_read: Arc::new(may_read) }
    }

    /// Writes records whose order does not matter: they have different keys, or are elements of sets.
    ///
    /// A batch has one revision, and history is kept for a number of revisions. Batches of
    /// overwrites would thus keep many times more old values than puts do. So only records that
    /// seem new are batched; the first one is the sample.
    pub(super) async fn store_all(&self, pairs: &[Pair], sent: Sent) -> Results {
        let may_batch = pairs.len() >= BATCH_RECORDS_MIN
            && pairs.iter().all(|pair| pair.kind == Kind::Value)
            && self.may_read.load(Ordering::Relaxed);
        if !may_batch {
            return self.store_each(pairs, sent).await;
        }
        match self.keyspace.get(pairs[0].key.clone()).await {
            Ok(None) => {}
            // Single writes would wait for the cluster once more.
            Err(failure) if failure.code == Code::DeadlineExceeded => {
                return self.fail_all(pairs, &failure);
            }
            other => {
                if other.is_err_and(|failure| failure.code == Code::PermissionDenied) {
                    self.may_read.store(false, Ordering::Relaxed);
                }
                return self.store_each(pairs, sent).await;
            }
        }
        // A batch reports no revision, which the progress file needs of one record.
        let (first, rest) = pairs.split_at(1);
        let (mut results, rest) =
            tokio::join!(biased; self.store_each(first, sent), self.store_batch(rest, sent));
        results.extend(rest);
        results
    }

    async fn store_batch(&self, pairs: &[Pair], sent: Sent) -> Results {
        let batch = match sent {
            Sent::Never => self.keyspace.batch(),
            Sent::Maybe => self.keyspace.batch().skip_unchanged(),
        };
        let batch = pairs
            .iter()
            .fold(batch.shard_by_shard(), |all, it| all.put(it.key.clone(), it.value.clone()));
        let result = match self.writes.acquire().await {
            Ok(_permit) => batch.commit().await,
            Err(_) => return pairs.iter().map(|_| Ok(Stored::NotSent)).collect(),
        };
        match result {
            // Single writes find the record that is refused, or stay within the limits.
            Err(failure) if is_refusal(&failure) => {
                let sent = if failure.happened == Happened::No { sent } else { Sent::Maybe };
                self.store_each(pairs, sent).await
            }
            Err(failure) => self.fail_all(pairs, &failure),
            Ok(_) => pairs.iter().map(|_| Ok(Stored::Other)).collect(),
        }
    }

    fn fail_all(&self, pairs: &[Pair], failure: &Failure) -> Results {
        self.writes.close();
        pairs.iter().map(|_| Err(failure.clone())).collect()
    }

    async fn store_each(&self, pairs: &[Pair], sent: Sent) -> Results {
        let one = |pair: Pair| async move {
            let Ok(_permit) = self.writes.acquire().await else { return Ok(Stored::NotSent) };
            store(self.keyspace.clone(), pair, sent).await.inspect_err(|_| self.writes.close())
        };
        join_all(pairs.iter().cloned().map(one)).await
    }
}

fn is_refusal(failure: &Failure) -> bool {
    use Code::{InvalidArgument, PermissionDenied, PreconditionFailed, TooLarge};
    matches!(failure.code, InvalidArgument | PermissionDenied | PreconditionFailed | TooLarge)
}

async fn store(keyspace: Keyspace, pair: Pair, sent: Sent) -> Result<Stored, Failure> {
    let Pair { key, value, kind, .. } = pair;
    match kind {
        Kind::Value => return put(&keyspace, key, value, sent).await.map(Stored::Permanent),
        Kind::Expiring(time) if time <= SystemTime::now() => return Ok(Stored::Expired),
        Kind::Expiring(time) => Box::pin(put_until(&keyspace, (key, value, time), sent)).await?,
        Kind::Counter => Box::pin(set_counter(keyspace, key, &value)).await?,
        Kind::Element => drop(keyspace.insert(key, value).await?),
    }
    Ok(Stored::Other)
}

async fn put(
    keyspace: &Keyspace,
    key: Bytes,
    value: Bytes,
    sent: Sent,
) -> Result<Revision, Failure> {
    // A leaderless keyspace has no conditions, and no versions that a second put would count.
    if sent == Sent::Never || keyspace.protocol().await?.is_hashed() {
        return Ok(keyspace.put(key, value).await?.revision);
    }
    let same = when::value_is(key.clone(), value.clone());
    Ok(keyspace.txn().when(same).otherwise().put(key, value).commit().await?.revision)
}

async fn put_until(
    keyspace: &Keyspace,
    (key, value, time): (Bytes, Bytes, SystemTime),
    sent: Sent,
) -> Result<(), Failure> {
    if sent == Sent::Maybe && !keyspace.protocol().await?.is_hashed() {
        let (read, until) = keyspace.get_with_expiry(key.clone(), ReadOptions::default()).await?;
        if until == Some(time) && read.kv.is_some_and(|kv| kv.value == value) {
            return Ok(());
        }
    }
    keyspace.put_op_until(PutOp { key, value, ..PutOp::default() }, time).await.map(drop)
}

/// Adds the difference to the wanted sum. The read asks all replicas, since an addition that it
/// missed would count on top.
async fn set_counter(keyspace: Keyspace, key: Bytes, text: &[u8]) -> Result<(), Failure> {
    let wanted: i128 = String::from_utf8_lossy(text).trim().parse().map_err(|_| {
        let text = format!("the counter is \"{}\", not an integer", text.escape_ascii());
        Failure::new(Code::InvalidArgument, text)
    })?;
    let keyspace = keyspace.copies(Copies::All);
    match wanted.wrapping_sub(keyspace.counter(key.clone()).await?) {
        0 => Ok(()),
        amount => keyspace.write_all(vec![Write::Add { key, amount }]).await.map(drop),
    }
}
