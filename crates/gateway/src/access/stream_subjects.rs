//! The checks of a change of a stream's subjects, for JetStream's API and Atoll's own alike.

use atoll_base::Failure;
use atoll_client::Stream;
use atoll_cluster::Catalog;
use atoll_cluster::auth::{AuthMode, Check, Level, UserRecord};
use atoll_cluster::subjects::Pattern;

use super::Login;

impl Login {
    /// Checks that the caller may replace the patterns that a stream has in `catalog` by `new`.
    pub fn check_stream_subjects(
        &self,
        call: &str,
        stream: &Stream,
        new: &[Pattern],
        catalog: &Catalog,
    ) -> Result<(), Failure> {
        let (keyspace, name) = (stream.keyspace().name(), stream.name());
        let all = catalog.stream_subjects();
        self.check(call, |rights| Check { rights, keyspace }.stream_subjects(name, new, all))?;
        if new.is_empty() || !self.is_restricted()? {
            return Ok(());
        }
        let (caller, auth) = (self.caller()?, catalog.auth());
        // This node may not have applied a revocation yet, which the stream would then outlive.
        let user = caller.user.as_deref().and_then(|name| auth.users.get(name));
        let rights = &auth.rights_of(user.unwrap_or(&UserRecord::default()));
        self.check(call, |_| Check { rights, keyspace }.stream_subjects(name, new, all))?;
        Check { rights: &caller.rights, keyspace }.pattern_limit(name, new, all)?;
        all.check_unclaimed(&stream.full_name(), new, catalog.revision()).map(drop)
    }

    /// Returns whether permissions are enforced, and the caller does not have the role `root`.
    pub fn is_restricted(&self) -> Result<bool, Failure> {
        let caller = self.caller()?;
        Ok(caller.mode == AuthMode::On && caller.rights.level() == Level::User)
    }
}
