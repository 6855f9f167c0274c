//! Counters and sets of leaderless keyspaces. A key can have a value, a counter and a set, and a
//! delete removes all three.

use std::collections::VecDeque;

use atoll_api::{ListPage, ListQuery, Write};
use atoll_base::{Failure, ShardId};
use atoll_cluster::{LeaderlessOp, LeaderlessResult};
use bytes::Bytes;

use super::Written;
use crate::kv::keyspace::Keyspace;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;

/// Counters, or elements of sets, page by page: one shard after the other, each in key order.
pub struct Listing<T> {
    keyspace: Keyspace,
    keys: Keys,
    /// The shards that are left, once they are known.
    shards: Option<VecDeque<ShardId>>,
    cursor: Bytes,
    op: fn(ListQuery) -> LeaderlessOp,
    page: fn(LeaderlessResult) -> Result<ListPage<T>, Failure>,
}

impl Keyspace {
    /// Adds to a counter of a leaderless keyspace. Concurrent additions all count.
    ///
    /// # Errors
    /// As [`Keyspace::put`]. After an unknown outcome it is not retried, and fails with `Maybe`: it
    /// has counted once or not at all.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let visits = client.keyspace("visits");
    /// visits.add("home", 1).await?;
    /// visits.insert("visitors", "ann").await?;
    /// println!("{} by {:?}", visits.counter("home").await?, visits.elements("visitors").await?);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn add(&self, key: impl Into<Bytes>, amount: i64) -> Result<Written, Failure> {
        Ok(self.write_one(Write::Add { key: key.into(), amount: amount.into() }).await?.0)
    }

    /// Reads a counter; zero if it was never changed, or deleted.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn counter(&self, key: impl Into<Bytes>) -> Result<i128, Failure> {
        Ok(self.counters(Keys::one(key)).items().await?.pop().unwrap_or(0))
    }

    /// Inserts an element into a set of a leaderless keyspace.
    ///
    /// # Errors
    /// As [`Keyspace::put`].
    pub async fn insert(
        &self,
        key: impl Into<Bytes>,
        element: impl Into<Bytes>,
    ) -> Result<Written, Failure> {
        Ok(self.write_one(Write::Insert { key: key.into(), element: element.into() }).await?.0)
    }

    /// Removes an element from a set; true when the replica had it. A concurrent insert wins.
    ///
    /// # Errors
    /// As [`Keyspace::put`].
    pub async fn remove(
        &self,
        key: impl Into<Bytes>,
        element: impl Into<Bytes>,
    ) -> Result<bool, Failure> {
        Ok(self.write_one(Write::Remove { key: key.into(), element: element.into() }).await?.1)
    }

    /// All elements of a set, in order. [`Keyspace::sets`] reads a large one in pages.
    ///
    /// # Errors
    /// As [`Keyspace::get`].
    pub async fn elements(&self, key: impl Into<Bytes>) -> Result<Vec<Bytes>, Failure> {
        self.sets(Keys::one(key)).items().await
    }

    /// Lists the counters in a range that are not zero.
    #[must_use]
    pub fn counters(&self, keys: Keys) -> Listing<i128> {
        let page = |result| match result {
            LeaderlessResult::Counters(page) => Ok(page),
            other => Err(unexpected("a leaderless request", &other)),
        };
        let (keyspace, op) = (self.clone(), LeaderlessOp::Counters);
        Listing { keyspace, keys, shards: None, cursor: Bytes::new(), op, page }
    }

    /// Lists the sets in a range, as pairs of key and element.
    #[must_use]
    pub fn sets(&self, keys: Keys) -> Listing<Bytes> {
        let page = |result| match result {
            LeaderlessResult::Elements(page) => Ok(page),
            other => Err(unexpected("a leaderless request", &other)),
        };
        let (keyspace, op) = (self.clone(), LeaderlessOp::Elements);
        Listing { keyspace, keys, shards: None, cursor: Bytes::new(), op, page }
    }

    /// The shards of a hash-partitioned keyspace that may hold any of `keys`.
    pub(crate) async fn hashed_shards(&self, keys: &Keys) -> Result<VecDeque<ShardId>, Failure> {
        if *keys == Keys::one(keys.start().clone()) {
            let dest = Where::Key { keyspace: self.target(), key: keys.start() };
            return Ok([self.inner().locate(dest, self.deadline()).await?.shard].into());
        }
        Ok(self.shards(keys, self.deadline()).await?.iter().map(|shard| shard.shard).collect())
    }
}

impl<T> Listing<T> {
    /// The next page, which may be empty; `None` after the last one. Cancel safe: yes.
    ///
    /// # Errors
    /// As [`Keyspace::get`]. The listing can be continued after an error.
    pub async fn next_page(&mut self) -> Result<Option<Vec<(Bytes, T)>>, Failure> {
        let Self { keyspace, keys, shards, cursor, op, page } = self;
        let shards = match shards {
            Some(shards) => shards,
            None => shards.insert(keyspace.hashed_shards(keys).await?),
        };
        let Some(shard) = shards.front().copied() else { return Ok(None) };
        let (start, end) = (keys.start().clone(), keys.key_end());
        let op = op(ListQuery { start, end, cursor: cursor.clone() });
        let (_, response) = keyspace.request(Where::Shard(shard), op, keyspace.deadline()).await?;
        let ListPage { items, next } = page(response.result)?;
        if next.is_none() {
            shards.pop_front();
        }
        *cursor = next.unwrap_or_default();
        Ok(Some(items))
    }

    async fn items(mut self) -> Result<Vec<T>, Failure> {
        let mut all = Vec::new();
        while let Some(page) = self.next_page().await? {
            all.extend(page.into_iter().map(|(_, item)| item));
        }
        Ok(all)
    }
}
