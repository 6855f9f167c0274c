//! The values below `auth/`; `docs/formats/catalog.md` describes their bytes.

use std::collections::BTreeSet;
use std::fmt;

use atoll_api::KeyEnd;
use atoll_base::codec::{Reader, Writer};
use bytes::Bytes;

use crate::catalog::RECORD_VERSION;

/// A password, hash, token or key. It prints as `***`.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secret(String);

/// Whether permissions are enforced.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum AuthMode {
    /// Every client may do everything.
    #[default]
    Off = 0,
    /// Logins work; calls without permission are logged and counted, but served.
    Observe = 1,
    /// Calls without permission are refused.
    On = 2,
}

/// What a permission allows or a request needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Action {
    /// Reading and watching.
    Read = 0,
    /// Changing.
    Write = 1,
    /// Both.
    ReadWrite = 2,
}

/// An action that is allowed on a range of keys.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Permission {
    /// The keyspace's name. It need not exist. See also [`Permission::subjects`].
    pub keyspace: String,
    /// The first key.
    pub start: Bytes,
    /// Where the range ends.
    pub end: KeyEnd,
    /// What is allowed.
    pub action: Action,
}

/// A password as it is stored.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Password {
    /// An argon2id hash in PHC format; empty for a user that has a certificate only.
    pub hash: Secret,
    /// A random number that is part of the user's tokens: a new one invalidates them.
    pub stamp: u64,
}

/// A user: `auth/user/<name>`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct UserRecord {
    /// Its password.
    pub password: Password,
    /// The names of its roles.
    pub roles: BTreeSet<String>,
    /// The keyspace of its JetStream streams and buckets, unless that is `default`.
    pub jetstream_keyspace: Option<String>,
    /// Fields of later versions.
    pub(super) unknown: Bytes,
}

/// A role: `auth/role/<name>`.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RoleRecord {
    /// Its permissions, ordered by keyspace and first key.
    pub permissions: Vec<Permission>,
    /// Fields of later versions.
    unknown: Bytes,
}

impl Secret {
    /// Wraps a text.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the text.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut w = writer();
        w.bytes(self.0.as_bytes());
        w.finish().into()
    }

    pub(super) fn decode(value: &Bytes) -> Option<Self> {
        reader(value)?.string("secret").ok().map(Self)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

impl AuthMode {
    /// Returns `off`, `observe` or `on`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Observe => "observe",
            Self::On => "on",
        }
    }

    pub(super) fn encode(self) -> Bytes {
        vec![RECORD_VERSION, self as u8].into()
    }

    pub(super) fn decode(value: &Bytes) -> Option<Self> {
        reader(value)?.one_of("mode", &[Self::Off, Self::Observe, Self::On]).ok()
    }
}

impl Action {
    /// All actions, indexed by their number, which is also etcd's.
    pub const ALL: [Self; 3] = [Self::Read, Self::Write, Self::ReadWrite];

    /// Returns `read`, `write` or `readwrite`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Write => "write",
            Self::ReadWrite => "readwrite",
        }
    }
}

impl UserRecord {
    pub(super) fn encode(&self) -> Bytes {
        let mut w = writer();
        w.bytes(self.password.hash.0.as_bytes()).u64_fixed(self.password.stamp);
        w.list(&self.roles, |role, w| _ = w.bytes(role.as_bytes()));
        if self.jetstream_keyspace.is_some() || !self.unknown.is_empty() {
            let keyspace = self.jetstream_keyspace.as_deref().unwrap_or_default();
            w.bytes(keyspace.as_bytes()).raw(&self.unknown);
        }
        w.finish().into()
    }

    pub(super) fn decode(value: &Bytes) -> Option<Self> {
        let mut r = reader(value)?;
        let (hash, stamp) = (Secret(r.string("hash").ok()?), r.u64_fixed("stamp").ok()?);
        let roles = r.list("roles", |r| r.string("role")).ok()?.into_iter().collect();
        let keyspace =
            if r.remaining() == 0 { String::new() } else { r.string("keyspace").ok()? };
        let jetstream_keyspace = Some(keyspace).filter(|it| !it.is_empty());
        let password = Password { hash, stamp };
        Some(Self { password, roles, jetstream_keyspace, unknown: r.rest() })
    }
}

impl RoleRecord {
    pub(super) fn encode(&self) -> Bytes {
        let mut w = writer();
        w.varint(self.permissions.len() as u64);
        for Permission { keyspace, start, end, action } in &self.permissions {
            w.bytes(keyspace.as_bytes()).bytes(start);
            match end {
                KeyEnd::ToEnd => w.u8(0),
                KeyEnd::Until(end) => w.u8(1).bytes(end),
                KeyEnd::Single => w.u8(2),
            };
            w.u8(*action as u8);
        }
        w.raw(&self.unknown);
        w.finish().into()
    }

    pub(super) fn decode(value: &Bytes) -> Option<Self> {
        let mut r = reader(value)?;
        let count = r.varint("permissions").ok()?;
        let permissions = (0..count).map(|_| permission(&mut r)).collect::<Option<_>>()?;
        Some(Self { permissions, unknown: r.rest() })
    }
}

fn permission(r: &mut Reader) -> Option<Permission> {
    let (keyspace, start) = (r.string("keyspace").ok()?, r.bytes("start").ok()?);
    let end = match r.u8("kind of end").ok()? {
        0 => KeyEnd::ToEnd,
        1 => KeyEnd::Until(r.bytes("end").ok()?),
        2 => KeyEnd::Single,
        _ => return None,
    };
    let action = r.one_of("action", &Action::ALL).ok()?;
    Some(Permission { keyspace, start, end, action })
}

fn writer() -> Writer {
    Writer::onto(vec![RECORD_VERSION])
}

fn reader(value: &Bytes) -> Option<Reader> {
    let mut r = Reader::new(value.clone());
    (r.u8("record version").ok()? != 0).then_some(r)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_auth_records() {
        atoll_fuzz::check(|bytes| Secret::decode(&bytes));
        atoll_fuzz::check(|bytes| AuthMode::decode(&bytes));
        atoll_fuzz::check(|bytes| UserRecord::decode(&bytes));
        atoll_fuzz::check(|bytes| RoleRecord::decode(&bytes));
    }
}
