//! What a transaction does between attempts that meet conflicts: it backs off, and once it has lost
//! for a while it reserves its keys (`atoll_cluster::reservation`).

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use atoll_api::{PartKey, TxnId, TxnOp};
use atoll_base::{Code, Failure, Happened, ShardId, Timestamp};
use atoll_client_connection::ids::random;
use atoll_cluster::RequestBody;
use atoll_cluster::auth::{AuthMode, Check, Rights};
use atoll_cluster::reservation::{RESERVED_FOR, Reservation, ReservedKeys, Seniority, Tries};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::rpc::call::{Inner, Where};
use crate::rpc::conflicts::ConflictRetries;

/// A transaction reserves its keys after this many conflicts, once it is this old.
const CONFLICTS_MIN: u32 = 3;
const AGE_MIN: Duration = Duration::from_millis(100);
/// From this age on one conflict is enough, since a slow transaction has time for few attempts.
const SLOW_AGE: Duration = Duration::from_secs(1);
/// The keys stay reserved for the next attempt this many times as long as an attempt has taken.
const TIME_FACTOR: u32 = 2;
/// The limit of that time for a gateway's caller, whose deadline is not known and who may give up
/// without a word. Other writers must outlast it with the default timeout.
const CALLERS_TIME_MAX: Duration = Duration::from_secs(4);

/// The conflicts of one transaction.
pub(super) struct Contention {
    inner: Arc<Inner>,
    began: Instant,
    /// Identifies the transaction in queues and reservations.
    number: u64,
    /// How long it has waited for turns.
    queued: Duration,
    /// How long its function has run, if it has one, without the slowest read of each run.
    worked: Option<Duration>,
    retries: ConflictRetries,
    conflicts: u32,
    last_conflict: Option<(Failure, Instant)>,
    priority: Option<Priority>,
    /// If the priority is that of a gateway's caller: how long its next try may take.
    callers_time: Option<Duration>,
    /// The user of a gateway.
    user: Option<String>,
}

/// The reservations of one transaction. Dropping it releases them.
pub(crate) struct Priority {
    inner: Arc<Inner>,
    seniority: Seniority,
    /// The rights of a gateway's caller. A node checks those of any other client itself.
    rights: Option<Rights>,
    /// By shard: a key that locates the shard, and the keys of the last attempt there.
    keys: Mutex<Keys>,
}

type Keys = BTreeMap<ShardId, (PartKey, ReservedKeys)>;

impl Contention {
    pub(super) fn new(inner: &Arc<Inner>) -> Self {
        let (inner, began, retries) = (Arc::clone(inner), Instant::now(), ConflictRetries::new());
        Self {
            inner,
            began,
            number: random(),
            queued: Duration::ZERO,
            worked: None,
            retries,
            conflicts: 0,
            last_conflict: None,
            priority: None,
            callers_time: None,
            user: None,
        }
    }

    /// Limits the reservations to what the user of a gateway may do.
    pub(super) fn on_behalf_of(self, user: Option<&str>) -> Self {
        Self { user: user.map(str::to_owned), ..self }
    }

    /// The number and the start of the transaction.
    pub(super) fn identity(&self) -> (u64, Instant) {
        (self.number, self.began)
    }

    /// Notes how long all attempts have waited for turns.
    pub(super) fn set_queued(&mut self, queued: Duration) {
        self.queued = queued;
    }

    /// Notes a run of the transaction's function.
    pub(super) fn add_work(&mut self, time: Duration) {
        *self.worked.get_or_insert_default() += time;
    }

    /// Continues after the tries that a gateway's caller has made.
    pub(super) fn resume(&mut self, Tries { seniority, failed, queued, worked }: Tries) {
        self.worked = worked;
        let began = Duration::from_millis(seniority.began.0);
        // Another node's clock may be ahead. The number of tries then decides alone.
        let age = UNIX_EPOCH.elapsed().unwrap_or_default().checked_sub(began).unwrap_or(AGE_MIN);
        let age = age.saturating_sub(queued);
        if self.needs_priority(failed, age) {
            self.begin_priority(seniority);
            self.callers_time = Some(time_for_attempt(failed, age).min(CALLERS_TIME_MAX));
        }
    }

    fn needs_priority(&self, conflicts: u32, age: Duration) -> bool {
        // An election delays one call of each transaction that is under way. If they all counted as
        // slow then, they would pass the queue of their key together, and turn each other away.
        let is_slow = age >= SLOW_AGE && self.worked.is_none_or(|worked| worked >= SLOW_AGE);
        conflicts >= CONFLICTS_MIN && age >= AGE_MIN || conflicts > 0 && is_slow
    }

    fn begin_priority(&mut self, seniority: Seniority) {
        let (inner, keys) = (Arc::clone(&self.inner), Mutex::default());
        let rights = self.user.as_ref().and_then(|name| self.inner.rights_of(name));
        self.priority = Some(Priority { inner, seniority, rights, keys });
        // Others wait from now on.
        self.retries.shorten();
    }

    /// Leaves the keys reserved until their time is over, or until the next try releases them.
    pub(super) async fn keep_for_next_try(self, deadline: Instant) {
        // The next try can't use a reservation that this call has made under a number of its own.
        if let Some((priority, time)) = self.priority.zip(self.callers_time) {
            priority.renew(None, time, deadline).await;
            priority.lock().clear();
        }
    }

    /// Set if the next attempt must reserve its keys.
    pub(super) fn priority(&self) -> Option<&Priority> {
        self.priority.as_ref()
    }

    /// Waits after an attempt that had no effect; fails when there is no time for another one.
    pub(super) async fn pause(
        &mut self,
        failure: Failure,
        deadline: Instant,
    ) -> Result<(), Failure> {
        if failure.code == Code::Conflict {
            self.conflicts += 1;
            self.last_conflict = Some((failure.clone(), Instant::now()));
        }
        let age = self.began.elapsed().saturating_sub(self.queued);
        if self.priority.is_none() && self.needs_priority(self.conflicts, age) {
            let began =
                UNIX_EPOCH.elapsed().unwrap_or_default().saturating_sub(self.began.elapsed());
            let began = Timestamp(began.as_millis() as u64);
            self.begin_priority(Seniority { began, number: self.number });
        }
        self.retries.pause(&self.inner, failure, deadline).await?;
        if let Some(priority) = &self.priority {
            // The keys must not change while the next attempt reads them and computes.
            let left = deadline.saturating_duration_since(Instant::now());
            priority.renew(None, time_for_attempt(self.conflicts, age).min(left), deadline).await;
        }
        Ok(())
    }

    /// Reports the conflicts as the cause if they have used up the time for the last attempt.
    pub(super) fn explain(&self, failure: Failure) -> Failure {
        let is_late = (failure.code, failure.happened) == (Code::DeadlineExceeded, Happened::No);
        match &self.last_conflict {
            Some((conflict, at)) if is_late && at.elapsed() <= 2 * RESERVED_FOR => {
                let (count, why) = (self.conflicts, &conflict.message);
                let text = format!("transaction gave up after {count} attempts: {why}");
                Failure::new(Code::Conflict, text)
            }
            _ => failure,
        }
    }
}

impl Inner {
    /// The rights of a gateway's user; `None` if the cluster does not check any.
    pub(super) fn rights_of(&self, user: &str) -> Option<Rights> {
        let map = self.map.load();
        let auth = map.catalog.auth();
        auth.users.get(user).filter(|_| auth.mode == AuthMode::On).map(|it| auth.rights_of(it))
    }
}

/// How long to reserve the keys of a transaction whose attempts have taken `age` together.
fn time_for_attempt(conflicts: u32, age: Duration) -> Duration {
    (age / conflicts.max(1)).saturating_mul(TIME_FACTOR)
}

impl Priority {
    /// Reserves the keys of these parts for an attempt, and waits for older transactions. Failures
    /// are ignored: the attempt is correct without a reservation.
    pub(super) async fn reserve<'p>(
        &self,
        parts: impl IntoIterator<Item = (ShardId, &'p PartKey, &'p TxnOp)>,
        attempt: Option<TxnId>,
        deadline: Instant,
    ) {
        for (shard, key, part) in parts {
            self.lock().insert(shard, (key.clone(), ReservedKeys::of(part)));
        }
        self.renew(attempt, RESERVED_FOR, deadline).await;
    }

    async fn renew(&self, attempt: Option<TxnId>, duration: Duration, deadline: Instant) {
        let keys = self.lock().clone();
        let owner = (self.seniority, attempt, self.rights.as_ref());
        Box::pin(send(&self.inner, owner, keys, duration, deadline)).await;
    }

    fn lock(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for Priority {
    fn drop(&mut self) {
        let (inner, seniority) = (Arc::clone(&self.inner), self.seniority);
        let mut keys = std::mem::take(&mut *self.lock());
        keys.values_mut().for_each(|(_, keys)| *keys = ReservedKeys::default());
        let deadline = Instant::now() + RESERVED_FOR;
        let release = async move {
            send(&inner, (seniority, None, None), keys, Duration::ZERO, deadline).await
        };
        self.inner.runtime.spawn(release);
    }
}

async fn send(
    inner: &Inner,
    (seniority, attempt, rights): (Seniority, Option<TxnId>, Option<&Rights>),
    keys: Keys,
    duration: Duration,
    deadline: Instant,
) {
    let deadline = deadline.min(Instant::now() + RESERVED_FOR);
    let requests = keys.into_values().map(|(key, keys)| async move {
        let read_only = ReservedKeys::default();
        let mut reservation = Reservation { seniority, attempt, keys, read_only, duration };
        if let Some(rights) = rights {
            let catalog = &inner.map.load().catalog;
            let keyspace = catalog.keyspace_name(key.keyspace).unwrap_or_default();
            Check { rights, keyspace }.limit_reservation(&mut reservation, catalog);
        }
        let body = RequestBody::Reserve(Box::new(reservation));
        inner.read(Where::Part(&key), body, deadline).await
    });
    join_all(requests).await;
}
