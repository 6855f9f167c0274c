//! Splits shards.

use atoll_base::{Code, Failure};
use atoll_cluster::Descriptor;
use atoll_cluster::catalog::operation::Goal;
use atoll_cluster::plan::operation;
use bytes::Bytes;

use crate::client::Client;
use crate::rpc::keys::Keys;

impl Client {
    /// Splits a shard online so that a new shard starts at `key`. Does nothing if one already does.
    /// Returns the left and the right shard.
    ///
    /// # Errors
    /// `PreconditionFailed` if a member lags or does not respond, or the keyspace has fixed shards.
    /// `DeadlineExceeded` if a majority did not persist the new shard in time; repeat the call to
    /// keep waiting.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let [left, right] = client.split("orders", "m").await?;
    /// println!("shard {} ends where shard {} begins", left.shard, right.shard);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn split(
        &self,
        keyspace: &str,
        key: impl Into<Bytes>,
    ) -> Result<[Descriptor; 2], Failure> {
        let goal = Goal::Split(keyspace.to_owned(), key.into());
        self.operate(goal.clone(), self.inner().options.timeout, &mut |_, _| ()).await?;
        match operation::shards(&self.inner().map.load().catalog, &goal)[..] {
            [left, right] if left != right => Ok([left.clone(), right.clone()]),
            _ => {
                let text = format!("no two shards of keyspace {keyspace} meet at the key any more");
                Err(Failure::new(Code::NotFound, text))
            }
        }
    }

    /// Returns the shortest key that halves the shard with the most keys. This counts all keys, so
    /// choose the split key yourself for large keyspaces.
    ///
    /// # Errors
    /// `PreconditionFailed` where no shard has two keys; otherwise as a scan.
    pub async fn middle_key(&self, keyspace: &str) -> Result<Bytes, Failure> {
        let shards = self.describe_keyspace(keyspace).await?.shards;
        let keyspace = self.keyspace(keyspace);
        let mut largest = (0, Keys::all());
        for shard in &shards {
            let keys = Keys::all().clip(&shard.start, shard.end.as_ref());
            let count = keyspace.scan(keys.clone()).count().await?;
            if count > largest.0 {
                largest = (count, keys);
            }
        }
        let (count, keys) = largest;
        let mut scan = keyspace.scan(keys).keys_only();
        let (mut left, mut before) = (count / 2, Bytes::new());
        while let Some(kv) = scan.next().await? {
            if left == 0 && count > 1 {
                return Ok(atoll_base::ordkey::separator(&before, &kv.key));
            }
            (left, before) = (left.saturating_sub(1), kv.key);
        }
        let text = format!("keyspace {} has no shard with two keys", keyspace.name());
        Err(Failure::new(Code::PreconditionFailed, text))
    }
}
