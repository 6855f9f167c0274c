//! A near cache: keys of a strict keyspace in the client's memory. The rules are in
//! `atoll_cluster::cache`.

mod invalidation;
mod shared;
mod stats;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_api::KeyValue;
use atoll_base::{Code, Failure, Time};
use atoll_client_connection::clock::now;
use atoll_cluster::cache::Access;
use atoll_cluster::leaderless::unsupported;
use atoll_cluster::{Consistency, Protocol, RequestBody, ResponseBody};
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

pub use stats::CacheStats;

use crate::client::Client;
use crate::kv::keyspace::{Keyspace, Previous, PutResponse};
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;
use shared::Shared;

const MAX_AGE_RANGE: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(10)..=Duration::from_secs(3600);
/// How long a linearizable get waits for a check before it reads the key itself.
const CHECK_WAIT: Duration = Duration::from_millis(50);

/// Describes a [`Cached`] keyspace.
#[must_use]
pub struct CacheBuilder {
    keyspace: Keyspace,
    keys: Keys,
    max_age: Duration,
    memory: usize,
}

/// A strict keyspace with a cache in this process. Clones share the cache; its watches end when the
/// last one is dropped.
///
/// A get never returns something older than an earlier get or write of that key through the same
/// cache. Cancel safe: as [`Keyspace`].
#[derive(Clone)]
pub struct Cached {
    shared: Arc<Shared>,
    max_age_nanos: u64,
    _watches: Arc<JoinSet<()>>,
}

impl Client {
    /// Prepares a cache of a keyspace, for keys that are read far more often than written.
    ///
    /// # Examples
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let users = client.cached("users").max_age(Duration::from_secs(1)).start().await?;
    /// users.put("u1", "blue").await?;
    /// let user = users.get("u1").await?;
    /// println!("{user:?}; {}", users.stats());
    /// # Ok(())
    /// # }
    /// ```
    pub fn cached(&self, keyspace: &str) -> CacheBuilder {
        let (keyspace, keys) = (self.keyspace(keyspace), Keys::all());
        CacheBuilder { keyspace, keys, max_age: Duration::from_secs(1), memory: 64 << 20 }
    }
}

impl CacheBuilder {
    /// Maximum staleness of a get when nodes or connections fail: 10 ms to 1 h, by default 1 s.
    /// Normally a change invalidates its entry within one network delay.
    pub fn max_age(mut self, max_age: Duration) -> Self {
        self.max_age = max_age;
        self
    }

    /// Memory limit for entries in bytes; 64 MiB by default.
    pub fn memory(mut self, bytes: usize) -> Self {
        self.memory = bytes;
        self
    }

    /// Caches and watches only keys with this prefix. Others are always read from the cluster.
    pub fn prefix(mut self, prefix: impl Into<Bytes>) -> Self {
        self.keys = Keys::prefix(prefix);
        self
    }

    /// Starts the cache and waits for its watches.
    ///
    /// # Errors
    /// `InvalidArgument` for `max_age`, `Unsupported` for a leaderless keyspace, and as
    /// [`WatchBuilder::start`](crate::WatchBuilder::start).
    pub async fn start(self) -> Result<Cached, Failure> {
        let Self { keyspace, keys, max_age, memory } = self;
        if !MAX_AGE_RANGE.contains(&max_age) {
            let text = format!("max_age is {max_age:?}, expected 10 ms to 1 h");
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        if keyspace.protocol().await? == Protocol::Leaderless {
            let holder = format!("keyspace {}", keyspace.name());
            return Err(unsupported(holder, "watches, which a cache needs"));
        }
        let shared = Arc::new(Shared::new(keyspace.id().await?, keyspace, memory));
        let watches = Arc::new(invalidation::start(&shared, keys).await?);
        Ok(Cached { shared, max_age_nanos: max_age.as_nanos() as u64, _watches: watches })
    }
}

impl Cached {
    /// Reads a key. The result contains every write that was acknowledged `max_age` before the
    /// call. Concurrent misses of one key share a read.
    ///
    /// # Errors
    /// As [`Keyspace::get`], when the key is not in memory or its entry can't be confirmed.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, Failure> {
        // A loop of hits must not starve the task that receives invalidations.
        tokio::task::coop::consume_budget().await;
        let (key, now) = (key.as_ref(), now());
        let oldest = Time(now.0.saturating_sub(self.max_age_nanos));
        let check = Time(now.0.saturating_sub(self.max_age_nanos / 4));
        match self.shared.hit(key, oldest, check) {
            Some(kv) => Ok(kv),
            None => Box::pin(self.miss(key, oldest)).await,
        }
    }

    async fn miss(&self, key: &[u8], oldest: Time) -> Result<Option<KeyValue>, Failure> {
        let deadline = self.shared.keyspace.deadline();
        let mut request = self.shared.begin(Bytes::copy_from_slice(key), Access::Read);
        if let Some(mut earlier) = request.earlier_read() {
            // The result of that read is ignored: only the cache entry matters.
            let _ = timeout_at(deadline, earlier.changed()).await;
            if let Some(kv) = self.shared.hit(key, oldest, Time::ZERO) {
                return Ok(kv);
            }
        }
        self.read(&request.key, deadline).await
    }

    /// Reads a key. The result contains every write that was acknowledged before the call. For keys
    /// in memory, concurrent calls share one small request per shard.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn get_linearizable(
        &self,
        key: impl AsRef<[u8]>,
    ) -> Result<Option<KeyValue>, Failure> {
        let (key, began, deadline) = (key.as_ref(), now(), self.shared.keyspace.deadline());
        if let Some(mut confirmed) = self.shared.request_check(key, began) {
            let until = deadline.min(Instant::now() + CHECK_WAIT);
            let _ = timeout_at(until, confirmed.wait_for(|sent| *sent > began)).await;
            if let Some(kv) = self.shared.hit(key, began, Time::ZERO) {
                return Ok(kv);
            }
        }
        let request = self.shared.begin(Bytes::copy_from_slice(key), Access::Read);
        self.read(&request.key, deadline).await
    }

    async fn read(&self, key: &Bytes, deadline: Instant) -> Result<Option<KeyValue>, Failure> {
        let shared = &self.shared;
        shared.misses.fetch_add(1, Ordering::Relaxed);
        // By name, so that gets go on while the cache changes over to a restored keyspace.
        let dest = Where::Key { keyspace: shared.keyspace.target(), key };
        let (consistency, sent) = (Consistency::Linearizable, now());
        let body = RequestBody::Get { key: key.clone(), at: None, consistency };
        let inner = shared.keyspace.inner();
        match inner.read(dest, body, deadline).await? {
            (shard, ResponseBody::Get { kv, revision, .. }) => {
                let source = inner.map.load().shard(shard).ok().map(|it| it.keyspace);
                let mut state = shared.write();
                // Another keyspace of the same name has other revisions.
                if source == Some(state.id) {
                    state.cache.on_read(key, sent, revision, kv.as_ref());
                }
                Ok(kv)
            }
            (_, other) => Err(unexpected("a get", &other)),
        }
    }

    /// Sets a key. The next get sees it.
    ///
    /// # Errors
    /// As [`Keyspace::put`].
    pub async fn put(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<PutResponse, Failure> {
        let request = self.shared.begin(key.into(), Access::Write);
        let put = self.shared.keyspace.put(request.key.clone(), value).await?;
        self.shared.write().cache.on_written(&request.key, put.revision);
        Ok(put)
    }

    /// Deletes a key; true when it existed. The next get sees it.
    ///
    /// # Errors
    /// As [`Keyspace::put`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, Failure> {
        let request = self.shared.begin(key.into(), Access::Write);
        let deleted = self.shared.keyspace.delete_with(request.key.clone(), Previous::Drop).await?;
        for (_, revision) in deleted.revisions {
            self.shared.write().cache.on_written(&request.key, revision);
        }
        Ok(deleted.count > 0)
    }

    /// The keyspace without the cache. Writes through it count as those of another client.
    #[must_use]
    pub fn keyspace(&self) -> &Keyspace {
        &self.shared.keyspace
    }

    /// Hit rate and memory since the start.
    #[must_use]
    pub fn stats(&self) -> CacheStats {
        let usage = self.shared.read().cache.usage();
        CacheStats {
            keyspace: self.keyspace().name().to_owned(),
            hits: self.shared.hits.load(Ordering::Relaxed),
            misses: self.shared.misses.load(Ordering::Relaxed),
            invalidated: usage.invalidated,
            evicted: usage.evicted,
            bytes: usage.bytes as u64,
        }
    }
}
