//! Increments, which are puts of the number that they compute.

use atoll_api::increment::Increment;
use atoll_api::{Expiry, PutOp, RangePage, TxnResult};
use atoll_base::Code;
use bytes::Bytes;

use super::read::Found;
use super::write::{Changes, KvBatch, next_version};
use super::{Stop, refuse};

impl KvBatch<'_> {
    /// Validates an increment. Returns its put and the key's present version.
    pub(super) fn put_of(&self, increment: &Increment) -> Result<(PutOp, Option<Found>), Stop> {
        let mut put = PutOp { key: increment.key.clone(), ..PutOp::default() };
        self.check_put(&put)?;
        if let Some((min, max)) = increment.min.zip(increment.max).filter(|(min, max)| min > max) {
            return refuse(Code::InvalidArgument, format!("min is {min}, above max {max}"));
        }
        if increment.ttl_ms == Some(0) {
            return refuse(Code::InvalidArgument, "TTL of an increment is 0, 1 ms is the least");
        }
        let old = self.current(&put.key)?;
        let number = increment.applied_to(old.as_ref().map(|it| &it.record.value[..]))?;
        put.value = Bytes::from(number.to_string());
        put.ignore_lease = old.is_some();
        Ok((put, old))
    }

    /// The result is that of a read of the key afterwards.
    pub(super) fn do_increment(
        &mut self,
        increment: &Increment,
        changes: &mut Changes,
    ) -> Result<TxnResult, Stop> {
        let (put, old) = self.put_of(increment)?;
        let ends =
            old.as_ref().is_some_and(|it| it.record.lease.is_some() || it.expires_at().is_some());
        let ttl_ms = increment.ttl_ms.filter(|_| !ends);
        let expires_at = ttl_ms.map(|ms| Expiry::After(ms).time(self.stamp));
        let before = old.as_ref().map(|it| &it.record);
        let (key, record) = next_version(put.clone(), before, changes.revision);
        self.do_put(put, expires_at, old, changes)?;
        let (kvs, revision) = (vec![record.with_key(key)], changes.revision);
        Ok(TxnResult::Range(RangePage { kvs, count: 1, revision, ..RangePage::default() }))
    }
}
