//! Support for programs that were written before [`Feature::Splits`]. It is needed as long as such
//! programs are supported, whatever the format of the cluster.
//!
//! Client libraries of format 1 address leases and watches by shard id, and refuse transactions
//! over several shards. Some gRPC calls also need all their keys in one shard. The first such
//! request turns off automatic splits and merges of its keyspace. The policy is in the catalog, so
//! it also protects programs that run only now and then.
//!
//! After a split by command, the node visits all copies of a lease for those libraries.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{Command, KeyEnd, LeaseOp, Op, Target, TxnOp};
use atoll_base::{Code, Epoch, Failure, Feature, KeyspaceId};
use atoll_client::{Client, Keyspace};
use atoll_cluster::plan::can_split;
use atoll_cluster::{Catalog, Descriptor, RequestBody, ResponseBody, ShardRequest};
use atoll_runtime::backoff;
use atoll_runtime::driver::NodeContext;
use bytes::Bytes;
use tokio::sync::watch;

const RETRY_PAUSE_MAX: Duration = Duration::from_secs(1);

/// Shared by the services of one node.
#[derive(Clone)]
pub struct OldClients {
    ctx: Arc<NodeContext>,
    client: Client,
    /// Keyspaces whose policy is still to be changed.
    pending: watch::Sender<BTreeSet<KeyspaceId>>,
}

impl OldClients {
    /// Creates the state. [`Self::run`] does the background work.
    pub fn new(ctx: Arc<NodeContext>, client: Client) -> Self {
        Self { ctx, client, pending: watch::Sender::default() }
    }

    /// Writes the policies to the catalog. Runs until it is aborted.
    pub async fn run(self) {
        let mut pending = self.pending.subscribe();
        let mut backoff = backoff::up_to(RETRY_PAUSE_MAX);
        while let Ok(ids) = pending.wait_for(|ids| !ids.is_empty()).await.map(|ids| ids.clone()) {
            for id in ids {
                match self.stop_splits(id).await {
                    Ok(()) => {
                        self.pending.send_if_modified(|ids| ids.remove(&id));
                        backoff.reset();
                    }
                    Err(failure) => {
                        tracing::debug!(%failure, "automatic splits are turned off later");
                        tokio::time::sleep(backoff.pause()).await;
                    }
                }
            }
        }
    }

    async fn stop_splits(&self, id: KeyspaceId) -> Result<(), Failure> {
        let catalog = self.client.newest_catalog().await?;
        let name = catalog.keyspace_name(id).filter(|_| catalog.balance().keyspace(id).auto_split);
        let Some(name) = name else { return Ok(()) };
        self.client.balance_keyspace(name, |policy| policy.auto_split = false).await?;
        tracing::warn!(
            "automatic splits and merges of keyspace {name} are now off: a client depends on its \
             shard boundaries; update it, then run atoll cluster balance on --keyspace {name}"
        );
        Ok(())
    }

    fn keep_shards(&self, catalog: &Catalog, shard: &Descriptor) {
        let id = shard.keyspace;
        if catalog.balance().keyspace(id).auto_split && splittable(catalog, shard).is_some() {
            self.pending.send_if_modified(|ids| ids.insert(id));
        }
    }

    /// Notes a gRPC call that needs keys to stay in one shard. If the keyspace has several shards,
    /// or a target of several, its users expect boundaries.
    pub(super) fn on_single_shard_call(&self, keyspace: &Keyspace) {
        self.ctx.catalog.with(|catalog| {
            if let Some(id) = catalog.keyspace(keyspace.name()).map(|at| at.record.id)
                && let Some(only) = catalog.shard_of(id, b"").filter(|first| first.end.is_none())
                && catalog.balance().keyspace(id).target_shards <= 1
            {
                self.keep_shards(catalog, only);
            }
        });
    }

    /// Notes a request from a library of format 1.
    pub(super) fn on_request(&self, request: &ShardRequest) {
        let depends_on_boundaries = match &request.body {
            RequestBody::Watch(_) | RequestBody::KeepAlive { .. } => true,
            RequestBody::Command(command) => op_depends_on_boundaries(&command.op),
            _ => false,
        };
        if depends_on_boundaries {
            self.ctx.catalog.with(|catalog| {
                catalog.live_shard(request.shard).inspect(|shard| self.keep_shards(catalog, shard));
            });
        }
    }

    /// Whether [`Self::visit_copies`] serves this request from a library of format 1.
    pub(super) fn may_have_copies(&self, request: &ShardRequest) -> bool {
        let is_for_lease = match &request.body {
            RequestBody::Command(Command { op, .. }) => {
                matches!(op.without_user(), Op::Lease(LeaseOp::Revoke { .. }))
            }
            body => matches!(body, RequestBody::KeepAlive { .. } | RequestBody::Lease { .. }),
        };
        is_for_lease && self.locate(request).is_some()
    }

    /// Renews, reads or revokes all copies of the request's leases.
    pub(super) async fn visit_copies(
        &self,
        request: ShardRequest,
    ) -> Result<ResponseBody, Failure> {
        let is_current =
            |(.., epoch): &(_, _, Epoch)| [Epoch::ZERO, *epoch].contains(&request.epoch);
        let Some((keyspace, key, _)) = self.locate(&request).filter(is_current) else {
            let text = format!("shard {} is not at epoch {}", request.shard, request.epoch);
            return Err(Failure::new(Code::StaleEpoch, text));
        };
        let keyspace = keyspace.with_timeout(request.deadline.since(self.ctx.now()));
        match request.body {
            RequestBody::KeepAlive { leases } => {
                keyspace.keep_alive(&key, leases).await.map(ResponseBody::KeptAlive)
            }
            RequestBody::Lease { id, keys } => {
                keyspace.lease_status(&key, id, keys).await.map(ResponseBody::Lease)
            }
            RequestBody::Command(mut revoke) => {
                revoke.op.take_user();
                keyspace.carry_out(&key, revoke).await.map(ResponseBody::Command)
            }
            _ => Err(Failure::new(Code::Internal, "the request names no lease")),
        }
    }

    /// The keyspace, first key and epoch of the request's shard, if that can split.
    fn locate(&self, request: &ShardRequest) -> Option<(Keyspace, Bytes, Epoch)> {
        self.ctx.catalog.with(|catalog| {
            let shard = catalog.live_shard(request.shard)?;
            let keyspace = self.client.keyspace(splittable(catalog, shard)?);
            Some((keyspace, shard.start.clone(), shard.epoch))
        })
    }
}

/// The name of the shard's keyspace, if that can split.
fn splittable<'a>(catalog: &'a Catalog, shard: &Descriptor) -> Option<&'a str> {
    let name = catalog.keyspace_name(shard.keyspace)?;
    (catalog.format().has(Feature::Splits) && can_split(name, shard.protocol)).then_some(name)
}

fn op_depends_on_boundaries(op: &Op) -> bool {
    matches!(op, Op::Lease(LeaseOp::Grant { .. }))
        || matches!(op.describe().target, Target::Txn(txn) if has_several_keys(txn))
}

/// Whether a split could divide the transaction. Nested ones and streams count as several keys.
pub(super) fn has_several_keys(txn: &TxnOp) -> bool {
    let single = |key, end: &KeyEnd| (*end == KeyEnd::Single).then_some(key);
    let steps = txn.own_steps().map(|it| it.keys().and_then(|(_, key, end)| single(key, end)));
    let mut keys = txn.compares.iter().map(|it| single(&it.key, &it.end)).chain(steps);
    keys.next().is_some_and(|first| first.is_none() || keys.any(|key| key != first))
}
