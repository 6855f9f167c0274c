//! Sweeps the fencing marks of a shard. Nodes do this; see `docs/design/locks.md`.

use std::collections::BTreeSet;

use atoll_api::{KeyRange, MarkOp, Op, Reply, Token, ValidTokens};
use atoll_base::{Failure, KeyspaceId, ShardId};
use atoll_cluster::{RequestBody, ResponseBody};
use bytes::Bytes;

use crate::client::Client;
use crate::rpc::call::{Where, unexpected};

impl Client {
    /// Replaces the marks of released locks by the smallest tokens that are still valid.
    ///
    /// # Errors
    /// The first failure of `shard`. Marks of locks whose shards do not respond are left alone.
    #[doc(hidden)]
    pub async fn sweep_marks(&self, shard: ShardId) -> Result<(), Failure> {
        let (mut page, mut raised) = (Some(Bytes::new()), BTreeSet::new());
        while let Some(from) = page.clone() {
            let mut swept = match self.change_marks(shard, MarkOp::Sweep { from }).await? {
                Reply::Swept(swept) => swept,
                other => return Err(unexpected("a sweep of fencing marks", &other)),
            };
            swept.keyspaces.retain(|keyspace| raised.insert(*keyspace));
            // Otherwise the page is swept again, with the new minimums.
            if swept.keyspaces.is_empty() {
                page = swept.next;
            }
            for keyspace in swept.keyspaces {
                self.raise_minimums(shard, keyspace).await?;
            }
        }
        Ok(())
    }

    /// Tells `shard` which tokens the locks of `keyspace` can still have.
    async fn raise_minimums(&self, shard: ShardId, keyspace: KeyspaceId) -> Result<(), Failure> {
        let catalog = self.catalog();
        if catalog.has_dropped(keyspace) {
            let valid =
                ValidTokens { names: KeyRange::ALL, minimum: Token(u64::MAX), older: Vec::new() };
            return self.change_marks(shard, MarkOp::Raise { keyspace, valid }).await.map(drop);
        }
        let homes: Vec<_> = catalog.shards_in(keyspace, b"", None).map(|it| it.shard).collect();
        for home in homes.into_iter().filter(|home| *home != shard) {
            let asked = self.ask_leader(home, RequestBody::ValidTokens).await;
            if let Ok(ResponseBody::ValidTokens(valid)) = asked {
                self.change_marks(shard, MarkOp::Raise { keyspace, valid: *valid }).await?;
            }
        }
        Ok(())
    }

    pub(crate) async fn change_marks(&self, shard: ShardId, op: MarkOp) -> Result<Reply, Failure> {
        let (dest, deadline) = (Where::Shard(shard), self.default_deadline());
        Ok(self.inner().command(dest, Op::Marks(op), deadline).await?.reply)
    }
}
