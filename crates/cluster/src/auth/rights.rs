//! The permissions of one caller, merged so that a lookup is a binary search.

use std::collections::BTreeMap;

use atoll_api::{KeyEnd, KeyRange};

use super::{Action, JETSTREAM_DEFAULT, MODE_KEY, PREFIX_END, Permission};
use crate::key_ranges::coalesce;
use crate::subjects::Pattern;

/// The keyspace of the catalog.
const SYSTEM: &str = "system";

/// What a caller may do regardless of permissions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Level {
    /// Read the catalog without users and roles.
    User,
    /// Everything but reading and changing users and roles: what the mode `observe` lets pass.
    Observed,
    /// Everything but reading the token key.
    Root,
    /// Everything.
    Node,
}

/// What one caller may do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rights {
    level: Level,
    keyspaces: BTreeMap<String, Ranges>,
    subjects: Vec<(Pattern, Action)>,
    pub(super) jetstream_keyspace: Option<String>,
    /// Whether it may use the subjects that no role and no stream names.
    pub(super) has_open_subjects: bool,
}

/// Sorted ranges that neither overlap nor touch.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Ranges {
    read: Vec<KeyRange>,
    write: Vec<KeyRange>,
}

impl Rights {
    /// Returns the rights of a level, without permissions.
    #[must_use]
    pub const fn of_level(level: Level) -> Self {
        Self {
            level,
            keyspaces: BTreeMap::new(),
            subjects: Vec::new(),
            jetstream_keyspace: None,
            has_open_subjects: false,
        }
    }

    /// Returns the rights of a user with these permissions.
    pub fn merge<'a>(permissions: impl IntoIterator<Item = &'a Permission>) -> Self {
        let mut keyspaces: BTreeMap<String, Ranges> = BTreeMap::new();
        let mut subjects = Vec::new();
        for permission in permissions.into_iter().filter(|p| !is_internal(&p.keyspace)) {
            if permission.subjects().is_some() {
                subjects.extend(permission.pattern().map(|it| (it, permission.action)));
                continue;
            }
            let ranges = keyspaces.entry(permission.keyspace.clone()).or_default();
            if permission.action != Action::Write {
                ranges.read.push(range_of(permission));
            }
            if permission.action != Action::Read {
                ranges.write.push(range_of(permission));
            }
        }
        for ranges in keyspaces.values_mut() {
            coalesce(&mut ranges.read);
            coalesce(&mut ranges.write);
        }
        Self { keyspaces, subjects, ..Self::of_level(Level::User) }
    }

    /// Returns the level.
    #[must_use]
    pub fn level(&self) -> Level {
        self.level
    }

    /// Returns the keyspace whose streams the caller uses through JetStream's API.
    #[must_use]
    pub fn jetstream_keyspace(&self) -> &str {
        self.jetstream_keyspace.as_deref().unwrap_or(JETSTREAM_DEFAULT)
    }

    /// Returns the first key of the catalog that the caller may read (AUTH-3).
    #[must_use]
    pub fn catalog_start(&self) -> &'static [u8] {
        match self.level {
            Level::Node => b"",
            Level::Root => MODE_KEY.as_bytes(),
            Level::Observed | Level::User => PREFIX_END.as_bytes(),
        }
    }

    /// Returns whether `action` is allowed on every key of a range.
    #[must_use]
    pub fn allows(&self, action: Action, keyspace: &str, start: &[u8], end: &KeyEnd) -> bool {
        if keyspace == SYSTEM {
            let is_visible = start >= self.catalog_start();
            return match action {
                Action::Read => is_visible,
                Action::Write if self.level >= Level::Root => true,
                Action::Write | Action::ReadWrite => is_visible && self.level > Level::User,
            };
        }
        self.level > Level::User
            || self.keyspaces.get(keyspace).is_some_and(|ranges| {
                (action == Action::Write || covers(&ranges.read, start, end))
                    && (action == Action::Read || covers(&ranges.write, start, end))
            })
    }

    /// Returns the patterns of the subjects on which permissions allow `action`.
    pub(super) fn subjects(&self, action: Action) -> impl Iterator<Item = &Pattern> {
        let allowing =
            self.subjects.iter().filter(move |(_, it)| [action, Action::ReadWrite].contains(it));
        allowing.map(|(pattern, _)| pattern)
    }

    /// Returns the keys that permissions allow to read, for `Action::Read`, or else to write.
    #[must_use]
    pub fn ranges(&self, action: Action, keyspace: &str) -> &[KeyRange] {
        let Some(Ranges { read, write }) = self.keyspaces.get(keyspace) else { return &[] };
        if action == Action::Read { read } else { write }
    }
}

/// Returns whether a keyspace is Atoll's own.
pub(super) fn is_internal(keyspace: &str) -> bool {
    keyspace == SYSTEM || keyspace.starts_with("atoll.")
}

fn range_of(permission: &Permission) -> KeyRange {
    let start = permission.start.clone();
    let end = match &permission.end {
        KeyEnd::Single => Some([&start[..], &[0]].concat().into()),
        KeyEnd::Until(end) => Some(end.clone()),
        KeyEnd::ToEnd => None,
    };
    KeyRange { start, end }
}

fn covers(ranges: &[KeyRange], start: &[u8], end: &KeyEnd) -> bool {
    let before = &ranges[..ranges.partition_point(|range| range.start[..] <= *start)];
    before.last().is_some_and(|range| range.contains(start) && range.covers(start, end))
}
