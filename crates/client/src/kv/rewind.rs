//! Writes the values of a past time as new changes.
//!
//! A rewind compares two snapshots, the past and the present, key by key. Each write holds only if
//! its key is still as the present has it. It stores nothing of its own: after an interruption, a
//! rewind to the same time finds the differences that are left.

use std::cmp::Ordering;
use std::mem::take;
use std::time::SystemTime;

use atoll_api::{
    Compare, CompareTarget, KeyEnd, KeyValue, Op, PutOp, Relation, Reply, TxnOp, TxnResult, TxnStep,
};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Failure, Revision};
use atoll_cluster::ShardOptions;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use super::batch::{BYTES_MAX, STEPS_MAX};
use super::keyspace::{Keyspace, is_internal};
use super::past::rfc3339;
use super::scan::Scan;
use super::snapshot::SnapshotKeyspace;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;

/// The writes that are sent together are limited in number and in bytes.
const REQUESTS_AT_ONCE: usize = 128;
const BYTES_AT_ONCE: usize = 16 * BYTES_MAX;
/// With more revisions, a rewind would push the time that undoes it out of a default history.
const SINGLE_KEYS_MAX: usize = 10_000;
/// A report names this many keys.
const EXAMPLES_MAX: usize = 20;

/// A rewind that is planned. It keeps the history that it needs until it is dropped.
///
/// ```no_run
/// # use std::time::{Duration, SystemTime};
/// # use atoll_client::{Client, Failure, Keys};
/// # async fn example(client: Client) -> Result<(), Failure> {
/// let time = SystemTime::now() - Duration::from_secs(600);
/// let rewind = client.keyspace("orders").rewind(Keys::prefix("order/"), time).await?;
/// if rewind.preview().await?.deleted == 0 {
///     println!("{} keys are back", rewind.apply().await?.restored);
/// }
/// # Ok(())
/// # }
/// ```
pub struct Rewind {
    keyspace: Keyspace,
    keys: Keys,
    past: SnapshotKeyspace,
    present: SnapshotKeyspace,
    undo_time: SystemTime,
    /// So many keys get a revision of their own. Further ones share revisions.
    single_keys: usize,
    /// Keys whose TTL has ended by then do not come back.
    planned_at: SystemTime,
}

/// What a rewind does with a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum RewindAction {
    /// The key was deleted since, and comes back.
    Restore,
    /// The key gets its earlier value and TTL.
    Revert,
    /// The key was created since, and is deleted.
    Delete,
}

/// What a rewind would change, or has changed.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct RewindReport {
    /// The number of keys that come back.
    pub restored: u64,
    /// The number of keys that get an earlier value.
    pub reverted: u64,
    /// The number of keys that are deleted.
    pub deleted: u64,
    /// Keys that differ and are left alone, because they are or were attached to a lease.
    pub leased: u64,
    /// Keys that are left alone, because they were written after the rewind was planned.
    pub overwritten: u64,
    /// The first few keys that change.
    pub examples: Vec<(Bytes, RewindAction)>,
}

/// A key with the time at which it expires.
type Version = (KeyValue, Option<SystemTime>);

/// The write that gives a key its past state.
struct Undo {
    key: Bytes,
    /// The revision of the key's present version; zero if there is none.
    seen: Revision,
    past: Option<(Bytes, Option<SystemTime>)>,
}

/// The keys that differ between the past and the present, in order.
struct Differences {
    scans: [Scan; 2],
    heads: [Option<Version>; 2],
    now: SystemTime,
    leased: u64,
}

impl Keyspace {
    /// Plans a rewind of these keys to a past time. Nothing changes before [`Rewind::apply`].
    ///
    /// # Errors
    /// As [`Client::snapshot_as_of`](crate::Client::snapshot_as_of); `PreconditionFailed` for a time
    /// before the keyspace's first write.
    pub async fn rewind(&self, keys: Keys, time: SystemTime) -> Result<Rewind, Failure> {
        let (client, name) = (self.client(), self.name());
        if is_internal(name) {
            let text = format!(
                "keyspace {name} belongs to the cluster and can't be rewound; a dropped keyspace \
                 comes back only from a backup"
            );
            return Err(Failure::new(Code::Unsupported, text));
        }
        let keyspace = self.bound_to(self.id().await?);
        let (past, undo_time) = client.keys_as_of([name.to_owned()].into(), &keys, time).await?;
        // The time may be mistyped, or be that of an earlier keyspace with this name.
        if past.parts().all(|part| part.revision == Revision(1)) {
            let text = format!(
                "keyspace {name} had not been written to at {}, so a rewind would only delete keys",
                rfc3339(time)
            );
            return Err(Failure::new(Code::PreconditionFailed, text));
        }
        let present = client.snapshot([name]).await?;
        // Clients of etcd can use any keyspace with one shard. Their watchers resume after the
        // revision of their last event, and would miss its others.
        let options = client.catalog().keyspace(name).map(|it| it.record.options);
        let is_store = options.is_some_and(|it| it.history_revisions == ShardOptions::ALL_HISTORY);
        let single_keys = match present.parts().count() {
            1 if is_store || name == "etcd" => usize::MAX,
            1 => SINGLE_KEYS_MAX,
            _ => 0,
        };
        let (past, present) = (past.keyspace(name)?, present.keyspace(name)?);
        let planned_at = SystemTime::now();
        Ok(Rewind { keyspace, keys, past, present, undo_time, single_keys, planned_at })
    }
}

impl Rewind {
    /// A rewind to this time undoes this one.
    #[must_use]
    pub fn undo_time(&self) -> SystemTime {
        self.undo_time
    }

    /// Counts what [`Rewind::apply`] would change. Reads all keys twice, in bounded memory.
    ///
    /// # Errors
    /// As [`Scan::next`].
    pub async fn preview(&self) -> Result<RewindReport, Failure> {
        let (mut differences, mut report) = (self.differences(), RewindReport::default());
        while let Some(undo) = differences.next().await? {
            report.add(undo);
        }
        Ok(RewindReport { leased: differences.leased, ..report })
    }

    /// Writes the old values, in many transactions. A key that was written since the rewind was
    /// planned keeps that write. For a key that gets a TTL back, this is checked just before its
    /// write and not with it. Streams, locks and leases do not change.
    ///
    /// # Errors
    /// As [`Keyspace::put`]. Some keys may then have their old values: plan the rewind again.
    pub async fn apply(self) -> Result<RewindReport, Failure> {
        let (mut differences, mut report) = (self.differences(), RewindReport::default());
        let (mut batch, mut bytes, mut writes) = (Vec::new(), 0, FuturesUnordered::new());
        let (mut sent_bytes, mut single_keys) = (0, self.single_keys);
        loop {
            let next = differences.next().await?;
            let size = next.as_ref().map_or(0, Undo::size);
            let is_full =
                single_keys > 0 || batch.len() >= STEPS_MAX / 2 || bytes + size > BYTES_MAX;
            let expires = batch.last().into_iter().chain(&next).any(|it| it.expires_at().is_some());
            if !batch.is_empty() && (is_full || expires || next.is_none()) {
                sent_bytes += take(&mut bytes);
                single_keys = single_keys.saturating_sub(1);
                writes.push(self.write(take(&mut batch)));
            }
            if next.is_none() || writes.len() >= REQUESTS_AT_ONCE || sent_bytes >= BYTES_AT_ONCE {
                sent_bytes = 0;
                while let Some(written) = writes.next().await {
                    for (undo, is_written) in written? {
                        if is_written { report.add(undo) } else { report.overwritten += 1 }
                    }
                }
            }
            let Some(undo) = next else { break };
            bytes += size;
            batch.push(undo);
        }
        Ok(RewindReport { leased: differences.leased, ..report })
    }

    fn differences(&self) -> Differences {
        let scans =
            [&self.past, &self.present].map(|it| it.scan(self.keys.clone()).with_stored_expiry());
        Differences { scans, heads: [None, None], now: self.planned_at, leased: 0 }
    }

    /// Writes one key with a TTL, or several without in one transaction per shard. Returns whether
    /// each key was written.
    async fn write(&self, mut batch: Vec<Undo>) -> Result<Vec<(Undo, bool)>, Failure> {
        let (keyspace, mut done) = (&self.keyspace, Vec::new());
        if let [Undo { key, seen, past: Some((value, Some(time))) }] = &batch[..] {
            let put = PutOp { key: key.clone(), value: value.clone(), ..PutOp::default() };
            // A transaction can't set a TTL.
            let is_unchanged =
                keyspace.get(key.clone()).await?.map(|kv| kv.mod_revision).unwrap_or_default()
                    == *seen;
            if is_unchanged {
                keyspace.put_op_until(put, *time).await?;
            }
            return Ok(batch.into_iter().map(|undo| (undo, is_unchanged)).collect());
        }
        let mut deadline = keyspace.deadline();
        while let (Some(first), Some(last)) = (batch.first(), batch.last()) {
            let keys = Keys::between(first.key.clone(), successor(&last.key));
            let shards = keyspace.shards(&keys, deadline).await?;
            let end = shards.get(1).map(|next| &next.start);
            let count = batch.partition_point(|undo| end.is_none_or(|end| undo.key < end));
            let then = batch[..count].iter().map(Undo::step).collect();
            let op = keyspace.guard(Op::Txn(TxnOp { then, ..TxnOp::default() }));
            let dest =
                Where::Keys { keyspace: keyspace.target(), keys: &keys.clip(keys.start(), end) };
            let results =
                match keyspace.inner().command(dest, op, deadline).await.map(|it| it.reply) {
                    Ok(Reply::Txn { results, .. }) => results,
                    Ok(other) => return Err(unexpected("a transaction", &other)),
                    // An earlier attempt was applied, and the conditions make a repeat harmless.
                    Err(failure) if failure.code == Code::ReplyForgotten => Vec::new(),
                    // The shard was split meanwhile.
                    Err(failure)
                        if failure.code == Code::StaleEpoch
                            && tokio::time::Instant::now() < deadline =>
                    {
                        continue;
                    }
                    Err(failure) => return Err(failure),
                };
            let is_written =
                |at| !matches!(results.get(at), Some(TxnResult::Txn { succeeded: false, .. }));
            done.extend(batch.drain(..count).enumerate().map(|(at, undo)| (undo, is_written(at))));
            deadline = keyspace.deadline();
        }
        Ok(done)
    }
}

impl RewindReport {
    /// The number of keys that change.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.restored + self.reverted + self.deleted
    }

    fn add(&mut self, undo: Undo) {
        let (action, count) = match (undo.past, undo.seen) {
            (None, _) => (RewindAction::Delete, &mut self.deleted),
            (Some(_), Revision::ZERO) => (RewindAction::Restore, &mut self.restored),
            (Some(_), _) => (RewindAction::Revert, &mut self.reverted),
        };
        *count += 1;
        if self.examples.len() < EXAMPLES_MAX {
            // A copy, or the key would keep its whole page in memory.
            self.examples.push((Bytes::copy_from_slice(&undo.key), action));
        }
    }
}

impl Undo {
    fn expires_at(&self) -> Option<SystemTime> {
        self.past.as_ref()?.1
    }

    fn size(&self) -> usize {
        2 * self.key.len() + self.past.as_ref().map_or(0, |(value, _)| value.len())
    }

    fn step(&self) -> TxnStep {
        let (key, target) = (self.key.clone(), CompareTarget::Mod(self.seen));
        let write = match &self.past {
            Some((value, _)) => TxnStep::put(key.clone(), value.clone()),
            None => TxnStep::delete(key.clone(), KeyEnd::Single),
        };
        let compares =
            vec![Compare { key, end: KeyEnd::Single, relation: Relation::Equal, target }];
        TxnStep::Txn(TxnOp { compares, then: vec![write], otherwise: Vec::new() })
    }
}

impl Differences {
    async fn next(&mut self) -> Result<Option<Undo>, Failure> {
        loop {
            for (scan, head) in self.scans.iter_mut().zip(&mut self.heads) {
                if head.is_none() {
                    *head = scan
                        .next()
                        .await?
                        .map(|kv| (scan.expires_at(&kv.key), kv))
                        .map(|(time, kv)| (kv, time));
                }
            }
            let (key, order) = match &self.heads {
                [None, None] => return Ok(None),
                [Some((past, _)), Some((present, _))] => {
                    ((&past.key).min(&present.key), past.key.cmp(&present.key))
                }
                [Some((past, _)), None] => (&past.key, Ordering::Less),
                [None, Some((present, _))] => (&present.key, Ordering::Greater),
            };
            let key = key.clone();
            let past = self.heads[0].take_if(|_| order.is_le());
            let present = self.heads[1].take_if(|_| order.is_ge());
            let seen = present.as_ref().map_or(Revision::ZERO, |(kv, _)| kv.mod_revision);
            let has_lease = past.iter().chain(&present).any(|(kv, _)| kv.lease.is_some());
            let [past, present] = [past, present].map(|version| {
                let alive = version.filter(|(_, time)| time.is_none_or(|time| time > self.now));
                alive.map(|(kv, time)| (kv.value, time))
            });
            if past == present {
                continue;
            }
            if !has_lease {
                // Copies, or a batch of few keys would keep many pages in memory.
                let past = past.map(|(value, time)| (Bytes::copy_from_slice(&value), time));
                return Ok(Some(Undo { key: Bytes::copy_from_slice(&key), seen, past }));
            }
            self.leased += 1;
        }
    }
}
