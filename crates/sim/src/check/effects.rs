//! Durability of acknowledged writes and exactly-once effects.
//!
//! Source: known failure T13 (acknowledged, then lost); RIFL (Lee et al. 2015) and T11 (a retried
//! command counted twice). Operations are compared with the shard's change history after the
//! cluster has healed. Values are unique, so each change identifies its write.
//!
//! - acknowledged: exactly one effect, at the revision in the response;
//! - refused: no effect;
//! - unknown: at most one effect;
//! - the newest version of every key is what its last change left.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{Revision, ShardId};

use super::{Violation, require};
use crate::history::{Call, KeyNumber, Operation, Outcome, Value};

/// One change of one key in the shard's history.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Effect {
    /// The revision of the change.
    pub revision: Revision,
    /// The changed key.
    pub key: KeyNumber,
    /// The value left, or `None` when the key was deleted.
    pub value: Option<Value>,
}

/// A shard as it was read back at the end.
#[derive(Clone, Debug, Default)]
pub struct FinalState {
    /// All retained changes, in order.
    pub effects: Vec<Effect>,
    /// The first revision that `effects` is complete from.
    pub complete_from: Revision,
    /// The newest version of every key: its value and the revision that left it.
    pub newest: BTreeMap<KeyNumber, (Value, Revision)>,
}

/// Checks the operations of one shard against its final state.
///
/// # Errors
/// The first operation whose effect contradicts its response.
pub fn check(
    shard: ShardId,
    operations: &[Operation],
    after: &FinalState,
) -> Result<(), Violation> {
    let effects = by_value(shard, after)?;
    let deletes = after.effects.iter().filter(|effect| effect.value.is_none());
    let deletes: BTreeSet<_> = deletes.map(|effect| (effect.revision, effect.key)).collect();
    for op in operations.iter().filter(|op| op.shard == shard) {
        let Some(value) = op.call.write() else { continue };
        let effect = effects.get(&value);
        match op.outcome {
            Outcome::Done { revision, .. } if op.changed() => {
                if revision < after.complete_from {
                    continue;
                }
                let stands = match op.call {
                    Call::Delete(_) => deletes.contains(&(revision, op.key)),
                    _ => effect.is_some_and(|e| e.revision == revision && e.key == op.key),
                };
                if !stands {
                    let what = format!("lost: {op}; the history has {effect:?}");
                    return Err(Violation::new("durability", what));
                }
            }
            Outcome::Done { .. } | Outcome::Refused { .. } => {
                if let Some(effect) = effect {
                    let what = format!("refused: {op}; but it has {effect:?}");
                    return Err(Violation::new("no lies", what));
                }
            }
            Outcome::Unknown => {}
        }
    }
    check_newest(shard, after)
}

/// Every value with its one effect.
fn by_value(shard: ShardId, after: &FinalState) -> Result<BTreeMap<Value, Effect>, Violation> {
    let mut effects = BTreeMap::new();
    for effect in &after.effects {
        let Some(value) = effect.value else { continue };
        if let Some(before) = effects.insert(value, *effect) {
            let what =
                format!("shard {shard}: write {value} took effect twice: {before:?}, {effect:?}");
            return Err(Violation::new("exactly once", what));
        }
    }
    Ok(effects)
}

fn check_newest(shard: ShardId, after: &FinalState) -> Result<(), Violation> {
    let mut last = BTreeMap::new();
    last.extend(after.effects.iter().map(|effect| (effect.key, effect)));
    for (key, effect) in last {
        let reported = effect.value.map(|value| (value, effect.revision));
        let newest = after.newest.get(&key).copied();
        if reported != newest {
            let what = format!(
                "shard {shard} key {}: its last change left {reported:?}, a read gives {newest:?}",
                key.0
            );
            return Err(Violation::new("durability", what));
        }
    }
    Ok(())
}

/// Checks counters: keys that are only ever put to, so that their version counts the puts.
///
/// # Errors
/// When a version is not between the acknowledged puts and those that may have happened.
pub fn check_counter(
    shard: ShardId,
    key: KeyNumber,
    operations: &[Operation],
    version: u64,
) -> Result<(), Violation> {
    let (mut sure, mut maybe) = (0, 0);
    for op in operations.iter().filter(|op| op.shard == shard && op.key == key) {
        match (op.call, op.outcome) {
            (Call::Put(_), Outcome::Done { .. }) => sure += 1,
            (Call::Put(_), Outcome::Unknown) => maybe += 1,
            _ => {}
        }
    }
    require((sure..=sure + maybe).contains(&version), "exactly once", || {
        format!(
            "shard {shard} key {}: version {version} after {sure} acknowledged puts and {maybe} \
             unknown ones",
            key.0
        )
    })
}

#[cfg(test)]
mod tests {
    use atoll_base::Time;

    use super::*;
    use crate::history::{Found, Return};

    const S: ShardId = ShardId(2);
    const K: KeyNumber = KeyNumber(7);

    fn op(call: Call, outcome: Outcome) -> Operation {
        Operation { client: 0, shard: S, key: K, call, called: 1, called_at: Time(1), outcome }
    }

    fn done(returned: Return, revision: u64) -> Outcome {
        Outcome::Done { stamp: 2, returned, revision: Revision(revision) }
    }

    fn after(effects: &[(u64, Option<Value>)]) -> FinalState {
        let effects: Vec<Effect> = effects
            .iter()
            .map(|(revision, value)| Effect {
                revision: Revision(*revision),
                key: K,
                value: *value,
            })
            .collect();
        let last = effects.last().and_then(|e| e.value.map(|v| (K, (v, e.revision))));
        FinalState { effects, complete_from: Revision(1), newest: last.into_iter().collect() }
    }

    fn name(result: Result<(), Violation>) -> &'static str {
        result.expect_err("a violation").checker
    }

    #[test]
    fn effects_that_match_responses_pass() {
        let ops = [
            op(Call::Put(1), done(Return::Put, 1)),
            op(Call::Delete(2), done(Return::Deleted(Found::Yes), 2)),
            op(Call::Swap { expect: Some(9), value: 3 }, done(Return::Swapped(Found::No), 2)),
            op(Call::Put(4), Outcome::Unknown),
            op(Call::Put(5), Outcome::Unknown),
            op(Call::Put(6), Outcome::Refused { stamp: 9 }),
        ];
        let after = after(&[(1, Some(1)), (2, None), (3, Some(5))]);
        assert_eq!(check(S, &ops, &after), Ok(()));
    }

    #[test]
    fn a_lost_write_is_caught() {
        let put = op(Call::Put(1), done(Return::Put, 1));
        assert_eq!(name(check(S, std::slice::from_ref(&put), &after(&[]))), "durability");
        assert_eq!(name(check(S, &[put], &after(&[(2, Some(1))]))), "durability");
        let delete = op(Call::Delete(2), done(Return::Deleted(Found::Yes), 2));
        assert_eq!(name(check(S, &[delete], &after(&[(1, Some(1))]))), "durability");
    }

    #[test]
    fn a_write_that_counts_twice_is_caught() {
        let twice = after(&[(1, Some(1)), (2, Some(1))]);
        let ops = [op(Call::Put(1), done(Return::Put, 1))];
        assert_eq!(name(check(S, &ops, &twice)), "exactly once");
        assert!(check_counter(S, K, &ops, 1).is_ok());
        assert_eq!(name(check_counter(S, K, &ops, 2)), "exactly once");
        assert_eq!(name(check_counter(S, K, &ops, 0)), "exactly once");
    }

    #[test]
    fn a_refused_write_that_happened_is_caught() {
        let refused = op(Call::Put(1), Outcome::Refused { stamp: 2 });
        assert_eq!(name(check(S, &[refused], &after(&[(1, Some(1))]))), "no lies");
    }

    #[test]
    fn a_newest_version_that_is_not_the_last_change_is_caught() {
        let mut after = after(&[(1, Some(1)), (2, Some(2))]);
        after.newest.insert(K, (1, Revision(1)));
        assert_eq!(name(check(S, &[], &after)), "durability");
    }
}
