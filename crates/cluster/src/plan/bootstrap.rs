//! The first records of a cluster.

use std::collections::BTreeMap;

use atoll_api::TxnOp;
use atoll_base::{ClusterFormat, Code, Failure, Incarnation, KeyspaceId, NodeId, Role, ShardId};
use bytes::Bytes;

use super::{put, unchanged};
use crate::catalog::{
    Catalog, ClusterRecord, Founding, KeyspaceRecord, NextRecord, NodeRecord, Record, RecordKey,
    ShardRecord,
};
use crate::descriptor::{Descriptor, Protocol, ReplicaMember, ShardOptions};
use crate::placement::{self, Load};

/// Votes that a new keyspace's shard has where there are enough nodes.
const REPLICAS: usize = 3;

/// An initial member of a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BootstrapNode {
    /// Its id, never 0.
    pub id: NodeId,
    /// The address for clients.
    pub client_address: String,
    /// The address for other nodes.
    pub peer_address: String,
    /// The console's address; may be empty.
    pub http_address: String,
}

/// The transaction that makes shard 1 a catalog: the cluster's id, its format (the newest), its
/// nodes, and the keyspaces `system` (on all nodes) and `default` (one shard on three of them). It
/// does nothing where a catalog exists already, so every leader of shard 1 may propose it.
///
/// # Errors
/// `InvalidArgument` when there are no nodes, an id is 0 or given twice, or an address is given
/// twice.
pub fn bootstrap(cluster_id: u64, nodes: &[BootstrapNode]) -> Result<TxnOp, Failure> {
    bootstrap_with_founding(cluster_id, Founding::NONE, nodes)
}

/// As [`bootstrap`], for a cluster that has its founding id from the first record on.
///
/// # Errors
/// As [`bootstrap`].
pub fn bootstrap_with_founding(
    cluster_id: u64,
    founding: Founding,
    nodes: &[BootstrapNode],
) -> Result<TxnOp, Failure> {
    check(nodes)?;
    let ids: Vec<NodeId> = nodes.iter().map(|n| n.id).collect();
    let system = Catalog::system_descriptor(&ids);
    let default = default_descriptor(&system);
    let cluster =
        ClusterRecord { cluster_id, format: ClusterFormat::NEWEST.0, unknown: Bytes::new() };
    let mut then = vec![
        put(&Record::Cluster(cluster.with_founding(founding))),
        put(&Record::Next(NextRecord {
            keyspace: KeyspaceId(KeyspaceId::DEFAULT.0 + 1),
            shard: ShardId(default.shard.0 + 1),
            unknown: Bytes::new(),
        })),
        put(&keyspace("system", &system)),
        put(&keyspace("default", &default)),
        super::keyspace::enable_auto_split(KeyspaceId::DEFAULT),
        put(&Record::Shard(ShardRecord { descriptor: system, unknown: Bytes::new() })),
        put(&Record::Shard(ShardRecord { descriptor: default, unknown: Bytes::new() })),
    ];
    then.extend(nodes.iter().map(|n| {
        put(&Record::Node(NodeRecord {
            id: n.id,
            // Not started yet: each node records its incarnation itself.
            incarnation: Incarnation::ZERO,
            client_address: n.client_address.clone(),
            peer_address: n.peer_address.clone(),
            http_address: n.http_address.clone(),
            unknown: Bytes::new(),
        }))
    }));
    Ok(TxnOp { compares: vec![unchanged(&RecordKey::Cluster, None)], then, otherwise: Vec::new() })
}

fn check(nodes: &[BootstrapNode]) -> Result<(), Failure> {
    let refuse = |why: String| {
        Err(Failure::new(Code::InvalidArgument, format!("bootstrap list refused: {why}")))
    };
    if nodes.is_empty() {
        return refuse("it names no node".to_owned());
    }
    let mut ids = BTreeMap::new();
    let mut addresses = BTreeMap::new();
    for node in nodes {
        if node.id.0 == 0 {
            return refuse("node ids begin at 1, it names node 0".to_owned());
        }
        if ids.insert(node.id, ()).is_some() {
            return refuse(format!("it names node {} twice", node.id));
        }
        for address in [&node.client_address, &node.peer_address] {
            if let Some(other) = addresses.insert(address, node.id) {
                return refuse(format!("nodes {other} and {} both have {address}", node.id));
            }
        }
    }
    Ok(())
}

/// `default` has a replica on each of up to three nodes and, if possible, another leader than shard 1.
fn default_descriptor(system: &Descriptor) -> Descriptor {
    let mut loads: BTreeMap<NodeId, Load> =
        system.members.iter().map(|m| (m.node, Load { replicas: 1, leaders: 0 })).collect();
    if let Some(load) = loads.get_mut(&system.members[0].node) {
        load.leaders = 1;
    }
    let replicas = loads.len().min(REPLICAS);
    let nodes = placement::place(1, replicas, Catalog::new().balance(), &mut loads).remove(0);
    let shard = ShardId(ShardId::SYSTEM.0 + 1);
    let member =
        |node| ReplicaMember { node, incarnation: Incarnation(shard.0), role: Role::Voter };
    Descriptor {
        shard,
        keyspace: KeyspaceId::DEFAULT,
        members: nodes.into_iter().map(member).collect(),
        ..system.clone()
    }
}

fn keyspace(name: &str, shard: &Descriptor) -> Record {
    Record::Keyspace(KeyspaceRecord {
        name: name.to_owned(),
        id: shard.keyspace,
        protocol: Protocol::Raft,
        replicas: u32::try_from(shard.members.len()).expect("a cluster begins with few nodes"),
        options: ShardOptions::default(),
        unknown: Bytes::new(),
    })
}
