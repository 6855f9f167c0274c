//! Keys and values as lines `key TAB value`, the form in which jobs read and write keyspaces.

use std::io::{self, Read};
use std::time::Duration;

use atoll_client::{
    Consistency, Failure, KeyEnd, KeyValue, Keys, Keyspace, NodeId, RangeQuery, Revision, ShardId,
    wait_for_rate_quotas,
};
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_job::{ShardRange, escape};
use bytes::Bytes;
use tokio::runtime::Handle;

/// A shard serves no other request while it reads a page, so pages are small.
const PAGE_KEYS: u64 = 1_000;
const PAGE_BYTES: u64 = 256 << 10;
/// How long the local replica may take before the leader is asked.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(2);

/// Reads a range at its revision as text, from the thread of a slot.
pub(super) struct ShardLines {
    keyspace: Keyspace,
    runtime: Handle,
    range: ShardRange,
    /// This node's replica of the range, if it has one.
    local: Option<(NodeId, ShardId)>,
    /// Where the next page starts.
    next: Option<Bytes>,
    page: io::Cursor<Vec<u8>>,
}

impl ShardLines {
    pub(super) fn new(
        keyspace: Keyspace,
        runtime: Handle,
        range: ShardRange,
        local: Option<(NodeId, ShardId)>,
    ) -> Self {
        let next = Some(range.start.clone());
        Self { keyspace, runtime, range, local, next, page: io::Cursor::default() }
    }

    /// A page, and where the next one starts.
    async fn fetch(&self, start: Bytes) -> Result<(Vec<KeyValue>, Option<Bytes>), Failure> {
        let (end, revision) = (self.range.end.clone(), Revision(self.range.revision));
        if let Some((node, shard)) = self.local {
            let end = end.clone().map_or(KeyEnd::ToEnd, KeyEnd::Until);
            let (at, limit, bytes_max) = (Some(revision), Some(PAGE_KEYS), Some(PAGE_BYTES));
            let query = RangeQuery { at, limit, bytes_max, ..RangeQuery::new(start.clone(), end) };
            // A revision is the same on all replicas; one that has not reached it refuses.
            let body = RequestBody::Range {
                query,
                consistency: Consistency::Stale { max: None },
                user: None,
            };
            let response = self.keyspace.client().ask_node(node, shard, body, LOCAL_TIMEOUT).await;
            if let Ok(ResponseBody::Range { page, .. }) = response {
                return Ok((page.kvs, page.more));
            }
        }
        let keys = match end {
            Some(end) => Keys::between(start, end),
            None => Keys::from(start),
        };
        let scan = self.keyspace.scan(keys).at(revision);
        let mut scan = scan.page_keys(PAGE_KEYS).page_bytes(PAGE_BYTES);
        let pairs = scan.next_page().await?.map(|page| page.kvs).unwrap_or_default();
        Ok((pairs, scan.remaining().map(|keys| keys.start().clone())))
    }
}

impl Read for ShardLines {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.page.position() == self.page.get_ref().len() as u64 {
            let Some(start) = self.next.clone() else { return Ok(0) };
            let fetch = wait_for_rate_quotas(self.fetch(start));
            let (pairs, next) = self.runtime.block_on(fetch).map_err(io::Error::other)?;
            let mut text = Vec::new();
            for pair in &pairs {
                escape(&pair.key, &mut text);
                text.push(b'\t');
                escape(&pair.value, &mut text);
                text.push(b'\n');
            }
            (self.page, self.next) = (io::Cursor::new(text), next);
        }
        self.page.read(buffer)
    }
}
