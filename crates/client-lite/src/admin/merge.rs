//! Merges shards.

use atoll_base::Failure;
use atoll_cluster::Descriptor;
use atoll_cluster::catalog::operation::Goal;
use bytes::Bytes;

use crate::client::Client;

impl Client {
    /// Merges the two shards of the keyspace that meet at `key`; does nothing if no shard begins
    /// there. Returns the shard that holds `key`.
    ///
    /// The right shard is first moved to the nodes of the left one. Requests to its keys then wait
    /// while the members write its state to disk. Watches, scans, leases, locks and streams
    /// continue.
    ///
    /// # Errors
    /// `PreconditionFailed` if a member does not respond, two leases have the same id, or the
    /// keyspace has fixed shards. `DeadlineExceeded` if the merge was cancelled, or is committed
    /// but still waits for a majority.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// let merged = client.merge("orders", "m").await?;
    /// println!("shard {} holds both sides", merged.shard);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn merge(
        &self,
        keyspace: &str,
        key: impl Into<Bytes>,
    ) -> Result<Descriptor, Failure> {
        let (key, wait) = (key.into(), self.inner().options.timeout);
        self.operate(Goal::Merge(keyspace.to_owned(), key.clone()), wait, &mut |_, _| ()).await?;
        self.inner().map.load().find(keyspace.into(), &key).cloned()
    }
}
