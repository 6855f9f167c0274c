//! Locks, semaphores, elections and leases.

use std::sync::{Arc, Mutex};

use atoll_client::{Code, Failure, Guard, HeldLock, Keyspace, Leader, LeaseId, LeaseState, Leases};
use pyo3::prelude::*;

use crate::call::Call;
use crate::convert::{Data, Seconds, ended, set};
use crate::process::{Owned, lock as lock_mutex};

/// A name, the longest wait, and the time to live.
#[derive(FromPyObject)]
pub(crate) struct Claim(Data, Option<Seconds>, Seconds);

/// A lock, permits or leadership, until it is released.
#[pyclass(frozen)]
pub(crate) struct Held {
    holding: Owned<Arc<Mutex<Option<Arc<Holding>>>>>,
    pub(crate) guard: Guard,
}

enum Holding {
    Lock(HeldLock),
    Leader(Leader),
}

#[pyclass(frozen)]
pub(crate) struct Lease {
    lease: Owned<(Leases, Arc<Mutex<Option<atoll_client::Lease>>>)>,
    pub(crate) id: LeaseId,
}

pub(crate) async fn lock(
    owner: Owned<()>,
    keyspace: Keyspace,
    Claim(name, wait, ttl): Claim,
    is_shared: bool,
) -> Result<Held, Failure> {
    let lock = set(keyspace.lock(name).ttl(ttl.0), wait, |it, wait| it.wait(wait.0));
    let lock = if is_shared { lock.shared() } else { lock };
    Ok(Held::new(&owner, Holding::Lock(lock.acquire().await?)))
}

pub(crate) async fn acquire_permits(
    owner: Owned<()>,
    keyspace: Keyspace,
    Claim(name, wait, ttl): Claim,
    permits: u64,
) -> Result<Held, Failure> {
    let semaphore = set(keyspace.semaphore(name).ttl(ttl.0), wait, |it, wait| it.wait(wait.0));
    Ok(Held::new(&owner, Holding::Lock(semaphore.acquire(permits).await?)))
}

pub(crate) async fn campaign(
    owner: Owned<()>,
    keyspace: Keyspace,
    Claim(name, wait, ttl): Claim,
    value: Data,
) -> Result<Held, Failure> {
    let election = set(keyspace.election(name).ttl(ttl.0), wait, |it, wait| it.wait(wait.0));
    Ok(Held::new(&owner, Holding::Leader(election.campaign(value).await?)))
}

impl Holding {
    fn lock(&self) -> &HeldLock {
        match self {
            Self::Lock(held) => held,
            Self::Leader(leader) => leader.holding(),
        }
    }
}

impl Held {
    fn new(owner: &Owned<()>, holding: Holding) -> Self {
        let guard = holding.lock().guard();
        Self { holding: owner.with(Arc::new(Mutex::new(Some(Arc::new(holding))))), guard }
    }
}

#[pymethods]
impl Held {
    fn token(&self) -> u64 {
        self.guard.token.0
    }

    fn name(&self) -> String {
        String::from_utf8_lossy(&self.guard.lock).into_owned()
    }

    /// False in a forked child.
    fn is_held(&self) -> bool {
        self.valid_for().is_ok_and(|seconds| seconds > 0.0)
    }

    fn valid_for(&self) -> PyResult<f64> {
        let holding = lock_mutex(self.holding.get()?);
        Ok(holding.as_ref().map_or(0.0, |it| it.lock().valid_for().as_secs_f64()))
    }

    /// Keeps the lock beyond the life of this object. Closing the client ends it.
    fn hold_until_lost(&self) -> PyResult<()> {
        if let Some(holding) = lock_mutex(self.holding.get()?).take() {
            self.holding.runtime().spawn(async move { holding.lock().lost().await });
        }
        Ok(())
    }

    fn proclaim(&self, value: Data) -> PyResult<Call> {
        self.holding.call(|slot| async move {
            let holding = lock_mutex(&slot).clone();
            match holding.as_deref() {
                Some(Holding::Leader(leader)) => leader.proclaim(value).await,
                _ => Err(ended("the leader has resigned")),
            }
        })
    }

    fn release(&self) -> PyResult<Call> {
        // The call owns the lock, and so releases it also if it is never polled. A `proclaim` in
        // progress has the last reference, and releases by dropping it.
        let holding = lock_mutex(self.holding.get()?).take().and_then(Arc::into_inner);
        self.holding.call(|_| async move {
            match holding {
                Some(Holding::Lock(held)) => held.release().await,
                Some(Holding::Leader(leader)) => leader.resign().await,
                None => Ok(()),
            }
        })
    }
}

impl Lease {
    pub(crate) async fn grant(
        owner: Owned<()>,
        leases: Leases,
        ttl: Seconds,
    ) -> Result<Self, Failure> {
        let lease = leases.grant(ttl.0).await?;
        Ok(Self { id: lease.id(), lease: owner.with((leases, Arc::new(Mutex::new(Some(lease))))) })
    }
}

#[pymethods]
impl Lease {
    fn is_lost(&self) -> PyResult<bool> {
        let lease = lock_mutex(&self.lease.get()?.1);
        Ok(lease.as_ref().is_none_or(|it| it.lease_state() == LeaseState::Lost))
    }

    fn let_expire(&self) {
        if let Ok((_, slot)) = self.lease.get()
            && let Some(lease) = lock_mutex(slot).take()
        {
            lease.let_expire();
        }
    }

    fn revoke(&self) -> PyResult<Call> {
        // If the call fails or is cancelled, dropping the lease revokes it in the background.
        let lease = lock_mutex(&self.lease.get()?.1).take();
        self.lease.call(|(leases, _)| async move {
            let Some(lease) = lease else { return Ok(()) };
            match leases.revoke(lease.id()).await {
                Err(failure) if failure.code != Code::NotFound => Err(failure),
                _ => Ok(()),
            }
        })
    }
}
