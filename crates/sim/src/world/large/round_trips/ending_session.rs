//! A session expires although its lock always guards a prepared write (TIMER-6).

use std::time::Duration;

use atoll_api::{
    AcquireOp, Decision, Guard, IntentOp, LeaseOp, LockOp, LockReply, LockRequestId, Mode, Op,
    PartKey, Reply, TxnId, TxnOp, Wait,
};
use atoll_base::{ClientId, Code, LeaseId, Sequence};
use atoll_cluster::{Protocol, ResponseBody};

use super::{at_home, key_in, start};
use crate::client::jobs::command;

const TTL_MS: u64 = 2_000;
const PAUSE: Duration = Duration::from_millis(250);
/// They take ten times the TTL.
const WRITES: u64 = 80;

/// Prepares each write before it aborts the one before, and never renews the session.
fn lock_is_lost() -> bool {
    let (mut caller, [home, other]) = start(1, (Protocol::Raft, 3), &at_home());
    let (session, lock) = (LeaseId(1), key_in(&home));
    let grant = LeaseOp::Grant { id: Some(session), ttl_ms: TTL_MS, lock_delay_ms: 0 };
    caller.call(home.shard, command(Op::Lease(grant))).unwrap();
    let claim = LockRequestId { lock: lock.clone(), session, request: 1 };
    let acquire = AcquireOp { claim, mode: Mode::Exclusive, wait: Wait::No, value: "".into() };
    let acquired = caller.call(home.shard, command(Op::Lock(LockOp::Acquire(acquire))));
    let Ok(ResponseBody::Command(Reply::Lock(LockReply::Acquired { token }))) = acquired else {
        panic!("{acquired:?}");
    };
    let mut prepared = None;
    for number in 1..=WRITES {
        let txn = TxnId { client: ClientId(7), sequence: Sequence(number) };
        let prepare = IntentOp::Prepare {
            txn,
            key: lock.clone(),
            anchor: PartKey { keyspace: other.keyspace, key: key_in(&other) },
            part: TxnOp::default(),
            guards: vec![Guard { keyspace: home.keyspace, lock: lock.clone(), token }],
        };
        let result = caller.call(home.shard, command(Op::Intent(prepare)));
        if result.as_ref().is_err_and(|it| it.code == Code::PreconditionFailed) {
            assert!(number > 2, "the session ends before its writes overlap");
            return true;
        }
        if let Some(txn) = std::mem::replace(&mut prepared, result.is_ok().then_some(txn)) {
            let (key, decision) = (lock.clone(), Decision::Abort);
            let abort = IntentOp::Resolve { txn, key, decision, time: None };
            caller.call(home.shard, command(Op::Intent(abort))).unwrap();
        }
        caller.wait(PAUSE);
    }
    false
}

#[test]
fn session_expires_under_overlapping_writes() {
    assert!(lock_is_lost());
}

#[cfg(feature = "injected-bugs")]
#[test]
fn session_that_its_writes_keep_alive_is_caught() {
    use atoll_base::injected_bug::{InjectedBug, inject};

    inject(Some(InjectedBug::EndingSessionProlonged));
    assert!(!lock_is_lost());
}
