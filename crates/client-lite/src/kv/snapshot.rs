//! Consistent point-in-time reads across shards and keyspaces.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{KeyRange, KeyValue};
use atoll_base::{Code, Failure, KeyspaceId, Revision, ShardId};
use atoll_cluster::Consistency;
use atoll_cluster::snapshot::keep_history;
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::cut::{Cut, NamedShard, delay, send};
use super::keyspace::{Keyspace, ReadOptions};
use super::scan::Scan;
use crate::client::Client;
use crate::rpc::call::Inner;
use crate::rpc::conflicts::ConflictRetries;
use crate::rpc::keys::Keys;
use crate::rpc::map::{KeyspaceRef, replaced};

/// Interval for renewing a snapshot's history pins, which shards keep for one minute.
const RENEW_EVERY: Duration = Duration::from_secs(10);

/// A consistent view of whole keyspaces, while writes continue. It sees every change that was
/// acknowledged before it was taken, and every transaction whole or not at all.
///
/// Cloning is cheap. Shards keep the history that it reads until the last clone, and the last scan
/// made from one, is dropped.
///
/// ```no_run
/// # use atoll_client_lite::{Client, Failure, Keys};
/// # async fn example(client: Client) -> Result<(), Failure> {
/// let snapshot = client.snapshot(["accounts", "audit"]).await?;
/// let accounts = snapshot.keyspace("accounts")?.scan(Keys::all()).collect().await?;
/// let audit = snapshot.keyspace("audit")?.scan(Keys::all()).count().await?;
/// # let _ = (accounts, audit);
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Snapshot {
    client: Client,
    held: Arc<HistoryPin>,
}

/// Keys that a snapshot reads at one revision: a whole shard, or some of it at a past time.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SnapshotPart {
    /// The keyspace's name.
    pub keyspace: String,
    /// The shard. It also tells the keyspace from a later one of its name, unless it is 0.
    pub shard: ShardId,
    /// Its keys.
    pub range: KeyRange,
    /// The revision that the snapshot reads there.
    pub revision: Revision,
}

/// Prevents compaction of the snapshot's revisions until dropped.
pub(crate) struct HistoryPin {
    /// By keyspace, in key order.
    parts: Vec<(KeyspaceId, SnapshotPart)>,
    renewing: JoinHandle<()>,
}

impl Drop for HistoryPin {
    fn drop(&mut self) {
        self.renewing.abort();
    }
}

/// One keyspace of a [`Snapshot`].
#[derive(Clone)]
pub struct SnapshotKeyspace {
    keyspace: Keyspace,
    held: Arc<HistoryPin>,
    id: KeyspaceId,
}

impl Client {
    /// Takes a snapshot of all shards of these keyspaces. Costs a few reads per shard. Under
    /// continuous write load, it delays writes for about three round trips to the leaders.
    ///
    /// # Errors
    /// `NotFound` for an unknown keyspace; as [`Keyspace::get`].
    pub async fn snapshot<K: AsRef<str>>(
        &self,
        keyspaces: impl IntoIterator<Item = K>,
    ) -> Result<Snapshot, Failure> {
        let deadline = self.default_deadline();
        let names: BTreeSet<String> =
            keyspaces.into_iter().map(|name| name.as_ref().to_owned()).collect();
        let cut = Cut::begin(self, names, deadline).await?;
        Ok(self.snapshot_at(cut.find(deadline).await?))
    }

    pub(crate) fn snapshot_at(&self, cut: Vec<(NamedShard, Revision)>) -> Snapshot {
        let part = |((keyspace, it), revision): (NamedShard, Revision)| {
            (it.keyspace, SnapshotPart { keyspace, shard: it.shard, range: it.range(), revision })
        };
        self.hold(cut.into_iter().map(part).collect())
    }

    /// Reopens a snapshot from its [parts](Snapshot::parts), for example in another process. Reads
    /// fail with `Compacted` where the history was trimmed in between.
    ///
    /// # Errors
    /// `NotFound` for a keyspace that was dropped, renamed or replaced since. Also if the shards
    /// of all its given parts were merged away long ago, which never happens to the first part.
    pub async fn resume_snapshot(&self, saved: Vec<SnapshotPart>) -> Result<Snapshot, Failure> {
        let (deadline, mut ids) = (self.default_deadline(), BTreeMap::new());
        for name in saved.iter().map(|part| part.keyspace.clone()).collect::<BTreeSet<_>>() {
            let parts = saved.iter().filter(|part| part.keyspace == name);
            let shards = parts.map(|part| part.shard).filter(|it| *it != ShardId::default());
            let id = self.keyspace_of_shards(&name, &shards.collect::<Vec<_>>(), deadline).await?;
            ids.insert(name, id);
        }
        Ok(self.hold(saved.into_iter().map(|part| (ids[&part.keyspace], part)).collect()))
    }

    /// The id of the keyspace `name`, if it is the one that had these shards. The catalog forgets
    /// merged shards, so one of them is enough.
    async fn keyspace_of_shards(
        &self,
        name: &str,
        shards: &[ShardId],
        deadline: Instant,
    ) -> Result<KeyspaceId, Failure> {
        let inner = self.inner();
        let has_them = |id: KeyspaceId| {
            let map = inner.map.load();
            let mut known = shards.iter().filter_map(|shard| map.catalog.shard(*shard));
            shards.is_empty() || known.any(|at| at.record.descriptor.keyspace == id)
        };
        let id = inner.keyspace_id(name, deadline).await?;
        if has_them(id) {
            return Ok(id);
        }
        // The snapshot may have been taken with a newer catalog.
        inner.newest_map(deadline).await?;
        let id = inner.keyspace_id(name, deadline).await?;
        if has_them(id) { Ok(id) } else { Err(replaced(name)) }
    }

    /// Asks the leaders of these keyspaces to delay new writes, for 2 s at most (200 ms without
    /// permission to read all keys); zero ends the delay. Best effort:
    /// a leader that has delayed writes recently declines.
    ///
    /// # Errors
    /// `NotFound` for an unknown keyspace.
    pub async fn delay_writes(&self, keyspaces: &[String], time: Duration) -> Result<(), Failure> {
        let deadline = self.default_deadline();
        let shards = self.shards_of(&keyspaces.iter().cloned().collect(), deadline).await?;
        delay(Arc::clone(self.inner()), &shards, time, deadline).await;
        Ok(())
    }

    pub(super) fn hold(&self, parts: Vec<(KeyspaceId, SnapshotPart)>) -> Snapshot {
        Snapshot {
            client: self.clone(),
            held: HistoryPin::new(self.inner(), parts, Duration::ZERO),
        }
    }
}

/// Periodically renews the history pins on the shards that currently hold the parts.
async fn renew(inner: Arc<Inner>, parts: Vec<(KeyspaceId, SnapshotPart)>, first_at: Instant) {
    let mut ticks = tokio::time::interval_at(first_at, RENEW_EVERY);
    loop {
        ticks.tick().await;
        if let Err(failure) = pin(&inner, &parts, Instant::now() + RENEW_EVERY).await {
            tracing::warn!(%failure, "history pin failed");
        }
    }
}

/// Pins all parts concurrently, so that an unavailable shard does not delay the others.
async fn pin(
    inner: &Inner,
    parts: &[(KeyspaceId, SnapshotPart)],
    deadline: Instant,
) -> Result<(), Failure> {
    let mut requests = Vec::new();
    for (id, part) in parts {
        let keyspace = KeyspaceRef { name: &part.keyspace, id: Some(*id) };
        let KeyRange { start, end } = &part.range;
        let found = inner.map.load().find_range(keyspace, start, end.as_deref());
        for shard in found.unwrap_or_default() {
            let Some(range) = part.range.intersection(&shard.range()) else { continue };
            requests.push(send(inner, shard.shard, keep_history(&range, part.revision), deadline));
        }
    }
    join_all(requests).await.into_iter().try_for_each(|pinned| pinned.map(drop))
}

impl HistoryPin {
    /// Pins the parts from `after` on.
    pub(super) fn new(
        inner: &Arc<Inner>,
        parts: Vec<(KeyspaceId, SnapshotPart)>,
        after: Duration,
    ) -> Arc<Self> {
        let renewing =
            tokio::spawn(renew(Arc::clone(inner), parts.clone(), Instant::now() + after));
        Arc::new(Self { parts, renewing })
    }

    /// Pins the parts once more, now.
    pub(super) async fn renew(&self, inner: &Inner, deadline: Instant) -> Result<(), Failure> {
        pin(inner, &self.parts, deadline).await
    }

    pub(super) fn parts(&self) -> impl Iterator<Item = &SnapshotPart> {
        self.parts.iter().map(|(_, part)| part)
    }

    /// The part of a keyspace that holds a key.
    pub(crate) fn part(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<&SnapshotPart> {
        let mut parts = self.parts.iter().filter(|(id, _)| *id == keyspace);
        parts.find(|(_, part)| part.range.contains(key)).map(|(_, part)| part)
    }

    /// The last part of a keyspace with keys before `end`.
    pub(crate) fn last_part(
        &self,
        keyspace: KeyspaceId,
        end: Option<&Bytes>,
    ) -> Option<&SnapshotPart> {
        let parts = self.parts.iter().rev().filter(|(id, _)| *id == keyspace).map(|(_, part)| part);
        let mut before = parts.filter(|part| end.is_none_or(|end| part.range.start < *end));
        before.next()
    }
}

impl Snapshot {
    /// All parts, ordered by keyspace and key. Useful for dividing work.
    pub fn parts(&self) -> impl Iterator<Item = &SnapshotPart> {
        self.held.parts()
    }

    #[cfg(feature = "jobs")]
    pub(crate) fn keyspace_ids(&self) -> BTreeMap<String, KeyspaceId> {
        self.held.parts.iter().map(|(id, part)| (part.keyspace.clone(), *id)).collect()
    }

    /// Keeps its history for a minute from now, also if it is dropped: for a process that will
    /// [resume](Client::resume_snapshot) it.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn renew(&self) -> Result<(), Failure> {
        let (inner, deadline) = (self.client.inner(), self.client.default_deadline());
        let mut retries = ConflictRetries::new();
        loop {
            match self.held.renew(inner, deadline).await {
                Err(failure) if failure.code == Code::StaleEpoch => {
                    retries.pause(inner, failure, deadline).await?;
                }
                pinned => return pinned,
            }
        }
    }

    /// Returns a read-only handle to one keyspace of the snapshot.
    ///
    /// # Errors
    /// `NotFound` if the snapshot does not include it.
    pub fn keyspace(&self, name: &str) -> Result<SnapshotKeyspace, Failure> {
        let mut parts = self.held.parts.iter();
        let Some((id, _)) = parts.find(|(_, part)| part.keyspace == name) else {
            let text = format!("the snapshot does not include keyspace {name}");
            return Err(Failure::new(Code::NotFound, text));
        };
        let (keyspace, held) = (self.client.keyspace(name).bound_to(*id), Arc::clone(&self.held));
        Ok(SnapshotKeyspace { keyspace, held, id: *id })
    }
}

impl SnapshotKeyspace {
    /// Reads a range of keys in key order, as [`Keyspace::scan`] does.
    #[must_use]
    pub fn scan(&self, keys: Keys) -> Scan {
        let mut scan = self.keyspace.scan(keys);
        scan.snapshot = Some((self.id, Arc::clone(&self.held)));
        scan
    }

    /// Reads a key.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<KeyValue>, Failure> {
        let key = key.into();
        let at = self.held.part(self.id, &key).map(|part| part.revision);
        let options = ReadOptions { consistency: Consistency::Linearizable, at };
        Ok(self.keyspace.get_with(key, options).await?.kv)
    }
}
