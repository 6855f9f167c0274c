//! The calls on locks, semaphores, elections and leases.

use std::time::Duration;

use atoll_client_lite::{
    Election, Guard, HeldLock, Keyspace, Leader, Lease, LeaseState, Leases, Observation, Semaphore,
};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::call::{Call, Outcome, With, feed, keep, none, object, text};

/// Also uses `Lock` and `Leases`.
pub(crate) async fn open(ks: &Keyspace, call: &Call) -> Outcome {
    let name = call.data("0");
    Ok(match call.name() {
        "lock" => {
            let lock = ks.lock(name).when(call.is("shared"), |it| it.shared());
            let lock = lock.with(call.seconds("wait"), |it, wait| it.wait(wait));
            let lock = lock.with(call.seconds("ttl"), |it, ttl| it.ttl(ttl));
            let lock = lock.with(call.seconds("lock_delay"), |it, delay| it.lock_delay(delay));
            keep_held(lock.acquire().await?)
        }
        "lease" => {
            let leases = call.text("key").map_or(ks.leases(), |key| ks.leases_for(key.to_owned()));
            let lease =
                leases.grant(call.seconds("ttl").unwrap_or(Duration::from_secs(15))).await?;
            keep("Lease", (leases, lease))
        }
        "semaphore" => keep("Semaphore", ks.semaphore(name)),
        "election" => keep("Election", ks.election(name)),
        _ => call.unknown(),
    })
}

pub(crate) async fn handle(call: &Call) -> Outcome {
    let permits = call.number("0").unwrap_or_default();
    let lease = || call.this::<(Leases, Lease)>();
    Ok(match (call.kind(), call.name()) {
        ("HeldLock", "token") => call.this::<HeldLock>().token().0.into(),
        ("HeldLock", "valid_for") => call.this::<HeldLock>().valid_for().as_secs_f64().into(),
        ("HeldLock", "release" | "close") => none(call.take::<HeldLock>().release().await)?,
        ("Lease", "is_lost") => json!(lease().1.lease_state() == LeaseState::Lost),
        ("Lease", "close") => none(lease().0.revoke(lease().1.id()).await)?,
        ("Semaphore", "set_limit") => none(call.this::<Semaphore>().set_limit(permits).await)?,
        ("Semaphore", "acquire") => {
            let semaphore = Semaphore::clone(&call.this());
            let semaphore = semaphore.with(call.seconds("wait"), |it, wait| it.wait(wait));
            let semaphore = semaphore.with(call.seconds("ttl"), |it, ttl| it.ttl(ttl));
            keep_held(semaphore.acquire(permits).await?)
        }
        ("Election", "campaign") => {
            let election = Election::clone(&call.this());
            let election = election.with(call.seconds("wait"), |it, wait| it.wait(wait));
            let election = election.with(call.seconds("ttl"), |it, ttl| it.ttl(ttl));
            keep("Leader", election.campaign(call.data("0")).await?)
        }
        ("Election", "leader") => {
            json!(call.this::<Election>().leader().await?.map(|it| text(it.value)))
        }
        ("Election", "observe") => feed("Observation", call.this::<Election>().observe()),
        ("Observation", "next") => {
            let leader = call.this::<Mutex<Observation>>().lock().await.next().await?;
            json!(leader.map(|it| text(it.value)))
        }
        ("Leader", "valid_for") => call.this::<Leader>().holding().valid_for().as_secs_f64().into(),
        ("Leader", "proclaim") => none(call.this::<Leader>().proclaim(call.data("0")).await)?,
        ("Leader", "release") => none(call.take::<Leader>().resign().await)?,
        _ => call.unknown(),
    })
}

pub(crate) fn guard(call: &Call) -> Guard {
    Guard::clone(&object(&call.get("0")["guard"]))
}

/// The guard is an object of its own, since a release consumes the lock.
fn keep_held(held: HeldLock) -> Value {
    let guard = keep("Guard", held.guard());
    let mut handle = keep("HeldLock", held);
    handle["guard"] = guard;
    handle
}
