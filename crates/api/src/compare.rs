//! Evaluates the conditions of transactions.

use std::cmp::Ordering;

use crate::command::{Compare, CompareTarget};
use crate::record::{KeyValue, Record};

impl Compare {
    /// Whether the condition holds, given all keys that exist in its range.
    #[must_use]
    pub fn holds_for_all(&self, found: &[KeyValue]) -> bool {
        match self.target {
            CompareTarget::Count(count) => self.relation.holds((found.len() as u64).cmp(&count)),
            _ if found.is_empty() => self.holds_for(None),
            _ => found.iter().all(|kv| self.holds_for(Some(kv))),
        }
    }

    /// Whether the condition holds for one key as it was read, `None` if it does not exist.
    #[must_use]
    pub fn holds_for(&self, found: Option<&KeyValue>) -> bool {
        let record = found.map(|kv| Record {
            mod_revision: kv.mod_revision,
            create_revision: kv.create_revision,
            version: kv.version,
            lease: kv.lease,
            value: kv.value.clone(),
        });
        satisfied(self, record.as_ref())
    }
}

/// Whether `record`, or a key that does not exist, satisfies `compare`.
pub fn satisfied(compare: &Compare, record: Option<&Record>) -> bool {
    let number = |get: fn(&Record) -> u64, target: u64| record.map_or(0, get).cmp(&target);
    let ordering: Ordering = match &compare.target {
        CompareTarget::Version(target) => number(|r| r.version, *target),
        CompareTarget::Create(target) => number(|r| r.create_revision.0, target.0),
        CompareTarget::Mod(target) => number(|r| r.mod_revision.0, target.0),
        CompareTarget::Lease(target) => number(|r| r.lease.map_or(0, |lease| lease.0), *target),
        CompareTarget::Count(target) => number(|_| 1, *target),
        CompareTarget::Value(target) => match record {
            Some(record) => record.value.cmp(target),
            // A value compare on a missing key always fails.
            None => return false,
        },
    };
    compare.relation.holds(ordering)
}
