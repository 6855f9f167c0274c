//! The keyspace that a job creates as its output.

use atoll_base::{Code, Failure};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::plan::{check_room, rename_keyspaces, validate_name};

use super::MapReduce;

impl MapReduce {
    /// Renames the hidden keyspace with a job's output to `name`. Nodes call this as the job's last
    /// task. Idempotent.
    ///
    /// # Errors
    /// `InvalidArgument` if another keyspace has taken the name; otherwise as a put.
    pub async fn publish_keyspace(&self, hidden: &str, name: &str) -> Result<(), Failure> {
        let client = self.keyspace.client();
        let plan = |catalog: &Catalog| {
            if catalog.keyspace(hidden).is_none() && catalog.keyspace(name).is_some() {
                return Ok(None);
            }
            check_output(catalog, name)?;
            rename_keyspaces(catalog, &[(hidden.to_owned(), name.to_owned())]).map(Some)
        };
        client.change_if_needed(plan, client.default_deadline()).await
    }
}

/// A job never replaces a keyspace.
pub(super) fn check_output(catalog: &Catalog, name: &str) -> Result<(), Failure> {
    validate_name(name)?;
    let cause = match catalog.keyspace(name) {
        Some(_) => "exists",
        None if name.starts_with("atoll.") => "has a reserved name",
        None => return check_room(catalog, 1, &[]),
    };
    Err(Failure::new(Code::InvalidArgument, format!("job refused: keyspace {name} {cause}")))
}
