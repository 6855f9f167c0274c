//! Has each node rewrite its engine and its log without the deleted data.
//!
//! A node can only leave out what it has deleted. So an erasure first waits until the leaders have
//! deleted the compacted history, and then until each node has applied those deletes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::LogIndex;
use atoll_client_lite::{Client, Code, Failure, Keyspace, NodeId, Role, ShardId};
use atoll_transport::stub::etcdserverpb::maintenance_client::MaintenanceClient;
use atoll_wire::etcd::etcdserverpb::DefragmentRequest;
use tokio::time::{Instant, sleep};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node has to apply what another replica has applied already.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// The metadata with which etcd's `Defragment` also erases the node's log. In the response it has the
/// node's id.
pub const ERASE_METADATA: &str = "atoll-erase";

/// Erases what these keyspaces have deleted, and reports the result of each node. The nodes take turns,
/// so that only one disk is busy.
///
/// # Errors
/// If the state of the keyspaces can't be read.
pub async fn erase_deleted(
    client: &Client,
    keyspaces: &[Keyspace],
    skipped: &BTreeSet<NodeId>,
    mut report: impl FnMut(NodeId, Result<(), Failure>),
) -> Result<(), Failure> {
    let mut shards = Vec::new();
    for keyspace in keyspaces {
        while keyspace.history().await?.iter().any(|(_, history)| history.is_collecting) {
            sleep(POLL_INTERVAL).await;
        }
        shards.extend(client.describe_keyspace(keyspace.name()).await?.shards);
    }
    let nodes = client.cluster_status().await?.nodes;
    let replicas = Vec::from_iter(nodes.iter().flat_map(|it| it.replicas.iter().flatten()));
    let mut goals: BTreeMap<NodeId, Vec<(ShardId, LogIndex)>> = BTreeMap::new();
    for shard in &shards {
        let own = replicas.iter().filter(|it| it.shard == shard.shard);
        let applied = own.map(|it| it.applied_index).max().unwrap_or(LogIndex(0));
        for member in shard.members.iter().filter(|it| it.role != Role::Witness) {
            goals.entry(member.node).or_default().push((shard.shard, applied));
        }
    }
    // A node without a replica may have had one earlier.
    for node in nodes.iter().map(|it| &it.node).filter(|it| !skipped.contains(&it.id)) {
        let done = async {
            await_applied(client, node.id, &goals.remove(&node.id).unwrap_or_default()).await?;
            defragment(client, node.id, &node.client_address).await
        };
        report(node.id, done.await);
    }
    Ok(())
}

/// Waits until the node has applied each of these shards up to its index.
async fn await_applied(
    client: &Client,
    node: NodeId,
    goals: &[(ShardId, LogIndex)],
) -> Result<(), Failure> {
    let deadline = Instant::now() + CATCH_UP_TIMEOUT;
    loop {
        let mut nodes = client.cluster_status().await?.nodes.into_iter();
        let Some(status) = nodes.find(|it| it.node.id == node) else {
            return Err(Failure::new(Code::NotFound, format!("node {node} has left the cluster")));
        };
        let replicas = status.replicas?;
        let is_behind = |(shard, index): &&(ShardId, LogIndex)| {
            replicas.iter().any(|it| it.shard == *shard && it.applied_index < *index)
        };
        let Some((shard, _)) = goals.iter().find(is_behind) else { return Ok(()) };
        if Instant::now() >= deadline {
            let text = format!("node {node} has not applied the compaction of shard {shard}");
            return Err(Failure::new(Code::Unreachable, text));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Calls etcd's `Defragment`, which covers the node's whole engine and so has no deadline.
async fn defragment(client: &Client, id: NodeId, address: &str) -> Result<(), Failure> {
    let (connector, credentials) = (client.connector(), client.connector().credentials());
    let channel = connector.channel(address).await?;
    let call = credentials.call(&channel, |token| async {
        let mut request = token.request(DefragmentRequest {});
        // The call must name a keyspace of one shard, or the node creates the keyspace `etcd`.
        let system = "system".parse().expect("the name is ASCII");
        request.metadata_mut().insert("atoll-keyspace", system);
        request.metadata_mut().insert(ERASE_METADATA, 1.into());
        let mut node = MaintenanceClient::new(channel.clone());
        node.defragment(request).await
    });
    match call.await?.metadata().get(ERASE_METADATA) {
        Some(erased) if *erased == id.0.to_string() => Ok(()),
        Some(_) => Err(Failure::new(Code::Unreachable, "its address leads to another node")),
        None => {
            let text = "its version leaves deleted values in its log: upgrade it";
            Err(Failure::new(Code::Unsupported, text))
        }
    }
}
