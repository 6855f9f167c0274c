//! A catalog without a shard, for the tests of plans and planners.

use std::collections::BTreeMap;

use atoll_api::{Compare, CompareTarget, Relation, TxnOp, TxnStep};
use atoll_base::{NodeId, Revision};
use bytes::Bytes;

use super::{BootstrapNode, bootstrap};
use crate::catalog::Catalog;

/// Carries a plan out as shard 1 would: compares against mod revisions, then applies in one
/// revision.
pub fn carry_out(
    catalog: &mut Catalog,
    txn: &TxnOp,
    present: &mut BTreeMap<Bytes, Revision>,
) -> bool {
    let holds = |c: &Compare| {
        let at = present.get(&c.key).copied();
        match c.target {
            CompareTarget::Version(0) => at.is_none(),
            CompareTarget::Mod(revision) if c.relation == Relation::Less => {
                let mut within = present.iter().filter(|(key, _)| c.end.contains(&c.key, key));
                within.all(|(_, at)| *at < revision)
            }
            CompareTarget::Mod(revision) => at == Some(revision),
            _ => panic!("plans use no other compare: {c:?}"),
        }
    };
    if !txn.compares.iter().all(holds) {
        return false;
    }
    let revision = catalog.revision().next();
    for step in &txn.then {
        match step {
            TxnStep::Put(op) => {
                catalog.put(&op.key, &op.value, revision).expect("the plan is valid");
                present.insert(op.key.clone(), revision);
            }
            TxnStep::Delete(op) => {
                catalog.delete(&op.key, revision).expect("the plan is valid");
                present.remove(&op.key);
            }
            other => panic!("plans use no other step: {other:?}"),
        }
    }
    true
}

pub(super) fn nodes(n: u64) -> Vec<BootstrapNode> {
    let node = |i| BootstrapNode {
        id: NodeId(i),
        client_address: format!("h{i}:1"),
        peer_address: format!("h{i}:2"),
        http_address: String::new(),
    };
    (1..=n).map(node).collect()
}

/// The catalog of a new cluster of `n` nodes, and the mod revisions of its records.
pub fn cluster(n: u64) -> (Catalog, BTreeMap<Bytes, Revision>) {
    let (mut catalog, mut present) = (Catalog::new(), BTreeMap::new());
    assert!(carry_out(
        &mut catalog,
        &bootstrap(77, &nodes(n)).expect("the plan is valid"),
        &mut present
    ));
    (catalog, present)
}
