//! Clients of a leaderless shard: all operations, with any number of copies, in and out of sessions.

use std::collections::BTreeMap;

use atoll_base::{Rng, VersionVector};
use atoll_cluster::{
    Copies, LeaderlessOp, LeaderlessRequest, LeaderlessResponse, LeaderlessResult,
};
use atoll_state_machine::versions::ListQuery;
use atoll_state_machine::{Expiry, KeyEnd, Replaces, VersionId, Write};
use bytes::Bytes;

const KEYS: [&str; 8] = ["a", "a\0", "ab", "b", "c", "d", "e", "f"];

#[derive(Default)]
pub(super) struct Workload {
    session: VersionVector,
    /// The versions last read of each key.
    contexts: BTreeMap<Bytes, Vec<VersionId>>,
}

impl Workload {
    pub(super) fn next_request(&mut self, rng: &mut Rng) -> LeaderlessRequest {
        let op = match rng.chance(1, 2) {
            true => LeaderlessOp::Write((0..rng.range(1, 3)).map(|_| self.write(rng)).collect()),
            false => rng.pick(&all_reads()).expect("there are reads").clone(),
        };
        let copies = match rng.below(9) {
            0..4 => Copies::One,
            4..8 => Copies::Quorum,
            _ => Copies::All,
        };
        if rng.chance(1, 50) {
            self.session = VersionVector::EMPTY;
        }
        let after = if rng.chance(1, 5) { self.session.clone() } else { VersionVector::EMPTY };
        LeaderlessRequest { op, copies, after }
    }

    /// Gives a TTL to some of the requests that have only puts.
    pub(super) fn add_expiry(op: &mut LeaderlessOp, rng: &mut Rng) {
        if let LeaderlessOp::Write(writes) = op
            && writes.iter().all(|write| matches!(write, Write::Put { .. }))
            && rng.chance(3, 4)
        {
            *op =
                LeaderlessOp::ExpiringWrite(std::mem::take(writes), Expiry::After(rng.below(3000)));
        }
    }

    fn write(&self, rng: &mut Rng) -> Write {
        let mut name = |count| Bytes::from(KEYS[rng.below(count) as usize]);
        let (key, element) = (name(KEYS.len() as u64), name(2));
        let context = self.contexts.get(&key).filter(|_| rng.chance(1, 3));
        let replaces = context.cloned().map_or(Replaces::All, Replaces::These);
        match rng.below(16) {
            0 => Write::Delete { key, end: KeyEnd::ToEnd, replaces },
            1..3 => Write::Delete { key, end: KeyEnd::Single, replaces },
            3..6 => Write::Add { key, amount: i128::from(rng.below(7)) - 3 },
            6..8 => Write::Insert { key, element },
            8..10 => Write::Remove { key, element },
            _ => Write::Put { key, value: rng.next_u64().to_string().into(), replaces },
        }
    }

    pub(super) fn observe(&mut self, op: &LeaderlessOp, response: &LeaderlessResponse) {
        self.session.merge(&response.seen);
        if let (LeaderlessOp::Versions { key }, LeaderlessResult::Versions(found)) =
            (op, &response.result)
        {
            self.contexts.insert(key.clone(), found.iter().map(|version| version.id).collect());
        }
    }
}

/// Requests that together read all data.
pub(super) fn all_reads() -> Vec<LeaderlessOp> {
    let all = ListQuery { end: KeyEnd::ToEnd, ..ListQuery::default() };
    let values = KEYS.into_iter().map(|key| LeaderlessOp::Versions { key: key.into() });
    values.chain([LeaderlessOp::Counters(all.clone()), LeaderlessOp::Elements(all)]).collect()
}
