//! Compares the session table with one that is loaded from its records.

use super::SessionTable;
use crate::reload_check::require_same;

impl SessionTable {
    /// Fails with the name of a field that differs.
    pub(crate) fn compare(&self, loaded: &Self) -> Result<(), &'static str> {
        let Self {
            clients,
            dirty,
            forgotten,
            forgotten_order,
            forgotten_changes,
            cost,
            has_archive: _,
            has_unswept_buckets: _,
        } = self;
        require_same!(loaded, clients, dirty, forgotten, forgotten_order, forgotten_changes, cost);
        Ok(())
    }
}
