//! Changes the number of a keyspace's replicas.

use atoll_base::{Failure, ShardId};
use atoll_cluster::descriptor::votes;
use atoll_cluster::plan::region::set_replicas;
use atoll_cluster::{Catalog, Descriptor};

use crate::client::Client;

impl Client {
    /// Sets the number of replicas of each shard of a keyspace, and of the partitions of its
    /// streams. The cluster then adds or removes replicas online, one at a time for each shard.
    /// Returns at once; [`Client::shards_off_goal`] tells what remains.
    ///
    /// # Errors
    /// `NotFound`; `InvalidArgument` for a number that the protocol, the nodes, the minimum of
    /// in-sync replicas or the region policy do not allow.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// client.set_replicas("orders", 5).await?;
    /// println!("{} shards have yet to change", client.shards_off_goal("orders").await?.len());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_replicas(&self, keyspace: &str, replicas: u32) -> Result<(), Failure> {
        let plan = |catalog: &Catalog| set_replicas(catalog, keyspace, replicas);
        self.change_if_needed(plan, self.default_deadline()).await
    }

    /// The shards of a keyspace that have more or fewer replicas than its goal, or whose last
    /// replica is still being added or removed.
    ///
    /// # Errors
    /// `NotFound`, and when the catalog cannot be read.
    pub async fn shards_off_goal(&self, keyspace: &str) -> Result<Vec<ShardId>, Failure> {
        let catalog = self.newest_catalog().await?;
        let id = catalog.require_keyspace(keyspace)?.record.id;
        let is_off = |shard: &&Descriptor| {
            catalog.replicas_wanted(shard.keyspace) != Some(votes(shard))
                || catalog
                    .balance()
                    .move_of(shard.shard)
                    .is_some_and(|it| it.from.xor(it.to).is_some())
        };
        let shards =
            catalog.descriptors().filter(|it| !it.dropped && catalog.owner(it.keyspace) == id);
        Ok(shards.filter(is_off).map(|shard| shard.shard).collect())
    }
}
