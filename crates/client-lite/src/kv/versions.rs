//! Concurrent versions of a key in leaderless keyspaces.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fmt::{self, Display};
use std::str::FromStr;
use std::time::Duration;

use atoll_api::refusal::Refusal;
use atoll_api::{
    Expiries, KeyEnd, KeyValue, RangePage, RangeQuery, Replaces, Version, VersionId, Write,
};
use atoll_base::{Code, Direction, Failure, Incarnation, NodeId, ReplicaId, Revision, ShardId};
use atoll_cluster::{Descriptor, LeaderlessOp, LeaderlessResult, Protocol};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;

use super::fan_out::sum_of;
use super::keyspace::Keyspace;
use super::leaderless::Written;
use super::scan::{Page, Scan};
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;

/// Extra keys read from each shard per page, since keys are not spread perfectly evenly.
const SPARE_KEYS: u64 = 8;

/// All versions of a key of a leaderless keyspace, as one replica has them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Versions {
    /// The values, the latest first. There are several after concurrent writes, and none if the key
    /// does not exist.
    pub values: Vec<Bytes>,
    /// The causal context of the read, for [`Keyspace::put_after`].
    pub context: Context,
    /// Whether a majority took part, so that the read has the guarantees of
    /// [`Copies::Quorum`](crate::Copies::Quorum).
    pub has_quorum: bool,
}

/// Identifies the versions that a caller has read. Its text is the same in all libraries, so another
/// process can make the write.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Context {
    /// The versions.
    pub versions: Vec<VersionId>,
}

impl Versions {
    /// Whether a plain read has failed because a key has differing concurrent values.
    #[must_use]
    pub fn is_conflict(failure: &Failure) -> bool {
        matches!(Refusal::of(failure), Some(Refusal::ConcurrentValues { .. }))
    }
}

impl Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, VersionId { origin, number, part }) in self.versions.iter().enumerate() {
            let separator = if at == 0 { "" } else { "," };
            write!(f, "{separator}{}.{}.{number}.{part}", origin.node.0, origin.incarnation.0)?;
        }
        Ok(())
    }
}

impl FromStr for Context {
    type Err = Failure;

    fn from_str(text: &str) -> Result<Self, Failure> {
        let version = |text: &str| {
            let numbers: Option<Vec<u64>> = text.split('.').map(|it| it.parse().ok()).collect();
            let [node, incarnation, number, part] = numbers?[..] else { return None };
            let origin = ReplicaId { node: NodeId(node), incarnation: Incarnation(incarnation) };
            Some(VersionId { origin, number, part: part.try_into().ok()? })
        };
        let versions: Option<_> = text.split_terminator(',').map(version).collect();
        versions.map(|versions| Self { versions }).ok_or_else(|| {
            Failure::new(Code::InvalidArgument, "the context is not from a read of versions")
        })
    }
}

impl Keyspace {
    /// Returns the replication protocol of this keyspace.
    ///
    /// # Errors
    /// `NotFound` when there is no such keyspace.
    pub async fn protocol(&self) -> Result<Protocol, Failure> {
        let shards = self.shards(&Keys::all(), self.deadline()).await?;
        Ok(shards.first().map_or(Protocol::Raft, |shard| shard.protocol))
    }

    /// Reads all concurrent versions of a key in a leaderless keyspace.
    ///
    /// # Errors
    /// As [`Keyspace::get`]; `Unsupported` unless the keyspace is leaderless.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let carts = client.keyspace("carts");
    /// let found = carts.versions("u1").await?;
    /// if found.values.len() > 1 {
    ///     let merged = found.values.concat();
    ///     carts.put_after(&found.context, "u1", merged).await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn versions(&self, key: impl Into<Bytes>) -> Result<Versions, Failure> {
        let response = self.execute(LeaderlessOp::Versions { key: key.into() }).await?;
        let has_quorum = response.has_quorum;
        match response.result {
            LeaderlessResult::Versions(found) => {
                let versions = found.iter().map(|version| version.id).collect();
                let values = found.into_iter().map(|Version { value, .. }| value).collect();
                Ok(Versions { values, context: Context { versions }, has_quorum })
            }
            other => Err(unexpected("a leaderless request", &other)),
        }
    }

    /// Sets a key in a leaderless keyspace and returns how many replicas stored it. Replaces all
    /// versions that a read through this handle would return.
    ///
    /// # Errors
    /// As [`Keyspace::put`]; `Unsupported` unless the keyspace is leaderless.
    pub async fn put_copies(
        &self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Written, Failure> {
        Ok(self.write_one(Write::put(key, value)).await?.0)
    }

    /// Sets a key, replacing only the versions in `context`. Concurrently written versions are
    /// kept.
    ///
    /// # Errors
    /// As [`Keyspace::put`]; `Unsupported` unless the keyspace is leaderless.
    pub async fn put_after(
        &self,
        context: &Context,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Written, Failure> {
        let replaces = Replaces::These(context.versions.clone());
        Ok(self.write_one(Write::Put { key: key.into(), value: value.into(), replaces }).await?.0)
    }

    /// Deletes only the versions in `context`.
    ///
    /// # Errors
    /// As [`Keyspace::put_after`].
    pub async fn delete_after(
        &self,
        context: &Context,
        key: impl Into<Bytes>,
    ) -> Result<Written, Failure> {
        let (end, replaces) = (KeyEnd::Single, Replaces::These(context.versions.clone()));
        Ok(self.write_one(Write::Delete { key: key.into(), end, replaces }).await?.0)
    }
}

/// One page of each shard.
#[derive(Default)]
struct ShardPages {
    pages: Vec<RangePage>,
    times: Expiries,
    /// The first key of each page that has differing concurrent values.
    conflicts: BTreeSet<Bytes>,
}

impl Scan {
    /// The next page of a hash-partitioned keyspace: reads every shard and merges the results up to
    /// the key that all of them have reached.
    pub(crate) async fn merged_page(
        &self,
        query: RangeQuery,
        (shards, limit): (Vec<Descriptor>, u64),
        deadline: Instant,
    ) -> Result<(Page, Expiries, Option<Bytes>), Failure> {
        let share = limit.div_ceil(shards.len().max(1) as u64) + SPARE_KEYS;
        let query = RangeQuery { limit: Some(share.min(limit)), ..query };
        let ShardPages { pages, times, conflicts } =
            self.all_shards(&query, &shards, deadline).await?;
        let direction = query.direction;
        let is_before = |a: &Bytes, b: &Bytes| match direction {
            Direction::Forward => a < b,
            Direction::Backward => a > b,
        };
        // The result is incomplete from the first unread key of any shard onwards.
        let unread = pages.iter().filter_map(|page| page.more.clone());
        let mut more = unread.reduce(|a, b| if is_before(&b, &a) { b } else { a });
        let mut kvs: Vec<KeyValue> = pages.into_iter().flat_map(|page| page.kvs).collect();
        kvs.retain(|kv| more.as_ref().is_none_or(|more| is_before(&kv.key, more)));
        match direction {
            Direction::Forward => kvs.sort_unstable_by(|a, b| a.key.cmp(&b.key)),
            Direction::Backward => kvs.sort_unstable_by_key(|kv| Reverse(kv.key.clone())),
        }
        if let Some(first_left) = kvs.get(usize::try_from(limit).unwrap_or(usize::MAX)) {
            more = Some(first_left.key.clone());
            kvs.truncate(limit as usize);
        }
        // A conflict beyond the page must not fail a scan that ends before it.
        if let Some(kv) = kvs.iter().find(|kv| conflicts.contains(&kv.key)) {
            self.keyspace().check_conflict(&kv.key)?;
        }
        let (shard, revision) = (ShardId(0), Revision::ZERO);
        Ok((Page { shard, revision, staleness: Duration::MAX, kvs }, times, more))
    }

    /// Runs the query on all `shards` concurrently.
    async fn all_shards(
        &self,
        query: &RangeQuery,
        shards: &[Descriptor],
        deadline: Instant,
    ) -> Result<ShardPages, Failure> {
        let requests = shards.iter().map(|shard| {
            let body = self.request(query.clone(), self.consistency);
            self.keyspace().translate(Where::Shard(shard.shard), body, deadline)
        });
        let mut all = ShardPages::default();
        let mut requests = FuturesUnordered::from_iter(requests);
        while let Some(response) = requests.next().await {
            let (_, body, conflict) = response?;
            let (page, times, _) =
                body.into_page().map_err(|other| unexpected("a range", &other))?;
            all.pages.push(page);
            all.times.extend(times);
            all.conflicts.extend(conflict);
        }
        Ok(all)
    }

    /// Counts the keys of a range in a hash-partitioned keyspace.
    pub(crate) async fn merged_count(
        &self,
        query: RangeQuery,
        shards: &[Descriptor],
    ) -> Result<u64, Failure> {
        let mut counts = Vec::new();
        for shard in shards {
            counts.push(self.count_in(shard, RangeQuery { count_only: true, ..query.clone() }));
        }
        sum_of(counts).await
    }

    async fn count_in(&self, shard: &Descriptor, mut query: RangeQuery) -> Result<u64, Failure> {
        let mut count = 0;
        loop {
            let (one, deadline) = (std::slice::from_ref(shard), self.keyspace().deadline());
            let mut pages = self.all_shards(&query, one, deadline).await?.pages;
            let Some(page) = pages.pop() else { return Ok(count) };
            count += page.count;
            let Some(next) = page.uncounted else { return Ok(count) };
            query.start = next;
        }
    }
}
