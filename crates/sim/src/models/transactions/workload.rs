//! Random transactions of every form. Their conditions do not depend on revisions, which differ
//! between the shards and the reference.

use atoll_api::{
    Compare, CompareTarget, DeleteOp, KeyEnd, NewMessage, PutOp, RangeQuery, Relation, StreamStep,
    TxnOp, TxnStep,
};
use atoll_base::Rng;
use atoll_storage::Direction;
use bytes::Bytes;

/// The number of keys. Each is one letter, from `a`.
pub(super) const KEYS: u64 = 12;
/// Keys of one shard. Its stream has the name of the first.
pub(super) const KEYS_PER_SHARD: u64 = 4;

pub(super) fn key(number: u64) -> Bytes {
    Bytes::from(vec![b'a' + number as u8])
}

pub(super) fn random_txn(rng: &mut Rng) -> TxnOp {
    let first = rng.below(KEYS);
    let deleted = first..first + rng.range(1, 4);
    let mut unwritten: Vec<u64> = (0..KEYS).filter(|n| !deleted.contains(n)).collect();
    rng.shuffle(&mut unwritten);
    Generator { rng, deleted, unwritten }.txn(2)
}

/// A transaction puts a key at most once, and none that it deletes.
struct Generator<'r> {
    rng: &'r mut Rng,
    deleted: std::ops::Range<u64>,
    unwritten: Vec<u64>,
}

impl Generator<'_> {
    fn txn(&mut self, depth: u32) -> TxnOp {
        let compares: Vec<_> = (0..self.rng.below(3)).map(|_| self.compare()).collect();
        let then = (0..self.rng.range(1, 5)).map(|_| self.step(depth)).collect();
        let otherwise =
            (0..self.rng.below(compares.len() as u64 + 1)).map(|_| self.step(depth)).collect();
        TxnOp { compares, then, otherwise }
    }

    fn range(&mut self) -> (Bytes, KeyEnd) {
        let start = self.rng.below(KEYS);
        let end = match self.rng.below(8) {
            0 => KeyEnd::ToEnd,
            1..4 => KeyEnd::Until(key(start + self.rng.range(1, 7))),
            _ => KeyEnd::Single,
        };
        (key(start), end)
    }

    fn value(&mut self) -> Bytes {
        Bytes::from(self.rng.range(100, 1000).to_string())
    }

    fn compare(&mut self) -> Compare {
        let (key, end) = self.range();
        let target = match self.rng.below(3) {
            0 => CompareTarget::Version(self.rng.below(3)),
            1 => CompareTarget::Value(self.value()),
            _ => CompareTarget::Count(self.rng.below(4)),
        };
        let relations = [Relation::Equal, Relation::NotEqual, Relation::Less, Relation::Greater];
        Compare { key, end, target, relation: relations[self.rng.below(4) as usize] }
    }

    fn step(&mut self, depth: u32) -> TxnStep {
        let (kind, prev_kv) = (self.rng.below(12), self.rng.chance(1, 2));
        match (kind, self.unwritten.pop_if(|_| kind >= 8)) {
            (_, Some(n)) => TxnStep::Put(PutOp {
                key: key(n),
                value: self.value(),
                prev_kv,
                ..PutOp::default()
            }),
            (0, _) if depth > 0 => TxnStep::Txn(self.txn(depth - 1)),
            (1 | 2, _) => {
                let end = KeyEnd::Until(key(self.deleted.end));
                TxnStep::Delete(DeleteOp { key: key(self.deleted.start), end, prev_kv })
            }
            (3 | 4, _) => {
                let stream = key(self.rng.below(KEYS / KEYS_PER_SHARD) * KEYS_PER_SHARD);
                let id = self.rng.chance(1, 4).then(|| key(self.rng.below(3)));
                let message = NewMessage { id, body: self.value(), ..NewMessage::default() };
                TxnStep::Stream(StreamStep::Publish { stream, message })
            }
            _ => TxnStep::Range(self.query()),
        }
    }

    fn query(&mut self) -> RangeQuery {
        let (start, end) = self.range();
        RangeQuery {
            direction: if self.rng.chance(1, 3) { Direction::Backward } else { Direction::Forward },
            limit: self.rng.chance(1, 3).then(|| self.rng.range(1, 5)),
            bytes_max: self.rng.chance(1, 6).then(|| self.rng.below(150)),
            count_only: self.rng.chance(1, 8),
            count_total: self.rng.chance(1, 3),
            ..RangeQuery::new(start, end)
        }
    }
}
