//! Locks, semaphores, elections and leases against a fake cluster with faults, in virtual time.

#![allow(clippy::unwrap_used, reason = "tests panic on unexpected errors")]

use std::time::Duration;

use crate::fake::{Fake, Fault};
use atoll_client::{
    Client, Code, Failure, Happened, HeldLock, Include, Keys, LeaseState, Options, PutOp, Token,
    TryAcquireResult,
};
use atoll_cluster::RequestBody;
use tokio::task::JoinHandle;

/// The shard of the keyspace `default`.
const SHARD: u64 = 2;
const TTL: Duration = Duration::from_secs(15);

/// Advances virtual time. The paused clock jumps from timer to timer, so keepalives still run and
/// the test never sleeps.
async fn pass(time: Duration) {
    tokio::time::sleep_until(tokio::time::Instant::now() + time).await;
}

/// Lets pending tasks run.
async fn settle() {
    pass(Duration::from_millis(50)).await;
}

fn waiter(client: &Client, name: &'static str) -> JoinHandle<Result<HeldLock, Failure>> {
    let client = client.clone();
    tokio::spawn(async move { client.lock(name).acquire().await })
}

#[tokio::test(start_paused = true)]
async fn release_grants_the_next_waiter() {
    let fake = Fake::new(3);
    let (one, two) = (fake.client().await, fake.builder(2).connect().await.unwrap());
    let held = one.lock("m").acquire().await.unwrap();
    assert_eq!((held.lease_state(), &held.name()[..]), (LeaseState::Held, &b"m"[..]));
    match two.lock("m").try_acquire().await.unwrap() {
        TryAcquireResult::Busy(busy) => {
            assert_eq!((busy.held, busy.waiting), (1, 0));
            assert_eq!(busy.holders[0].session, held.session());
        }
        TryAcquireResult::Held(other) => panic!("two hold it: {held:?}, {other:?}"),
    }
    let next = waiter(&two, "m");
    settle().await;
    assert_eq!(fake.waiting(SHARD, "m"), 1);
    let first = held.token();
    held.release().await.unwrap();
    let held = next.await.unwrap().unwrap();
    assert!(held.token() > first);
    drop(held);
    settle().await;
    assert_eq!(one.lock("m").info().await.unwrap(), None, "a dropped one is released");
}

#[tokio::test(start_paused = true)]
async fn shared_holders_queue_behind_an_exclusive_one() {
    let fake = Fake::new(1);
    let client = fake.client().await;
    let a = client.lock("m").shared().acquire().await.unwrap();
    let b = client.lock("m").shared().acquire().await.unwrap();
    let alone = waiter(&client, "m");
    settle().await;
    assert!(matches!(
        client.lock("m").shared().try_acquire().await.unwrap(),
        TryAcquireResult::Busy(_)
    ));
    a.release().await.unwrap();
    b.release().await.unwrap();
    alone.await.unwrap().unwrap().release().await.unwrap();
}

/// Without keepalive responses a lock is suspended after a third of its TTL, and is lost
/// permanently before the TTL ends (HOLD-1).
#[tokio::test(start_paused = true)]
async fn unrenewed_lock_is_lost_before_its_ttl() {
    let fake = Fake::new(1);
    let client = fake.client().await;
    let held = client.lock("m").ttl(TTL).acquire().await.unwrap();
    pass(Duration::from_secs(120)).await;
    assert_eq!(held.lease_state(), LeaseState::Held);
    fake.drop_keepalives();
    let silent = tokio::time::Instant::now();
    assert_eq!(held.changed(LeaseState::Held).await, LeaseState::Suspended);
    let after = silent.elapsed();
    assert!(after > TTL / 3 - TTL / 5 && after <= TTL / 3 + TTL / 50, "suspended after {after:?}");
    fake.resume_keepalives();
    assert_eq!(held.changed(LeaseState::Suspended).await, LeaseState::Held, "renewed");
    fake.drop_keepalives();
    let silent = tokio::time::Instant::now();
    held.lost().await;
    let after = silent.elapsed();
    assert!(after > TTL / 2 && after <= TTL / 10 * 9, "lost after {after:?}");
    assert_eq!(held.valid_for(), Duration::ZERO);
    fake.resume_keepalives();
    pass(Duration::from_secs(60)).await;
    assert_eq!(held.lease_state(), LeaseState::Lost);
    // A new acquisition uses a new session; the old lease was not renewed.
    fake.expire(SHARD, held.session());
    let again = client.lock("m").acquire().await.unwrap();
    assert_ne!(again.session(), held.session());
    assert!(again.token() > held.token());
    let refused = held.release().await.unwrap_err();
    assert_eq!((refused.code, refused.happened), (Code::PreconditionFailed, Happened::No));
}

/// T26: the server rejects writes from a holder that has not noticed its expiry.
#[tokio::test(start_paused = true)]
async fn guard_fails_after_session_expiry() {
    let fake = Fake::new(1);
    let client = fake.client().await;
    let held = client.lock("m").acquire().await.unwrap();
    let keys = client.keyspace("default").guarded_by(held.guard());
    keys.put("a", "1").await.unwrap();
    keys.txn().put("b", "1").commit().await.unwrap();
    keys.batch().put("c", "1").commit().await.unwrap();
    fake.expire(SHARD, held.session());
    assert_eq!(held.lease_state(), LeaseState::Held, "expiry not noticed yet");
    let failures = [
        keys.put("a", "2").await.unwrap_err(),
        keys.delete("a").await.unwrap_err(),
        keys.txn().put("b", "2").commit().await.unwrap_err(),
        keys.batch().put("c", "2").commit().await.unwrap_err(),
    ];
    for failure in failures {
        assert_eq!(failure.code, Code::PreconditionFailed);
        assert_eq!(failure.message, "guard refused: lock m, token 1 given, nobody holds it");
    }
    assert_eq!(client.keyspace("default").get("a").await.unwrap().unwrap().value, "1");
    held.lost().await; // detected by the next keepalive
}

/// Waiters are served in FIFO order across disconnects and leader changes.
#[tokio::test(start_paused = true)]
async fn waiters_keep_their_place() {
    let fake = Fake::new(3);
    let first = fake.client().await;
    let held = first.lock("m").acquire().await.unwrap();
    let mut clients = Vec::new();
    let mut waiters = Vec::new();
    for n in 1..=6 {
        let client = fake.builder(n % 3 + 1).connect().await.unwrap();
        waiters.push(waiter(&client, "m"));
        clients.push(client);
        settle().await;
        match n {
            2 => fake.disconnect(),
            3 => fake.move_leader(SHARD, 2),
            4 => fake.move_leader(SHARD, 3),
            5 => fake.disconnect(),
            _ => {}
        }
        pass(Duration::from_secs(1)).await;
        assert_eq!(fake.waiting(SHARD, "m"), n);
    }
    let mut last = held.token();
    held.release().await.unwrap();
    for waiter in waiters {
        let held = waiter.await.unwrap().unwrap();
        assert_eq!(held.token(), Token(last.0 + 1), "one after the other");
        last = held.token();
        held.release().await.unwrap();
    }
}

/// A retry after a lost response gets the original reply.
#[tokio::test(start_paused = true)]
async fn retried_acquire_is_granted_once() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    client.lock("warm").acquire().await.unwrap().release().await.unwrap();
    fake.fault(Fault::Disconnect);
    let held = client.lock("m").acquire().await.unwrap();
    let info = client.lock("m").info().await.unwrap().unwrap();
    assert_eq!((info.busy.held, info.busy.waiting), (1, 0));
    assert_eq!(info.busy.holders[0].token, held.token());
    fake.fault(Fault::Disconnect);
    held.release().await.unwrap();
}

/// HOLD-3.
#[tokio::test(start_paused = true)]
async fn cancelled_request_leaves_the_queue() {
    let fake = Fake::new(1);
    let (one, two) = (fake.client().await, fake.client().await);
    let held = one.lock("m").acquire().await.unwrap();
    let gone = waiter(&two, "m");
    settle().await;
    let next = waiter(&one, "m");
    settle().await;
    assert_eq!(fake.waiting(SHARD, "m"), 2);
    gone.abort();
    settle().await;
    assert_eq!(fake.waiting(SHARD, "m"), 1);
    held.release().await.unwrap();
    let held = next.await.unwrap().unwrap();
    // Timeout on the shard.
    let wait = Duration::from_secs(3);
    let late = tokio::spawn({
        let two = two.clone();
        async move { two.lock("m").wait(wait).acquire().await }
    });
    settle().await;
    fake.end_waits(SHARD);
    let failure = late.await.unwrap().unwrap_err();
    assert_eq!((failure.code, failure.happened), (Code::DeadlineExceeded, Happened::No));
    // Timeout on the client.
    let failure = two.lock("m").wait(wait).acquire().await.unwrap_err();
    assert_eq!(failure.code, Code::DeadlineExceeded);
    settle().await;
    assert_eq!(fake.waiting(SHARD, "m"), 0, "the request was cancelled");
    held.release().await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_short_wait_gets_a_free_lock_from_a_slow_shard() {
    let fake = Fake::new(1);
    for wait in [Duration::ZERO, Duration::from_millis(1)] {
        let client = fake.client().await;
        (0..3).for_each(|_| fake.fault(Fault::Refuse(Code::Overloaded)));
        let held = client.lock("m").wait(wait).acquire().await.unwrap();
        let failure = client.lock("m").wait(wait).acquire().await.unwrap_err();
        assert_eq!(failure.code, Code::DeadlineExceeded);
        settle().await;
        assert_eq!(fake.waiting(SHARD, "m"), 0);
        held.release().await.unwrap();
    }
}

/// A waiter whose session expired queues again with a new session.
#[tokio::test(start_paused = true)]
async fn a_waiter_survives_its_session() {
    let fake = Fake::new(1);
    let (one, two) = (fake.client().await, fake.client().await);
    let held = one.lock("m").acquire().await.unwrap();
    let next = waiter(&two, "m");
    settle().await;
    let session = fake.leases(SHARD).into_iter().find(|id| *id != held.session()).unwrap();
    fake.expire(SHARD, session);
    settle().await;
    assert_eq!(fake.waiting(SHARD, "m"), 1);
    held.release().await.unwrap();
    assert_ne!(next.await.unwrap().unwrap().session(), session);
}

/// Waiting lock requests do not block other requests.
#[tokio::test(start_paused = true)]
async fn many_may_wait_on_one_connection() {
    let fake = Fake::new(1);
    let options = Options { in_flight_max: 2, waiting_max: 100, ..Options::default() };
    let client = fake.client_with(options).await;
    let held = client.lock("m").acquire().await.unwrap();
    let waiters: Vec<_> = (0..100).map(|_| waiter(&client, "m")).collect();
    settle().await;
    assert_eq!(fake.waiting(SHARD, "m"), 100);
    client.keyspace("default").put("k", "v").await.unwrap();
    pass(Duration::from_secs(60)).await; // over several attempts of each
    assert_eq!(fake.waiting(SHARD, "m"), 100);
    held.release().await.unwrap();
    for waiter in waiters {
        waiter.await.unwrap().unwrap().release().await.unwrap();
    }
}

/// A leader that may have missed a merge refuses every keepalive that names a lease which it lacks.
#[tokio::test(start_paused = true)]
async fn refused_lease_does_not_end_the_others_of_its_batch() {
    let fake = Fake::new(1);
    let client = fake.client().await;
    let leases = client.keyspace("default").leases();
    let ended = leases.grant(TTL).await.unwrap();
    let mut living = Vec::new();
    for _ in 0..100 {
        living.push(leases.grant(TTL).await.unwrap());
    }
    let id = ended.id();
    fake.filter(move |request| {
        let RequestBody::KeepAlive { leases } = &request.body else { return None };
        leases.contains(&id).then_some(Fault::Refuse(Code::NoLeader))
    });
    pass(TTL * 2).await;
    assert_eq!(ended.lease_state(), LeaseState::Lost);
    assert!(living.iter().all(|lease| lease.lease_state() == LeaseState::Held));
}

#[tokio::test(start_paused = true)]
async fn many_refused_leases_do_not_starve_a_living_one() {
    assert_living_lease_is_kept(Fault::Refuse(Code::NoLeader)).await;
}

/// A node that relays a refused keepalive repeats it until the deadline.
#[tokio::test(start_paused = true)]
async fn many_unanswered_leases_do_not_starve_a_living_one() {
    assert_living_lease_is_kept(Fault::DropResponse).await;
}

async fn assert_living_lease_is_kept(fault_of_others: Fault) {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let leases = client.keyspace("default").leases();
    let mut ended = Vec::new();
    for _ in 0..1000 {
        ended.push(leases.grant(TTL).await.unwrap());
    }
    let living = leases.grant(TTL).await.unwrap();
    let id = living.id();
    fake.filter(move |request| {
        let RequestBody::KeepAlive { leases } = &request.body else { return None };
        leases.iter().any(|it| *it != id).then_some(fault_of_others)
    });
    pass(TTL * 2).await;
    assert!(ended.iter().all(|lease| lease.lease_state() == LeaseState::Lost));
    assert_eq!(living.lease_state(), LeaseState::Held);
}

/// All leases of a shard share one keepalive, and an idle session is revoked.
#[tokio::test(start_paused = true)]
async fn keepalives_are_batched_per_shard() {
    let fake = Fake::new(1);
    let client = fake.client().await;
    let leases = client.keyspace("default").leases();
    let a = leases.grant(TTL).await.unwrap();
    let b = leases.grant(TTL).await.unwrap();
    let held = client.lock("m").ttl(TTL).acquire().await.unwrap();
    let before = fake.heartbeats().len();
    pass(Duration::from_secs(60)).await;
    let beats = fake.heartbeats().split_off(before);
    let expected = 60 * 6 / TTL.as_secs();
    assert!((expected - 2..=expected + 2).contains(&(beats.len() as u64)), "{}", beats.len());
    for id in [a.id(), b.id(), held.session()] {
        assert!(beats.iter().all(|beat| beat.contains(&id)));
    }
    let session = held.session();
    held.release().await.unwrap();
    drop(a);
    pass(TTL * 3).await;
    assert_eq!(fake.leases(SHARD), [b.id()], "session {session} is idle, the other one dropped");
    assert_eq!(b.lease_state(), LeaseState::Held);
}

#[tokio::test(start_paused = true)]
async fn permits_are_counted() {
    let fake = Fake::new(1);
    let client = fake.client().await;
    let semaphore = client.semaphore("s");
    assert_eq!(semaphore.acquire(1).await.unwrap_err().code, Code::NotFound);
    semaphore.set_limit(3).await.unwrap();
    let two = semaphore.acquire(2).await.unwrap();
    assert!(matches!(semaphore.try_acquire(2).await.unwrap(), TryAcquireResult::Busy(_)));
    let one = semaphore.acquire(1).await.unwrap();
    let info = semaphore.info().await.unwrap().unwrap();
    assert_eq!((info.limit, info.busy.held), (Some(3), 2));
    two.release().await.unwrap();
    one.release().await.unwrap();
    assert_eq!(semaphore.acquire(4).await.unwrap_err().code, Code::InvalidArgument);
}

#[tokio::test(start_paused = true)]
async fn an_election_is_observed_over_changes_of_leaders() {
    let fake = Fake::new(3);
    let client = fake.client().await;
    let election = client.election("e");
    let mut observation = election.observe();
    assert_eq!(observation.next().await.unwrap(), None);
    let first = election.campaign("one").await.unwrap();
    let leader = observation.next().await.unwrap().unwrap();
    assert_eq!((&leader.value[..], leader.token), (&b"one"[..], first.holding().token()));
    fake.move_leader(SHARD, 2);
    settle().await;
    first.proclaim("here").await.unwrap();
    assert_eq!(observation.next().await.unwrap().unwrap().value, "here");
    let other = fake.client().await;
    let next = tokio::spawn(async move { other.election("e").campaign("two").await });
    settle().await;
    fake.disconnect();
    first.resign().await.unwrap();
    let second = next.await.unwrap().unwrap();
    let observed = loop {
        // The observer may or may not see the interval without a leader.
        if let Some(leader) = observation.next().await.unwrap() {
            break leader;
        }
    };
    assert_eq!((&observed.value[..], observed.token), (&b"two"[..], second.holding().token()));
    assert_eq!(election.leader().await.unwrap(), Some(observed));
}

#[tokio::test(start_paused = true)]
async fn revoked_lease_deletes_its_keys() {
    let fake = Fake::new(1);
    let client = fake.client().await;
    let keys = client.keyspace("default");
    let lease = keys.leases_for("a").grant(TTL).await.unwrap();
    let put = |key: &'static str| PutOp {
        key: key.into(),
        value: "v".into(),
        lease: Some(lease.id()),
        ..PutOp::default()
    };
    keys.put_with(put("a")).await.unwrap();
    keys.put_with(put("b")).await.unwrap();
    let status = keys.leases().status(lease.id(), Include::Yes).await.unwrap();
    assert_eq!((status.attached, status.keys.len()), (2, 2));
    let (id, ttl) = keys.leases().grant_only(None, Duration::from_millis(5)).await.unwrap();
    assert_eq!(ttl, Duration::from_secs(2), "raised to the minimum");
    assert_eq!(keys.leases().renew(id).await.unwrap(), Some(ttl));
    assert_eq!(keys.leases().list().await.unwrap().len(), 2);
    let kept = keys.leases().keep(id).await.unwrap();
    pass(Duration::from_secs(10)).await;
    assert_eq!(kept.lease_state(), LeaseState::Held);
    drop(kept);
    settle().await;
    assert_eq!(keys.leases().revoke(id).await.unwrap(), 0, "drop must not revoke it");
    assert_eq!(keys.leases().renew(id).await.unwrap(), None);
    assert_eq!(keys.leases().keep(id).await.map(drop).unwrap_err().code, Code::NotFound);
    drop(lease);
    settle().await;
    assert_eq!(keys.get("a").await.unwrap(), None);
}

/// Two generations of three parties; a cancelled arrival does not count.
#[tokio::test(start_paused = true)]
async fn barrier_opens_at_its_count() {
    let fake = Fake::new(1);
    let clients = [fake.client().await, fake.client().await, fake.client().await];
    let arrive = |n: usize| {
        let barrier = clients[n].barrier("b", 3);
        tokio::spawn(async move { barrier.arrive().await })
    };
    let gone = arrive(0);
    settle().await;
    gone.abort();
    settle().await;
    for generation in 1..=2 {
        let (one, two) = (arrive(0), arrive(1));
        settle().await;
        assert!(!one.is_finished() && !two.is_finished(), "opened with two of three");
        fake.disconnect();
        let three = arrive(2);
        for arrived in [one, two, three] {
            assert_eq!(arrived.await.unwrap().unwrap(), generation);
        }
    }
    settle().await;
    let keys = clients[0].keyspace("default").scan(Keys::prefix("b/")).collect().await.unwrap();
    assert!(keys.is_empty(), "{keys:?}");
    assert!(fake.leases(SHARD).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_latch_opens_at_zero_and_stays_open() {
    let fake = Fake::new(1);
    let client = fake.client().await;
    let latch = client.latch("l");
    assert_eq!(latch.opened().await.unwrap_err().code, Code::NotFound);
    assert!(latch.set(2).await.unwrap());
    assert!(!latch.set(5).await.unwrap(), "it is set");
    let waits = tokio::spawn({
        let latch = latch.clone();
        async move { latch.opened().await }
    });
    settle().await;
    fake.fault(Fault::Disconnect);
    assert_eq!(latch.count_down().await.unwrap(), 1, "counted once");
    settle().await;
    assert!(!waits.is_finished());
    assert_eq!(latch.count_down().await.unwrap(), 0);
    waits.await.unwrap().unwrap();
    assert_eq!(latch.count_down().await.unwrap(), 0);
    latch.opened().await.unwrap();
}
