//! Schedules of backups, for `atoll backup schedule`. They may change in any release.

use atoll_base::Failure;
use atoll_cluster::catalog::schedule::Schedule;
use atoll_cluster::plan;

use crate::client::Client;

#[doc(hidden)]
impl Client {
    /// Adds a schedule, unless it exists with the same settings. Needs the role `root`.
    ///
    /// # Errors
    /// As [`plan::schedule::add`]; `PermissionDenied`.
    pub async fn add_schedule(&self, schedule: &Schedule) -> Result<(), Failure> {
        self.change_if_needed(|it| plan::schedule::add(it, schedule), self.default_deadline()).await
    }

    /// Removes a schedule and leaves its backups. Needs the role `root`.
    ///
    /// # Errors
    /// `NotFound`; `PermissionDenied`.
    pub async fn remove_schedule(&self, name: &str) -> Result<(), Failure> {
        let deadline = self.default_deadline();
        self.change_if_needed(|it| plan::schedule::remove(it, name).map(Some), deadline).await
    }
}
