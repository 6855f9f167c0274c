//! A read that uses an index finds what plain reads of the same state find.
//!
//! Source: the documentation of each read. Access control decides by the names of a lease who may
//! use it, and an undo restores the versions of a key.

use std::collections::BTreeSet;

use atoll_api::{KeyRange, KeyValue};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Revision, Rng};
use atoll_node::offline::Stored;
use bytes::Bytes;

use super::restores::{Checked, Shard, lasting_pairs, same};

/// The versions of a key that are compared.
const VERSIONS_MAX: usize = 10;

/// Checks the leases of a shard, and the history of one key.
pub(crate) fn check(shard: &Shard, rng: &mut Rng) -> Checked {
    let pairs = lasting_pairs(shard, shard.state.key_range())?;
    check_leases(shard, &pairs)?;
    rng.pick(&pairs).map_or(Ok(()), |pair| check_history(shard, &pair.key))
}

/// A user who may use all names of a lease but one is refused because of that name.
fn check_leases(Stored { state, engine }: &Shard, pairs: &[KeyValue]) -> Checked {
    for (id, _) in state.leases_after(None, usize::MAX) {
        let keys = pairs.iter().filter(|it| it.lease == Some(id)).map(|it| it.key.clone());
        let locks = state.locks_from(Bytes::new()).filter(|lock| {
            lock.waiters.contains(&id) || lock.info.busy.holders.iter().any(|it| it.session == id)
        });
        for name in keys.chain(locks.map(|lock| lock.name)).collect::<BTreeSet<_>>() {
            let before = KeyRange { start: Bytes::new(), end: Some(name.clone()) };
            let after = KeyRange { start: successor(&name), end: None };
            let found = state.lease_name_outside(&**engine, id, &[before, after])?;
            same(&format!("the forbidden names of lease {id}"), &Some(name), &found)?;
        }
        let found = state.lease_name_outside(&**engine, id, &[KeyRange::ALL])?;
        same(&format!("the forbidden names of lease {id}"), &None, &found)?;
    }
    Ok(())
}

/// Each version is what a get returns from its revision on, until the next version.
fn check_history(Stored { state, engine }: &Shard, key: &Bytes) -> Checked {
    let mut before = state.revision().next();
    for _ in 0..VERSIONS_MAX {
        let page = state.key_history(&**engine, key, Some(before))?;
        let (kv, since) = match page.into_iter().next() {
            Some(version) => (version.kv, version.revision),
            None => (None, Revision::ZERO),
        };
        for revision in [Revision(before.0 - 1), since].into_iter().filter(|it| it.0 > 0) {
            match state.get(&**engine, key, Some(revision)) {
                Err(failure) if failure.code == Code::Compacted => return Ok(()),
                found => same(&format!("versions of {key:?} at {revision}"), &found?, &kv)?,
            }
        }
        if since == Revision::ZERO {
            break;
        }
        before = since;
    }
    Ok(())
}
