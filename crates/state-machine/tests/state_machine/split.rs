//! A split leaves two consistent shards, after any history (SHARD-3).
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use crate::support::{Replica, entry, identified};
use atoll_api::{CHILD_START, Command, DeleteOp, KeyEnd, KeyRange, Op, PutOp, Reply, SplitOp};
use atoll_base::{Entry, Epoch, KeyspaceId, LogIndex, Revision, Rng, ShardId};
use atoll_state_machine::{MachineLimits, StateMachine};
use bytes::Bytes;

const CHILD: ShardId = ShardId(9);

fn op(rng: &mut Rng, revision: Revision) -> Op {
    let key = Bytes::from(vec![b'a' + rng.below(8) as u8]);
    match rng.below(10) {
        0 => Op::Compact { revision: Revision(rng.range(1, revision.0 + 1)) },
        1 | 2 => Op::Delete(DeleteOp { key, end: KeyEnd::ToEnd, prev_kv: false }),
        _ => Op::Put(PutOp { key, value: rng.below(100).to_string().into(), ..PutOp::default() }),
    }
}

fn child(replica: &Replica, key: &Bytes) -> StateMachine {
    let range = KeyRange { start: key.clone(), end: None };
    let (keyspace, limits) = (KeyspaceId::DEFAULT, MachineLimits::default());
    StateMachine::open(CHILD, keyspace, range, limits, &replica.engine).unwrap()
}

#[test]
fn split_leaves_two_whole_shards_that_are_equal_on_all_replicas() {
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let mut log: Vec<Entry> = Vec::new();
        let mut one =
            Replica::new(MachineLimits { collect_per_entry: 2, ..MachineLimits::default() });
        for n in 1..60 {
            let command =
                identified(1 + rng.below(3), n, n, op(&mut rng, one.state_machine.revision()));
            log.push(one.entry(n, &[command]));
            one.apply(&log[log.len() - 1..]);
        }
        let key = Bytes::from(vec![b'b' + rng.below(7) as u8]);
        let split =
            SplitOp { key: key.clone(), child: CHILD, epoch: Epoch(2), record: Bytes::new() };
        let split = Command::anonymous(Op::Split(split));
        // In one entry with a write that comes too late for the parent.
        let late = Op::Put(PutOp { key: Bytes::from("z"), ..PutOp::default() });
        let last = one.entry(60, &[split.clone(), identified(1, 100, 100, late), split]);
        let (replies, _) = one.apply(std::slice::from_ref(&last));
        assert!(matches!(replies[0], Reply::Reshaped { .. }), "seed {seed}: {replies:?}");
        assert!(replies[1..].iter().all(|r| matches!(r, Reply::Failed(_))), "{replies:?}");
        log.push(last);

        let at_one = child(&one, &key);
        assert_eq!(at_one.applied(), CHILD_START);
        assert_eq!(at_one.revision(), one.state_machine.revision(), "revisions continue");
        at_one.check(&one.engine).unwrap();
        let mut all =
            Replica::new(MachineLimits { collect_per_entry: 2, ..MachineLimits::default() });
        all.apply(&log);
        assert_eq!(all.hash(), one.hash(), "seed {seed}: the parents");
        let hashes =
            [&one, &all].map(|replica| child(replica, &key).state_hash(&replica.engine).unwrap());
        assert_eq!(hashes[0], hashes[1], "seed {seed}: the children");

        // The child applies the write that the parent refused, under the same id, and continues.
        let mut at_one = at_one;
        let late = Op::Put(PutOp { key: Bytes::from("z"), ..PutOp::default() });
        let newest = at_one.revision();
        let compact = Command::anonymous(Op::Compact { revision: newest.next() });
        let commands = [identified(1, 100, 100, late), compact];
        let mut batch = at_one.begin(&one.engine);
        let mut replies = Vec::new();
        batch.apply(&entry(LogIndex(2), 61, &commands), &mut replies).unwrap();
        for n in 3..40 {
            batch.apply(&entry(LogIndex(n), 62, &[]), &mut replies).unwrap();
        }
        let writes = batch.finish().unwrap().writes;
        atoll_storage::Engine::write(&one.engine, writes).unwrap();
        assert!(matches!(replies[0], Reply::Put { revision, .. } if revision == newest.next()));
        at_one.check(&one.engine).unwrap();
        assert!(!at_one.must_collect(), "history is cleared away in the child, too");
        one.hash();
    }
}
