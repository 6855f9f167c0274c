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

/// What is known of one key.
#[derive(Default, Debug)]
struct Writes {
    /// The result of the last read.
    version: usize,
    value: Option<Value>,
    /// The transactions that have committed, and that the last read has not counted.
    applied: Vec<Value>,
    /// The shard had forgotten these transactions before anyone learned their outcomes, and no read
    /// has found them. A delayed request may still commit each of them once.
    unknown: Vec<Value>,
    /// How many of `unknown` have committed and were overwritten before a read.
    overwritten: usize,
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
        let found = value.filter(|it| writes.unknown.contains(it));
        if let Some(found) = found {
            writes.settle(found);
        }
        require(writes.allows(version, value), CHECKER, || {
            format!("key {key} has value {value:?} at version {version}, after {writes:?}")
        })?;
        writes.overwritten += version - writes.version - writes.applied.len();
        writes.applied.clear();
        (writes.version, writes.value) = (version, value);
        if let Some(found) = found {
            // Its other key must show it too, unless a read may have counted it there already.
            let others = self.writes.values_mut().filter(|it| it.overwritten == 0);
            others.for_each(|it| it.settle(found));
        }
        Ok(())
    }
}

impl Writes {
    /// A transaction with an unknown outcome has turned out to be committed.
    fn settle(&mut self, value: Value) {
        self.applied.extend(self.unknown.extract_if(.., |it| *it == value));
    }

    fn allows(&self, version: usize, value: Option<Value>) -> bool {
        if self.applied.is_empty() {
            return (version, value) == (self.version, self.value);
        }
        let least = self.version + self.applied.len();
        let most = least + self.unknown.len() - self.overwritten;
        (least..=most).contains(&version) && value.is_some_and(|it| self.applied.contains(&it))
    }
}
