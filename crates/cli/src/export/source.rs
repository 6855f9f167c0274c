//! The records of one keyspace, page by page.

use atoll_client::{Bytes, Failure, Keys, Keyspace, Listing, Scan, SnapshotKeyspace};
use atoll_text::record::Kind;

/// A key, a value, and what they are.
pub(super) type Record = (Bytes, Bytes, Kind);

/// Selects the expiry times that a scan reads.
pub(super) type WithTimes = fn(Scan) -> Scan;

/// Values, then counters, then the elements of sets.
pub(super) struct Source {
    values: Scan,
    /// The same keys at the same moment, without values; `None` in a leaderless keyspace.
    keys: Option<Scan>,
    collections: Option<(Listing<i128>, Listing<Bytes>)>,
    /// Keys on leases that were returned without a time.
    pub(super) leased: u64,
}

impl Source {
    pub(super) fn strict(keyspace: &SnapshotKeyspace, keys: &Keys, with_times: WithTimes) -> Self {
        let scan = || with_times(keyspace.scan(keys.clone()));
        Self { values: scan(), keys: Some(scan().keys_only()), collections: None, leased: 0 }
    }

    pub(super) fn leaderless(keyspace: &Keyspace, keys: &Keys) -> Self {
        let collections = Some((keyspace.counters(keys.clone()), keyspace.sets(keys.clone())));
        Self {
            values: keyspace.scan(keys.clone()).with_expiry(),
            keys: None,
            collections,
            leased: 0,
        }
    }

    /// Whether all records are known to be plain values. Reads all keys if they are.
    pub(super) async fn is_plain(&mut self) -> Result<bool, Failure> {
        let Some(mut keys) = self.keys.take() else { return Ok(false) };
        while let Some(kv) = keys.next().await? {
            if keys.expires_at(&kv.key).is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    pub(super) async fn next_page(&mut self) -> Result<Option<Vec<Record>>, Failure> {
        if let Some(page) = self.values.next_page().await? {
            let records = page.kvs.into_iter().map(|kv| {
                let time = self.values.expires_at(&kv.key);
                self.leased += u64::from(kv.lease.is_some() && time.is_none());
                (kv.key, kv.value, time.map_or(Kind::Value, Kind::Expiring))
            });
            return Ok(Some(records.collect()));
        }
        let Some((counters, sets)) = &mut self.collections else { return Ok(None) };
        if let Some(page) = counters.next_page().await? {
            let record = |(key, sum): (Bytes, i128)| (key, sum.to_string().into(), Kind::Counter);
            return Ok(Some(page.into_iter().map(record).collect()));
        }
        let record = |(key, element)| (key, element, Kind::Element);
        Ok(sets.next_page().await?.map(|page| page.into_iter().map(record).collect()))
    }
}
