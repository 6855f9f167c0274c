//! Bulk loading into a new keyspace.

use std::collections::BTreeMap;
use std::time::{SystemTime, UNIX_EPOCH};

use atoll_api::{ConsumerPosition, KeyValue, LoadData, LoadOp, MarkOp, Op, TxnOp, stream_home};
use atoll_base::{Code, Failure, Revision};
use atoll_cluster::subjects::Pattern;
use atoll_cluster::{Catalog, plan};
use bytes::Bytes;
use futures_util::future::try_join_all;

use super::keyspace::Keyspace;
use crate::client::Client;
use crate::rpc::bulk::wait_for_rate_quotas;
use crate::rpc::call::Where;
use crate::rpc::keys::Keys;

/// Concurrent requests of a call that goes to every shard.
const SHARDS_AT_ONCE: usize = 64;
/// A consumer with more unacknowledged messages is loaded by a request of its own. At this limit,
/// the request that all consumers of a stream share has about 1 MiB at most.
const UNACKNOWLEDGED_SHARED_MAX: usize = 64;

/// Fills a new strict keyspace faster than puts do, without history and watch events. Any other
/// write to a shard ends its loading, and the shards must not be split or merged meanwhile.
#[derive(Clone)]
pub struct Loader {
    keyspace: Keyspace,
    revision: Revision,
}

/// A keyspace that was filled under another name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LoadedKeyspace {
    /// Its temporary name.
    pub hidden: String,
    /// Its final name.
    pub name: String,
    /// The patterns of the subjects that feed its streams, by stream.
    pub subjects: BTreeMap<Bytes, Vec<String>>,
}

impl Client {
    /// Renames a keyspace with the subjects of its streams, unless the new name is in use.
    ///
    /// # Errors
    /// `AlreadyExists`; otherwise as [`Client::rename_keyspaces`].
    pub async fn rename_keyspace(&self, old: &str, new: &str) -> Result<(), Failure> {
        let plan = |catalog: &Catalog| match catalog.keyspace(new) {
            Some(_) => Err(Failure::new(Code::AlreadyExists, format!("keyspace {new} exists"))),
            None => rename(catalog, old, new).map(Some),
        };
        self.change_if_needed(plan, self.default_deadline()).await
    }

    /// As [`Client::rename_keyspace`], but drops a keyspace that has the new name, with its data.
    /// That one passes on its quota and its settings for splits and history; the latter only if
    /// one of its shards answers. See [`Client::create_replacement`] for its other settings.
    ///
    /// # Errors
    /// As [`Client::rename_keyspaces`].
    pub async fn replace_keyspace(&self, old: &str, new: &str) -> Result<(), Failure> {
        // A refused rename must change nothing.
        rename(&self.newest_catalog().await?, old, new)?;
        self.pass_on_history(old, new).await?;
        self.await_resolved(&[new]).await;
        self.change_if_needed(|it| rename(it, old, new).map(Some), self.default_deadline()).await
    }

    /// As [`Client::rename_keyspaces`], and replaces the subjects of their streams in the same
    /// transaction.
    ///
    /// # Errors
    /// As [`Client::rename_keyspaces`], and `InvalidArgument` for an invalid pattern.
    pub async fn publish_keyspaces(&self, loaded: &[LoadedKeyspace]) -> Result<(), Failure> {
        // A refused rename must change nothing.
        publish(&self.newest_catalog().await?, loaded)?;
        for LoadedKeyspace { hidden, name, .. } in loaded {
            self.pass_on_history(hidden, name).await?;
        }
        let plan = |catalog: &Catalog| publish(catalog, loaded).map(Some);
        self.change_if_needed(plan, self.default_deadline()).await
    }
}

fn rename(catalog: &Catalog, old: &str, new: &str) -> Result<TxnOp, Failure> {
    plan::rename_with_subjects(catalog, &[(old.to_owned(), new.to_owned())])
}

/// Plans the transaction of [`Client::publish_keyspaces`].
pub(crate) fn publish(catalog: &Catalog, loaded: &[LoadedKeyspace]) -> Result<TxnOp, Failure> {
    let current = catalog.stream_subjects();
    let names: Vec<_> = loaded.iter().map(|it| (it.hidden.clone(), it.name.clone())).collect();
    let mut wanted = BTreeMap::new();
    for LoadedKeyspace { name, subjects, .. } in loaded {
        for (stream, texts) in subjects {
            let parsed: Result<Vec<_>, _> =
                texts.iter().map(|t| Pattern::new(t.as_str())).collect();
            let parsed = parsed.map_err(|e| Failure::new(Code::InvalidArgument, e.to_string()));
            wanted.insert((name.clone(), stream.clone()), parsed?);
        }
    }
    let mut txn = plan::rename_keyspaces(catalog, &names)?;
    for (stream, _) in current.iter().filter(|(stream, _)| !wanted.contains_key(*stream)) {
        if loaded.iter().any(|it| it.name == stream.0) {
            txn.then.extend(current.plan(stream, &[])?);
        }
    }
    for (stream, patterns) in &wanted {
        txn.then.extend(current.plan(stream, patterns)?);
    }
    Ok(txn)
}

impl Keyspace {
    /// Starts loading, or continues at the revision of an earlier start. A first start moves all
    /// shards to `revision_min` or to the time in microseconds, whichever is larger.
    ///
    /// # Errors
    /// `PreconditionFailed` if the keyspace has had other writes; otherwise as a put.
    pub async fn loader(&self, revision_min: Revision) -> Result<Loader, Failure> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let revision = match self.highest_revision().await? {
            Revision(1) => revision_min.max(Revision(now.as_micros() as u64)),
            started => started,
        };
        let loader = self.loader_at(revision);
        for some in self.shards(&Keys::all(), self.deadline()).await?.chunks(SHARDS_AT_ONCE) {
            try_join_all(some.iter().map(|it| loader.send(&it.start, LoadData::Pairs(Vec::new()))))
                .await?;
        }
        Ok(loader)
    }

    /// Joins a load that [`Keyspace::loader`] has started elsewhere. Sends no request.
    #[must_use]
    pub fn loader_at(&self, revision: Revision) -> Loader {
        Loader { keyspace: self.clone(), revision }
    }

    /// The highest revision of its shards; 1 if no key was ever written.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn highest_revision(&self) -> Result<Revision, Failure> {
        let mut highest = Revision(1);
        for some in self.shards(&Keys::all(), self.deadline()).await?.chunks(SHARDS_AT_ONCE) {
            let all = try_join_all(some.iter().map(|it| self.shard_revision(it, self.deadline())));
            highest = all.await?.into_iter().fold(highest, Ord::max);
        }
        Ok(highest)
    }
}

impl Loader {
    /// The revision of all shards. The revisions of loaded pairs must be below it.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Stores data of about 1 MiB. Of pairs with the same key the last one is kept. From cluster
    /// format 4 on, the consumers of a stream may have any size.
    ///
    /// Cancel safe: a part may be stored, the lowest keys first. Repeating the call is harmless.
    ///
    /// # Errors
    /// As [`Keyspace::loader`].
    pub async fn load(&self, data: LoadData) -> Result<(), Failure> {
        match data {
            LoadData::Pairs(pairs) => self.load_pairs(pairs).await,
            LoadData::Consumers { stream, consumers } => {
                self.load_consumers(stream, consumers).await
            }
            LoadData::Stream { ref stream, .. } | LoadData::Messages { ref stream, .. } => {
                self.send(&stream_home(stream), data).await
            }
        }
    }

    /// Grants a lease and gives it keys that were loaded, in a keyspace of one shard. No pairs can be
    /// loaded afterwards.
    #[cfg(feature = "backup")]
    pub(crate) async fn load_lease(
        &self,
        id: crate::LeaseId,
        ttl_ms: u64,
        keys: Vec<Bytes>,
    ) -> Result<(), Failure> {
        let op = atoll_api::LoadLeaseOp { revision: self.revision, id, ttl_ms, keys };
        self.keyspace.apply(Op::LoadLease(op)).await.map(drop)
    }

    async fn load_pairs(&self, mut pairs: Vec<KeyValue>) -> Result<(), Failure> {
        pairs.sort_by(|a, b| a.key.cmp(&b.key));
        while let Some(first) = pairs.first().map(|pair| pair.key.clone()) {
            let key = Keys::one(first.clone());
            let shard = self.keyspace.shards(&key, self.keyspace.deadline()).await?.pop();
            let shard = shard.ok_or_else(|| Failure::new(Code::Internal, "a key has no shard"))?;
            let rest = pairs.split_off(pairs.partition_point(|pair| shard.contains(&pair.key)));
            self.send(&first, LoadData::Pairs(pairs)).await?;
            pairs = rest;
        }
        Ok(())
    }

    /// All consumers are created at once, since a stream may remove what its existing consumers have
    /// acknowledged. One with many unacknowledged messages gets its cursor at the oldest of them, so
    /// that the stream keeps them. A second request then sets its real position.
    async fn load_consumers(
        &self,
        stream: Bytes,
        mut consumers: Vec<ConsumerPosition>,
    ) -> Result<(), Failure> {
        let (home, mut positions) = (stream_home(&stream), Vec::new());
        for consumer in &mut consumers {
            if consumer.unacknowledged.len() > UNACKNOWLEDGED_SHARED_MAX {
                let unacknowledged = std::mem::take(&mut consumer.unacknowledged);
                let first = unacknowledged[0];
                positions.push(ConsumerPosition { unacknowledged, ..consumer.clone() });
                consumer.cursor = first;
            }
        }
        if !positions.is_empty() {
            // A shard ignores the later requests until it has the rules of format 4. A sweep gives
            // it those rules or is refused, and a new shard has no marks to remove.
            self.command(&home, Op::Marks(MarkOp::Sweep { from: Bytes::new() })).await?;
        }
        self.send(&home, LoadData::Consumers { stream: stream.clone(), consumers }).await?;
        for position in positions {
            let (stream, consumers) = (stream.clone(), vec![position]);
            self.send(&home, LoadData::Consumers { stream, consumers }).await?;
        }
        Ok(())
    }

    async fn send(&self, key: &Bytes, data: LoadData) -> Result<(), Failure> {
        let load = Op::Load(LoadOp { revision: self.revision, data });
        wait_for_rate_quotas(self.command(key, load)).await
    }

    async fn command(&self, key: &Bytes, op: Op) -> Result<(), Failure> {
        self.keyspace.confirm_guards().await?;
        let shard = Where::Key { keyspace: self.keyspace.target(), key };
        self.keyspace.inner().command(shard, op, self.keyspace.deadline()).await.map(drop)
    }
}
