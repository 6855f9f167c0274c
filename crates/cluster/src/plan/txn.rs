//! The compare-and-set transactions that plans are made of.

use std::ops::Range;

use atoll_api::{Compare, CompareTarget, KeyEnd, Relation, TxnOp, TxnStep};
use atoll_base::{KeyspaceId, Revision, ShardId};
use bytes::Bytes;

use crate::catalog::balance::{Kind, Table};
use crate::catalog::{At, Catalog, Record, RecordKey, ShardRecord};
use crate::descriptor::Descriptor;

/// Writes a record if it is as it was at `revision`; with `None`, if there is none.
pub(super) fn write(record: &Record, revision: Option<Revision>) -> TxnOp {
    let compares = vec![unchanged(&record.key(), revision)];
    TxnOp { compares, then: vec![put(record)], otherwise: Vec::new() }
}

/// Writes a descriptor at its next epoch.
pub fn change(at: &At<ShardRecord>, mut descriptor: Descriptor) -> TxnOp {
    descriptor.epoch = descriptor.epoch.next();
    let record = ShardRecord { descriptor, unknown: at.record.unknown.clone() };
    write(&Record::Shard(record), Some(at.revision))
}

/// Adds a compare-and-set of one of the balancer's records; `None` deletes it.
pub(super) fn set<T: Kind>(txn: &mut TxnOp, table: &Table<T>, id: u64, value: Option<&T>) {
    txn.compares.push(compare(table.key(id), table.revision(id)));
    txn.then.push(match value {
        Some(value) => TxnStep::put(table.key(id), table.encode(id, value)),
        None => TxnStep::delete(table.key(id), KeyEnd::Single),
    });
}

/// Adds a transaction that writes other records.
pub fn join(txn: &mut TxnOp, other: TxnOp) {
    txn.compares.extend(other.compares);
    txn.then.extend(other.then);
}

/// Holds while the record is as it was at `revision`; with `None`, while there is no such record.
pub(super) fn unchanged(key: &RecordKey, revision: Option<Revision>) -> Compare {
    compare(key.to_bytes(), revision)
}

/// A transaction without steps that holds while the shard's descriptor stays as it is.
pub fn unchanged_shard(catalog: &Catalog, shard: ShardId) -> TxnOp {
    let revision = catalog.shard(shard).map(|at| at.revision);
    TxnOp { compares: vec![unchanged(&RecordKey::Shard(shard), revision)], ..TxnOp::default() }
}

/// Whether the step writes this key.
pub(super) fn puts(step: &TxnStep, key: &[u8]) -> bool {
    matches!(step, TxnStep::Put(put) if put.key == key)
}

pub(super) fn put(record: &Record) -> TxnStep {
    TxnStep::put(record.key().to_bytes(), record.encode())
}

pub(super) fn delete(key: &RecordKey) -> TxnStep {
    TxnStep::delete(key.to_bytes(), KeyEnd::Single)
}

pub(super) fn compare(key: Bytes, revision: Option<Revision>) -> Compare {
    let target = revision.map_or(CompareTarget::Version(0), CompareTarget::Mod);
    Compare { key, end: KeyEnd::Single, target, relation: Relation::Equal }
}

/// Holds while no record of the table has been added or changed since this catalog.
pub(super) fn no_newer_in<T: Kind>(catalog: &Catalog, table: &Table<T>) -> Compare {
    no_newer_among(catalog, table, 0..u64::MAX)
}

/// As [`no_newer_in`], for the records with these ids.
pub(super) fn no_newer_among<T: Kind>(
    catalog: &Catalog,
    table: &Table<T>,
    ids: Range<u64>,
) -> Compare {
    Compare {
        key: table.key(ids.start),
        end: KeyEnd::Until(table.key(ids.end)),
        target: CompareTarget::Mod(catalog.revision().next()),
        relation: Relation::Less,
    }
}

/// Holds while the keyspace has the policy that a plan was made for, so that a concurrent change
/// makes its caller plan again. Without regions there is no policy to compare.
pub(super) fn unchanged_policy(catalog: &Catalog, keyspace: KeyspaceId) -> Option<Compare> {
    let (table, id) = (&catalog.balance().placements, catalog.owner(keyspace).0.into());
    catalog.balance().regions().next().map(|_| compare(table.key(id), table.revision(id)))
}
