//! Under the rules of format 3 changes share records. Watches see the same history as under those
//! of format 2, through splits, merges and garbage collection.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::ops::Bound;

use crate::support::Replica;
use atoll_api::{
    AbsorbOp, Command, DeleteOp, Event, KeyEnd, KeyRange, MergeOp, Op, PutOp, SplitOp, TxnOp,
    TxnStep,
};
use atoll_base::{Epoch, KeyspaceId, Revision, Rng, ShardId};
use atoll_state_machine::{
    MachineLimits, Poll, PollLimits, StateMachine, WatchHub, WatchId, WatchLimits, WatchRequest,
};
use atoll_storage::{Direction, Engine, Tree};
use bytes::Bytes;

const RIGHT: ShardId = ShardId(8);
const RIGHT_KEYS: KeyRange = KeyRange { start: Bytes::from_static(b"5"), end: None };

fn new(is_upgraded: bool) -> Replica {
    let limits = MachineLimits { collect_per_entry: 7, ..MachineLimits::default() };
    Replica::new(limits).upgraded_if_odd(is_upgraded.into())
}

fn apply(replica: &mut Replica, ops: impl IntoIterator<Item = Op>) {
    let commands: Vec<_> = ops.into_iter().map(Command::anonymous).collect();
    let entry = replica.entry(1, &commands);
    replica.apply(&[entry]);
}

fn put(number: u64) -> Op {
    Op::Put(PutOp { key: format!("{number:04}").into(), ..PutOp::default() })
}

/// A put, a batch or a range delete, with keys of the replica.
fn write(rng: &mut Rng, replica: &Replica) -> Op {
    let range = replica.state_machine.key_range();
    let first = rng.below(1000);
    let keys = (0..rng.range(2, 400)).map(|n| (first + n * 7) % 1000);
    let keys = keys.map(|number| Bytes::from(format!("{number:03}")));
    let mut keys = keys.filter(|key| range.contains(key));
    match rng.below(4) {
        0 => {
            let then = keys.map(|key| TxnStep::put(key, Bytes::from("v"))).collect();
            Op::Txn(TxnOp { compares: Vec::new(), then, otherwise: Vec::new() })
        }
        1 => {
            let key = keys.next().unwrap_or_default();
            let end = KeyEnd::of_prefix(&key.slice(..key.len().min(2)));
            Op::Delete(DeleteOp { key, end, prev_kv: false })
        }
        _ => Op::Put(PutOp { key: keys.next().unwrap_or_default(), ..PutOp::default() }),
    }
}

/// Writes and compacts a little. The last entry ends with `last`.
fn churn(rng: &mut Rng, replica: &mut Replica, last: Option<Op>) {
    for entries_left in (0..4).rev() {
        let mut ops: Vec<_> = (0..rng.range(1, 6)).map(|_| write(rng, replica)).collect();
        let revision = replica.state_machine.compact_revision().plus(rng.below(3));
        ops.push(Op::Compact { revision });
        ops.extend(last.clone().filter(|_| entries_left == 0));
        apply(replica, ops);
    }
}

/// The events from revision `from` on, read from the engine in small fragments.
fn history(replica: &Replica, from: Revision) -> Vec<Event> {
    replica.hash();
    let (machine, range) = (&replica.state_machine, replica.state_machine.key_range());
    let mut hub = WatchHub::new(machine.revision(), WatchLimits::default());
    let request = WatchRequest {
        start: range.start.clone(),
        end: range.key_end(),
        from: Some(from),
        prev_kv: true,
        fragment: true,
        ..WatchRequest::default()
    };
    hub.register(WatchId(1), request, machine).unwrap();
    let (mut events, limits) = (Vec::new(), PollLimits { events_max: 37, ..PollLimits::default() });
    while let Some(id) = hub.next_ready() {
        match hub.poll(id, machine, &replica.engine, limits).unwrap() {
            Poll::Batch(batch) => events.extend(batch.events),
            ended => panic!("{ended:?}"),
        }
    }
    events
}

fn change_records(replica: &Replica) -> usize {
    let prefix = |tag| [0, 0, 0, 0, 0, 0, 0, 7, tag];
    let (start, end, view) = (prefix(5), prefix(6), replica.engine.view());
    let span = (Bound::Included(&start[..]), Bound::Excluded(&end[..]));
    view.scan(Tree::Meta, span, Direction::Forward).count()
}

/// The histories after a split, and after the merge that undoes it.
fn histories(seed: u64, mut left: Replica) -> [Vec<Event>; 3] {
    let (mut rng, mut right) = (Rng::new(seed), new(false));
    let (key, record) = (RIGHT_KEYS.start, Bytes::new());
    let split = Op::Split(SplitOp { key, child: RIGHT, epoch: Epoch(2), record });
    churn(&mut rng, &mut left, Some(split));
    let (keyspace, limits) = (KeyspaceId::DEFAULT, MachineLimits::default());
    right.engine = left.engine.clone();
    right.state_machine =
        StateMachine::open(RIGHT, keyspace, RIGHT_KEYS, limits, &right.engine).unwrap();
    let [of_left, of_right] =
        [&left, &right].map(|half| history(half, half.state_machine.compact_revision()));

    churn(&mut rng, &mut right, Some(Op::Merge(MergeOp::Close(Epoch(3)))));
    let absorb = AbsorbOp { epoch: Epoch(5), right: RIGHT, closed_at: Epoch(3), range: RIGHT_KEYS };
    churn(&mut rng, &mut left, None);
    let from = left.state_machine.compact_revision().max(right.state_machine.compact_revision());
    apply(&mut left, [put(1), Op::Merge(MergeOp::Absorb(absorb))]);
    assert_eq!(*left.state_machine.key_range(), KeyRange::ALL);
    [of_left, of_right, history(&left, from)]
}

#[test]
fn packing_changes_no_history() {
    let mut events = 0;
    for seed in 0..12 {
        let packed = histories(seed, new(true));
        assert!(packed == histories(seed, new(false)), "seed {seed}");
        events += packed.iter().map(Vec::len).sum::<usize>();
    }
    assert!(events > 5000, "only {events} events");
}

/// Only the order within a revision that both halves of a merge have used may differ.
#[test]
fn rules_of_format_4_change_no_history() {
    for seed in 0..6 {
        let mut replica = new(true);
        apply(&mut replica, [Op::UseFormat4Rules]);
        let both = [replica, new(true)].map(|replica| {
            let mut all = histories(seed, replica);
            assert!(all[2].is_sorted_by_key(|event| event.revision), "seed {seed}");
            all[2].sort_by(|a, b| (a.revision, &a.key).cmp(&(b.revision, &b.key)));
            all
        });
        assert!(both[0] == both[1], "seed {seed}");
    }
}

#[test]
fn changes_of_an_entry_share_records() {
    let records = [false, true].map(|is_upgraded| {
        let mut replica = new(is_upgraded);
        apply(&mut replica, (0..1000).map(put));
        change_records(&replica)
    });
    assert_eq!(records, [1000, 6]);
}

#[test]
fn collection_keeps_up_with_large_entries() {
    let mut replica = new(true);
    for _ in 0..5 {
        let revision = replica.state_machine.revision();
        apply(&mut replica, (0..300).map(put).chain([Op::Compact { revision }]));
        assert!(!replica.state_machine.must_collect());
        replica.hash();
    }
}
