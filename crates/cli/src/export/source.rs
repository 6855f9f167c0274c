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
    /// The same keys at the same moment; `None` in a leaderless keyspace.
    again: Option<Scan>,
    collections: Option<(Listing<i128>, Listing<Bytes>)>,
    /// The handle that it reads through, in a leaderless keyspace.
    pub(super) leaderless: Option<Keyspace>,
    /// Keys on leases that were returned without a time.
    pub(super) leased: u64,
}

impl Source {
    pub(super) fn strict(keyspace: &SnapshotKeyspace, keys: &Keys, with_times: WithTimes) -> Self {
        let scan = || with_times(keyspace.scan(keys.clone()));
        Self { values: scan(), again: Some(scan()), collections: None, leaderless: None, leased: 0 }
    }

    pub(super) fn leaderless(keyspace: &Keyspace, keys: &Keys) -> Self {
        let collections = Some((keyspace.counters(keys.clone()), keyspace.sets(keys.clone())));
        Self {
            values: keyspace.scan(keys.clone()).with_expiry(),
            again: None,
            collections,
            leaderless: Some(keyspace.clone()),
            leased: 0,
        }
    }

    /// Whether all records are known to be plain values that need no type. Reads all records if they are.
    pub(super) async fn is_plain(
        &mut self,
        needs_type: impl Fn([&Bytes; 2]) -> bool,
    ) -> Result<bool, Failure> {
        let Some(mut scan) = self.again.take() else { return Ok(false) };
        while let Some(kv) = scan.next().await? {
            if scan.expires_at(&kv.key).is_some() || needs_type([&kv.key, &kv.value]) {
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

/// Whether a key and its value are UTF-8.
pub(super) fn is_text(pair: [&[u8]; 2]) -> bool {
    pair.iter().all(|bytes| std::str::from_utf8(bytes).is_ok())
}
