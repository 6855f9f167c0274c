//! A sweep deletes fencing marks, and stale tokens stay refused (LOCK-7).
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use crate::support::Replica;
use atoll_api::refusal::is_lock_elsewhere;
use atoll_api::{
    AcquireOp, Command, CommandId, DeleteOp, Guard, GuardedOp, HistoryOp, IntentOp, KeyEnd,
    KeyRange, LeaseOp, LockOp, LockReply, LockRequestId, MarkOp, Mode, Op, PartKey, PutOp, Reply,
    Swept, Token, TxnId, TxnOp, TxnStep, ValidTokens, Wait,
};
use atoll_base::{ClientId, Code, Epoch, KeyspaceId, LeaseId, Retry, Sequence};
use atoll_state_machine::MachineLimits;
use bytes::Bytes;

const SESSION: LeaseId = LeaseId(1);
const AWAY: KeyspaceId = KeyspaceId(99);
const MIDDLE: Bytes = Bytes::from_static(b"m");

/// A shard with locks, the keyspace that guards name for it, and another shard with guarded keys.
struct World {
    locks: Replica,
    keyspace: KeyspaceId,
    keys: Replica,
    requests: u64,
}

impl World {
    /// The locks are below "m", and the keys from there on.
    fn new(keyspace: KeyspaceId, limits: MachineLimits) -> Self {
        let mut locks = Replica::of_format_4(limits.clone());
        let grant = LeaseOp::Grant { id: Some(SESSION), ttl_ms: 15_000, lock_delay_ms: 0 };
        locks.succeed(1, Op::Lease(grant));
        let keys = match keyspace {
            KeyspaceId::DEFAULT => locks.split(1, &MIDDLE, Epoch(2)),
            _ => Replica::of_format_4(limits),
        };
        Self { locks, keyspace, keys, requests: 0 }
    }

    fn acquire(&mut self, name: &str) -> Guard {
        self.requests += 1;
        let lock = Bytes::from(name.to_owned());
        let claim = LockRequestId { lock: lock.clone(), session: SESSION, request: self.requests };
        let op = AcquireOp { claim, mode: Mode::Exclusive, wait: Wait::No, value: Bytes::new() };
        match self.locks.succeed(1, Op::Lock(LockOp::Acquire(op))) {
            Reply::Lock(LockReply::Acquired { token }) => {
                Guard { keyspace: self.keyspace, lock, token }
            }
            other => panic!("{other:?}"),
        }
    }

    fn release(&mut self, guard: &Guard) {
        let release =
            LockOp::Release { lock: guard.lock.clone(), session: SESSION, token: guard.token };
        self.locks.succeed(1, Op::Lock(release));
    }

    fn raise(&mut self) {
        let raise = MarkOp::Raise {
            keyspace: self.keyspace,
            valid: self.locks.state_machine.valid_tokens(),
        };
        assert_eq!(self.keys.succeed(1, Op::Marks(raise)), Reply::Done);
    }
}

/// Sweeps all pages, and returns their replies.
fn sweep(replica: &mut Replica) -> Vec<Swept> {
    let (mut pages, mut next) = (Vec::new(), Some(Bytes::new()));
    while let Some(from) = next {
        let reply = replica.succeed(1, Op::Marks(MarkOp::Sweep { from }));
        let Reply::Swept(swept) = reply else { panic!("{reply:?}") };
        next = swept.next.clone();
        pages.push(swept);
    }
    replica.check();
    pages
}

fn guarded(guard: &Guard, op: Op) -> Op {
    Op::Guarded(GuardedOp { guards: vec![guard.clone()], op: Box::new(op) })
}

fn put(key: &'static str) -> Op {
    Op::Put(PutOp { key: key.into(), ..PutOp::default() })
}

fn accepts(replica: &mut Replica, guard: &Guard, key: &'static str) -> bool {
    let reply = replica.run(1, Command::anonymous(guarded(guard, put(key))));
    replica.check();
    match reply {
        Reply::Put { .. } => true,
        Reply::Failed(failure) if failure.code == Code::PreconditionFailed => false,
        other => panic!("{other:?}"),
    }
}

fn is_sent_elsewhere(reply: Reply) -> bool {
    matches!(reply, Reply::Failed(failure) if is_lock_elsewhere(&failure))
}

#[test]
fn guard_is_refused_if_a_split_has_taken_its_lock_away() {
    let mut world = World::new(KeyspaceId::DEFAULT, MachineLimits::default());
    world.locks.succeed(1, Op::History(HistoryOp::UseFormat8Rules));
    let guard = world.acquire("a");
    let (client, sequence) = (ClientId(1), Sequence(1));
    let id = Some(CommandId { client, sequence, first_unacknowledged: sequence, checksum: None });
    assert!(accepts(&mut world.locks, &guard, "k"));

    let mut keys = world.locks.split(1, &"f".into(), Epoch(3));
    assert!(is_sent_elsewhere(keys.run(1, Command { id, op: guarded(&guard, put("k")) })));
    let prepare = IntentOp::Prepare {
        txn: TxnId { client, sequence },
        key: "k".into(),
        anchor: PartKey { keyspace: AWAY, key: "a".into() },
        part: TxnOp::default(),
        guards: vec![guard],
    };
    assert!(is_sent_elsewhere(keys.run(1, Command::anonymous(Op::Intent(prepare)))));
    // The refusal is not stored, since the write comes again under its id.
    assert!(matches!(keys.run(1, Command { id, op: put("k") }), Reply::Put { .. }));
    keys.check();
}

#[test]
fn guarded_write_is_tried_again_if_a_split_has_taken_its_key_and_its_lock() {
    let mut world = World::new(KeyspaceId::DEFAULT, MachineLimits::default());
    world.locks.succeed(1, Op::History(HistoryOp::UseFormat8Rules));
    let guard = world.acquire("g");
    let mut child = world.locks.split(1, &"f".into(), Epoch(3));
    let reply = world.locks.run(1, Command::anonymous(guarded(&guard, put("k"))));
    assert!(matches!(&reply, Reply::Failed(it) if it.code == Code::StaleEpoch), "{reply:?}");
    assert!(accepts(&mut child, &guard, "k"));
}

#[test]
fn sweep_under_the_rules_of_format_8_deletes_all_marks() {
    let mut world = World::new(AWAY, MachineLimits::default());
    // The first token needs no mark, since no token is smaller.
    let (_first, guard) = (world.acquire("a"), world.acquire("b"));
    assert!(accepts(&mut world.keys, &guard, "x"));
    sweep(&mut world.keys);
    assert_eq!(world.keys.state_machine.mark_count(), 1);
    world.keys.succeed(1, Op::History(HistoryOp::UseFormat8Rules));
    sweep(&mut world.keys);
    assert_eq!(world.keys.state_machine.mark_count(), 0);
    assert!(is_sent_elsewhere(world.keys.run(1, Command::anonymous(guarded(&guard, put("x"))))));
}

/// Sweeps two marks and a floor. Returns the guards that are stale, and those that are held.
fn swept_world(keyspace: KeyspaceId) -> (World, [Guard; 2], [Guard; 2]) {
    let mut world = World::new(keyspace, MachineLimits::default());
    let (old, stale) = (world.acquire("a"), world.acquire("b"));
    world.release(&stale);
    let (young, released) = (world.acquire("b"), world.acquire("c"));
    assert!(accepts(&mut world.keys, &old, "n") && accepts(&mut world.keys, &young, "x"));
    let delete = DeleteOp { key: "y".into(), end: KeyEnd::Single, prev_kv: false };
    world.keys.succeed(1, guarded(&released, Op::Delete(delete)));
    world.release(&released);
    assert_eq!(sweep(&mut world.keys), [Swept { next: None, keyspaces: vec![keyspace] }]);
    assert!(world.keys.state_machine.mark_count() >= 2, "no minimum covers these tokens yet");
    world.raise();
    assert_eq!(sweep(&mut world.keys), [Swept::default()]);
    assert_eq!(world.keys.state_machine.mark_count(), 0);
    (world, [stale, released], [old, young])
}

fn assert_fenced(replica: &mut Replica, key: &'static str, stale: &[Guard], held: &[Guard]) {
    for guard in stale {
        assert!(!accepts(replica, guard, key), "{guard:?} wrote {key}");
    }
    for guard in held {
        assert!(accepts(replica, guard, key), "{guard:?} could not write {key}");
    }
}

#[test]
fn swept_tokens_stay_refused_and_held_ones_stay_valid() {
    for keyspace in [KeyspaceId::DEFAULT, AWAY] {
        let (mut world, stale, held) = swept_world(keyspace);
        assert_fenced(&mut world.keys.installed(), "x", &stale, &held);
        world.keys = world.keys.reloaded();
        assert_fenced(&mut world.keys, "x", &stale, &held);
        let later = [world.acquire("c"), world.acquire("d")];
        assert_fenced(&mut world.keys, "y", &stale, &later);
        let unrelated = Guard { keyspace: KeyspaceId(98), ..stale[0].clone() };
        assert!(accepts(&mut world.keys, &unrelated, "x"), "another keyspace has its own tokens");
    }
}

#[test]
fn minimums_survive_a_split_and_a_merge() {
    for keyspace in [KeyspaceId::DEFAULT, AWAY] {
        let (mut world, stale, held) = swept_world(keyspace);
        let mut right = world.keys.split(1, &"t".into(), Epoch(3));
        assert_fenced(&mut world.keys, "n", &stale, &held);
        assert_fenced(&mut right, "x", &stale, &held);
        // Only the right half learns of this release.
        world.release(&held[0]);
        let valid = world.locks.state_machine.valid_tokens();
        right.succeed(1, Op::Marks(MarkOp::Raise { keyspace, valid }));
        sweep(&mut right);
        world.keys.merge(1, right, Epoch(4));
        assert_fenced(&mut world.keys, "x", &stale, &held[1..]);
        assert_fenced(&mut world.keys, "x", &held[..1], &[]);
    }
}

#[test]
fn marks_of_locks_that_a_merge_brings_home_are_swept() {
    let (mut world, stale, held) = swept_world(KeyspaceId::DEFAULT);
    let later = world.acquire("d");
    assert!(accepts(&mut world.keys, &later, "x"));
    let World { mut locks, keys, .. } = world;
    locks.merge(1, keys, Epoch(3));
    assert_eq!(locks.state_machine.mark_count(), 1);
    assert_eq!(sweep(&mut locks), [Swept::default()]);
    assert_eq!(locks.state_machine.mark_count(), 0);
    assert_fenced(&mut locks, "x", &stale, &held);
    assert_fenced(&mut locks.split(1, &MIDDLE, Epoch(4)), "x", &stale, &[later]);
}

#[test]
fn an_old_answer_lowers_no_minimum() {
    let (mut world, stale, held) = swept_world(AWAY);
    let valid = ValidTokens { names: KeyRange::ALL, minimum: Token(1), older: Vec::new() };
    world.keys.succeed(1, Op::Marks(MarkOp::Raise { keyspace: AWAY, valid }));
    assert_fenced(&mut world.keys, "x", &stale, &held);
}

#[test]
fn holders_that_the_answer_has_no_room_for_stay_valid() {
    let mut world = World::new(AWAY, MachineLimits::default());
    let held: Vec<_> = (0..100).map(|number| world.acquire(&format!("{number:01000}"))).collect();
    assert!(world.locks.state_machine.valid_tokens().older.len() < held.len());
    world.raise();
    assert_fenced(&mut world.keys, "x", &[], &held);
}

#[test]
fn a_sweep_goes_on_page_by_page() {
    let mut world = World::new(AWAY, MachineLimits::default());
    let swept = world.acquire("a");
    let kept = Guard { keyspace: KeyspaceId(98), ..world.acquire("b") };
    for first in (0..17_000).step_by(500) {
        let keys = (first..first + 500).map(|number| Bytes::from(format!("{number:05}")));
        let then = keys.map(|key| TxnStep::put(key, Bytes::new())).collect();
        let guard = if first == 9000 { &kept } else { &swept };
        world.keys.succeed(1, guarded(guard, Op::Txn(TxnOp { then, ..TxnOp::default() })));
    }
    assert_eq!(world.keys.state_machine.mark_count(), 17_000);
    world.raise();
    let pages: Vec<_> = sweep(&mut world.keys).into_iter().map(|page| page.keyspaces).collect();
    assert_eq!(pages, [vec![], vec![kept.keyspace], vec![]]);
    assert_eq!(world.keys.state_machine.mark_count(), 500);
}

#[test]
fn a_sweep_makes_room_in_a_shard_at_its_limit() {
    let mut world = World::new(AWAY, MachineLimits { marks_max: 2, ..MachineLimits::default() });
    let guard = world.acquire("a");
    assert!(accepts(&mut world.keys, &guard, "x") && accepts(&mut world.keys, &guard, "y"));
    let reply = world.keys.run(1, Command::anonymous(guarded(&guard, put("z"))));
    let Reply::Failed(failure) = reply else { panic!("{reply:?}") };
    assert_eq!((failure.code, failure.retry), (Code::Overloaded, Retry::Never));
    world.raise();
    sweep(&mut world.keys);
    assert!(accepts(&mut world.keys, &guard, "z"));
}

#[test]
fn odd_commands_on_marks_change_nothing() {
    let (mut world, stale, held) = swept_world(AWAY);
    let raise = |start: Bytes, end: Bytes| {
        let (names, minimum) = (KeyRange { start, end: Some(end) }, Token(1000));
        MarkOp::Raise { keyspace: AWAY, valid: ValidTokens { names, minimum, older: Vec::new() } }
    };
    for op in [
        MarkOp::Sweep { from: vec![0xff].into() },
        MarkOp::Sweep { from: vec![0].into() },
        MarkOp::Sweep { from: vec![20; 100_000].into() },
        raise("a".into(), "a".into()),
        raise("b".into(), "a".into()),
        raise("a".into(), vec![b'z'; 100_000].into()),
    ] {
        world.keys.run(1, Command::anonymous(Op::Marks(op)));
        assert_fenced(&mut world.keys, "x", &stale, &held);
    }
}

#[cfg(feature = "injected-bugs")]
#[test]
fn a_sweep_without_a_minimum_is_caught() {
    use atoll_base::injected_bug::{InjectedBug, inject};
    let mut world = World::new(AWAY, MachineLimits::default());
    let stale = world.acquire("a");
    world.release(&stale);
    let held = world.acquire("a");
    assert!(accepts(&mut world.keys, &held, "x"));
    inject(Some(InjectedBug::MarksSweptWithoutMinimum));
    world.raise();
    sweep(&mut world.keys);
    inject(None);
    assert!(accepts(&mut world.keys, &stale, "x"));
}

#[cfg(feature = "injected-bugs")]
#[test]
fn split_without_minimums_is_caught() {
    use atoll_base::injected_bug::{InjectedBug, inject};
    for bug in [None, Some(InjectedBug::FloorsNotSplit)] {
        let mut world = World::new(KeyspaceId::DEFAULT, MachineLimits::default());
        let stale = world.acquire("a");
        world.release(&stale);
        inject(bug);
        let mut keys = world.locks.split(1, &"f".into(), Epoch(3));
        inject(None);
        assert_eq!(accepts(&mut keys, &stale, "k"), bug.is_some());
    }
}

/// A guarded transaction that puts these keys.
fn guarded_puts(lock: Bytes, keys: std::ops::Range<u32>) -> Op {
    let then = keys.map(|number| TxnStep::put(format!("x{number}"), "")).collect();
    guarded(
        &Guard { keyspace: AWAY, lock, token: Token(1) },
        Op::Txn(TxnOp { then, ..TxnOp::default() }),
    )
}

#[test]
fn split_does_not_pass_the_marks_that_it_has_moved() {
    let mut left = Replica::of_format_4(MachineLimits::default());
    left.succeed(1, guarded_puts("l".into(), 0..1000));
    let before = atoll_base::work::total();
    let right = left.split(1, &MIDDLE, Epoch(2));
    let work = atoll_base::work::total() - before;
    assert!(work < 500, "{work}");
    assert_eq!([&left, &right].map(|it| it.state_machine.mark_count()), [0, 1000]);
    left.merge(1, right, Epoch(3));
    left.check();
    assert_eq!(left.state_machine.mark_count(), 1000);
}
