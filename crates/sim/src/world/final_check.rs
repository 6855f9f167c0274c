//! The final checks of a run: client histories are compared with the final state.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{Revision, ShardId};

use super::World;
use crate::check::effects::{self, Effect, FinalState};
use crate::check::{Violation, linear, order, reads, require};
use crate::history::{Call, KeyNumber, Operation, Outcome, Value};
use crate::value::{ACCOUNTS_FROM, COUNTERS_FROM, KEYS_END};

/// Search steps per key before linearizability is left undecided.
const LINEAR_STEPS_MAX: u64 = 200_000;

impl World {
    pub(super) fn final_check(&mut self) -> Result<(), Violation> {
        self.shell.user_shards().into_iter().try_for_each(|shard| self.check_shard(shard))?;
        self.record.holding.check()?;
        order::check(self.record.history.operations(), &self.record.observations)
    }

    fn check_shard(&mut self, shard: ShardId) -> Result<(), Violation> {
        let operations = self.record.history.operations();
        let after = self.final_state(shard)?;
        effects::check(shard, operations, &after)?;
        reads::check(shard, &self.record.rows, &after)?;
        for watcher in self.agents.watchers.iter().filter(|w| w.shard == shard) {
            for followed in watcher.all() {
                followed.since(after.complete_from).check(&after.effects)?;
            }
        }
        let (_, pairs) = &self.record.closed[&shard];
        for pair in pairs {
            if (COUNTERS_FROM..ACCOUNTS_FROM).contains(&pair.key.0) {
                effects::check_counter(shard, pair.key, operations, pair.version)?;
            }
        }
        let report = linear::check(&registers(shard, operations, &after), LINEAR_STEPS_MAX);
        self.undecided += report.undecided;
        report.violations.into_iter().next().map_or(Ok(()), Err)
    }

    /// The shard's history, merged from all watchers of its whole range.
    fn final_state(&self, shard: ShardId) -> Result<FinalState, Violation> {
        let whole = 0..KEYS_END;
        let mut reported: BTreeMap<(Revision, KeyNumber), Option<Value>> = BTreeMap::new();
        let mut spans = Vec::new();
        for watcher in self.agents.watchers.iter().filter(|w| w.shard == shard) {
            for followed in watcher.all().filter(|w| w.keys == whole) {
                spans.push((followed.through(), followed.from));
                for effect in followed.events() {
                    let before = reported.insert((effect.revision, effect.key), effect.value);
                    require(before.is_none_or(|before| before == effect.value), "watch", || {
                        format!("shard {shard}: watchers differ: {effect:?}, {before:?}")
                    })?;
                }
            }
        }
        let (last, pairs) = &self.record.closed[&shard];
        let complete_from = complete_from(spans, *last);
        let effects = reported
            .into_iter()
            .filter(|((revision, _), _)| *revision >= complete_from)
            .map(|((revision, key), value)| Effect { revision, key, value })
            .collect();
        let newest = pairs.iter().map(|p| (p.key, (p.value, p.revision))).collect();
        Ok(FinalState { effects, complete_from, newest })
    }
}

/// The revision from which on the spans `(through, from)` cover everything up to `last`.
fn complete_from(mut spans: Vec<(Revision, Revision)>, last: Revision) -> Revision {
    spans.sort_unstable();
    let mut from = last.next();
    for (through, start) in spans.into_iter().rev() {
        if through.next() < from {
            break;
        }
        from = from.min(start);
    }
    from
}

/// The operations on registers. A write of unknown outcome that is missing from a complete history
/// had no effect. Omitting it keeps the search small, and only makes it stricter.
fn registers(shard: ShardId, operations: &[Operation], after: &FinalState) -> Vec<Operation> {
    let stands: BTreeSet<Value> = after.effects.iter().filter_map(|e| e.value).collect();
    let is_whole = after.complete_from <= Revision(2);
    let own = operations.iter().filter(|op| op.shard == shard && op.key.0 < COUNTERS_FROM);
    let mut own: Vec<Operation> = own.cloned().collect();
    for op in own.iter_mut().filter(|op| is_whole && op.outcome == Outcome::Unknown) {
        if let Call::Put(value) | Call::Swap { value, .. } = op.call
            && !stands.contains(&value)
        {
            op.outcome = Outcome::Refused { stamp: op.called };
        }
    }
    own
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn coverage_ends_at_the_last_gap() {
        let spans = |spans: &[(u64, u64)]| {
            let spans = spans.iter().map(|(t, f)| (Revision(*t), Revision(*f))).collect();
            complete_from(spans, Revision(20)).0
        };
        assert_eq!(spans(&[(20, 2)]), 2);
        assert_eq!(spans(&[(20, 10), (9, 2)]), 2);
        assert_eq!(spans(&[(20, 10), (8, 2)]), 10);
        assert_eq!(spans(&[(21, 10), (15, 5), (3, 2)]), 5);
        assert_eq!(spans(&[(10, 2)]), 21);
    }
}
