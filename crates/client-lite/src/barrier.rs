//! A reusable barrier and a one-time latch, built from keys, transactions and watches. Participants
//! that die are not counted.

use std::time::Duration;

use atoll_api::TxnStep;
use atoll_api::{KeyEnd, KeyValue, PutOp, RangeQuery, TxnResult};
use atoll_base::{Code, Failure};
use bytes::Bytes;

use crate::client::Client;
use crate::kv::keyspace::Keyspace;
use crate::kv::watch::Watch;
use crate::locks::Lease;
use crate::rpc::call::unexpected;
use crate::rpc::keys::Keys;
use crate::txn::when;

/// TTL of the leases that arrival keys are attached to.
const TTL: Duration = Duration::from_secs(15);

/// A reusable barrier. Callers wait until `parties` of them have arrived; then all continue and the
/// next generation starts. An arrival counts only while its client is alive and waiting.
///
/// It uses the key `NAME` and the prefix `NAME/`, which must be in one shard.
///
/// ```no_run
/// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
/// let start = client.barrier("start", 3);
/// let generation = start.arrive().await?;
/// println!("all three arrived in generation {generation}");
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "creating the handle sends no request"]
pub struct Barrier {
    keyspace: Keyspace,
    name: Bytes,
    parties: u64,
}

/// A countdown latch. Any client may count it down, and it stays open once it reaches zero.
///
/// ```no_run
/// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
/// let loaded = client.latch("loaded");
/// loaded.set(2).await?;
/// // by each of two loaders, in other processes: loaded.count_down().await?;
/// loaded.opened().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "creating the handle sends no request"]
pub struct Latch {
    keyspace: Keyspace,
    name: Bytes,
}

impl Client {
    /// Returns a barrier in the keyspace `default`.
    pub fn barrier(&self, name: impl Into<Bytes>, parties: u64) -> Barrier {
        self.keyspace("default").barrier(name, parties)
    }

    /// Returns a latch in the keyspace `default`.
    pub fn latch(&self, name: impl Into<Bytes>) -> Latch {
        self.keyspace("default").latch(name)
    }
}

impl Keyspace {
    /// Returns a barrier for `parties` participants.
    pub fn barrier(&self, name: impl Into<Bytes>, parties: u64) -> Barrier {
        Barrier { keyspace: self.clone(), name: name.into(), parties }
    }

    /// Returns a latch, stored under the key `name`.
    pub fn latch(&self, name: impl Into<Bytes>) -> Latch {
        Latch { keyspace: self.clone(), name: name.into() }
    }
}

/// Parses a count, which is stored as decimal text. A missing key is 0.
fn number(kv: Option<&KeyValue>) -> Result<u64, Failure> {
    let Some(kv) = kv else { return Ok(0) };
    let number = std::str::from_utf8(&kv.value).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| {
        let (key, value) = (kv.key.escape_ascii(), kv.value.escape_ascii());
        let text = format!("key {key} holds \"{value}\", which is not a count");
        Failure::new(Code::InvalidArgument, text)
    })
}

/// The condition that a key has not changed since it was read.
fn unchanged(key: &Bytes, found: Option<&KeyValue>) -> atoll_api::Compare {
    match found {
        Some(kv) => when::unchanged_since(key.clone(), kv.mod_revision),
        None => when::missing(key.clone()),
    }
}

/// Waits for the next event, skipping progress notifications.
async fn next_change(watch: &mut Watch) -> Result<(), Failure> {
    loop {
        match watch.next().await {
            Some(Ok(changes)) if changes.events.is_empty() => {}
            Some(Ok(_)) => return Ok(()),
            Some(Err(failure)) => return Err(failure),
            None => return Err(Failure::new(Code::Internal, "watch ended unexpectedly")),
        }
    }
}

impl Barrier {
    /// Waits until all parties have arrived. Returns the generation, starting at 1.
    ///
    /// Cancel safe: yes; dropping the future withdraws the arrival.
    ///
    /// # Errors
    /// `DeadlineExceeded` with `Happened::No` if the client lost its lease while waiting: its
    /// arrival no longer counts. `InvalidArgument` if the key does not hold a number.
    pub async fn arrive(&self) -> Result<u64, Failure> {
        let lease = self.keyspace.leases_for(self.name.clone()).grant(TTL).await?;
        loop {
            let found = self.keyspace.get(self.name.clone()).await?;
            let generation = number(found.as_ref())? + 1;
            let prefix = Bytes::from([&self.name, format!("/{generation}/").as_bytes()].concat());
            let key = Bytes::from([&prefix, lease.id().0.to_string().as_bytes()].concat());
            let put = PutOp { key, lease: Some(lease.id()), ..PutOp::default() };
            let end = KeyEnd::of_prefix(&prefix);
            let count = RangeQuery { count_only: true, ..RangeQuery::new(prefix.clone(), end) };
            let arrived = self.keyspace.txn().when(unchanged(&self.name, found.as_ref()));
            let arrived = arrived.step(TxnStep::Put(put)).step(TxnStep::Range(count));
            let arrived = arrived.commit().await?;
            if !arrived.succeeded {
                continue; // the generation completed concurrently
            }
            let count = match arrived.results.last() {
                Some(TxnResult::Range(page)) => page.count,
                other => return Err(unexpected("a barrier arrival", &other)),
            };
            if count >= self.parties {
                // If the condition fails, another party has already completed this generation.
                let next = self.keyspace.txn().when(unchanged(&self.name, found.as_ref()));
                let next = next.put(self.name.clone(), generation.to_string());
                next.delete(Keys::prefix(prefix)).commit().await?;
                return Ok(generation);
            }
            let watch = self.keyspace.watch(Keys::one(self.name.clone()));
            let mut watch = watch.from(arrived.revision.next()).start().await?;
            self.wait(&mut watch, &lease).await?;
            return Ok(generation);
        }
    }

    async fn wait(&self, watch: &mut Watch, lease: &Lease) -> Result<(), Failure> {
        tokio::select! {
            done = next_change(watch) => done,
            () = lease.lost() => {
                let name = self.name.escape_ascii();
                let text = format!("lost contact with the cluster while waiting at barrier {name}");
                let happened = atoll_base::Happened::No;
                Err(Failure::new(Code::DeadlineExceeded, text).with_happened(happened))
            }
        }
    }
}

impl Latch {
    /// Sets the initial count unless it is already set. Returns whether this call set it.
    ///
    /// # Errors
    /// As [`Keyspace::put`].
    pub async fn set(&self, count: u64) -> Result<bool, Failure> {
        let set = self.keyspace.txn().when(when::missing(self.name.clone()));
        Ok(set.put(self.name.clone(), count.to_string()).commit().await?.succeeded)
    }

    /// Decrements the count unless it is zero, and returns the new count.
    ///
    /// # Errors
    /// `NotFound` if the latch is not set; otherwise as [`Keyspace::put`].
    pub async fn count_down(&self) -> Result<u64, Failure> {
        loop {
            let Some(kv) = self.keyspace.get(self.name.clone()).await? else {
                return Err(self.not_set());
            };
            let left = number(Some(&kv))?.saturating_sub(1);
            let done = self.keyspace.txn().when(unchanged(&self.name, Some(&kv)));
            let done = done.put(self.name.clone(), left.to_string()).commit().await?;
            if done.succeeded {
                return Ok(left);
            }
        }
    }

    /// Waits until the count is zero.
    ///
    /// Cancel safe: yes.
    ///
    /// # Errors
    /// `NotFound` if the latch is not set or its key is deleted during the wait.
    pub async fn opened(&self) -> Result<(), Failure> {
        loop {
            let read = self.keyspace.get_with(self.name.clone(), Default::default()).await?;
            let Some(kv) = read.kv else { return Err(self.not_set()) };
            if number(Some(&kv))? == 0 {
                return Ok(());
            }
            let watch = self.keyspace.watch(Keys::one(self.name.clone()));
            next_change(&mut watch.from(read.revision.next()).start().await?).await?;
        }
    }

    fn not_set(&self) -> Failure {
        Failure::new(Code::NotFound, format!("latch {} is not set", self.name.escape_ascii()))
    }
}
