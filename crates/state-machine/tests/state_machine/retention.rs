//! The size and age of a shard's history, and the revision to which its limits compact it.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::time::Duration;

use crate::support::{Replica, random};
use atoll_api::{Command, DeleteOp, HistoryLimits, HistoryOp, KeyEnd, Op, PutOp};
use atoll_base::{Epoch, Revision, Rng, Timestamp};
use atoll_state_machine::MachineLimits;
use bytes::Bytes;

const MIDDLE: Bytes = Bytes::from_static(b"m");

fn new() -> Replica {
    Replica::of_format_4(MachineLimits::default())
}

fn limits(revisions: Option<u64>, bytes: Option<u64>, age_ms: Option<u64>) -> HistoryLimits {
    let mut limits = HistoryLimits::default();
    (limits.revisions, limits.bytes) = (revisions, bytes);
    limits.age = age_ms.map(Duration::from_millis);
    limits
}

fn put(replica: &mut Replica, stamp: u64, key: &'static str, bytes: usize) -> Revision {
    let put = PutOp { key: key.into(), value: vec![7; bytes].into(), ..PutOp::default() };
    replica.succeed(stamp, Op::Put(put));
    replica.state_machine.revision()
}

fn excess(replica: &Replica, limits: HistoryLimits, now: u64) -> Option<Revision> {
    replica.check();
    replica.state_machine.history_excess(limits, Timestamp(now))
}

#[test]
fn a_limit_of_revisions_allows_a_quarter_more() {
    let (mut replica, limits) = (new(), limits(Some(20), None, None));
    for _ in 0..26 {
        put(&mut replica, 1, "a", 1);
        assert_eq!(excess(&replica, limits, 1), None);
    }
    let revision = Revision(put(&mut replica, 1, "a", 1).0 - 20);
    assert_eq!(excess(&replica, limits, 1), Some(revision));
    assert_eq!(excess(&replica, HistoryLimits::default(), u64::MAX), None);
    replica.succeed(1, Op::Compact { revision });
    assert_eq!(excess(&replica, limits, 1), None);
}

#[test]
fn a_limit_of_bytes_keeps_most_of_what_it_allows() {
    const MAX: u64 = 10 << 20;
    let (mut replica, limits, mut compactions) = (new(), limits(None, Some(MAX), None), 0);
    for _ in 0..400 {
        put(&mut replica, 1, "a", 100_000);
        let Some(revision) = replica.state_machine.history_excess(limits, Timestamp(1)) else {
            assert!(replica.state_machine.history_bytes() <= MAX);
            continue;
        };
        replica.succeed(1, Op::Compact { revision });
        let bytes = replica.state_machine.history_bytes();
        assert!((MAX * 3 / 4..=MAX * 7 / 8).contains(&bytes), "{bytes} bytes are left");
        assert_eq!(bytes / 100_000, replica.state_machine.revision().0 - revision.0);
        compactions += 1;
    }
    assert!((10..30).contains(&compactions), "{compactions} compactions");
    replica.check();
}

#[test]
fn a_limit_of_age_keeps_the_state_of_every_younger_moment() {
    let (mut replica, limits) = (new(), limits(None, None, Some(60_000)));
    let revisions = [10_000, 20_000, 30_000].map(|stamp| put(&mut replica, stamp, "a", 1));
    assert_eq!(replica.state_machine.next_history_expiry(limits), Some(Timestamp(70_000)));
    assert_eq!(excess(&replica, limits, 69_999), None);
    assert_eq!(excess(&replica, limits, 70_000), Some(revisions[0]));
    assert_eq!(excess(&replica, limits, 89_999), Some(revisions[1]));
    replica.succeed(89_999, Op::Compact { revision: revisions[1] });
    assert_eq!(replica.state_machine.next_history_expiry(limits), Some(Timestamp(90_000)));
    assert_eq!(excess(&replica, limits, 90_000), Some(revisions[2]));
    replica.succeed(90_000, Op::Compact { revision: revisions[2] });
    assert_eq!(replica.state_machine.next_history_expiry(limits), None);
    assert_eq!(replica.state_machine.history_bytes(), 0);
}

#[test]
fn joined_spans_expire_late_and_never_early() {
    let (mut replica, limits) = (new(), limits(None, None, Some(0)));
    let revisions: Vec<_> = (1..=1000).map(|it| put(&mut replica, it * 1000, "a", 1)).collect();
    replica.check();
    for (second, revision) in (1..).zip(revisions) {
        let to = replica.state_machine.history_excess(limits, Timestamp(second * 1000));
        let to = to.unwrap_or(Revision(1));
        assert!(to <= revision && revision.0 - to.0 < 50, "{to} at second {second}");
    }
}

#[test]
fn history_of_earlier_rules_ages_from_the_first_limit() {
    let (mut replica, limits) =
        (Replica::new(MachineLimits::default()), limits(None, None, Some(9)));
    let revision = [1, 2].map(|stamp| put(&mut replica, stamp, "a", 1))[1];
    replica.succeed(100, Op::History(HistoryOp::Limit(Some(limits))));
    assert!(replica.state_machine.may_have_holds(), "earlier rules do not note holds");
    assert_eq!(excess(&replica, limits, 108), None);
    assert_eq!(excess(&replica, limits, 109), Some(revision));
}

#[test]
fn limits_and_holds_survive_a_restart_a_snapshot_a_split_and_a_merge() {
    let (mut left, limits) = (new(), limits(Some(1000), Some(1 << 20), Some(5000)));
    left.succeed(1000, Op::History(HistoryOp::Limit(Some(limits))));
    let first = put(&mut left, 1000, "z", 1);
    let mut right = left.split(1000, &MIDDLE, Epoch(2));
    for replica in [&left, &right, &right.reloaded(), &right.installed()] {
        assert_eq!(replica.state_machine.history_limits(), Some(limits));
        assert!(!replica.state_machine.may_have_holds());
        assert_eq!(excess(replica, limits, 6000), Some(first));
    }
    right.succeed(2000, Op::History(HistoryOp::Limit(None)));
    right.succeed(2000, Op::History(HistoryOp::NoteHolds(true)));
    assert_eq!(right.reloaded().state_machine.history_limits(), None);
    // Both halves use the next revision. It is as young as its later change.
    let second = put(&mut left, 3000, "a", 1);
    assert_eq!(put(&mut right, 9000, "z", 1), second);
    left.merge(9000, right, Epoch(3));
    for replica in [&left, &left.reloaded()] {
        assert_eq!(replica.state_machine.history_limits(), Some(limits));
        assert!(replica.state_machine.may_have_holds());
        assert_eq!(excess(replica, limits, 13_999), Some(first));
        assert_eq!(excess(replica, limits, 14_000), Some(second));
    }
}

#[test]
fn splits_and_merges_do_not_multiply_the_bytes() {
    let mut left = new();
    put(&mut left, 1000, "a", 100_000);
    put(&mut left, 1000, "a", 1);
    for round in 1..100 {
        let right = left.split(1000, &MIDDLE, Epoch(2 * round));
        left.merge(1000, right, Epoch(2 * round + 1));
    }
    let bytes = left.state_machine.history_bytes();
    assert!((100_000..110_000).contains(&bytes), "{bytes}");
    let revision = excess(&left, limits(None, Some(1), None), 1000).unwrap();
    left.succeed(1000, Op::Compact { revision });
    assert_eq!(left.state_machine.history_bytes(), 0);
}

/// APPLY-1.
#[test]
fn the_state_does_not_depend_on_batches() {
    for seed in 0..10 {
        let (mut rng, mut one, mut log, mut stamp) = (Rng::new(seed), new(), Vec::new(), 0);
        for _ in 0..300 {
            stamp += rng.below(1500);
            let limits = limits(None, Some(rng.range(2000, 50_000)), Some(200_000));
            let op =
                match (rng.below(20), one.state_machine.history_excess(limits, Timestamp(stamp))) {
                    (0, Some(revision)) => Op::Compact { revision },
                    (1, _) => Op::History(HistoryOp::Limit(rng.chance(1, 2).then_some(limits))),
                    (2, _) => Op::History(HistoryOp::NoteHolds(rng.chance(1, 2))),
                    (3, _) => Op::History(HistoryOp::MoveChanges {
                        key: random::key(&mut rng),
                        epoch: Epoch(2),
                    }),
                    _ => random::op_on(&mut rng, one.state_machine.revision(), &one.state_machine),
                };
            log.push(one.entry(stamp, &[Command::anonymous(op)]));
            one.apply(&log[log.len() - 1..]);
        }
        let (mut other, mut rest) = (new(), &log[..]);
        while !rest.is_empty() {
            let (batch, later) = rest.split_at((rng.range(1, 40) as usize).min(rest.len()));
            other.apply(batch);
            other = if rng.chance(1, 3) { other.installed() } else { other };
            rest = later;
        }
        assert_eq!(other.hash(), one.hash(), "seed {seed}");
        assert_eq!(other.state_machine.history_bytes(), one.state_machine.history_bytes());
    }
}

#[test]
fn undo_window_keeps_a_delete_of_everything_through_a_split_and_a_merge() {
    let mut left = new();
    left.succeed(1, Op::History(HistoryOp::UseFormat5Rules));
    let mut right = left.split(1, &MIDDLE, Epoch(2));
    // Each shard grows and is emptied within one span, at revisions of its own.
    for (shard, keys) in [(&mut left, &["a"][..]), (&mut right, &["x", "y", "z"])] {
        keys.iter().for_each(|key| _ = put(shard, 10, key, 1 << 20));
        for key in keys {
            let (key, end) = (Bytes::from_static(key.as_bytes()), KeyEnd::Single);
            shard.succeed(10, Op::Delete(DeleteOp { key, end, prev_kv: false }));
        }
    }
    left.merge(20, right, Epoch(3));
    let kept = |shard: &Replica, start| shard.state_machine.undo_revision(Timestamp(start), 1000).0;
    let mut left = left.installed();
    assert_eq!((kept(&left, 5), kept(&left, 15)), (Revision(1), Revision(7)));
    let right = left.split(30, &MIDDLE, Epoch(4));
    assert_eq!([kept(&left, 5), kept(&right, 5)], [Revision(1); 2]);
    // Later writes beyond the allowance push the mistake out.
    (0..3).for_each(|_| _ = put(&mut left, 40, "a", 1 << 20));
    assert!(kept(&left, 5) > Revision(1));
}
