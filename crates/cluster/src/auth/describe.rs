//! Describes changes of users for the audit log, without secrets.

use atoll_api::{KeyEnd, PutOp, TxnStep};
use atoll_base::Revision;

use super::{
    Auth, JETSTREAM_DEFAULT, MODE_KEY, PREFIX, PREFIX_END, Permission, RoleRecord, UserRecord,
};

impl Auth {
    /// Describes what the steps of a transaction change in these users; empty if they write none.
    #[must_use]
    pub fn describe(&self, steps: &[TxnStep]) -> String {
        let change = |step: &TxnStep| {
            if let TxnStep::Put(put) = step
                && put.key.starts_with(PREFIX.as_bytes())
            {
                let what = self.describe_put(put);
                return Some(format!("put {} ({what})", put.key.escape_ascii()));
            }
            let TxnStep::Delete(it) = step else { return None };
            (it.key < PREFIX_END.as_bytes()).then(|| format!("delete {}", it.key.escape_ascii()))
        };
        Vec::from_iter(steps.iter().filter_map(change)).join(", ")
    }

    fn describe_put(&self, put: &PutOp) -> String {
        let mut new = Self::default();
        new.apply(&put.key, Some(&put.value), Revision::default());
        let changes = match (new.users.first_key_value(), new.roles.first_key_value()) {
            (Some((name, user)), _) => user_changes(self.users.get(name), user),
            (_, Some((name, role))) => role_changes(self.roles.get(name), role),
            _ if put.key == MODE_KEY => return new.mode.name().to_owned(),
            _ => return "***".to_owned(),
        };
        if changes.is_empty() { "unchanged".to_owned() } else { changes.join("; ") }
    }
}

fn user_changes(old: Option<&UserRecord>, new: &UserRecord) -> Vec<String> {
    let password = match (old, new.password.hash.expose().is_empty()) {
        (Some(old), _) if old.password == new.password => None,
        (Some(_), false) => Some("new password"),
        (Some(_), true) => Some("password removed"),
        (None, false) => Some("added with a password"),
        (None, true) => Some("added without a password"),
    };
    let keyspace = new.jetstream_keyspace.as_deref();
    let moved = (old.and_then(|old| old.jetstream_keyspace.as_deref()) != keyspace)
        .then(|| format!("JetStream in keyspace {}", keyspace.unwrap_or(JETSTREAM_DEFAULT)));
    let ended = old.filter(|old| old.logouts != new.logouts).map(|_| "logged out".to_owned());
    let old = old.map(|old| old.roles.clone()).unwrap_or_default();
    let granted = new.roles.difference(&old).map(|role| format!("granted role {role}"));
    let revoked = old.difference(&new.roles).map(|role| format!("revoked role {role}"));
    password
        .map(str::to_owned)
        .into_iter()
        .chain(granted)
        .chain(revoked)
        .chain(moved)
        .chain(ended)
        .collect()
}

fn role_changes(old: Option<&RoleRecord>, new: &RoleRecord) -> Vec<String> {
    let mut changes = Vec::from_iter(old.is_none().then(|| "added".to_owned()));
    let (old, new) = (old.map_or(&[][..], |old| &old.permissions), &new.permissions[..]);
    for (verb, these, others) in [("revoked", old, new), ("granted", new, old)] {
        let only_here = these.iter().filter(|it| !others.contains(it));
        changes.extend(only_here.map(|it| format!("{verb} {} on {}", it.action.name(), scope(it))));
    }
    changes
}

fn scope(permission: &Permission) -> String {
    if let Some(pattern) = permission.subjects() {
        return format!("subjects {pattern:?}");
    }
    let (start, keyspace) = (permission.start.escape_ascii(), &permission.keyspace);
    let keys = match &permission.end {
        KeyEnd::Single => format!("'{start}'"),
        KeyEnd::Until(end) => format!("['{start}', '{}')", end.escape_ascii()),
        KeyEnd::ToEnd if permission.start.is_empty() => "all keys".to_owned(),
        KeyEnd::ToEnd => format!("the keys from '{start}'"),
    };
    format!("{keys} in keyspace {keyspace}")
}
