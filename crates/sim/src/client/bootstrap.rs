//! The catalog that the operator writes first, the records of nodes that join later, and upgrades.

use atoll_api::{PutOp, TxnOp, TxnStep};
use atoll_base::{ClusterFormat, Incarnation, KeyspaceId, NodeId, ShardId};
use atoll_cluster::Catalog;
use atoll_cluster::catalog::{ClusterRecord, NextRecord, NodeRecord, Record, ShardRecord};
use atoll_cluster::plan::{self, BootstrapNode};
use bytes::Bytes;

use super::ClientContext;
use crate::shape::Shape;

/// The catalog's first records: what a new cluster writes, with the workload's shards in place of
/// the default keyspace.
pub(super) fn founding(ctx: &ClientContext<'_>) -> TxnOp {
    let shell = ctx.shell;
    let nodes = initial_nodes(shell.shape.nodes);
    let mut txn = plan::bootstrap(7, &nodes).expect("the nodes have ids and addresses");
    // Use the descriptors that the nodes were bootstrapped with.
    txn.then.retain(|step| {
        let TxnStep::Put(put) = step else { return true };
        let record = Record::decode(&put.key, &put.value);
        !matches!(record, Ok(Some(Record::Shard(_) | Record::Next(_))))
    });
    if shell.mix.upgrade.is_some() {
        use_format(&mut txn, shell.mix.first_format());
    }
    let mut records: Vec<Record> = Vec::new();
    for descriptor in &shell.founding {
        let min_in_sync = shell.shape.primary_backup.map_or(1, |it| it.min_in_sync);
        txn.then.extend(plan::in_sync::first_record(descriptor, min_in_sync));
        let (descriptor, unknown) = (descriptor.clone(), Bytes::new());
        records.push(Record::Shard(ShardRecord { descriptor, unknown }));
    }
    let keyspace = shell.founding.iter().map(|d| d.keyspace).max().unwrap_or_default();
    let shard = shell.founding.iter().map(|d| d.shard).max().unwrap_or_default();
    records.push(Record::Next(NextRecord {
        keyspace: KeyspaceId(keyspace.0.max(KeyspaceId::DEFAULT.0) + 1),
        shard: ShardId(shard.0 + 1),
        unknown: Bytes::new(),
    }));
    txn.then.extend(records.iter().map(|record| {
        let (key, value) = (record.key().to_bytes(), record.encode());
        TxnStep::Put(PutOp { key, value, ..PutOp::default() })
    }));
    txn
}

/// Changes the first records into those of a release with this format.
fn use_format(txn: &mut TxnOp, format: ClusterFormat) {
    for step in &mut txn.then {
        if let TxnStep::Put(put) = step
            && let Ok(Some(Record::Cluster(cluster))) = Record::decode(&put.key, &put.value)
        {
            put.value = Record::Cluster(ClusterRecord { format: format.0, ..cluster }).encode();
        }
    }
}

/// Plans to register a node that the catalog lacks, if there is one.
pub(super) fn register_node(catalog: &Catalog, shape: &Shape) -> Option<TxnOp> {
    let id = (1..=shape.all_nodes() as u64).map(NodeId).find(|id| catalog.node(*id).is_none())?;
    plan::members::put_node(catalog, &node_record(id)).ok()?
}

/// Plans the next step towards `wanted`: each node records its build, and then the format is raised.
pub(super) fn next_upgrade_step(catalog: &Catalog, wanted: ClusterFormat) -> Option<TxnOp> {
    if catalog.format() >= wanted {
        return None;
    }
    match catalog.nodes().find(|node| node.format() < wanted) {
        Some(node) => plan::members::put_node(catalog, &node_record(node.id)).ok()?,
        None => plan::upgrade(catalog, wanted).ok()?,
    }
}

pub(crate) fn initial_nodes(count: usize) -> Vec<BootstrapNode> {
    let node = |n: u64| {
        let NodeRecord { id, client_address, peer_address, http_address, .. } =
            node_record(NodeId(n));
        BootstrapNode { id, client_address, peer_address, http_address }
    };
    (1..=count as u64).map(node).collect()
}

pub(crate) fn node_record(id: NodeId) -> NodeRecord {
    let record = NodeRecord {
        id,
        incarnation: Incarnation(1),
        client_address: format!("{id}:1"),
        peer_address: format!("{id}:2"),
        http_address: String::new(),
        unknown: Bytes::new(),
    };
    record.with_format(ClusterFormat::NEWEST)
}
