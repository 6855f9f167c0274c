//! Priority for transactions that keep losing against others.
//!
//! A transaction over many keys may never find all of them free, or unchanged, among smaller ones.
//! After some conflicts its client *reserves* the keys at their leaders. A leader then turns other
//! writes to those keys away, as it does for locked keys, until the reservation is released or
//! its time has passed. Of two reservations the older one wins on every shard, so they can't
//! deadlock (Rosenkrantz, Stearns and Lewis 1978: wound-wait).
//!
//! A slow transaction asks for a longer time instead of renewing its reservation, because its client
//! may be unable to send anything while it computes.
//!
//! A user who may only read a key must not keep its writers out. So such keys are reserved apart from
//! the others, and a leader honors them for at most [`RESERVED_FOR`] in a row, however many
//! transactions ask. Then comes the [`WRITERS_TURN`].
//!
//! Reservations are not replicated, and they decide only who goes first. Intents and conditions
//! keep transactions serializable with or without them.

use std::time::Duration;

use atoll_api::access::{Access, accesses, accesses_of};
use atoll_api::{KeyEnd, KeyRange, Op, Target, TxnId, TxnOp};
use atoll_base::Timestamp;
use atoll_base::ordkey::successor;
use bytes::Bytes;

use crate::key_ranges::coalesce;
use crate::knobs;

/// How long a reservation lasts after it is granted, unless it asks for more.
pub const RESERVED_FOR: Duration = Duration::from_secs(1);
/// The longest time that the reservation of a client that has died keeps others waiting.
pub const RESERVED_FOR_MAX: Duration = Duration::from_secs(60);
/// How long no keys are reserved for users who may only read them. It outlasts the recovery of an
/// attempt that such a user has prepared at the last moment, and abandoned.
pub const WRITERS_TURN: Duration = Duration::from_secs(3);

/// Identifies a transaction across its attempts. The smaller one goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Seniority {
    /// When it began, by its client's clock. A wrong clock only makes the order unfair.
    pub began: Timestamp,
    /// A random number.
    pub number: u64,
}

/// The tries of a transaction whose caller has no session, and carries this from call to call.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Tries {
    /// The transaction.
    pub seniority: Seniority,
    /// How often its conditions did not hold.
    pub failed: u32,
    /// How long it has waited in [queues](crate::key_queue) since the first of those tries.
    pub queued: Duration,
    /// How long its tries have taken up to their commits, each without its slowest read. Not all
    /// callers tell that.
    pub worked: Option<Duration>,
}

/// The keys that a transaction reserves in one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reservation {
    /// The transaction. Its earlier reservation in the shard is replaced.
    pub seniority: Seniority,
    /// The attempt whose commands may use the keys.
    pub attempt: Option<TxnId>,
    /// The keys; none to release them.
    pub keys: ReservedKeys,
    /// Further keys, which the transaction's user may not write.
    pub read_only: ReservedKeys,
    /// How long it lasts, within [`RESERVED_FOR`] and [`RESERVED_FOR_MAX`].
    pub duration: Duration,
}

impl Reservation {
    /// All ranges, whether or not the user may write them.
    pub fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.keys.0.iter().chain(&self.read_only.0)
    }

    /// Leaves in `keys` only what lies within the `writable` ranges, and adds the rest to `read_only`.
    pub fn set_apart(&mut self, writable: &[KeyRange]) {
        let (mut keys, mut read_only) = (Vec::new(), std::mem::take(&mut self.read_only.0));
        for range in std::mem::take(&mut self.keys.0) {
            let parts = Vec::from_iter(writable.iter().filter_map(|it| it.intersection(&range)));
            // It does no harm that the writable parts of a range are in both.
            read_only.extend((!parts.contains(&range)).then_some(range));
            keys.extend(parts);
        }
        // Beyond the limit, `ReservedKeys::new` would also cover the keys between the ranges.
        keys.truncate(knobs::reserved_ranges_max());
        read_only.truncate(knobs::reserved_ranges_max());
        (self.keys, self.read_only) = (ReservedKeys::new(keys), ReservedKeys::new(read_only));
    }
}

/// Ranges that ascend and do not touch.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ReservedKeys(Vec<KeyRange>);

impl ReservedKeys {
    /// Covers the ranges, which may come in any order and overlap.
    #[must_use]
    pub fn new(mut ranges: Vec<KeyRange>) -> Self {
        ranges.retain(|range| !range.is_empty());
        coalesce(&mut ranges);
        if let [first, .., last] = &ranges[..]
            && ranges.len() > knobs::reserved_ranges_max()
        {
            return Self(vec![KeyRange { start: first.start.clone(), end: last.end.clone() }]);
        }
        Self(ranges)
    }

    /// The keys that a transaction may read or write.
    #[must_use]
    pub fn of(txn: &TxnOp) -> Self {
        let mut ranges = Vec::new();
        accesses(txn, &mut |_, start, end| ranges.push(range(start, end)));
        Self::new(ranges)
    }

    /// The ranges, in order.
    #[must_use]
    pub fn ranges(&self) -> &[KeyRange] {
        &self.0
    }

    /// Whether the key is one of them.
    #[must_use]
    pub fn contains(&self, key: &Bytes) -> bool {
        self.meets(&range(key, &KeyEnd::Single))
    }

    /// Whether both have a key.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        other.0.iter().any(|range| self.meets(range))
    }

    /// Whether the command would change one of the keys, or lock it.
    #[must_use]
    pub fn are_taken_by(&self, op: &Op) -> bool {
        let mut is_taken = false;
        let mut check = |start: &Bytes, end: &KeyEnd| is_taken |= self.meets(&range(start, end));
        match op.describe().target {
            Target::Part(part) => accesses(part, &mut |_, start, end| check(start, end)),
            _ => accesses_of(op, &mut |access, start, end| {
                if access == Access::Write {
                    check(start, end);
                }
            }),
        }
        is_taken
    }

    fn meets(&self, other: &KeyRange) -> bool {
        let is_before = |it: &KeyRange| it.end.as_ref().is_some_and(|end| *end <= other.start);
        let next = self.0.get(self.0.partition_point(is_before));
        next.is_some_and(|it| other.end.as_ref().is_none_or(|end| it.start < *end))
            && !other.is_empty()
    }
}

fn range(start: &Bytes, end: &KeyEnd) -> KeyRange {
    let end = match end {
        KeyEnd::Single => Some(successor(start)),
        KeyEnd::Until(end) => Some(end.clone()),
        KeyEnd::ToEnd => None,
    };
    KeyRange { start: start.clone(), end }
}

#[cfg(test)]
mod tests {
    use atoll_base::Rng;

    use super::*;

    #[test]
    fn reserved_keys_overlap_exactly_when_their_ranges_share_a_key() {
        let mut rng = Rng::new(1);
        let key = |n: u64| Bytes::from(vec![n as u8]);
        let mut ranges = || -> Vec<KeyRange> {
            let count = rng.below(4);
            let one = |_| {
                let start = rng.below(30);
                let end = (!rng.chance(1, 10)).then(|| key(start + rng.below(5)));
                KeyRange { start: key(start), end }
            };
            (0..count).map(one).collect()
        };
        for _ in 0..2000 {
            let (a, b) = (ranges(), ranges());
            let has = |all: &[KeyRange], n| all.iter().any(|range| range.contains(&key(n)));
            let expected = (0..40).any(|n| has(&a, n) && has(&b, n));
            let found = ReservedKeys::new(a.clone()).overlaps(&ReservedKeys::new(b.clone()));
            assert_eq!(found, expected, "{a:?} and {b:?}");
        }
    }
}
