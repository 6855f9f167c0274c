//! The holder of a lock pauses, loses the lock without knowing it, and writes.

use atoll_api::{
    AcquireOp, Guard, GuardedOp, LeaseOp, LockOp, LockReply, LockRequestId, Mode, Op, Reply, Token,
    Wait,
};
use atoll_base::injected_bug::InjectedBug;
use atoll_base::{LeaseId, NodeId};
use atoll_cluster::{Descriptor, Protocol, ResponseBody};

use super::cluster_stage::{ClusterStage, LOCK, command, put};
use super::scene::{Excerpt, Safeguard, Scene};
use super::step::{Run, Stage};
use crate::check::holding::{GuardedWrite, Holding};

pub(super) const SCENE: Scene = Scene {
    name: "fenced-lock",
    title: "A holder that has lost its lock",
    safeguard: "The store refuses a write whose token is not that of the lock's present holder.",
    code: Excerpt {
        path: "crates/state-machine/src/locks_and_leases.rs",
        first: "for (number, guard) in guards.iter().enumerate() {",
        last: "Ok(None)",
        decides: "if let Some(failure) = refusal",
    },
    checker: "fencing",
    property: "no write with an old token follows a write with a newer one",
    script,
};

fn script(safeguard: Safeguard) -> Run {
    let bug = safeguard.bug(InjectedBug::FencingIgnored);
    let mut stage = ClusterStage::new(&["client A", "node 1", "client B"], bug);
    let shard = stage.create("x", Protocol::Raft, &[1]);
    let mut holding = Holding::default();

    let old_token = acquire(&mut stage, "client A", &shard, LeaseId(1));
    stage.step("Client A takes the lock under a lease, and gets token 1.", |it| {
        it.has("node 1", "the lock is held with token 1")
    });

    holding.writes.extend(write(&mut stage, "client A", &shard, old_token, 1));
    stage.step("It names its token in each write.", |it| it.has("node 1", "x = 1"));

    stage.describe("client A", "paused", Some(format!("token {old_token}")));
    let is_held = |it: &ClusterStage| it.machine(NodeId(1), shard.shard)?.lock(LOCK.as_bytes());
    stage.wait_until(|it| is_held(it).is_none());
    stage.step(
        "Client A pauses and does not renew its lease. The lease expires, which frees the \
         lock.",
        |it| !it.has("node 1", "the lock is held with token 1"),
    );

    let new_token = acquire(&mut stage, "client B", &shard, LeaseId(2));
    holding.writes.extend(write(&mut stage, "client B", &shard, new_token, 2));
    stage.step("Client B takes the lock with token 2, and writes x = 2.", |it| {
        it.has("node 1", "the lock is held with token 2") && it.has("node 1", "x = 2")
    });

    stage.describe("client A", "client", Some(format!("token {old_token}")));
    holding.writes.extend(write(&mut stage, "client A", &shard, old_token, 3));
    match safeguard {
        Safeguard::Kept => stage.step(
            "Client A wakes up and writes, in the belief that it holds the lock. The store \
             refuses its old token.",
            |it| it.sent("node 1", "client A", "refuses") && it.has("node 1", "x = 2"),
        ),
        Safeguard::Removed => stage.step(
            "Client A wakes up and writes, in the belief that it holds the lock. It \
             overwrites the value of the real holder.",
            |it| it.has("node 1", "the lock is held with token 2") && it.has("node 1", "x = 3"),
        ),
    }
    stage.finish(holding.check())
}

fn acquire(stage: &mut ClusterStage, client: &str, shard: &Descriptor, lease: LeaseId) -> Token {
    let grant = LeaseOp::Grant { id: Some(lease), ttl_ms: 2_000, lock_delay_ms: 0 };
    stage.call(client, (1, shard.shard), command(Op::Lease(grant))).expect("a lease");
    let claim = LockRequestId { lock: LOCK.into(), session: lease, request: 1 };
    let acquire = AcquireOp { claim, mode: Mode::Exclusive, wait: Wait::No, value: "".into() };
    let response =
        stage.call(client, (1, shard.shard), command(Op::Lock(LockOp::Acquire(acquire))));
    let Ok(ResponseBody::Command(Reply::Lock(LockReply::Acquired { token }))) = response else {
        panic!("{response:?}")
    };
    stage.describe(client, "holder", Some(format!("token {token}")));
    token
}

/// Writes under the lock. Returns the write for the checker, unless it was refused.
fn write(
    stage: &mut ClusterStage,
    client: &str,
    shard: &Descriptor,
    token: Token,
    value: u64,
) -> Option<GuardedWrite> {
    let guards = vec![Guard { keyspace: shard.keyspace, lock: LOCK.into(), token }];
    let op = Op::Guarded(GuardedOp { guards, op: Box::new(put("x", value)) });
    let called = stage.world().fabric.now();
    let response = stage.call(client, (1, shard.shard), command(op));
    let Ok(ResponseBody::Command(Reply::Put { revision, .. })) = response else { return None };
    Some(GuardedWrite { lock: (shard.shard, 0), token: token.0, called, revision })
}
