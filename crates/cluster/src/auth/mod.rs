//! Users, roles and permissions: the records below `auth/` in the catalog.
//!
//! The model is etcd's. A user has roles, a role has permissions on key ranges, and the role `root`
//! may do everything. [`Auth`] is the view of the records, [`AuthChange`] plans a change of them,
//! [`Rights`] are the merged permissions of one user, and [`Check`] decides about one request.
//!
//! Invariants:
//! - AUTH-1 Every change rewrites `auth/mode` and compares its revision, so changes are serial.
//! - AUTH-2 Unless the mode is `off`, the user `root` exists and has the role `root`.
//! - AUTH-3 Only nodes read the token key, and only nodes and `root` read users and roles. The keys
//!   sort in that order, before all other records, so each reader has one range of the catalog.
//! - AUTH-4 A record that can't be decoded grants nothing.

mod change;
mod check;
mod describe;
mod lease;
mod record;
mod revocation;
mod rights;
mod stream_subjects;
mod subjects;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use atoll_base::Revision;
use bytes::Bytes;

pub use self::change::AuthChange;
pub use self::check::{Check, Denied};
pub use self::lease::{LeaseAt, LeaseCheck, LeaseUse};
pub use self::record::{Action, AuthMode, Password, Permission, RoleRecord, Secret, UserRecord};
pub use self::rights::{Level, Rights};
pub use self::subjects::{KEYSPACE_HEADER, ProtectedSubjects, Protection, SubjectUse};

/// The name of the role that may do everything, and of the user that always has it.
pub const ROOT: &str = "root";
/// The role of users from before cluster format 8. It allows the subjects that no role and no stream
/// names. Like [`ROOT`], it needs no record.
pub const OPEN_SUBJECTS: &str = "atoll.open-subjects";
/// The keyspace of JetStream for a user that has no other, and while users are off.
pub const JETSTREAM_DEFAULT: &str = "default";
/// The prefix of all records of this module.
pub const PREFIX: &str = "auth/";
/// The key of the mode.
pub const MODE_KEY: &str = "auth/mode";
const TOKEN_KEY: &str = "auth/key";
const ROLE_PREFIX: &str = "auth/role/";
const USER_PREFIX: &str = "auth/user/";
/// The first key after all records of this module.
const PREFIX_END: &str = "auth0";

/// Users and roles as of one revision, as far as the reader may see them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Auth {
    /// The revision of the last change; zero if there was none.
    pub revision: Revision,
    /// Whether permissions are enforced.
    pub mode: AuthMode,
    /// The key that signs tokens.
    pub token_key: Option<Secret>,
    /// Users by name.
    pub users: BTreeMap<String, UserRecord>,
    /// Roles by name.
    pub roles: BTreeMap<String, RoleRecord>,
}

impl Auth {
    /// Applies a put, or without a value a deletion, of a key below [`PREFIX`] (AUTH-4).
    pub(crate) fn apply(&mut self, key: &[u8], value: Option<&Bytes>, revision: Revision) {
        let Ok(key) = str::from_utf8(key) else { return };
        if key == MODE_KEY {
            self.revision = value.map_or(Revision::default(), |_| revision);
            self.mode =
                value.map_or(AuthMode::Off, |v| AuthMode::decode(v).unwrap_or(AuthMode::On));
        } else if key == TOKEN_KEY {
            self.token_key = value.and_then(Secret::decode);
        } else if let Some(name) = key.strip_prefix(ROLE_PREFIX) {
            set(&mut self.roles, name, value.and_then(RoleRecord::decode));
        } else if let Some(name) = key.strip_prefix(USER_PREFIX) {
            set(&mut self.users, name, value.and_then(UserRecord::decode));
        }
    }

    /// Checks AUTH-1 and AUTH-2 for the change from `before` to this.
    pub(crate) fn check_follows(&self, before: &Self) -> Result<(), &'static str> {
        if self == before {
            return Ok(());
        }
        if self.revision <= before.revision {
            return Err("a change of users must rewrite auth/mode");
        }
        let has_root = self.users.get(ROOT).is_some_and(|user| user.roles.contains(ROOT));
        let has_key = self.token_key.as_ref().is_some_and(|key| !key.expose().is_empty());
        if self.mode != AuthMode::Off && !(has_root && has_key) {
            return Err("enabled users need auth/key and a user root with the role root");
        }
        Ok(())
    }

    /// Returns the merged permissions of a user.
    #[must_use]
    pub fn rights_of(&self, user: &UserRecord) -> Rights {
        let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
        let mut rights = match user.roles.contains(ROOT) {
            true => Rights::of_level(Level::Root),
            false => Rights::merge(roles.flat_map(|role| &role.permissions)),
        };
        rights.jetstream_keyspace.clone_from(&user.jetstream_keyspace);
        rights.has_open_subjects = user.roles.contains(OPEN_SUBJECTS);
        rights
    }

    /// Returns the keys and values of all roles and users, for [`AuthChange::Import`].
    #[must_use]
    pub fn export(&self) -> Vec<(Bytes, Bytes)> {
        let roles = self.roles.iter().map(|(name, role)| (role_key(name), role.encode()));
        let users = self.users.iter().map(|(name, user)| (user_key(name), user.encode()));
        roles.chain(users).collect()
    }
}

/// Whether a value is valid for its key. Keys of other kinds take any.
pub(crate) fn decodes(key: &[u8], value: &Bytes) -> bool {
    match str::from_utf8(key).unwrap_or_default() {
        MODE_KEY => AuthMode::decode(value).is_some(),
        TOKEN_KEY => Secret::decode(value).is_some(),
        key if key.starts_with(ROLE_PREFIX) => RoleRecord::decode(value).is_some(),
        key if key.starts_with(USER_PREFIX) => UserRecord::decode(value).is_some(),
        _ => true,
    }
}

fn set<T>(records: &mut BTreeMap<String, T>, name: &str, record: Option<T>) {
    match record {
        Some(record) => records.insert(name.to_owned(), record),
        None => records.remove(name),
    };
}

fn role_key(name: &str) -> Bytes {
    format!("{ROLE_PREFIX}{name}").into()
}

fn user_key(name: &str) -> Bytes {
    format!("{USER_PREFIX}{name}").into()
}
