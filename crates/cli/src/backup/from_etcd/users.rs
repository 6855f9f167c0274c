//! The users and roles of a snapshot of etcd.

use std::io;

use atoll_client::{
    Action, Auth, AuthMode, Bytes, KeyEnd, Permission, RoleRecord, UserRecord, password,
};
use atoll_wire::etcd::etcdserverpb as pb;
use prost::Message;

use super::bbolt::{Database, invalid};

/// `authpb.User`.
#[derive(Message)]
struct StoredUser {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(bytes, tag = "2")]
    password_hash: Vec<u8>,
    #[prost(string, repeated, tag = "3")]
    roles: Vec<String>,
}

/// `authpb.Role`.
#[derive(Message)]
struct StoredRole {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<pb::Permission>,
}

/// Returns users and roles with their permissions in `keyspace`, and what the operator has to do.
/// Passwords are left out: etcd hashes them with bcrypt, Atoll with Argon2.
pub(super) fn read(database: &Database, keyspace: &str) -> io::Result<(Auth, Vec<String>)> {
    let (mut auth, mut notes) = (Auth::default(), Vec::new());
    database.scan("authRoles", &mut |_, value, _| {
        let (stored, mut role) = (StoredRole::decode(value)?, RoleRecord::default());
        for it in stored.permissions {
            role.permissions.push(permission(it, keyspace)?);
        }
        role.permissions.sort_by(|a, b| a.start.cmp(&b.start));
        auth.roles.insert(stored.name, role);
        Ok(())
    })?;
    database.scan("authUsers", &mut |_, value, _| {
        let (stored, mut user) = (StoredUser::decode(value)?, UserRecord::default());
        (user.password, user.roles) = (password::none(), stored.roles.into_iter().collect());
        if !stored.password_hash.is_empty() {
            let name = stored.name.escape_debug();
            notes.push(format!(
                "the password of user {name} is not restored: atoll user password {name}"
            ));
        }
        auth.users.insert(stored.name, user);
        Ok(())
    })?;
    database.scan("auth", &mut |key, value, _| {
        if key == b"authEnabled" && value == [1] {
            auth.mode = AuthMode::On;
        }
        Ok(())
    })?;
    Ok((auth, notes))
}

/// A zero byte as the end means no end, and as the start of a range the first key.
fn permission(stored: pb::Permission, keyspace: &str) -> io::Result<Permission> {
    let pb::Permission { perm_type, key, range_end, .. } = stored;
    let action = usize::try_from(perm_type).ok().and_then(|number| Action::ALL.get(number));
    let action = *action.ok_or_else(|| invalid(format!("a permission has type {perm_type}")))?;
    let end = match &range_end[..] {
        [] => KeyEnd::Single,
        [0] => KeyEnd::ToEnd,
        _ => KeyEnd::Until(range_end.max(key.clone())),
    };
    let start = if key[..] == [0] && end != KeyEnd::Single { Bytes::new() } else { key };
    Ok(Permission { keyspace: keyspace.to_owned(), start, end, action })
}
