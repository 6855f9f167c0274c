//! What a transaction has read and written in one keyspace.

use std::collections::BTreeMap;

use atoll_api::increment::Increment;
use atoll_api::refusal::Refusal;
use atoll_api::{Expiry, KeyEnd, KeyValue, PutOp, StreamStep, TxnStep};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Failure};
use bytes::Bytes;

use super::publication::{Cancellation, Publication};
use crate::kv::expiry::check_no_lease;
use crate::rpc::keys::Keys;

/// Cached reads and buffered writes for one keyspace.
#[derive(Default)]
pub(super) struct Changes {
    /// Single keys that were read.
    pub(super) read: BTreeMap<Bytes, Option<Bytes>>,
    /// Newer than the deletes that cover them.
    puts: BTreeMap<Bytes, (PutOp, Option<Expiry>)>,
    deletes: Vec<Keys>,
    increments: BTreeMap<Bytes, Increment>,
    pub(super) messages: Vec<StreamStep>,
    /// One for each publish among `messages`.
    pub(super) publications: Vec<Publication>,
    /// One for each cancel among `messages`.
    pub(super) cancellations: Vec<Cancellation>,
}

impl Changes {
    fn is_deleted(&self, key: &Bytes) -> bool {
        self.deletes.iter().any(|keys| contains(keys, key))
    }

    pub(super) fn has_put(&self, key: &Bytes) -> bool {
        self.puts.contains_key(key)
    }

    /// Whether a key that is stored is gone after the transaction.
    pub(super) fn hides(&self, key: &Bytes) -> bool {
        self.is_deleted(key) && !self.puts.contains_key(key)
    }

    /// The value of a key, if the transaction has written or read it.
    pub(super) fn known(&self, key: &Bytes) -> Option<Option<Bytes>> {
        match self.puts.get(key) {
            Some((put, _)) if !put.ignore_value => Some(Some(put.value.clone())),
            _ if self.is_deleted(key) => Some(None),
            _ => self.read.get(key).cloned(),
        }
    }

    /// The pairs that were `found` among `keys`, as the transaction has changed them.
    pub(super) fn apply_to(&self, found: Vec<KeyValue>, keys: &Keys) -> BTreeMap<Bytes, Bytes> {
        let kept = found.into_iter().filter(|kv| !self.is_deleted(&kv.key));
        let mut all: BTreeMap<_, _> = kept.map(|kv| (kv.key, kv.value)).collect();
        let own = self.puts.values().map(|(put, _)| put);
        let own = own.filter(|put| !put.ignore_value && contains(keys, &put.key));
        all.extend(own.map(|put| (put.key.clone(), put.value.clone())));
        all
    }

    /// Buffers a put. What it keeps of the key is what an earlier put has set.
    pub(super) fn put(
        &mut self,
        mut put: PutOp,
        mut expiry: Option<Expiry>,
    ) -> Result<(), Failure> {
        if expiry.is_some() {
            check_no_lease(&put)?;
        }
        match self.puts.get(&put.key) {
            Some((earlier, earlier_expiry)) => {
                if put.ignore_value && put.value.is_empty() {
                    put.value = earlier.value.clone();
                    put.ignore_value = earlier.ignore_value;
                }
                if put.ignore_lease && put.lease.is_none() && expiry.is_none() {
                    put.lease = earlier.lease;
                    put.ignore_lease = earlier.ignore_lease;
                    expiry = *earlier_expiry;
                }
            }
            None if (put.ignore_value || put.ignore_lease) && self.is_deleted(&put.key) => {
                return Err(Refusal::KeyNotFound.into());
            }
            None => {}
        }
        self.puts.insert(put.key.clone(), (PutOp { prev_kv: false, ..put }, expiry));
        Ok(())
    }

    /// Buffers an increment. Two of one key become one, so neither may have a bound.
    pub(super) fn increment(&mut self, mut increment: Increment) -> Result<(), Failure> {
        if let Some(earlier) = self.increments.get(&increment.key) {
            let has_no_bound = [earlier, &increment].iter().all(|it| it.min.or(it.max).is_none());
            let sum = earlier.amount.checked_add(increment.amount).filter(|_| has_no_bound);
            increment.amount = sum.ok_or_else(|| {
                let key = increment.key.escape_ascii();
                let text = format!(
                    "key {key} is incremented twice, so it can have no bound, and the sum of the \
                     amounts must fit 64 bits"
                );
                Failure::new(Code::InvalidArgument, text)
            })?;
            increment.ttl_ms = earlier.ttl_ms.or(increment.ttl_ms);
        }
        self.increments.insert(increment.key.clone(), increment);
        Ok(())
    }

    /// Refuses to read a key whose new number is known only after the commit.
    pub(super) fn check_readable(&self, keys: &Keys) -> Result<(), Failure> {
        let first = self.increments.range(keys.start().clone()..).next();
        let Some((key, _)) = first.filter(|(key, _)| contains(keys, key)) else { return Ok(()) };
        let text =
            format!("a transaction can't read key {} after it increments it", key.escape_ascii());
        Err(Failure::new(Code::InvalidArgument, text))
    }

    pub(super) fn delete(&mut self, keys: Keys) {
        self.puts.retain(|key, _| !contains(&keys, key));
        self.deletes.push(keys);
    }

    pub(super) fn into_steps(self) -> Vec<TxnStep> {
        // A command may not delete a key that it puts, so ranges are cut around those.
        let mut pieces = Vec::new();
        for mut rest in self.deletes {
            for key in self.puts.keys() {
                if contains(&rest, key) {
                    pieces.push(Keys::between(rest.start().clone(), key.clone()));
                    rest = rest.clip(&successor(key), None);
                }
            }
            pieces.push(rest);
        }
        let puts = self.puts.into_values().map(|(put, expiry)| match expiry {
            Some(expiry) => TxnStep::ExpiringPut(put, expiry),
            None => TxnStep::Put(put),
        });
        let deletes = pieces.iter().filter(|keys| !keys.is_empty()).map(span);
        let deletes = deletes.map(|(key, end)| TxnStep::delete(key, end));
        let increments = self.increments.into_values().map(TxnStep::Increment);
        puts.chain(increments)
            .chain(deletes)
            .chain(self.messages.into_iter().map(TxnStep::Stream))
            .collect()
    }
}

fn contains(keys: &Keys, key: &Bytes) -> bool {
    keys.start() <= key && keys.end().is_none_or(|end| key < end)
}

/// Converts a range for a step. A one-key range becomes a single key, which is cheaper to lock.
pub(super) fn span(keys: &Keys) -> (Bytes, KeyEnd) {
    match *keys == Keys::one(keys.start().clone()) {
        true => (keys.start().clone(), KeyEnd::Single),
        false => (keys.start().clone(), keys.key_end()),
    }
}
