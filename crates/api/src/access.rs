//! Which keys a transaction or another command reads and writes.

use atoll_base::{Code, Failure};
use bytes::Bytes;

use crate::command::{Op, TxnOp, TxnStep};
use crate::description::{StepTarget, Target};
use crate::lock_op::Guard;
use crate::query::{KeyEnd, overlap};
use crate::reply::Reply;
use crate::resource::Resource;

/// The lock mode for a key: reads are shared, writes exclusive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Access {
    /// Shared with other readers.
    Read,
    /// Exclusive.
    Write,
}

/// Calls `each` for every key and range that a transaction may touch, in either branch.
pub fn accesses(txn: &TxnOp, each: &mut impl FnMut(Access, &Bytes, &KeyEnd)) {
    for compare in &txn.compares {
        each(Access::Read, &compare.key, &compare.end);
    }
    for step in txn.own_steps() {
        // Past revisions are immutable and need no lock.
        let is_past = matches!(step, TxnStep::Range(query) if query.at.is_some());
        if let Some(inner) = step.nested() {
            accesses(inner, each);
        } else if let Some((access, start, end)) = step.keys().filter(|_| !is_past) {
            each(access, start, end);
        }
    }
}

/// The same for any command on keys.
pub fn accesses_of(op: &Op, each: &mut impl FnMut(Access, &Bytes, &KeyEnd)) {
    match op.describe().target {
        Target::Put(put) => each(Access::Write, &put.key, &KeyEnd::Single),
        Target::Delete(delete) => each(Access::Write, &delete.key, &delete.end),
        Target::Txn(txn) => accesses(txn, each),
        Target::Shard | Target::Part(_) | Target::Name(_) | Target::Stream(_) => {}
    }
}

impl Op {
    /// The reply to a retry of this command, from the one that is stored for its id.
    ///
    /// Whoever knows an id can send another command with it. Permissions are checked for that
    /// command, so it gets no pairs that it does not ask for.
    #[must_use]
    pub fn reply_to_retry(&self, stored: Reply) -> Reply {
        let (target, mut is_own) = (self.describe().target, true);
        stored.for_each_pair(&mut |pair| {
            is_own &= match target {
                Target::Put(put) => put.prev_kv && put.key == pair.key,
                Target::Delete(it) => it.prev_kv && it.end.contains(&it.key, &pair.key),
                Target::Txn(txn) | Target::Part(txn) => txn.may_return(&pair.key),
                Target::Shard | Target::Name(_) | Target::Stream(_) => false,
            };
        });
        let text = "another command was applied under this id";
        if is_own { stored } else { Reply::Failed(Failure::new(Code::ReplyForgotten, text)) }
    }
}

impl TxnOp {
    fn may_return(&self, key: &[u8]) -> bool {
        self.any_step(|step| match step.describe().target {
            StepTarget::Set(own) => step.describe().needs_read && own == key,
            StepTarget::Delete(it) => it.prev_kv && it.end.contains(&it.key, key),
            StepTarget::Range(query) => !query.count_only && query.end.contains(&query.start, key),
            StepTarget::Stream(_) | StepTarget::Txn(_) => false,
        })
    }

    /// Whether its locks, once it is prepared, would block readers of `start..end`.
    #[must_use]
    pub fn would_stop_reads(&self, start: &[u8], end: &KeyEnd) -> bool {
        let mut stops = false;
        accesses(self, &mut |access, first, last| {
            stops |= access == Access::Write && overlap((first, last), (start, end));
        });
        stops
    }

    /// Whether it may publish to `stream`.
    #[must_use]
    pub fn publishes_to(&self, stream: &Bytes) -> bool {
        Resource::changed_by_txn(self).contains(&Resource::Tail(stream.clone()))
    }

    /// Whether its locks, once it is prepared with these guards, would block a command.
    #[must_use]
    pub fn would_stop(&self, guards: &[Guard], op: &Op) -> bool {
        let held = Resource::held_by(self, guards);
        let mut stops = Resource::changed_by(op).iter().any(|changed| held.contains(changed));
        accesses_of(op, &mut |wanted, start, end| {
            accesses(self, &mut |access, first, last| {
                let excludes = access == Access::Write || wanted == Access::Write;
                stops |= excludes && overlap((first, last), (start, end));
            });
        });
        stops
    }
}

/// The number of ranges of current keys that a transaction names, in either branch.
#[must_use]
pub fn count_ranges(txn: &TxnOp) -> u64 {
    let mut count = 0;
    accesses(txn, &mut |_, _, end| count += u64::from(*end != KeyEnd::Single));
    count
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::PutOp;
    use crate::query::RangeQuery;

    #[test]
    fn intents_lock_reads_shared_and_writes_exclusively() {
        let put = |key: &'static str| PutOp { key: key.into(), ..PutOp::default() };
        let get = |key: &'static str| TxnStep::Range(RangeQuery::new(key.into(), KeyEnd::Single));
        let part = TxnOp { then: vec![TxnStep::Put(put("a")), get("b")], ..TxnOp::default() };
        let read = |key| Op::Txn(TxnOp { then: vec![get(key)], ..TxnOp::default() });
        let cases = [
            (Op::Put(put("a")), true),
            (read("a"), true),
            (Op::Put(put("b")), true),
            (read("b"), false),
            (Op::Put(put("c")), false),
        ];
        for (op, wanted) in cases {
            assert_eq!(part.would_stop(&[], &op), wanted, "{op:?}");
        }
        assert!(part.would_stop_reads(b"a", &KeyEnd::Single));
        assert!(!part.would_stop_reads(b"b", &KeyEnd::Single));
    }
}
