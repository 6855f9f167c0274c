//! The keyspace that a job creates as its output.

use atoll_base::{Code, Failure};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::plan::{rename_keyspaces, validate_name};

use super::Jobs;
use crate::admin::{PLANS_MAX, too_many_plans};

impl Jobs {
    /// Renames the hidden keyspace with a job's output to `name`. Nodes call this as the job's last
    /// task. Idempotent.
    ///
    /// # Errors
    /// `InvalidArgument` if another keyspace has taken the name; otherwise as a put.
    pub async fn publish_keyspace(&self, hidden: &str, name: &str) -> Result<(), Failure> {
        let client = self.keyspace.client();
        for _ in 0..PLANS_MAX {
            let catalog = client.newest_catalog().await?;
            if catalog.keyspace(hidden).is_none() && catalog.keyspace(name).is_some() {
                return Ok(());
            }
            check_output(&catalog, name)?;
            let txn = rename_keyspaces(&catalog, &[(hidden.to_owned(), name.to_owned())])?;
            if client.commit_catalog_txn(txn, client.default_deadline()).await? {
                return Ok(());
            }
        }
        Err(too_many_plans())
    }
}

/// A job never replaces a keyspace.
pub(super) fn check_output(catalog: &Catalog, name: &str) -> Result<(), Failure> {
    validate_name(name)?;
    let cause = match catalog.keyspace(name) {
        Some(_) => "exists",
        None if name.starts_with("atoll.") => "has a reserved name",
        None => return Ok(()),
    };
    Err(Failure::new(Code::InvalidArgument, format!("job refused: keyspace {name} {cause}")))
}
