//! Locks.

use std::time::Duration;

use atoll_api::{LockInfo, Mode};
use atoll_base::Failure;
use bytes::Bytes;

use super::acquire::AcquireSpec;
use super::held_lock::{HeldLock, TryAcquireResult};
use crate::client::Client;
use crate::kv::keyspace::Keyspace;

/// A handle to a distributed lock. Locks need not be created, and are granted in FIFO order.
///
/// ```no_run
/// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
/// let held = client.lock("nightly").acquire().await?;
/// println!("acquired with token {}", held.token());
/// held.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "creating the handle sends no request"]
pub struct Lock {
    spec: AcquireSpec,
}

impl Client {
    /// Returns a lock in the keyspace `default`.
    pub fn lock(&self, name: impl Into<Bytes>) -> Lock {
        self.keyspace("default").lock(name)
    }
}

impl Keyspace {
    /// Returns a lock. Locks and keys have separate namespaces.
    pub fn lock(&self, name: impl Into<Bytes>) -> Lock {
        Lock { spec: AcquireSpec::new(self, name.into(), Mode::Exclusive) }
    }
}

impl Lock {
    /// Requests the lock in shared mode, which allows other shared holders.
    pub fn shared(mut self) -> Self {
        self.spec.mode = Mode::Shared;
        self
    }

    /// Limits how long to wait for the lock. There is no limit by default. A free lock is granted
    /// also with a limit of zero: with a limit of up to a second, the first request may take the
    /// keyspace's timeout.
    pub fn wait(mut self, at_most: Duration) -> Self {
        self.spec.wait = Some(at_most);
        self
    }

    /// Sets the time without a keepalive after which the cluster releases the lock: 15 seconds by
    /// default, at least 2.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.spec.ttl = ttl;
        self
    }

    /// Keeps the lock unavailable for `delay` after the holder's session expires, but not after a
    /// release. This gives the holder time to stop using resources that cannot check tokens.
    pub fn lock_delay(mut self, delay: Duration) -> Self {
        self.spec.lock_delay = delay;
        self
    }

    /// Waits until the lock is acquired. The queue position survives leader changes and reconnects.
    ///
    /// Cancel safe: yes; dropping the future leaves the queue.
    ///
    /// # Errors
    /// `DeadlineExceeded` after [`Lock::wait`], `NotFound` if the keyspace does not exist, and
    /// errors from the shard.
    pub async fn acquire(&self) -> Result<HeldLock, Failure> {
        HeldLock::acquire(&self.spec).await
    }

    /// Acquires the lock if it is available, and otherwise returns its holders.
    ///
    /// # Errors
    /// As [`Lock::acquire`].
    ///
    /// # Examples
    /// ```no_run
    /// # use atoll_client_lite::{Client, Failure, TryAcquireResult};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// match client.lock("nightly").try_acquire().await? {
    ///     TryAcquireResult::Held(held) => held.release().await?,
    ///     TryAcquireResult::Busy(busy) => println!("held by {:?}", busy.holders),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn try_acquire(&self) -> Result<TryAcquireResult, Failure> {
        HeldLock::try_acquire(&AcquireSpec { wait: Some(Duration::ZERO), ..self.spec.clone() })
            .await
    }

    /// Returns the holders and waiters; `None` if there are none.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn info(&self) -> Result<Option<LockInfo>, Failure> {
        self.spec.keyspace.lock_info(&self.spec.name).await
    }
}
