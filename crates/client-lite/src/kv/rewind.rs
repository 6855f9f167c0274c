//! Writes the values of a past time as new changes.
//!
//! A rewind compares two snapshots, the past and the present, key by key. Each write holds only if
//! its key is still as the present has it. It stores nothing of its own: after an interruption, a
//! rewind to the same time finds the differences that are left.
//!
//! Under a byte quota it first makes the changes that free space, and then the others. The quota
//! admits a smaller value if the write names the larger one. If the quota still refuses a write, a
//! rewind by `root` is exempted from it.

use std::cmp::Ordering;
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use atoll_api::{
    Compare, CompareTarget, Expiry, KeyEnd, KeyValue, Op, PutOp, Relation, Reply, TxnOp, TxnResult,
    TxnStep,
};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Failure, Happened, Retry, Revision, ShardId, Timestamp};
use atoll_cluster::RequestBody;
use atoll_cluster::plan::can_split;
use atoll_cluster::quota::QuotaRequest;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;

use super::batch::{BYTES_MAX, STEPS_MAX};
use super::keyspace::{Keyspace, is_internal};
use super::past::{millis, rfc3339};
use super::scan::Scan;
use super::snapshot::SnapshotKeyspace;
use crate::rpc::bulk::wait_for_rate_quotas;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;

/// The keys of one transaction. Each has a step with its conditions.
const KEYS_MAX: usize = STEPS_MAX / 2;
/// The writes that are sent together are limited in number and in bytes.
const REQUESTS_AT_ONCE: usize = 128;
const BYTES_AT_ONCE: usize = 16 * BYTES_MAX;
/// A write names the value that it replaces only if both together have at most this size.
const BOTH_VALUES_BYTES_MAX: usize = 12 << 20;
/// A byte quota notices freed space within a second or two. A write waits for it in these steps.
const QUOTA_PAUSE: Duration = Duration::from_millis(100);
const QUOTA_PAUSES_MAX: u32 = 100;
/// A report names this many keys.
const EXAMPLES_MAX: usize = 20;

/// A rewind that is planned. It keeps the history that it needs until it is dropped.
///
/// ```no_run
/// # use std::time::{Duration, SystemTime};
/// # use atoll_client_lite::{Client, Failure, Keys};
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
    /// The number of keys that may share a revision.
    batch_keys_max: usize,
    has_byte_quota: bool,
    /// Cleared while a write asks for an exemption from the byte quota, and once that is denied.
    may_ask_for_exemption: AtomicBool,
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
    /// Whether [`Rewind::apply`] has needed several transactions.
    pub is_divided: bool,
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
    /// Under a byte quota, the present value if the past one is not larger.
    replaces: Option<Bytes>,
}

/// The keys that differ between the past and the present, in order.
struct Differences {
    scans: [Scan; 2],
    heads: [Option<Version>; 2],
    now: SystemTime,
    has_byte_quota: bool,
    leased: u64,
}

impl Keyspace {
    /// Plans a rewind of these keys to a past time. Nothing changes before [`Rewind::apply`].
    ///
    /// # Errors
    /// As [`Client::snapshot_as_of`](crate::Client::snapshot_as_of); `PreconditionFailed` for a time
    /// before the keyspace's first write.
    pub async fn rewind(&self, keys: Keys, time: SystemTime) -> Result<Rewind, Failure> {
        wait_for_rate_quotas(self.plan_rewind(keys, time)).await
    }

    async fn plan_rewind(&self, keys: Keys, time: SystemTime) -> Result<Rewind, Failure> {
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
        let id = keyspace.id().await?;
        // A store of etcd's API keeps its one shard. The watchers of Kubernetes resume after the
        // revision of their last event, and would miss its others.
        let may_split = can_split(name, keyspace.protocol().await?)
            && client.catalog().balance().keyspace(id).auto_split;
        let batch_keys_max = if present.parts().count() == 1 && !may_split { 1 } else { KEYS_MAX };
        // The snapshots were taken by name.
        if client.keyspace(name).known_id() != Some(id) {
            return Err(crate::rpc::map::replaced(name));
        }
        let has_byte_quota = client.catalog().balance().quota(id).bytes.is_some();
        let (past, present) = (past.keyspace(name)?, present.keyspace(name)?);
        let planned_at = SystemTime::now();
        Ok(Rewind {
            keyspace,
            keys,
            past,
            present,
            undo_time,
            batch_keys_max,
            has_byte_quota,
            may_ask_for_exemption: AtomicBool::new(true),
            planned_at,
        })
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
        while let Some(undo) = wait_for_rate_quotas(differences.next()).await? {
            report.add(undo);
        }
        Ok(RewindReport { leased: differences.leased, ..report })
    }

    /// Writes the old values. That is one transaction for up to 256 keys and 1 MiB in 64 shards, but
    /// one for each key in a keyspace that keeps one shard, as a store of etcd's API does. A key
    /// that was written since the rewind was planned keeps that write. Streams, locks and leases do
    /// not change.
    ///
    /// It slows down at a rate quota. A byte quota refuses it only if the result does not fit, and
    /// never with the role `root`, whose client is then exempt from byte quotas for ten seconds.
    ///
    /// # Errors
    /// As [`Keyspace::put`]. Some keys may then have their old values: plan the rewind again.
    pub async fn apply(self) -> Result<RewindReport, Failure> {
        if let Some(report) = wait_for_rate_quotas(self.apply_at_once()).await? {
            return Ok(report);
        }
        let mut report = RewindReport { is_divided: true, ..RewindReport::default() };
        let passes: &[fn(&Undo) -> bool] = match self.has_byte_quota {
            true => &[Undo::frees_space, |undo| !undo.frees_space()],
            false => &[|_| true],
        };
        for is_wanted in passes {
            wait_for_rate_quotas(self.apply_some(*is_wanted, &mut report)).await?;
        }
        Ok(report)
    }

    /// Writes all keys in one transaction. `None` if they don't fit, or if one has changed.
    async fn apply_at_once(&self) -> Result<Option<RewindReport>, Failure> {
        let (mut differences, mut all, mut bytes) = (self.differences(), Vec::new(), 0);
        while let Some(undo) = differences.next().await? {
            bytes += undo.size();
            all.push(undo);
            if all.len() > self.batch_keys_max || all.len() > 1 && bytes > BYTES_MAX {
                return Ok(None);
            }
        }
        let mut report = RewindReport { leased: differences.leased, ..RewindReport::default() };
        if all.is_empty() {
            return Ok(Some(report));
        }
        // With a condition in each step, the keys would be read one after the other.
        let compares = all.iter().flat_map(Undo::compares).collect();
        let txn =
            TxnOp { compares, then: all.iter().map(Undo::write).collect(), otherwise: Vec::new() };
        match self.keyspace.transact(txn).await {
            Ok(done) if done.succeeded => {
                all.into_iter().for_each(|undo| report.add(undo));
                Ok(Some(report))
            }
            // The next attempt leaves out the keys that were written meanwhile, or that this one wrote.
            Ok(_) | Err(Failure { code: Code::ReplyForgotten, .. }) => Ok(None),
            // A full byte quota may admit the writes that free space, and then the others.
            Err(Failure {
                code: Code::TooLarge | Code::DiskFull, happened: Happened::No, ..
            }) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    async fn apply_some(
        &self,
        is_wanted: fn(&Undo) -> bool,
        report: &mut RewindReport,
    ) -> Result<(), Failure> {
        let mut differences = self.differences();
        let (mut batch, mut bytes, mut writes) = (Vec::new(), 0, FuturesUnordered::new());
        let mut sent_bytes = 0;
        loop {
            let next = differences.next().await?;
            if next.as_ref().is_some_and(|undo| !is_wanted(undo)) {
                continue;
            }
            let size = next.as_ref().map_or(0, Undo::size);
            let is_full = batch.len() >= self.batch_keys_max || bytes + size > BYTES_MAX;
            if !batch.is_empty() && (is_full || next.is_none()) {
                sent_bytes += take(&mut bytes);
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
        report.leased = differences.leased;
        Ok(())
    }

    fn differences(&self) -> Differences {
        let scans =
            [&self.past, &self.present].map(|it| it.scan(self.keys.clone()).with_stored_expiry());
        let (now, has_byte_quota) = (self.planned_at, self.has_byte_quota);
        Differences { scans, heads: [None, None], now, has_byte_quota, leased: 0 }
    }

    /// Returns whether each key was written. Repeats a write that a byte quota refuses for a while.
    async fn write(&self, mut batch: Vec<Undo>) -> Result<Vec<(Undo, bool)>, Failure> {
        let (mut done, mut pauses) = (Vec::new(), 0);
        while let Err(failure) = self.try_write(&mut batch, &mut done).await {
            let is_over_quota = (failure.code, failure.happened, failure.retry)
                == (Code::DiskFull, Happened::No, Retry::Never);
            if !is_over_quota || pauses == QUOTA_PAUSES_MAX {
                return Err(failure);
            }
            pauses += 1;
            if self.may_ask_for_exemption.swap(false, Relaxed) {
                self.may_ask_for_exemption.store(self.ask_for_exemption().await, Relaxed);
            }
            tokio::time::sleep(QUOTA_PAUSE).await;
        }
        Ok(done)
    }

    /// Asks on every connection to every node. Returns false if the user may not be exempt.
    async fn ask_for_exemption(&self) -> bool {
        let client = self.keyspace.client();
        let nodes = client.known_nodes();
        let connections = client.inner().options.connections_per_node.max(1);
        let asked =
            nodes.iter().flat_map(|it| std::iter::repeat_n(it.id, connections)).map(|node| {
                let body = RequestBody::Quota(QuotaRequest::ExemptFromBytes);
                client.ask_node(node, ShardId::SYSTEM, body, 10 * QUOTA_PAUSE)
            });
        let mut failures = join_all(asked).await.into_iter().filter_map(Result::err);
        !failures.any(|it| it.code == Code::PermissionDenied)
    }

    /// Writes the keys in one transaction per shard. Moves those that are finished to `done`.
    async fn try_write(
        &self,
        batch: &mut Vec<Undo>,
        done: &mut Vec<(Undo, bool)>,
    ) -> Result<(), Failure> {
        let keyspace = &self.keyspace;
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
            // Checked before the write, which may wait long for a rate quota.
            let is_late = tokio::time::Instant::now() >= deadline;
            let results = match keyspace.write(dest, op, deadline).await.map(|it| it.reply) {
                Ok(Reply::Txn { results, .. }) => results,
                Ok(other) => return Err(unexpected("a transaction", &other)),
                // An earlier attempt was applied, and the conditions make a repeat harmless.
                Err(failure) if failure.code == Code::ReplyForgotten => Vec::new(),
                // The shard was split meanwhile.
                Err(failure) if failure.code == Code::StaleEpoch && !is_late => {
                    continue;
                }
                Err(failure) => return Err(failure),
            };
            done.extend(
                batch.drain(..count).enumerate().map(|(at, undo)| (undo, is_written(&results, at))),
            );
            deadline = keyspace.deadline();
        }
        Ok(())
    }
}

/// Whether the conditions of a key's step have held. Results that were forgotten are empty.
fn is_written(results: &[TxnResult], step: usize) -> bool {
    !matches!(results.get(step), Some(TxnResult::Txn { succeeded: false, .. }))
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
    fn size(&self) -> usize {
        let compare = self.replaces.as_ref().map_or(0, |value| self.key.len() + value.len());
        2 * self.key.len() + self.past.as_ref().map_or(0, |(value, _)| value.len()) + compare
    }

    fn frees_space(&self) -> bool {
        self.past.is_none() || self.replaces.is_some()
    }

    fn step(&self) -> TxnStep {
        TxnStep::Txn(TxnOp {
            compares: self.compares(),
            then: vec![self.write()],
            otherwise: Vec::new(),
        })
    }

    fn write(&self) -> TxnStep {
        let key = self.key.clone();
        match &self.past {
            Some((value, None)) => TxnStep::put(key, value.clone()),
            Some((value, Some(time))) => {
                let put = PutOp { key, value: value.clone(), ..PutOp::default() };
                TxnStep::ExpiringPut(put, Expiry::At(Timestamp(millis(*time))))
            }
            None => TxnStep::delete(key, KeyEnd::Single),
        }
    }

    /// They hold if the key was not written since the rewind was planned.
    fn compares(&self) -> Vec<Compare> {
        let equals = |target| Compare {
            key: self.key.clone(),
            end: KeyEnd::Single,
            relation: Relation::Equal,
            target,
        };
        let value = self.replaces.clone().map(CompareTarget::Value);
        [Some(CompareTarget::Mod(self.seen)), value].into_iter().flatten().map(equals).collect()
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
                let replaces = match (&past, &present) {
                    (Some((new, None)), Some((old, _)))
                        if self.has_byte_quota
                            && new.len() <= old.len()
                            && new.len() + old.len() <= BOTH_VALUES_BYTES_MAX =>
                    {
                        Some(Bytes::copy_from_slice(old))
                    }
                    _ => None,
                };
                return Ok(Some(Undo { key: Bytes::copy_from_slice(&key), seen, past, replaces }));
            }
            self.leased += 1;
        }
    }
}
