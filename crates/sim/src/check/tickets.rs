//! The outcome of a transaction is final and true, and a transaction commits at most once.
//!
//! Source: SESSION-8, TXN-7 and docs/transactions.md ("Unknown outcomes"). The transactions run one
//! after the other, and only they write their keys. So the version of a key counts their commits.

use std::collections::BTreeMap;

use atoll_api::KeyValue;

use super::{Violation, require};
use crate::history::Value;
use crate::value::decode_value;

pub(crate) const CHECKER: &str = "tickets";

/// What a coordinator or a query has said of a transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Verdict {
    Applied,
    /// It had no effect, and never will.
    Aborted,
}

/// The transactions of one client.
#[derive(Default)]
pub(crate) struct Tickets {
    /// The value that the current transaction writes, and to which keys.
    value: Value,
    keys: Vec<usize>,
    verdict: Option<Verdict>,
    commits: u32,
    writes: BTreeMap<usize, Writes>,
}

/// The values of the transactions that have ended, for one key.
#[derive(Default, Debug)]
struct Writes {
    applied: Vec<Value>,
    /// The shard had forgotten these transactions before anyone learned their outcomes.
    unknown: Vec<Value>,
}

impl Tickets {
    /// A transaction begins that writes `value` to the keys with these numbers.
    pub(crate) fn begin(&mut self, value: Value, keys: Vec<usize>) {
        (self.value, self.keys) = (value, keys);
        (self.verdict, self.commits) = (None, 0);
    }

    /// One of its attempts has committed.
    pub(crate) fn on_commit(&mut self) -> Result<(), Violation> {
        self.commits += 1;
        require(self.commits == 1, CHECKER, || {
            format!("TXN-7: two attempts of transaction {} have committed", self.value)
        })?;
        self.on_verdict(Verdict::Applied)
    }

    /// All verdicts on a transaction must agree.
    pub(crate) fn on_verdict(&mut self, verdict: Verdict) -> Result<(), Violation> {
        let first = *self.verdict.get_or_insert(verdict);
        require(first == verdict, CHECKER, || {
            format!("transaction {} was reported as {first:?}, then as {verdict:?}", self.value)
        })
    }

    /// Nobody asks for its outcome any more.
    pub(crate) fn end(&mut self) {
        for key in &self.keys {
            let writes = self.writes.entry(*key).or_default();
            match self.verdict {
                Some(Verdict::Applied) => writes.applied.push(self.value),
                Some(Verdict::Aborted) => {}
                None => writes.unknown.push(self.value),
            }
        }
    }

    /// Checks a read between two transactions.
    pub(crate) fn on_read(&mut self, key: usize, kv: Option<&KeyValue>) -> Result<(), Violation> {
        let writes = self.writes.entry(key).or_default();
        let version = kv.map_or(0, |kv| kv.version as usize);
        let value = kv.and_then(|kv| decode_value(&kv.value)).map(|(value, _)| value);
        let least = writes.applied.len();
        let is_counted = (least..=least + writes.unknown.len()).contains(&version);
        let is_last = value.as_ref() == writes.applied.last()
            || value.is_some_and(|it| writes.unknown.contains(&it));
        require(is_counted && is_last, CHECKER, || {
            format!("key {key} has value {value:?} at version {version}, after {writes:?}")
        })
    }
}
