//! Increments, which are puts of the number that they compute.
//!
//! A key that has expired counts as missing. For a part of a transaction the prepare decides that,
//! because it checks the bounds and returns the number.

use atoll_api::increment::Increment;
use atoll_api::{Expiry, PutOp, RangePage, Reply, TxnResult, TxnStep};
use atoll_base::{Code, Feature, Timestamp};
use bytes::Bytes;

use super::read::Found;
use super::write::{Changes, KvBatch, next_version};
use crate::stop::{Stop, refuse};

/// What an increment writes.
pub(super) struct Sum {
    pub(super) put: PutOp,
    /// The key's present version.
    pub(super) old: Option<Found>,
    number: i64,
    /// Its new expiry time; otherwise a key that has not expired keeps what it has.
    expires_at: Option<Timestamp>,
}

impl KvBatch<'_> {
    /// Validates an increment, and computes what it writes.
    pub(super) fn sum_of(&self, increment: &Increment) -> Result<Sum, Stop> {
        let mut put = PutOp { key: increment.key.clone(), ..PutOp::default() };
        self.check_put(&put)?;
        if let Some((min, max)) = increment.min.zip(increment.max).filter(|(min, max)| min > max) {
            return refuse(Code::InvalidArgument, format!("min is {min}, above max {max}"));
        }
        if increment.ttl_ms == Some(0) {
            return refuse(Code::InvalidArgument, "TTL of an increment is 0, 1 ms is the least");
        }
        let old = self.current(&put.key)?;
        let live = old.as_ref().filter(|it| !self.counts_as_missing(it));
        live.iter().try_for_each(|old| self.require_value(&put.key, old))?;
        let number = increment.applied_to(live.map(|it| &it.record.value[..]))?;
        put.value = Bytes::from(number.to_string());
        put.ignore_lease = live.is_some();
        let ends = live.is_some_and(|it| it.record.lease.is_some() || it.expires_at().is_some());
        let ttl_ms = increment.ttl_ms.filter(|_| !ends);
        let expires_at = ttl_ms.map(|ms| Expiry::After(ms).time(self.stamp));
        Ok(Sum { put, old, number, expires_at })
    }

    fn counts_as_missing(&self, found: &Found) -> bool {
        self.counters.rules.has(Feature::IncrementsAfterExpiry)
            && !self.is_prepared
            && found.expires_at().is_some_and(|time| time <= self.expiry_time())
    }

    /// Turns the increments of expired keys into puts, in a part that is being prepared.
    pub(crate) fn replace_expired_increments(&self, steps: &mut [TxnStep]) -> Result<(), Stop> {
        // Released builds don't make these lookups, which are charged (BUDGET-2).
        if !self.counters.rules.has(Feature::IncrementsAfterExpiry) {
            return Ok(());
        }
        for step in steps {
            let TxnStep::Increment(increment) = &*step else { continue };
            let Sum { put, old, .. } = self.sum_of(increment)?;
            if old.is_some_and(|it| self.counts_as_missing(&it)) {
                *step = match increment.ttl_ms {
                    Some(ms) => TxnStep::ExpiringPut(put, Expiry::After(ms)),
                    None => TxnStep::Put(put),
                };
            }
        }
        Ok(())
    }

    pub(crate) fn increment(&mut self, increment: &Increment) -> Result<Reply, Stop> {
        let Sum { put, old, number, expires_at } = self.sum_of(increment)?;
        let mut changes = self.changes();
        self.do_put(put, expires_at, old, &mut changes)?;
        Ok(Reply::Incremented {
            revision: self.commit(&changes),
            key: increment.key.clone(),
            number,
        })
    }

    /// Applies a step. Its result is that of a read of the key afterwards.
    pub(super) fn do_increment(
        &mut self,
        increment: &Increment,
        changes: &mut Changes,
    ) -> Result<TxnResult, Stop> {
        let Sum { put, old, expires_at, .. } = self.sum_of(increment)?;
        let before = old.as_ref().map(|it| &it.record);
        let (key, record) = next_version(put.clone(), before, changes.revision);
        self.do_put(put, expires_at, old, changes)?;
        let (kvs, revision) = (vec![record.with_key(key)], changes.revision);
        Ok(TxnResult::Range(RangePage { kvs, count: 1, revision, ..RangePage::default() }))
    }
}
