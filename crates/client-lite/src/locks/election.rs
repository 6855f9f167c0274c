//! Elections: an exclusive lock whose holder publishes a value.

use std::time::Duration;

use atoll_api::{Leadership, LockOp, Mode};
use atoll_base::Failure;
use atoll_client_connection::node_connection::{WatchItem, WatchStream};
use atoll_client_connection::observer::ends_new_watch;
use atoll_cluster::RequestBody;
use atoll_cluster::call::Call;
use bytes::Bytes;
use tokio::time::Instant;

use super::acquire::AcquireSpec;
use super::held_lock::HeldLock;
use super::locks_and_leases::WAIT_MAX;
use crate::client::Client;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::map::Route;

/// A handle to a leader election.
///
/// ```no_run
/// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
/// let leader = client.election("scheduler").campaign("10.0.0.7:9000").await?;
/// tokio::select! {
///     () = leader.holding().lost() => println!("no longer the leader"),
///     () = std::future::pending() => {}
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
#[must_use = "creating the handle sends no request"]
pub struct Election {
    spec: AcquireSpec,
}

/// The value that a leader publishes, such as its address.
pub type Candidacy = Bytes;

impl Client {
    /// Returns an election in the keyspace `default`.
    pub fn election(&self, name: impl Into<Bytes>) -> Election {
        self.keyspace("default").election(name)
    }
}

impl Keyspace {
    /// Returns an election. Elections and locks share one namespace.
    pub fn election(&self, name: impl Into<Bytes>) -> Election {
        Election { spec: AcquireSpec::new(self, name.into(), Mode::Exclusive) }
    }
}

impl Election {
    /// Limits how long a campaign waits. There is no limit by default.
    pub fn wait(mut self, at_most: Duration) -> Self {
        self.spec.wait = Some(at_most);
        self
    }

    /// Sets the time without a keepalive after which the next candidate is elected: 15 seconds by
    /// default, at least 2.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.spec.ttl = ttl;
        self
    }

    /// Waits until this client is the leader, and publishes `value` to observers.
    ///
    /// Cancel safe: yes; dropping the future leaves the queue.
    ///
    /// # Errors
    /// As [`Lock::acquire`](crate::Lock::acquire).
    pub async fn campaign(&self, value: impl Into<Candidacy>) -> Result<Leader, Failure> {
        let spec = AcquireSpec { value: value.into(), ..self.spec.clone() };
        Ok(Leader { holding: HeldLock::acquire(&spec).await? })
    }

    /// Returns the current leader.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn leader(&self) -> Result<Option<Leadership>, Failure> {
        let info = self.spec.keyspace.lock_info(&self.spec.name).await?;
        Ok(info.and_then(|info| info.leadership))
    }

    /// Watches for leader changes.
    pub fn observe(&self) -> Observation {
        Observation {
            keyspace: self.spec.keyspace.clone(),
            name: self.spec.name.clone(),
            stream: None,
            call: Call::read(),
            last: None,
        }
    }
}

/// Leadership of an election. It is renewed automatically; dropping it resigns in the background.
#[derive(Debug)]
#[must_use = "it resigns when it is dropped"]
pub struct Leader {
    holding: HeldLock,
}

impl Leader {
    /// The underlying lock, with its token, guard and lease state.
    pub fn holding(&self) -> &HeldLock {
        &self.holding
    }

    /// Converts into the underlying lock.
    pub fn into_holding(self) -> HeldLock {
        self.holding
    }

    /// Publishes a new value without a new election.
    ///
    /// # Errors
    /// `PreconditionFailed` if this client is no longer the leader.
    pub async fn proclaim(&self, value: impl Into<Candidacy>) -> Result<(), Failure> {
        let (session, token) = (self.holding.session(), self.holding.token());
        let (lock, value) = (self.holding.name().clone(), value.into());
        let op = LockOp::Proclaim { lock, session, token, value };
        let keyspace = self.holding.keyspace();
        keyspace.lock_command(op).await.map(drop).map_err(|it| keyspace.lost_if_replaced(it))
    }

    /// Resigns. When this returns, the next candidate is the leader.
    ///
    /// Cancel safe: yes; the leader resigns in the background.
    ///
    /// # Errors
    /// As [`HeldLock::release`].
    pub async fn resign(self) -> Result<(), Failure> {
        self.holding.release().await
    }
}

/// A stream of an election's leader changes. A slow reader skips to the latest one. It resumes
/// after shard leader changes and connection failures.
pub struct Observation {
    keyspace: Keyspace,
    name: Bytes,
    stream: Option<(WatchStream, Route)>,
    call: Call,
    /// The last value returned, to suppress duplicates.
    last: Option<Option<Leadership>>,
}

impl Observation {
    /// Returns the current leader on the first call, then waits until the leader or its value
    /// changes. `None` means that there is no leader.
    ///
    /// Cancel safe: yes.
    ///
    /// # Errors
    /// `NotFound` if the keyspace does not exist. The call may be repeated after an error.
    pub async fn next(&mut self) -> Result<Option<Leadership>, Failure> {
        loop {
            let Some((stream, route)) = &self.stream else {
                self.connect().await?;
                continue;
            };
            let observed = self.keyspace.bound_to(route.keyspace);
            let item = tokio::select! {
                biased;
                // Connecting again finds the keyspace that has the name now.
                _ = observed.renamed() => WatchItem::Lagging,
                item = observed.inner().next_item(stream, route) => item,
            };
            let failure = match item {
                WatchItem::Observed(leadership) => {
                    self.call = Call::read();
                    if self.last.as_ref() == Some(&leadership) {
                        continue;
                    }
                    self.last = Some(leadership.clone());
                    return Ok(leadership);
                }
                WatchItem::Lagging => None,
                WatchItem::Ended(failure) => Some(failure),
                other => Some(unexpected("an election watch", &other)),
            };
            let route = route.clone();
            self.stream = None;
            if let Some(failure) = failure {
                self.after(failure, &route, Instant::now() + WAIT_MAX).await?;
            }
        }
    }

    async fn connect(&mut self) -> Result<(), Failure> {
        let deadline = Instant::now() + WAIT_MAX;
        let inner = self.keyspace.inner();
        let dest = Where::Key { keyspace: self.keyspace.target(), key: &self.name };
        let route = inner.locate(dest, deadline).await?;
        let body = RequestBody::Observe { lock: self.name.clone() };
        match inner.watch(&route, body, deadline) {
            Ok(stream) => self.stream = Some((stream, route)),
            Err(failure) => self.after(failure, &route, deadline).await?,
        }
        Ok(())
    }

    /// Returns the failure if it ends the call, and otherwise prepares the next attempt.
    async fn after(
        &mut self,
        failure: Failure,
        route: &Route,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if self.last.is_none() && ends_new_watch(&failure) {
            return Err(failure);
        }
        self.keyspace.inner().after(failure, &mut self.call, route, deadline).await
    }
}
