//! A counter of a leaderless shard, in the versions of its row.
//!
//! Each origin has one version with the sum of all that it has ever added. A delete can't remove
//! that version, because it may also hold additions that the delete has not observed. So a delete
//! adds a *reset* with the sums that it has observed. For each origin, the reset that has observed
//! the most of its additions is subtracted.
//!
//! A reset replaces the resets that it has observed. The last one stays, since a concurrent delete
//! or addition may still arrive. A sum of zero stays too: a concurrent delete may have observed a
//! part of its additions, so a later delete must find the counter and observe them all.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::write::{Sums, read_amount, read_sums, write_amount, write_sums};
use atoll_api::{Version, VersionId};
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{ReplicaId, VersionVector};
use bytes::Bytes;

use super::row::Row;

/// The value of a reset begins with an amount of zero. Unlike a sum of zero, it goes on after that.
const RESET: [u8; 2] = [0, 0];

/// The decoded row of a counter. Its arithmetic wraps, so that order never matters.
pub(super) struct Counter {
    /// The sum of each origin, and its last addition.
    sums: BTreeMap<ReplicaId, (i128, VersionId)>,
    resets: Vec<Reset>,
}

/// What one delete has observed.
struct Reset {
    id: VersionId,
    observed: VersionVector,
    sums: Sums,
}

impl Counter {
    pub(super) fn of(row: &Row) -> Result<Self, DecodeError> {
        let mut counter = Self { sums: BTreeMap::new(), resets: Vec::new() };
        for Version { id, value, .. } in row.versions() {
            let mut r = Reader::new(value.clone());
            let sum = read_amount(&mut r)?;
            if is_reset(value) {
                let observed = VersionVector::read(&mut r)?;
                counter.resets.push(Reset { id: *id, observed, sums: read_sums(&mut r)? });
            } else {
                counter.sums.insert(id.origin, (sum, *id));
            }
        }
        Ok(counter)
    }

    /// The sum of the additions that no delete has observed.
    pub(super) fn value(&self) -> i128 {
        self.remainders().fold(0, i128::wrapping_add)
    }

    /// Whether the row shows no addition that a delete must list. Additions that cancel each other
    /// count too, because a concurrent delete may have observed only some of them.
    pub(super) fn is_empty(&self) -> bool {
        let is_observed = |id: &VersionId| {
            self.resets.iter().any(|reset| reset.position(id.origin) >= (id.number, id.part))
        };
        self.sums.values().all(|(_, id)| is_observed(id))
            && self.remainders().all(|remainder| remainder == 0)
    }

    pub(super) fn sums(&self) -> Sums {
        let sums = self.sums.iter().map(|(origin, (sum, _))| (*origin, *sum));
        sums.filter(|(_, sum)| *sum != 0).collect()
    }

    /// For each origin, the sum of its additions that no delete has observed.
    fn remainders(&self) -> impl Iterator<Item = i128> {
        let deleted = self.resets.iter().flat_map(|reset| &reset.sums).map(|(origin, _)| *origin);
        let origins: BTreeSet<ReplicaId> = self.sums.keys().copied().chain(deleted).collect();
        origins.into_iter().map(|origin| {
            let latest = self.resets.iter().max_by_key(|reset| reset.position(origin));
            let deleted = latest.and_then(|reset| reset.sums.iter().find(|it| it.0 == origin));
            let sum = self.sums.get(&origin).map_or(0, |(sum, _)| *sum);
            sum.wrapping_sub(deleted.map_or(0, |(_, sum)| *sum))
        })
    }
}

impl Reset {
    /// The number and the part of the last write of `origin` that it has observed.
    fn position(&self, origin: ReplicaId) -> (u64, u32) {
        match origin == self.id.origin {
            true => (self.id.number, self.id.part),
            false => (self.observed.get(origin), u32::MAX),
        }
    }
}

/// Adds `amount` to the sum of the origin of `version`.
pub(super) fn add(row: &mut Row, version: Version, amount: i128) -> Result<(), DecodeError> {
    let (old, sum) = sum_of(row, version.id.origin)?.unzip();
    let sum = sum.unwrap_or(0).wrapping_add(amount);
    row.remove(|id| Some(*id) == old);
    let mut w = Writer::with_capacity(8);
    write_amount(&mut w, sum);
    row.add(Version { value: Bytes::from(w.finish()), ..version });
    Ok(())
}

/// As [`add`], for an addition that was accepted before format 6, which keeps a sum of zero.
pub(super) fn add_dropping_zero(
    row: &mut Row,
    version: Version,
    amount: i128,
) -> Result<(), DecodeError> {
    let id = version.id;
    add(row, version, amount)?;
    if sum_of(row, id.origin)? == Some((id, 0)) {
        row.remove(|it| *it == id);
    }
    Ok(())
}

/// Deletes the additions in the updates `observed`, which have these sums, and all earlier
/// additions of the origin of `version`. Returns whether the counter's value has changed.
pub(super) fn reset(
    row: &mut Row,
    version: Version,
    observed: &VersionVector,
    mut sums: Sums,
) -> Result<bool, DecodeError> {
    let own = version.id.origin;
    let before = Counter::of(row)?;
    // The origin may have added more after it read the sums. Every replica has applied exactly
    // those additions by now.
    sums.retain(|(origin, _)| *origin != own);
    sums.extend(before.sums().into_iter().filter(|(origin, _)| *origin == own));
    let names_reset = |id: &VersionId| before.resets.iter().any(|reset| reset.id == *id);
    row.remove(|id| names_reset(id) && (id.origin == own || id.is_in(observed)));
    let mut w = Writer::with_capacity(96);
    observed.write(w.raw(&RESET));
    write_sums(&mut w, &sums);
    row.add(Version { value: Bytes::from(w.finish()), ..version });
    Ok(Counter::of(row)?.value() != before.value())
}

/// The version with the sum of an origin, and that sum.
fn sum_of(row: &Row, origin: ReplicaId) -> Result<Option<(VersionId, i128)>, DecodeError> {
    let is_sum = |it: &&Version| it.id.origin == origin && !is_reset(&it.value);
    let Some(version) = row.versions().iter().find(is_sum) else { return Ok(None) };
    Ok(Some((version.id, read_amount(&mut Reader::new(version.value.clone()))?)))
}

fn is_reset(value: &[u8]) -> bool {
    value.starts_with(&RESET) && value.len() > RESET.len()
}

#[cfg(test)]
mod tests {
    use atoll_base::{Incarnation, NodeId, Rng};

    use super::*;

    fn version(node: u64, number: u64) -> Version {
        let origin = ReplicaId { node: NodeId(node), incarnation: Incarnation(9) };
        Version { id: VersionId { origin, number, part: 0 }, stamp: number, value: Bytes::new() }
    }

    fn value(row: &Row) -> i128 {
        Counter::of(row).unwrap().value()
    }

    #[test]
    fn counter_sums_origins_and_wraps() {
        let mut row = Row::default();
        add(&mut row, version(1, 1), i128::MAX).unwrap();
        add(&mut row, version(2, 1), 1).unwrap();
        assert_eq!(value(&row), i128::MIN);
        add(&mut row, version(1, 2), -i128::MAX).unwrap();
        add(&mut row, version(2, 2), -4).unwrap();
        assert_eq!((value(&row), row.versions().len()), (-3, 2));
        assert!(row.versions().iter().any(|it| it.value[..] == [0, 0]));
        add_dropping_zero(&mut row, version(2, 3), 3).unwrap();
        assert_eq!((value(&row), row.versions().len()), (0, 1));
    }

    #[test]
    fn reset_has_the_documented_bytes_and_replaces_an_earlier_one() {
        let (mut row, mut observed) = (Row::default(), VersionVector::EMPTY);
        add(&mut row, version(1, 1), 6).unwrap();
        observed.advance(version(1, 1).id.origin, 1);
        let sums = Counter::of(&row).unwrap().sums();
        assert_eq!(reset(&mut row, version(2, 2), &observed, sums.clone()), Ok(true));
        assert_eq!(row.versions()[0].value[..], [0, 0, 1, 1, 9, 1, 1, 1, 9, 12, 0]);
        assert_eq!(reset(&mut row, version(2, 3), &observed, sums), Ok(false));
        add(&mut row, version(1, 2), 6).unwrap();
        assert_eq!((value(&row), row.versions().len()), (6, 2));
    }

    /// Node 1 adds `first` and 5, which a delete on node 2 observes. Concurrently node 1 adds -5
    /// and deletes the counter. Returns the value after all of these.
    fn value_after_concurrent_deletes(first: i128) -> i128 {
        let delete = |row: &mut Row, by: Version, number: u64| {
            let (counter, mut observed) = (Counter::of(row).unwrap(), VersionVector::EMPTY);
            observed.advance(version(1, 1).id.origin, number);
            if !counter.is_empty() {
                reset(row, by, &observed, counter.sums()).unwrap();
            }
            assert!(Counter::of(row).unwrap().is_empty());
        };
        let mut row = Row::default();
        add(&mut row, version(1, 1), first).unwrap();
        delete(&mut row, version(1, 2), 1);
        add(&mut row, version(1, 3), 5).unwrap();
        let mut observed = VersionVector::EMPTY;
        observed.advance(version(1, 1).id.origin, 3);
        let sums = Counter::of(&row).unwrap().sums();
        add(&mut row, version(1, 4), -5).unwrap();
        delete(&mut row, version(1, 5), 4);
        reset(&mut row, version(2, 1), &observed, sums).unwrap();
        value(&row)
    }

    #[test]
    fn delete_observes_additions_that_cancel() {
        assert_eq!([3, 0].map(value_after_concurrent_deletes), [0, 0]);
    }

    /// An addition, or else a delete that has observed all of `before`.
    struct Update {
        version: Version,
        before: VersionVector,
        amount: Option<i128>,
        sums: Sums,
    }

    #[derive(Clone, Default)]
    struct Replica {
        row: Row,
        has: VersionVector,
    }

    impl Replica {
        fn apply(&mut self, update: &Update) {
            let (row, version) = (&mut self.row, update.version.clone());
            self.has.advance(version.id.origin, version.id.number);
            match update.amount {
                Some(amount) => add(row, version, amount).unwrap(),
                None => _ = reset(row, version, &update.before, update.sums.clone()).unwrap(),
            }
        }
    }

    #[test]
    fn only_unobserved_additions_count_whatever_the_order_of_updates_and_snapshots() {
        for seed in 0..100 {
            let mut rng = Rng::new(seed);
            let mut replicas = vec![Replica::default(); 3];
            let mut updates: Vec<Update> = Vec::new();
            let mut rows = BTreeMap::new();
            for number in 1..60 {
                let other = replicas[rng.below(3) as usize].clone();
                let node = rng.below(3);
                let replica = &mut replicas[node as usize];
                match rng.below(6) {
                    0 => {
                        replica.row.merge(&replica.has, other.row, &other.has);
                        replica.has.merge(&other.has);
                    }
                    1 | 2 => {
                        for update in &updates {
                            let id = update.version.id;
                            if id.is_in(&other.has) && !id.is_in(&replica.has) {
                                replica.apply(update);
                            }
                        }
                    }
                    kind => {
                        let update = Update {
                            version: version(node, number),
                            before: replica.has.clone(),
                            amount: (kind > 3).then(|| i128::from(rng.below(5)) - 2),
                            sums: Counter::of(&replica.row).unwrap().sums(),
                        };
                        replica.apply(&update);
                        updates.push(update);
                    }
                }
                let applied = || updates.iter().filter(|it| it.version.id.is_in(&replica.has));
                let is_deleted =
                    |id: VersionId| applied().any(|it| it.amount.is_none() && id.is_in(&it.before));
                let left = applied().filter(|it| !is_deleted(it.version.id));
                let expected: i128 = left.filter_map(|it| it.amount).sum();
                assert_eq!(value(&replica.row), expected, "seed {seed}");
                let first = rows.entry(replica.has.encode()).or_insert(replica.row.clone());
                assert_eq!(*first, replica.row, "seed {seed}");
            }
        }
    }

    #[test]
    fn fuzz_counter() {
        atoll_fuzz::check(|bytes| Counter::of(&Row::decode(bytes)?).map(|it| it.value()));
    }
}
