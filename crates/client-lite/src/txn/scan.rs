//! A range that a transaction reads.

use std::collections::BTreeMap;

use atoll_api::RangeQuery;
use atoll_base::{Direction, Failure};
use atoll_cluster::txn::RangeRead;
use bytes::Bytes;

use super::transaction::Transaction;
use crate::rpc::keys::Keys;

/// A range to read in a transaction; see [`Transaction::scan`].
#[must_use = "call `collect` to read it"]
pub struct TransactionScan {
    transaction: Transaction,
    keyspace: String,
    keys: Keys,
    query: RangeQuery,
}

impl Transaction {
    /// All keys of a range with their values, this transaction's writes included. The closure runs
    /// again if a key of the range is added, changed or deleted before the commit.
    ///
    /// # Errors
    /// `TooLarge` beyond 100,000 keys or 64 MiB; as [`Keyspace::get`](crate::Keyspace::get).
    pub async fn range(
        &self,
        keyspace: &str,
        keys: Keys,
    ) -> Result<BTreeMap<Bytes, Bytes>, Failure> {
        Ok(self.scan(keyspace, keys).collect().await?.into_iter().collect())
    }

    /// As [`Transaction::range`], with the options of a scan.
    ///
    /// ```no_run
    /// # use atoll_client_lite::{Client, Failure, Keys};
    /// # async fn example(client: Client) -> Result<(), Failure> {
    /// let oldest = client.transaction(async |t| {
    ///     let first = t.scan("default", Keys::prefix("queue/")).limit(1).collect().await?.pop();
    ///     if let Some((key, _)) = &first {
    ///         t.delete("default", key.clone());
    ///     }
    ///     Ok(first)
    /// });
    /// println!("{:?}", oldest.await?);
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, keyspace: &str, keys: Keys) -> TransactionScan {
        let query = RangeQuery::new(keys.start().clone(), keys.key_end());
        TransactionScan { transaction: self.clone(), keyspace: keyspace.to_owned(), keys, query }
    }
}

impl TransactionScan {
    /// Returns at most this many keys. Changes beyond the last key that is read are no conflict.
    pub fn limit(mut self, keys: u64) -> Self {
        self.query.limit = Some(keys);
        self
    }

    /// Begins with the last key.
    pub fn descending(mut self) -> Self {
        self.query.direction = Direction::Backward;
        self
    }

    /// Returns empty values.
    pub fn keys_only(mut self) -> Self {
        self.query.keys_only = true;
        self
    }

    /// Reads the keys and values, in the order of the scan.
    ///
    /// # Errors
    /// As [`Transaction::range`].
    pub async fn collect(self) -> Result<Vec<(Bytes, Bytes)>, Failure> {
        let Self { transaction, keyspace, keys, query } = self;
        let RangeQuery { limit, direction, keys_only, .. } = query;
        if keys.is_empty() {
            return Ok(Vec::new());
        }
        transaction.with(&keyspace, |changes| changes.check_readable(&keys))?;
        let limit = limit.map_or(usize::MAX, |it| usize::try_from(it).unwrap_or(usize::MAX));
        let mut read = RangeRead::of_query(transaction.keyspace_id(&keyspace).await?, query);
        loop {
            read = transaction.read(read).await?;
            // Keys that the transaction has deleted don't count against the limit.
            let shown = transaction
                .with(&keyspace, |it| read.kvs.iter().filter(|kv| !it.hides(&kv.key)).count());
            // After many such keys it reads ahead, so that the requests stay few.
            let more = limit.saturating_sub(shown).max((read.kvs.len() - shown) / 2);
            if shown >= limit || !read.read_more(more as u64) {
                break;
            }
        }
        let all = transaction.with(&keyspace, |changes| changes.apply_to(read.kvs, &keys));
        let mut pairs = Vec::from_iter(all);
        if direction == Direction::Backward {
            pairs.reverse();
        }
        pairs.truncate(limit);
        if keys_only {
            pairs.iter_mut().for_each(|(_, value)| value.clear());
        }
        Ok(pairs)
    }
}
