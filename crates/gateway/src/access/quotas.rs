//! What quotas need to know about a caller: who owns its leases, and whose usage it may see.

use std::net::SocketAddr;

use atoll_api::Owner;
use atoll_base::Failure;
use atoll_cluster::auth::{Action, AuthMode, Check, Level};
use atoll_cluster::quota::Readable;

use super::Login;
use super::login::CallerRights;

impl Login {
    /// The owner of the leases, streams and semaphores that this caller creates; `None` for a node.
    pub fn owner(&self) -> Result<Option<Owner>, Failure> {
        Ok(self.owner_of(&*self.caller()?))
    }

    pub(super) fn owner_of(&self, caller: &CallerRights) -> Option<Owner> {
        let address = self.address().parse::<SocketAddr>();
        (caller.rights.level() != Level::Node).then(|| Owner {
            user: caller.user.clone().unwrap_or_default(),
            host: address.map(|it| it.ip().to_canonical().to_string()).unwrap_or_default(),
            has_share: caller.mode == AuthMode::On && caller.rights.level() == Level::User,
        })
    }

    /// Narrows a list of whole keyspaces to the keys that the caller may read.
    pub fn narrow(&self, readable: &mut Readable) -> Result<(), Failure> {
        let caller = self.caller()?;
        if caller.mode == AuthMode::On && caller.rights.level() == Level::User {
            readable.retain_mut(|(keyspace, ranges)| {
                *ranges = caller.rights.ranges(Action::Read, keyspace).to_vec();
                Check { rights: &caller.rights, keyspace }.some_key(Action::Read).is_ok()
            });
        }
        Ok(())
    }
}
