//! What a caller may see of the keyspaces, and of the records of `diagnostics`.

use std::sync::Arc;

use atoll_base::Failure;
use atoll_client::diagnostics::end_of;
use atoll_cluster::auth::{Action, AuthMode, Check, Level};
use atoll_wire::v1 as pb;

use super::Stage;
use super::login::{CallerRights, Login};

/// The rights of a caller at one time.
pub struct Viewer(Arc<CallerRights>);

impl Login {
    /// The stage is checked here too, because a node may ask for a user (ACCESS-4).
    pub fn viewer(&self, needed: Stage) -> Result<Viewer, Failure> {
        if self.stage() < needed {
            return Err(self.access().unconfirmed());
        }
        self.caller().map(Viewer)
    }
}

impl Viewer {
    /// Whether it may see and close the connections of this user.
    pub fn sees_user(&self, user: &str) -> bool {
        self.0.rights.level() > Level::User || self.0.user.as_deref() == Some(user)
    }

    /// Whether it may use this keyspace in any way.
    pub fn sees_keyspace(&self, keyspace: &str) -> bool {
        self.0.mode != AuthMode::On || Check { rights: &self.0.rights, keyspace }.member().is_ok()
    }

    /// Whether it may read the keys. Shortened keys could be any of their keyspace.
    pub fn sees_keys(&self, keys: &pb::RequestKeys) -> bool {
        let check = Check { rights: &self.0.rights, keyspace: &keys.keyspace };
        self.0.rights.level() > Level::User
            || keys.keyspace != "system"
                && match keys {
                    _ if keys.incomplete => check.all_keys(Action::Read).is_ok(),
                    _ if keys.stream => check.stream(Action::Read, &keys.start).is_ok(),
                    _ => check.keys(Action::Read, &keys.start, &end_of(keys)).is_ok(),
                }
    }

    /// Whether it may see a request or an event: its own, one on keys that it may read, or one of
    /// the cluster that no client caused.
    pub fn sees(&self, from: &Option<pb::Requester>, keys: &Option<pb::RequestKeys>) -> bool {
        from.as_ref().is_some_and(|from| self.sees_user(&from.user))
            || keys.as_ref().map_or(from.is_none(), |keys| self.sees_keys(keys))
    }
}
