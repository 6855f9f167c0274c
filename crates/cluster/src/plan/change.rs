//! A change of keyspaces or users as a client asks for it. The node that receives it plans it.

use atoll_api::TxnOp;
use atoll_base::{Code, Failure, NodeId};

use super::region::create_keyspace;
use super::{KeyspaceSpec, drop_keyspace, rename_with_subjects};
use crate::auth::AuthChange;
use crate::catalog::region::RegionPolicy;
use crate::catalog::{Catalog, StreamSubjects};
use crate::descriptor::ReplicaMember;
use crate::placement::is_usable;

/// The changes of `Admin.ChangeCatalog`.
#[derive(Clone, Debug)]
pub enum Change {
    /// Creates a keyspace in regions, optionally with a minimum of in-sync replicas.
    Create(KeyspaceSpec, Option<u32>, RegionPolicy),
    /// Drops a keyspace.
    Drop(String),
    /// Renames keyspaces, from the first name of each pair to the second.
    Rename(Vec<(String, String)>),
    /// Changes users, roles or the mode.
    Users(AuthChange),
}

impl Change {
    /// As [`Self::plan`], but new shards go to the nodes `down` only if the others don't suffice.
    ///
    /// # Errors
    /// Those of the change's planner.
    #[doc(hidden)]
    pub fn plan_avoiding(
        &self,
        catalog: &Catalog,
        down: &[NodeId],
    ) -> Result<(TxnOp, bool), Failure> {
        if let (Self::Create(spec, min, policy), [_, ..]) = (self, down) {
            let assumed = catalog.with_lost(down);
            // A node that is down for a moment is better than one that takes no replicas.
            let is_usable = |it: &ReplicaMember| is_usable(assumed.balance(), it.node);
            if let Ok(plan) = create_keyspace(&assumed, spec, *min, policy)
                && plan.shards.iter().all(|shard| shard.members.iter().all(is_usable))
            {
                return Ok((plan.txn, false));
            }
        }
        self.plan(catalog)
    }

    /// Returns the next transaction, and whether the change needs further ones.
    ///
    /// # Errors
    /// Those of the change's planner.
    pub fn plan(&self, catalog: &Catalog) -> Result<(TxnOp, bool), Failure> {
        let txn = match self {
            Self::Create(spec, min, policy) => create_keyspace(catalog, spec, *min, policy)?.txn,
            Self::Drop(name) => drop_keyspace(catalog, name)?,
            Self::Rename(names) => rename_with_subjects(catalog, names)?,
            Self::Users(change) => {
                if let AuthChange::SetJetStreamKeyspace { keyspace, .. } = change
                    && catalog.keyspace(keyspace).is_some_and(|it| it.record.protocol.is_hashed())
                {
                    let text = format!("keyspace {keyspace} is leaderless, and can't have streams");
                    return Err(Failure::new(Code::Unsupported, text));
                }
                let change = change.in_format(catalog.format())?;
                let (mut txn, remaining) = change.plan(catalog.auth())?;
                if change.may_revoke() {
                    change.check_revocation(catalog.auth(), catalog.stream_subjects())?;
                    txn.compares.push(StreamSubjects::no_newer(catalog.revision()));
                }
                return Ok((txn, remaining > 0));
            }
        };
        Ok((txn, false))
    }
}
