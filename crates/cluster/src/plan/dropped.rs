//! Deletes the records of dropped and merged shards.
//!
//! Such a record tells a node that was down to delete its replica (CATALOG-3). So it stays until
//! every node has confirmed that nothing of the shard is left on its disk. A node confirms a
//! revision of the catalog, for all shards that were dropped up to it.

use std::collections::BTreeSet;

use atoll_api::TxnOp;
use atoll_base::{NodeId, Revision};

use super::txn::{delete, set, unchanged};
use crate::catalog::balance::Cleaned;
use crate::catalog::{At, Catalog, RecordKey, ShardRecord};
use crate::descriptor::Descriptor;
use crate::knobs;

/// This many records of merged shards stay while their keyspace exists: the positions of watches
/// name them.
const MERGED_KEPT: usize = 10_000;

/// The revision that `node` should confirm next, and the shards that were dropped up to it.
#[must_use]
pub fn to_confirm(catalog: &Catalog, node: NodeId) -> Option<(Revision, Vec<Descriptor>)> {
    let mut unconfirmed: Vec<_> =
        dropped(catalog).filter(|at| at.revision > confirmed(catalog, node)).collect();
    // Nodes that count at different moments would otherwise wait for each other.
    let is_due = unconfirmed.len() > knobs::kept_dropped_shards()
        && dropped(catalog).count() > 2 * knobs::kept_dropped_shards();
    if !is_due {
        return None;
    }
    unconfirmed.sort_by_key(|at| at.revision);
    let through = unconfirmed[unconfirmed.len() - knobs::kept_dropped_shards() - 1].revision;
    let shards = unconfirmed.iter().take_while(|at| at.revision <= through);
    Some((through, shards.map(|at| at.record.descriptor.clone()).collect()))
}

/// Plans to record what [`to_confirm`] has asked for.
#[must_use]
pub fn confirm(catalog: &Catalog, node: NodeId, through: Revision) -> Option<TxnOp> {
    let mut txn = TxnOp::default();
    set(&mut txn, &catalog.balance().cleaned, node.0, Some(&Cleaned(through)));
    (through > confirmed(catalog, node)).then_some(txn)
}

/// Plans to delete a batch of the records that all nodes have confirmed.
#[must_use]
pub fn delete_records(catalog: &Catalog) -> Option<TxnOp> {
    let is_unneeded = |at: &&At<ShardRecord>| is_unneeded(catalog, at);
    let all = || catalog.descriptors().filter_map(|it| catalog.shard(it.shard));
    // A replica that lags in such a keyspace may yet split off a shard that was merged since.
    let in_use: BTreeSet<_> =
        all().filter(|at| !is_unneeded(at)).map(|at| at.record.descriptor.keyspace).collect();
    let (mut merged, others): (Vec<_>, Vec<_>) =
        all().filter(is_unneeded).partition(|at| in_use.contains(&at.record.descriptor.keyspace));
    merged.sort_by_key(|at| at.revision);
    merged.truncate(merged.len().saturating_sub(MERGED_KEPT));
    let mut txn = TxnOp::default();
    for at in others.into_iter().chain(merged).take(knobs::dropped_shards_per_txn()) {
        let key = RecordKey::Shard(at.record.descriptor.shard);
        txn.compares.push(unchanged(&key, Some(at.revision)));
        txn.then.push(delete(&key));
    }
    (!txn.then.is_empty()).then_some(txn)
}

/// Whether the shard is dropped, and all nodes have confirmed that.
pub(crate) fn is_unneeded(catalog: &Catalog, at: &At<ShardRecord>) -> bool {
    at.record.descriptor.dropped
        && catalog.nodes().all(|node| at.revision <= confirmed(catalog, node.id))
}

fn confirmed(catalog: &Catalog, node: NodeId) -> Revision {
    catalog.balance().cleaned.get(node.0).map_or(Revision::ZERO, |it| it.0)
}

fn dropped(catalog: &Catalog) -> impl Iterator<Item = &At<ShardRecord>> {
    catalog.descriptors().filter(|it| it.dropped).filter_map(|it| catalog.shard(it.shard))
}

#[cfg(test)]
mod tests {
    use atoll_base::ShardId;

    use super::*;
    use crate::catalog::check::check_change;
    use crate::plan::test_catalog::{carry_out, cluster};
    use crate::plan::{KeyspaceSpec, create_keyspace, drop_keyspace};

    #[test]
    fn records_go_once_all_nodes_have_confirmed_them() {
        let (mut catalog, mut present) = cluster(3);
        let mut commit = |catalog: &mut Catalog, txn: TxnOp| {
            check_change(catalog, &txn, &|_| Ok(true)).unwrap();
            assert!(carry_out(catalog, &txn, &mut present));
        };
        for _ in 0..=2 * knobs::kept_dropped_shards() {
            assert_eq!(to_confirm(&catalog, NodeId(1)), None);
            let create = create_keyspace(&catalog, &KeyspaceSpec::new("a")).unwrap().txn;
            commit(&mut catalog, create);
            let drop = drop_keyspace(&catalog, "a").unwrap();
            commit(&mut catalog, drop);
        }
        for node in [1, 2, 3].map(NodeId) {
            assert_eq!(delete_records(&catalog), None);
            let early =
                TxnOp { then: vec![delete(&RecordKey::Shard(ShardId(3)))], ..TxnOp::default() };
            assert!(check_change(&catalog, &early, &|_| Ok(true)).is_err());
            let (through, shards) = to_confirm(&catalog, node).unwrap();
            assert_eq!(shards.len(), knobs::kept_dropped_shards() + 1);
            let txn = confirm(&catalog, node, through).unwrap();
            commit(&mut catalog, txn);
        }
        let txn = delete_records(&catalog).unwrap();
        commit(&mut catalog, txn);
        assert_eq!(dropped(&catalog).count(), knobs::kept_dropped_shards());
        assert!(catalog.shard(ShardId(3)).is_none() && catalog.has_dropped_shard(ShardId(3)));
    }
}
