//! Raising the cluster's format after all nodes have a newer build.

use atoll_api::{Compare, CompareTarget, KeyEnd, Relation, TxnOp};
use atoll_base::{ClusterFormat, Code, Failure, Incarnation};
use bytes::Bytes;

use super::{not_bootstrapped, write};
use crate::catalog::{Catalog, ClusterRecord, Founding, NODE_PREFIX, NodeRecord, Record};

/// Plans to raise the cluster to the format `wanted`; `None` when it has it already. No node record
/// may change meanwhile: a node that joins with an older build and this step exclude each other.
///
/// # Errors
/// `PreconditionFailed` naming a node whose build doesn't support `wanted`, and `NoLeader`
/// (retry) while the catalog has no records yet.
pub fn upgrade(catalog: &Catalog, wanted: ClusterFormat) -> Result<Option<TxnOp>, Failure> {
    let cluster = catalog.cluster_at().ok_or_else(not_bootstrapped)?;
    if catalog.format() >= wanted {
        return Ok(None);
    }
    if let Some(node) = catalog.nodes().find(|node| node.format() < wanted) {
        return Err(too_old(node, wanted));
    }
    let record = ClusterRecord { format: wanted.0, ..cluster.record.clone() };
    let no_newer_node = Compare {
        key: Bytes::from_static(NODE_PREFIX),
        end: KeyEnd::of_prefix(NODE_PREFIX),
        target: CompareTarget::Mod(catalog.revision().next()),
        relation: Relation::Less,
    };
    let mut txn = write(&Record::Cluster(record), Some(cluster.revision));
    txn.compares.push(no_newer_node);
    Ok(Some(txn))
}

/// Plans to give a cluster of an earlier release [`ClusterFormat::OLDEST`], and `founding` if it has
/// no founding id. Returns `None` if it has both.
#[must_use]
pub fn upgrade_data(catalog: &Catalog, founding: Founding) -> Option<TxnOp> {
    let cluster = catalog.cluster_at()?;
    let format = catalog.format().max(ClusterFormat::OLDEST).0;
    let founding = catalog.founding().filter(|it| it.is_id()).unwrap_or(founding);
    let record = ClusterRecord { format, ..cluster.record.clone() }.with_founding(founding);
    (record != cluster.record).then(|| write(&Record::Cluster(record), Some(cluster.revision)))
}

fn too_old(node: &NodeRecord, wanted: ClusterFormat) -> Failure {
    let (id, has) = (node.id, node.format());
    let text = match node.incarnation {
        Incarnation::ZERO => {
            format!("cluster format {wanted} refused: node {id} has never been started")
        }
        _ => format!(
            "cluster format {wanted} refused: the build of node {id} supports up to {has}: start \
             the node with a newer one"
        ),
    };
    Failure::new(Code::PreconditionFailed, text)
}
