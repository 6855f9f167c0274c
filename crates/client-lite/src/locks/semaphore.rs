//! Counting semaphores.

use std::time::Duration;

use atoll_api::{LockInfo, LockOp, Mode};
use atoll_base::Failure;
use bytes::Bytes;

use super::acquire::AcquireSpec;
use super::held_lock::{HeldLock, TryAcquireResult};
use crate::client::Client;
use crate::kv::keyspace::Keyspace;

/// A handle to a counting semaphore. The limit is stored in the cluster, and permits are released
/// when their holder's session ends. Requests are granted in FIFO order: a small one never
/// overtakes a large one.
///
/// ```no_run
/// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
/// let renderers = client.semaphore("renderers");
/// renderers.set_limit(8).await?;
/// let held = renderers.acquire(2).await?;
/// held.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "creating the handle sends no request"]
pub struct Semaphore {
    spec: AcquireSpec,
}

impl Client {
    /// Returns a semaphore in the keyspace `default`.
    pub fn semaphore(&self, name: impl Into<Bytes>) -> Semaphore {
        self.keyspace("default").semaphore(name)
    }
}

impl Keyspace {
    /// Returns a semaphore. Semaphores and locks share one namespace.
    pub fn semaphore(&self, name: impl Into<Bytes>) -> Semaphore {
        Semaphore { spec: AcquireSpec::new(self, name.into(), Mode::Permits(1)) }
    }
}

impl Semaphore {
    /// Limits how long to wait for permits. There is no limit by default.
    pub fn wait(mut self, at_most: Duration) -> Self {
        self.spec.wait = Some(at_most);
        self
    }

    /// Sets the time without a keepalive after which the cluster releases the permits: 15 seconds
    /// by default, at least 2.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.spec.ttl = ttl;
        self
    }

    /// Creates the semaphore or changes its limit. If more permits are held than the new limit,
    /// none are granted until enough are released. Requests above the limit leave the queue. With
    /// limit 0, the semaphore is deleted once all permits are released.
    ///
    /// # Errors
    /// `AlreadyExists` for the name of a lock that is in use, and as [`Keyspace::put`].
    pub async fn set_limit(&self, permits: u64) -> Result<(), Failure> {
        self.spec.keyspace.confirm_guards().await?;
        let op = LockOp::SetSemaphore { lock: self.spec.name.clone(), limit: permits };
        self.spec.keyspace.lock_command(op).await.map(drop)
    }

    /// Waits in the queue for permits.
    ///
    /// Cancel safe: yes; dropping the future leaves the queue.
    ///
    /// # Errors
    /// `NotFound` before a limit was set, `InvalidArgument` for more permits than there are, and as
    /// [`Lock::acquire`](crate::Lock::acquire).
    pub async fn acquire(&self, permits: u64) -> Result<HeldLock, Failure> {
        let spec = AcquireSpec { mode: Mode::Permits(permits), ..self.spec.clone() };
        HeldLock::acquire(&spec).await
    }

    /// Acquires permits if enough are free and the queue is empty; otherwise returns the holders.
    ///
    /// # Errors
    /// As [`Semaphore::acquire`].
    pub async fn try_acquire(&self, permits: u64) -> Result<TryAcquireResult, Failure> {
        let (mode, wait) = (Mode::Permits(permits), Some(Duration::ZERO));
        HeldLock::try_acquire(&AcquireSpec { mode, wait, ..self.spec.clone() }).await
    }

    /// Returns the limit, holders and waiters; `None` if no limit is set.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn info(&self) -> Result<Option<LockInfo>, Failure> {
        self.spec.keyspace.lock_info(&self.spec.name).await
    }
}
