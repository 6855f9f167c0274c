//! How all pages of a scan come to show one moment.
//!
//! Within one shard, the first page fixes the revision of the others. A scan that needs more shards
//! first gets a revision for each of them, and then reads like a snapshot.

use std::time::Duration;

use atoll_api::{KeyRange, RangeQuery};
use atoll_base::{Failure, Feature, KeyspaceId, Revision, ShardId};
use atoll_client_connection::link::BoxFuture;
use atoll_cluster::Consistency;
use tokio::time::Instant;

use super::{Fetched, Scan};
use crate::kv::cut::Cut;
use crate::kv::keyspace::Keyspace;
use crate::kv::snapshot::{HistoryPin, SnapshotPart};
use crate::rpc::barriers::Revisions;
use crate::rpc::keys::Keys;

/// Leaders keep the revision of a barrier for two seconds, so a shorter scan pins no history. A pin
/// costs a log entry, and delays compactions for a minute.
const PIN_AFTER: Duration = Duration::from_secs(1);

/// Which keys must show one moment.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Moment {
    /// Those that the scan returns.
    UpToLimit,
    /// All keys of the range, because another scan may continue this one.
    WholeRange,
    /// Those of each shard.
    PerShard,
}

impl Scan {
    /// Fixes the moment also for the keys beyond the limit, for [`Scan::revisions`].
    #[doc(hidden)]
    #[must_use]
    pub fn for_whole_range(self) -> Self {
        Self { moment: Moment::WholeRange, ..self }
    }

    /// Reads each shard at another moment, for a caller that needs no consistent result.
    pub(crate) fn shard_by_shard(self) -> Self {
        Self { moment: Moment::PerShard, ..self }
    }

    /// The keyspace and the revisions of the scan's moment, once it has read a page.
    #[doc(hidden)]
    #[must_use]
    pub fn revisions(&self) -> Option<(KeyspaceId, Vec<(KeyRange, Revision)>)> {
        if let Some((id, held)) = &self.snapshot {
            return Some((*id, held.parts().map(|it| (it.range.clone(), it.revision)).collect()));
        }
        let (id, keys, revision) = self.pinned.as_ref().filter(|_| self.wants_moment())?;
        Some((*id, vec![(range_of(keys), *revision)]))
    }

    /// Continues at the [`Scan::revisions`] of another scan. It reads no keys outside of them.
    #[doc(hidden)]
    #[must_use]
    pub fn at_revisions(mut self, keyspace: KeyspaceId, parts: Vec<(KeyRange, Revision)>) -> Self {
        let wanted = self.rest.as_ref().map(range_of);
        let clip = |(range, revision): (KeyRange, _)| {
            Some((range.intersection(wanted.as_ref()?)?, revision))
        };
        let parts: Revisions = parts.into_iter().filter_map(clip).collect();
        let ends = parts.first().zip(parts.last());
        self.rest =
            ends.map(|((first, _), (last, _))| Keys::new(first.start.clone(), last.end.clone()));
        self.read_at(keyspace, parts);
        self
    }

    /// Asks the shards to keep the history of the scan's moment for a minute. If one does not
    /// respond soon, the scan can go on as long as that history is within the keyspace's limits.
    #[doc(hidden)]
    pub async fn keep_history(&self) {
        if let Some((_, held)) = &self.snapshot {
            let _ = held.renew(self.keyspace.inner(), Instant::now() + PIN_AFTER).await;
        }
    }

    fn wants_moment(&self) -> bool {
        let is_fresh = match self.consistency {
            Consistency::Linearizable => true,
            Consistency::Stale { max } => max == Some(Duration::ZERO),
        };
        is_fresh && self.at.is_none() && self.moment != Moment::PerShard
    }

    /// Whether the next page is the first one, and has to fix the moment.
    pub(super) fn lacks_moment(&self) -> bool {
        self.wants_moment() && self.snapshot.is_none() && self.pinned.is_none()
    }

    /// The first page has reached the limit. If it has fixed no revision for other shards, the keys
    /// beyond the limit get a moment of their own.
    pub(super) fn forget_partial_moment(&mut self) {
        let (Some(rest), true) = (&self.rest, self.wants_moment()) else { return };
        self.pinned.take_if(|(_, keys, _)| !range_of(keys).includes(&range_of(rest)));
    }

    /// As [`Scan::fetch`]. Takes a snapshot if the first page leaves keys in other shards to be read.
    pub(super) async fn fetch_at_one_moment(
        &mut self,
        rest: &Keys,
        change: impl Fn(RangeQuery) -> RangeQuery,
        deadline: Instant,
    ) -> Result<Option<Fetched>, Failure> {
        if !self.lacks_moment() {
            return self.fetch(rest, change, deadline).await;
        }
        // The limit, if the first page can reach it.
        let limit =
            self.left.filter(|it| *it <= self.page_keys && self.moment == Moment::UpToLimit);
        if limit.is_some() || self.keyspace.shards(rest, deadline).await?.len() <= 1 {
            let fetched = self.fetch(rest, &change, deadline).await?;
            // The shard may have been split meanwhile.
            let needs_no_other_shard = |(section, (page, ..)): &Fetched| {
                range_of(&section.keys).includes(&range_of(rest))
                    || limit == Some(page.kvs.len() as u64)
            };
            if fetched.as_ref().is_none_or(needs_no_other_shard) {
                return Ok(fetched);
            }
        }
        self.take_snapshot(rest, deadline).await?;
        self.fetch(rest, change, deadline).await
    }

    /// Boxed, so that only this crate compiles it.
    pub(super) fn take_snapshot<'a>(
        &'a mut self,
        keys: &'a Keys,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            loop {
                let id = self.keyspace.id().await?;
                match revisions_now(self.keyspace.bound_to(id), id, keys, deadline).await {
                    Err(failure) if self.keyspace.has_moved_from(id, &failure) => {}
                    found => return found.map(|parts| self.read_at(id, parts)),
                }
            }
        })
    }

    fn read_at(&mut self, id: KeyspaceId, parts: Revisions) {
        let part = |(range, revision)| {
            let keyspace = self.keyspace.name().to_owned();
            (id, SnapshotPart { keyspace, shard: ShardId::default(), range, revision })
        };
        let parts = parts.into_iter().map(part).collect();
        self.snapshot = Some((id, HistoryPin::new(self.keyspace.inner(), parts, PIN_AFTER)));
        self.keyspace.bound_id = Some(id);
    }
}

async fn revisions_now(
    keyspace: Keyspace,
    id: KeyspaceId,
    keys: &Keys,
    deadline: Instant,
) -> Result<Revisions, Failure> {
    let (client, range) = (keyspace.client().clone(), range_of(keys));
    if client.inner().map.load().catalog.format().has(Feature::Barriers) {
        return client.inner().revisions_now(id, &range, deadline).await;
    }
    // Until the cluster is upgraded, some node may know no barriers.
    let cut = Cut::of_keys(&client, vec![keyspace], keys.clone(), deadline).await?;
    let shards = cut.find(deadline).await?.into_iter();
    Ok(shards.filter_map(|((_, it), at)| Some((range.intersection(&it.range())?, at))).collect())
}

fn range_of(keys: &Keys) -> KeyRange {
    KeyRange { start: keys.start().clone(), end: keys.end().cloned() }
}
