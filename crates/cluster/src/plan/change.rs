//! A change of keyspaces or users as a client asks for it. The node that receives it plans it.

use atoll_api::TxnOp;
use atoll_base::{ClusterFormat, Failure};

use super::{KeyspaceSpec, create_keyspace, drop_keyspace, in_sync, rename_keyspaces};
use crate::auth::AuthChange;
use crate::catalog::Catalog;

/// The changes of `Admin.ChangeCatalog`.
#[derive(Clone, Debug)]
pub enum Change {
    /// Creates a keyspace, optionally with a minimum of in-sync replicas.
    Create(KeyspaceSpec, Option<u32>),
    /// Drops a keyspace.
    Drop(String),
    /// Renames keyspaces, from the first name of each pair to the second.
    Rename(Vec<(String, String)>),
    /// Changes users, roles or the mode.
    Users(AuthChange),
}

impl Change {
    /// Returns the next transaction, and whether the change needs further ones.
    ///
    /// # Errors
    /// Those of the change's planner.
    pub fn plan(&self, catalog: &Catalog) -> Result<(TxnOp, bool), Failure> {
        let txn = match self {
            Self::Create(spec, None) => create_keyspace(catalog, spec)?.txn,
            Self::Create(spec, Some(min)) => in_sync::create_keyspace(catalog, spec, *min)?.txn,
            Self::Drop(name) => drop_keyspace(catalog, name)?,
            Self::Rename(names) => rename_keyspaces(catalog, names)?,
            Self::Users(change) => {
                catalog.format().require(ClusterFormat::V2, "users")?;
                if change.grants_subjects() {
                    catalog.format().require(ClusterFormat::V3, "permissions on subjects")?;
                }
                return change.plan(catalog.auth()).map(|(txn, remaining)| (txn, remaining > 0));
            }
        };
        Ok((txn, false))
    }
}
