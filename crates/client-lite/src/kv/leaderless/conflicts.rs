//! What plain reads do if a key of a leaderless keyspace has differing concurrent values.
//!
//! A replica returns the value with the largest stamp, and tells the client about the others. The
//! client decides, because the setting is in its catalog, and only it knows where a scan ends.

use atoll_api::refusal::Refusal;
use atoll_base::Failure;
use atoll_cluster::Catalog;
use atoll_cluster::plan::set_last_writer_wins;

use crate::client::Client;
use crate::kv::keyspace::Keyspace;

impl Client {
    /// Lets gets and scans of a leaderless keyspace return the latest of a key's differing concurrent
    /// values, in all clients. By default they fail with `PreconditionFailed`, because a put that is
    /// based on one value erases the others unseen.
    ///
    /// # Errors
    /// `NotFound`; `Unsupported` for a strict keyspace.
    pub async fn set_last_writer_wins(&self, keyspace: &str, wins: bool) -> Result<(), Failure> {
        let plan = |catalog: &Catalog| set_last_writer_wins(catalog, keyspace, wins);
        self.change_if_needed(plan, self.default_deadline()).await
    }
}

impl Keyspace {
    /// As [`Client::set_last_writer_wins`], for this handle only. A strict keyspace ignores it.
    #[must_use]
    pub fn last_writer_wins(mut self) -> Self {
        self.leaderless.last_writer_wins = true;
        self
    }

    /// Refuses a read that would return one of the differing values of `key`, unless the last
    /// writer wins.
    pub(crate) fn check_conflict(&self, key: &[u8]) -> Result<(), Failure> {
        let catalog = &self.inner().map.load().catalog;
        let record = catalog.keyspace(self.name()).map(|at| &at.record);
        if self.leaderless.last_writer_wins || record.is_some_and(|it| it.last_writer_wins()) {
            return Ok(());
        }
        let key = &key.escape_ascii().to_string();
        Err(Refusal::ConcurrentValues { key, keyspace: self.name() }.into())
    }
}
