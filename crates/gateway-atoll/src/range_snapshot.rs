//! The field `snapshot` of `Kv.Range`, by which any node reads the next page of a range at the moment
//! of its first page.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use atoll_base::{Code, Failure, KeyspaceId, Revision};
use atoll_client::{Bytes, KeyRange, Keys, Keyspace, Scan};
use atoll_cluster::plan::SHARDS_OF_CLUSTER_MAX;
use prost::Message;

/// A range that is read within this time costs no requests that keep its history.
const KEEP_FIRST_AFTER: Duration = Duration::from_secs(1);
/// Shards keep the history for a minute after each such request.
const KEEP_EVERY: Duration = Duration::from_secs(10);

/// The revisions of consecutive ranges of one keyspace.
#[derive(Message)]
pub(super) struct RangeSnapshot {
    #[prost(uint32, tag = "1")]
    keyspace_id: u32,
    /// The first key of each range.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    starts: Vec<Bytes>,
    #[prost(uint64, repeated, tag = "3")]
    revisions: Vec<u64>,
    /// The end of the last range.
    #[prost(bytes = "bytes", optional, tag = "4")]
    end: Option<Bytes>,
    /// When a page next asks the shards to keep their history, in milliseconds since 1970.
    #[prost(uint64, tag = "5")]
    keep_at_ms: u64,
}

impl RangeSnapshot {
    /// The snapshot of a scan that has read its first page; `None` if that shows no single moment.
    pub(super) fn of(scan: &Scan) -> Option<Self> {
        let (keyspace, parts) = scan.revisions()?;
        Some(Self {
            keyspace_id: keyspace.0,
            starts: parts.iter().map(|(range, _)| range.start.clone()).collect(),
            revisions: parts.iter().map(|(_, revision)| revision.0).collect(),
            end: parts.last()?.0.end.clone(),
            keep_at_ms: millis_after(KEEP_FIRST_AFTER),
        })
    }

    /// Reads the field of a request; `None` if it is empty.
    pub(super) fn parse(field: Bytes) -> Result<Option<Self>, Failure> {
        if field.is_empty() {
            return Ok(None);
        }
        let is_valid = |it: &Self| {
            it.starts.len() == it.revisions.len()
                && !it.revisions.contains(&0)
                && (1..=SHARDS_OF_CLUSTER_MAX).contains(&it.starts.len())
                && it.starts.iter().chain(&it.end).is_sorted_by(|a, b| a < b)
        };
        let snapshot = Self::decode(field).ok().filter(is_valid);
        snapshot.map(Some).ok_or_else(|| refusal("its snapshot is not one that a response had"))
    }

    /// Lets a new scan read at this moment. The first page may have reached the limit within the first
    /// shard, so a request that `ends_at_limit` may name more keys than the snapshot has.
    pub(super) async fn continue_in(
        &self,
        scan: Scan,
        keyspace: &Keyspace,
        ends_at_limit: bool,
    ) -> Result<Scan, Failure> {
        let id = KeyspaceId(self.keyspace_id);
        // The caller's rights were checked for the name.
        if keyspace.id().await? != id {
            keyspace.client().newest_catalog().await?;
            if keyspace.id().await? != id {
                let name = keyspace.name();
                let text = format!("keyspace {name} is not the one in which the scan has begun");
                return Err(Failure::new(Code::NotFound, text));
            }
        }
        let all = KeyRange { start: self.starts[0].clone(), end: self.end.clone() };
        let is_inside = |keys: &Keys| {
            all.includes(&KeyRange { start: keys.start().clone(), end: keys.end().cloned() })
        };
        if !ends_at_limit && !scan.remaining().is_none_or(is_inside) {
            return Err(refusal("its snapshot is of another range"));
        }
        let ends = self.starts.iter().skip(1).cloned().map(Some).chain([self.end.clone()]);
        let ranges =
            self.starts.iter().cloned().zip(ends).map(|(start, end)| KeyRange { start, end });
        Ok(scan
            .at_revisions(id, ranges.zip(self.revisions.iter().copied().map(Revision)).collect()))
    }

    /// Asks the shards to keep their history if that is due, and returns the field of the response.
    pub(super) async fn pass_on(mut self, scan: &Scan) -> Bytes {
        // The shard that is being read keeps the revision for its next page by itself.
        if self.starts.len() > 1 && millis_after(Duration::ZERO) >= self.keep_at_ms {
            scan.keep_history().await;
            self.keep_at_ms = millis_after(KEEP_EVERY);
        }
        self.encode_to_vec().into()
    }
}

fn refusal(why: &str) -> Failure {
    Failure::new(Code::InvalidArgument, format!("range refused: {why}"))
}

fn millis_after(time: Duration) -> u64 {
    let since_1970 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default() + time;
    u64::try_from(since_1970.as_millis()).unwrap_or(u64::MAX)
}
