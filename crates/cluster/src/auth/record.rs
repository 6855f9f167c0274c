//! The values below `auth/`; `docs/formats/catalog.md` describes their bytes.

use std::collections::BTreeSet;
use std::fmt;

use atoll_api::KeyEnd;
use atoll_base::codec::{Reader, Writer};
use bytes::Bytes;

use super::OPEN_SUBJECTS;
use crate::catalog::RECORD_VERSION;

/// The logouts that a user's record lists.
const LOGOUTS_MAX: usize = 64;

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
    /// When the tokens were issued whose logins have ended, in seconds since 1970.
    pub(super) logouts: BTreeSet<u64>,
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
    /// Returns whether the login has ended whose token was issued in this second.
    #[must_use]
    pub fn is_logged_out(&self, issued_at: u64) -> bool {
        // A full list may have lost entries, so everything before it counts as ended.
        let floor = self.logouts.first().filter(|_| self.logouts.len() >= LOGOUTS_MAX);
        self.logouts.contains(&issued_at) || floor.is_some_and(|floor| issued_at < *floor)
    }

    /// Returns the first second from `now` on in which a valid token can be issued.
    #[must_use]
    pub fn next_login_at(&self, now: u64) -> u64 {
        let after_all = self.logouts.last().map_or(now, |last| last + 1);
        if self.is_logged_out(now) { after_all } else { now }
    }

    pub(super) fn log_out(&mut self, issued_at: u64) {
        self.logouts.insert(issued_at);
        if self.logouts.len() > LOGOUTS_MAX {
            self.logouts.pop_first();
        }
    }

    /// A record without the fields of format 8 stands for a user with [`OPEN_SUBJECTS`]. So the users
    /// of older clusters and backups have that role without being rewritten.
    pub(super) fn encode(&self) -> Bytes {
        let mut w = writer();
        w.bytes(self.password.hash.0.as_bytes()).u64_fixed(self.password.stamp);
        let is_older = self.roles.contains(OPEN_SUBJECTS)
            && self.logouts.is_empty()
            && self.unknown.is_empty();
        let roles =
            Vec::from_iter(self.roles.iter().filter(|it| !is_older || *it != OPEN_SUBJECTS));
        w.list(&roles, |role, w| _ = w.bytes(role.as_bytes()));
        if !is_older || self.jetstream_keyspace.is_some() {
            w.bytes(self.jetstream_keyspace.as_deref().unwrap_or_default().as_bytes());
        }
        if !is_older {
            w.list(&self.logouts, |second, w| _ = w.varint(*second));
            w.raw(&self.unknown);
        }
        w.finish().into()
    }

    pub(super) fn decode(value: &Bytes) -> Option<Self> {
        let mut r = reader(value)?;
        let (hash, stamp) = (Secret(r.string("hash").ok()?), r.u64_fixed("stamp").ok()?);
        let mut roles = BTreeSet::from_iter(r.list("roles", |r| r.string("role")).ok()?);
        let keyspace =
            if r.remaining() == 0 { String::new() } else { r.string("keyspace").ok()? };
        let jetstream_keyspace = Some(keyspace).filter(|it| !it.is_empty());
        let mut logouts = BTreeSet::new();
        if r.remaining() == 0 {
            roles.insert(OPEN_SUBJECTS.to_owned());
        } else {
            logouts.extend(r.list("logouts", |r| r.varint("logout")).ok()?);
        }
        let password = Password { hash, stamp };
        Some(Self { password, roles, jetstream_keyspace, logouts, unknown: r.rest() })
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
    fn login_stays_ended_when_the_list_of_logouts_is_full() {
        let mut user = UserRecord::default();
        for second in (100..300).step_by(2) {
            assert_eq!(user.next_login_at(second), second);
            user.log_out(second);
            assert!((100..=second).step_by(2).all(|it| user.is_logged_out(it)));
            assert!(!user.is_logged_out(user.next_login_at(100)));
        }
        assert_eq!((user.logouts.len(), user.is_logged_out(297)), (LOGOUTS_MAX, false));
    }

    #[test]
    fn fuzz_auth_records() {
        atoll_fuzz::check(|bytes| Secret::decode(&bytes));
        atoll_fuzz::check(|bytes| AuthMode::decode(&bytes));
        atoll_fuzz::check(|bytes| UserRecord::decode(&bytes));
        atoll_fuzz::check(|bytes| RoleRecord::decode(&bytes));
    }
}
