//! Changes of regions. Each function returns `None` when nothing changes.

use atoll_api::TxnOp;
use atoll_base::{ClusterFormat, Code, Failure, NodeId};

use super::set;
use crate::catalog::Catalog;
use crate::catalog::region::Region;

/// Plans to record the region of a node.
///
/// # Errors
/// `NotFound`; as [`ClusterFormat::require`].
pub fn set_region(
    catalog: &Catalog,
    id: NodeId,
    region: Option<&Region>,
) -> Result<Option<TxnOp>, Failure> {
    if catalog.node(id).is_none() {
        return Err(Failure::new(Code::NotFound, format!("node {id} is not in the cluster")));
    }
    if catalog.balance().region(id) == region {
        return Ok(None);
    }
    catalog.format().require(ClusterFormat::V3, "regions")?;
    let mut txn = TxnOp::default();
    set(&mut txn, &catalog.balance().regions, id.0, region);
    Ok(Some(txn))
}
