//! Plans the quotas of keyspaces.

use atoll_api::TxnOp;
use atoll_base::{Code, Failure, KeyspaceId};

use super::{set, unchanged};
use crate::catalog::quota::Quota;
use crate::catalog::{Catalog, RecordKey};

/// Plans to change the quota of a keyspace; `None` if it stays the same.
///
/// # Errors
/// `NotFound`; `InvalidArgument` for a limit of 0 and for Atoll's own keyspaces.
pub fn update(
    catalog: &Catalog,
    name: &str,
    change: impl FnOnce(&mut Quota),
) -> Result<Option<TxnOp>, Failure> {
    let at = catalog.require_keyspace(name)?;
    let (id, mut txn) = (at.record.id, TxnOp::default());
    let mut quota = catalog.balance().quota(id);
    change(&mut quota);
    let refuse = |why| {
        Err(Failure::new(Code::InvalidArgument, format!("quota of keyspace {name} refused: {why}")))
    };
    if id == KeyspaceId::SYSTEM || name.starts_with("atoll.") {
        return refuse("Atoll manages it, and partitions count for their stream's keyspace");
    }
    if [quota.bytes, quota.rate].contains(&Some(0)) {
        return refuse("a limit must be at least 1");
    }
    write(catalog, id, quota, &mut txn);
    txn.compares.push(unchanged(&RecordKey::Keyspace(name.to_owned()), Some(at.revision)));
    Ok((!txn.then.is_empty()).then_some(txn))
}

/// Plans to give a saved quota to the keyspace `hidden`, which is about to get the name `name`. If
/// that replaces a keyspace with a quota, the rename passes that one on instead.
#[must_use]
pub fn restore(catalog: &Catalog, (hidden, name): (&str, &str), saved: Quota) -> TxnOp {
    let (id_of, mut txn) = (|name| catalog.keyspace(name).map(|at| at.record.id), TxnOp::default());
    let is_kept = id_of(name).is_some_and(|id| catalog.balance().quota(id) != Quota::default());
    if let Some(id) = id_of(hidden).filter(|_| !is_kept) {
        write(catalog, id, saved, &mut txn);
    }
    txn
}

/// Adds the steps that change a keyspace's record, if it differs. No limits need no record.
pub(super) fn write(catalog: &Catalog, id: KeyspaceId, quota: Quota, txn: &mut TxnOp) {
    if catalog.balance().quota(id) != quota {
        let record = Some(&quota).filter(|it| **it != Quota::default());
        set(txn, &catalog.balance().quotas, id.0.into(), record);
    }
}
