//! The ranges that intents lock, with an index that finds a conflict in logarithmic time.

use std::sync::OnceLock;

use atoll_api::access::Access;
use atoll_api::query::overlap;
use atoll_api::{KeyEnd, TxnId};
use bytes::Bytes;

#[derive(Clone, Debug)]
pub(super) struct RangeLock {
    pub(super) txn: TxnId,
    pub(super) access: Access,
    pub(super) start: Bytes,
    /// Never [`KeyEnd::Single`].
    pub(super) end: KeyEnd,
}

#[derive(Clone, Default, Debug)]
pub(super) struct RangeLocks {
    /// In the order in which they were taken or loaded.
    locks: Vec<RangeLock>,
    /// For reads and for writes. The first search after a change builds its index.
    indexes: [OnceLock<Index>; 2],
}

/// Ranges whose starts and ends both ascend. One that lies within an earlier one is left out.
type Index = Vec<(Bytes, KeyEnd)>;

impl RangeLocks {
    pub(super) fn len(&self) -> usize {
        self.locks.len()
    }

    pub(super) fn push(&mut self, lock: RangeLock) {
        self.locks.push(lock);
        self.indexes = Default::default();
    }

    pub(super) fn release(&mut self, txn: TxnId) {
        self.locks.retain(|it| it.txn != txn);
        self.indexes = Default::default();
    }

    /// The smallest start of the ranges that conflict with the access.
    pub(super) fn first(&self, access: Access, start: &[u8], end: &KeyEnd) -> Option<&Bytes> {
        if self.locks.is_empty() {
            return None;
        }
        atoll_base::work::add(1);
        let index =
            self.indexes[usize::from(access == Access::Write)].get_or_init(|| self.index(access));
        let (first, last) = index.get(index.partition_point(|(_, last)| ends_by(last, start)))?;
        overlap((start, end), (first, last)).then_some(first)
    }

    /// The start of the oldest range that conflicts with the access.
    pub(super) fn oldest(&self, access: Access, start: &[u8], end: &KeyEnd) -> Option<&Bytes> {
        self.first(access, start, end)?;
        let found = self.stopping(access).find(|it| overlap((start, end), (&it.start, &it.end)));
        found.map(|it| &it.start)
    }

    fn index(&self, access: Access) -> Index {
        let with_keys = self.stopping(access).filter(|it| !ends_by(&it.end, &it.start));
        let mut index: Index = with_keys.map(|it| (it.start.clone(), it.end.clone())).collect();
        index.sort_by(|a, b| a.0.cmp(&b.0));
        index.dedup_by(|(_, later), (_, earlier)| match earlier {
            KeyEnd::Until(until) => ends_by(later, until),
            _ => true,
        });
        index
    }

    fn stopping(&self, access: Access) -> impl Iterator<Item = &RangeLock> {
        atoll_base::work::add(self.locks.len());
        self.locks.iter().filter(move |it| access == Access::Write || it.access == Access::Write)
    }
}

/// Whether a range with this end has only keys below `key`.
fn ends_by(end: &KeyEnd, key: &[u8]) -> bool {
    matches!(end, KeyEnd::Until(until) if until.as_ref() <= key)
}

#[cfg(test)]
mod tests {
    use atoll_base::{ClientId, Rng, Sequence};

    use super::*;

    fn random_lock(rng: &mut Rng) -> RangeLock {
        let [start, until] = [(); 2].map(|()| Bytes::from(vec![rng.below(12) as u8]));
        RangeLock {
            txn: TxnId { client: ClientId(rng.below(4)), sequence: Sequence(1) },
            access: if rng.chance(1, 2) { Access::Read } else { Access::Write },
            start,
            end: if rng.chance(1, 8) { KeyEnd::ToEnd } else { KeyEnd::Until(until) },
        }
    }

    #[test]
    fn index_finds_the_same_lock_as_a_scan() {
        let mut rng = Rng::new(1);
        let mut locks = RangeLocks::default();
        for _ in 0..10_000 {
            match random_lock(&mut rng) {
                lock if rng.chance(1, 3) => locks.release(lock.txn),
                lock => locks.push(lock),
            }
            let RangeLock { access, start, end, .. } = random_lock(&mut rng);
            for end in [&end, &KeyEnd::Single] {
                let met = locks
                    .stopping(access)
                    .filter(|it| overlap((&start, end), (&it.start, &it.end)));
                assert_eq!(locks.first(access, &start, end), met.map(|it| &it.start).min());
            }
        }
    }
}
