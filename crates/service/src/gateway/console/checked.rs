//! Handles that reach only the keys whose permissions were checked. They keep their keyspace to
//! themselves, because it has the rights of a node.

use std::time::SystemTime;

use atoll_client::{
    EtcdLocks, Failure, GetResponse, KeyVersion, Keys, Keyspace, LeaseOwner, ListedLock, Protocol,
    PutOp, ReadOptions, Revision, Scan, Stream, TxnResponse, TxnStep, WatchBuilder, when,
};
use bytes::Bytes;

/// A range of keys, locks and streams that the user may read.
pub(super) struct CheckedRange {
    keyspace: Keyspace,
    keys: Keys,
}

/// One key on which the user has the permission that its handler has asked for.
pub(super) struct CheckedKey {
    keyspace: Keyspace,
    key: Bytes,
}

impl CheckedRange {
    pub(super) fn new(keyspace: Keyspace, keys: Keys) -> Self {
        Self { keyspace, keys }
    }

    fn contains(&self, name: &Bytes) -> bool {
        name >= self.keys.start() && self.keys.end().is_none_or(|end| name < end)
    }

    pub(super) fn start(&self) -> &Bytes {
        self.keys.start()
    }

    /// The scan shows one of a key's [concurrent values](Self::concurrent_values).
    pub(super) fn scan(&self) -> Scan {
        self.keyspace.clone().last_writer_wins().scan(self.keys.clone())
    }

    /// Returns the concurrent values of a key of the range; none unless the keyspace is leaderless.
    pub(super) async fn concurrent_values(&self, key: &Bytes) -> Result<Vec<Bytes>, Failure> {
        if !self.contains(key) || self.keyspace.protocol().await? != Protocol::Leaderless {
            return Ok(Vec::new());
        }
        Ok(self.keyspace.versions(key.clone()).await?.values)
    }

    pub(super) fn watch(&self) -> WatchBuilder {
        self.keyspace.watch(self.keys.clone())
    }

    pub(super) async fn locks(&self, limit: u32) -> Result<Vec<ListedLock>, Failure> {
        self.keyspace.locks(&self.keys, limit).await
    }

    pub(super) async fn etcd_locks(&self) -> Result<EtcdLocks, Failure> {
        self.keyspace.etcd_locks(self.keys.clone()).await
    }

    /// Returns the owners of the leases of a lock or key; none if it is outside the range.
    pub(super) async fn lease_owners(&self, name: &Bytes) -> Result<Vec<LeaseOwner>, Failure> {
        if self.contains(name) { self.keyspace.lease_owners(name).await } else { Ok(Vec::new()) }
    }

    /// Returns the streams of the range in the order of their names, at most `limit`.
    pub(super) async fn streams(&self, limit: usize) -> Result<Vec<Stream>, Failure> {
        let names = self.keyspace.streams().await?.into_iter().filter(|name| self.contains(name));
        Ok(names.take(limit).map(|name| self.keyspace.stream(name)).collect())
    }
}

impl CheckedKey {
    pub(super) fn new(keyspace: Keyspace, key: Bytes) -> Self {
        Self { keyspace, key }
    }

    /// Returns the key, and the time at which it expires.
    pub(super) async fn get(&self) -> Result<(GetResponse, Option<SystemTime>), Failure> {
        self.keyspace.get_with_expiry(self.key.clone(), ReadOptions::default()).await
    }

    pub(super) async fn history(
        &self,
        before: Option<Revision>,
    ) -> Result<Vec<KeyVersion>, Failure> {
        self.keyspace.key_history(self.key.clone(), before).await
    }

    /// Sets the key, or deletes it, unless it has changed since `seen`. The key keeps its lease.
    pub(super) async fn replace(
        &self,
        seen: Revision,
        value: Option<Bytes>,
    ) -> Result<TxnResponse, Failure> {
        let key = self.key.clone();
        let txn = self.keyspace.txn().when(when::unchanged_since(key.clone(), seen));
        let ignore_lease = seen != Revision::ZERO;
        let txn = match value {
            Some(value) => {
                txn.step(TxnStep::Put(PutOp { key, value, ignore_lease, ..PutOp::default() }))
            }
            None => txn.delete(Keys::one(key)),
        };
        txn.commit().await
    }
}
