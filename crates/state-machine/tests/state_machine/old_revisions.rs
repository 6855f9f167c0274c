//! The cost of a range at an earlier revision does not depend on the number of versions of a key.
#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;

use crate::support::Replica;
use atoll_api::{DeleteOp, KeyEnd, Op, PutOp, RangeQuery};
use atoll_base::{Direction, Rng};
use atoll_state_machine::MachineLimits;
use atoll_storage::Engine;
use bytes::Bytes;

#[test]
fn a_range_skips_the_versions_of_hot_keys() {
    let (mut rng, mut replica) = (Rng::new(1), Replica::of_format_4(MachineLimits::default()));
    let (mut values, mut moments) = (BTreeMap::new(), Vec::new());
    for number in 0..5000 {
        // The hot keys are the first and the last one, and a prefix of their neighbor.
        let keys = if rng.chance(1, 200) { ["b", "m\0", "y"] } else { ["a", "m", "z"] };
        let key = Bytes::from(*rng.pick(&keys).unwrap());
        if rng.chance(1, 5) {
            values.remove(&key);
            replica.succeed(1, Op::Delete(DeleteOp { key, end: KeyEnd::Single, prev_kv: false }));
        } else {
            let value = Bytes::from(format!("{number:0200}"));
            values.insert(key.clone(), value.clone());
            replica.succeed(1, Op::Put(PutOp { key, value, ..PutOp::default() }));
        }
        if !(60..4940).contains(&number) || rng.chance(1, 50) {
            moments.push((replica.state_machine.revision(), values.clone()));
        }
    }
    replica.check();
    let view = replica.engine.view();
    for (at, values) in moments {
        let mut wanted: Vec<_> = values.into_iter().collect();
        for direction in [Direction::Forward, Direction::Backward] {
            let all = RangeQuery::new(Bytes::new(), KeyEnd::ToEnd);
            let query = RangeQuery { at: Some(at), direction, ..all };
            let (page, bytes) = replica.state_machine.metered_range(&*view, &query);
            let read: Vec<_> =
                page.unwrap().0.kvs.into_iter().map(|it| (it.key, it.value)).collect();
            assert_eq!(read, wanted, "{direction:?} at {at}");
            // The versions have a megabyte.
            assert!(bytes < 100_000, "{direction:?} at {at} has visited {bytes} bytes");
            wanted.reverse();
        }
    }
}
