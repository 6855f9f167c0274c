//! Changes of users and roles, planned as transactions on the catalog.

use std::collections::BTreeMap;

use atoll_api::refusal::Refusal;
use atoll_api::{Compare, CompareTarget, KeyEnd, Relation};
use atoll_api::{TxnOp, TxnStep};
use atoll_base::{ClusterFormat, Code, Failure, Feature};
use bytes::Bytes;

use super::rights::is_internal;
use super::{
    Auth, AuthMode, JETSTREAM_DEFAULT, MODE_KEY, OPEN_SUBJECTS, Password, Permission, ROOT,
    RoleRecord, Secret, TOKEN_KEY, UserRecord, role_key, user_key,
};
use crate::knobs;
use crate::plan::validate_name;

const NAME_BYTES_MAX: usize = 128;
/// The limit of users, and that of roles.
const RECORDS_MAX: usize = 10_000;
const PERMISSIONS_MAX: usize = 1000;

/// A change of users, roles or the mode.
#[derive(Clone, Debug)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the fields are the names of what changes")]
pub enum AuthChange {
    /// Sets the mode. `token_key` is random, and used if the mode was `off`.
    SetMode { mode: AuthMode, token_key: Secret },
    /// Adds a user with these roles.
    AddUser { user: String, password: Password, roles: Vec<String> },
    /// Deletes a user.
    DeleteUser { user: String },
    /// Replaces a password and invalidates the user's tokens.
    SetPassword { user: String, password: Password },
    /// Gives a user a role.
    GrantRole { user: String, role: String },
    /// Takes a role from a user.
    RevokeRole { user: String, role: String },
    /// Adds a role without permissions.
    AddRole { role: String },
    /// Deletes a role and takes it from its users.
    DeleteRole { role: String },
    /// Adds a permission, or changes the action of the one on the same range.
    Grant { role: String, permission: Permission },
    /// Removes the permission on exactly this range.
    Revoke { role: String, keyspace: String, start: Bytes, end: KeyEnd },
    /// Adds those of the exported users and roles that don't exist.
    Import { records: Vec<(Bytes, Bytes)> },
    /// Selects the keyspace that a user's NATS clients see through JetStream's API. It need not
    /// exist yet. This moves no stream and grants no permission.
    SetJetStreamKeyspace { user: String, keyspace: String },
    /// Ends the user's login whose token was issued in this second. Needs cluster format 8.
    #[doc(hidden)]
    LogOut { user: String, issued_at: u64 },
}

impl Auth {
    /// The compare that holds until a user, a role or the mode changes.
    #[doc(hidden)]
    #[must_use]
    pub fn unchanged(&self) -> Compare {
        let target = CompareTarget::Mod(self.revision);
        Compare { key: MODE_KEY.into(), end: KeyEnd::Single, target, relation: Relation::Equal }
    }
}

impl AuthChange {
    /// Returns the next transaction of the change (AUTH-1), and how many records remain to be
    /// written by planning again after it. Only imports and deletions of roles need several.
    ///
    /// # Errors
    /// When the change does not apply to `auth`; the failure is one of the reasons in [`Refusal`].
    pub fn plan(&self, auth: &Auth) -> Result<(TxnOp, usize), Failure> {
        self.plan_within(auth, knobs::auth_records_per_txn())
    }

    /// As [`AuthChange::plan`], with up to `records_max` records.
    ///
    /// # Errors
    /// As [`AuthChange::plan`].
    pub fn plan_within(&self, auth: &Auth, records_max: usize) -> Result<(TxnOp, usize), Failure> {
        let steps = self.steps(auth)?;
        let (total, mut bytes) = (steps.len(), 0);
        let fits = |step: &TxnStep| {
            let is_first = bytes == 0;
            bytes += if let TxnStep::Put(put) = step { put.value.len() } else { 1 };
            is_first || bytes <= knobs::auth_bytes_per_txn()
        };
        let mut then: Vec<_> = steps.into_iter().take(records_max).take_while(fits).collect();
        let remaining = total - then.len();
        let mode = if let Self::SetMode { mode, .. } = self { *mode } else { auth.mode };
        then.push(TxnStep::put(MODE_KEY, mode.encode()));
        Ok((TxnOp { compares: vec![auth.unchanged()], then, otherwise: Vec::new() }, remaining))
    }

    pub(super) fn steps(&self, auth: &Auth) -> Result<Vec<TxnStep>, Failure> {
        self.check_root_stays(auth)?;
        match self {
            Self::SetMode { mode, token_key } => set_mode(auth, *mode, token_key),
            Self::AddUser { user, password, roles } => {
                check_new(&auth.users, user, Refusal::UserNameEmpty, Refusal::UserExists { user })?;
                let mut record = UserRecord { password: password.clone(), ..UserRecord::default() };
                roles.iter().try_for_each(|role| grant_role(auth, &mut record, role))?;
                Ok(vec![TxnStep::put(user_key(user), record.encode())])
            }
            Self::DeleteUser { user } => {
                auth.user(user).map(|_| vec![TxnStep::delete(user_key(user), KeyEnd::Single)])
            }
            Self::SetPassword { user, password } => {
                let record = UserRecord { password: password.clone(), ..auth.user(user)?.clone() };
                Ok(vec![TxnStep::put(user_key(user), record.encode())])
            }
            Self::GrantRole { user, role } => {
                let mut record = auth.user(user)?.clone();
                grant_role(auth, &mut record, role)?;
                Ok(vec![TxnStep::put(user_key(user), record.encode())])
            }
            Self::RevokeRole { user, role } => {
                let mut record = auth.user(user)?.clone();
                if !record.roles.remove(role) {
                    return Err(Refusal::RoleNotGranted { role }.into());
                }
                Ok(vec![TxnStep::put(user_key(user), record.encode())])
            }
            Self::AddRole { role } => {
                check_new(&auth.roles, role, Refusal::RoleNameEmpty, Refusal::RoleExists { role })?;
                Ok(vec![TxnStep::put(role_key(role), RoleRecord::default().encode())])
            }
            Self::DeleteRole { role } => delete_role(auth, role),
            Self::Grant { role, permission } => grant(auth, role, permission),
            Self::Revoke { role, keyspace, start, end } => {
                let mut record = auth.role(role)?.clone();
                let Some(at) = position(&record, keyspace, start, end) else {
                    return Err(Refusal::PermissionNotGranted { role }.into());
                };
                record.permissions.remove(at);
                Ok(vec![TxnStep::put(role_key(role), record.encode())])
            }
            Self::Import { records } => import(auth, records),
            Self::SetJetStreamKeyspace { user, keyspace } => {
                set_jetstream_keyspace(auth, user, keyspace)
            }
            Self::LogOut { user, issued_at } => {
                let mut record = auth.user(user)?.clone();
                record.log_out(*issued_at);
                Ok(vec![TxnStep::put(user_key(user), record.encode())])
            }
        }
    }

    /// Returns the change as a cluster before format 8 can store it: all its users have open subjects.
    ///
    /// # Errors
    /// If the change needs format 8.
    pub(crate) fn in_format(&self, format: ClusterFormat) -> Result<Self, Failure> {
        let mut change = self.clone();
        let is_closed = |user: &UserRecord| !user.roles.contains(OPEN_SUBJECTS);
        let needed = match &mut change {
            _ if format.has(Feature::ClosedSubjects) => None,
            Self::AddUser { roles, .. } => {
                roles.push(OPEN_SUBJECTS.to_owned());
                None
            }
            Self::RevokeRole { role, .. } | Self::DeleteRole { role } => {
                (role == OPEN_SUBJECTS).then_some(Feature::ClosedSubjects)
            }
            Self::Import { records } => Auth::of_records(records)
                .users
                .values()
                .any(is_closed)
                .then_some(Feature::ClosedSubjects),
            Self::LogOut { .. } => Some(Feature::Logouts),
            _ => None,
        };
        needed.map_or(Ok(()), |it| format.require_feature(it)).map(|()| change)
    }

    /// AUTH-2.
    fn check_root_stays(&self, auth: &Auth) -> Result<(), Failure> {
        let removes_root = match self {
            Self::DeleteUser { user: name } | Self::DeleteRole { role: name } => name == ROOT,
            Self::RevokeRole { user, role } => user == ROOT && role == ROOT,
            _ => false,
        };
        if removes_root && auth.mode != AuthMode::Off {
            return Err(Refusal::RootRequired.into());
        }
        Ok(())
    }
}

impl Auth {
    /// Returns the users and roles of those exported records that can be decoded.
    #[doc(hidden)]
    #[must_use]
    pub fn of_records(records: &[(Bytes, Bytes)]) -> Self {
        let mut new = Self::default();
        records.iter().for_each(|(key, value)| new.apply(key, Some(value), new.revision));
        new
    }

    /// Returns a user.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn user(&self, name: &str) -> Result<&UserRecord, Failure> {
        self.users.get(name).ok_or_else(|| Refusal::UserNotFound { user: name }.into())
    }

    /// Returns a role.
    ///
    /// # Errors
    /// `NotFound`.
    pub fn role(&self, name: &str) -> Result<&RoleRecord, Failure> {
        self.roles.get(name).ok_or_else(|| Refusal::RoleNotFound { role: name }.into())
    }
}

fn set_mode(auth: &Auth, mode: AuthMode, token_key: &Secret) -> Result<Vec<TxnStep>, Failure> {
    if mode == AuthMode::Off {
        return Ok(vec![TxnStep::delete(TOKEN_KEY, KeyEnd::Single)]);
    }
    match auth.users.get(ROOT) {
        None => Err(Refusal::NoRootUser.into()),
        Some(root) if !root.roles.contains(ROOT) => Err(Refusal::NoRootRole.into()),
        Some(_) if auth.mode == AuthMode::Off => {
            Ok(vec![TxnStep::put(TOKEN_KEY, token_key.encode())])
        }
        Some(_) => Ok(Vec::new()),
    }
}

fn set_jetstream_keyspace(
    auth: &Auth,
    user: &str,
    keyspace: &str,
) -> Result<Vec<TxnStep>, Failure> {
    if is_internal(keyspace) {
        return Err(Refusal::ReservedKeyspace { keyspace }.into());
    }
    validate_name(keyspace)?;
    let jetstream_keyspace = (keyspace != JETSTREAM_DEFAULT).then(|| keyspace.to_owned());
    let record = UserRecord { jetstream_keyspace, ..auth.user(user)?.clone() };
    Ok(vec![TxnStep::put(user_key(user), record.encode())])
}

fn grant_role(auth: &Auth, user: &mut UserRecord, role: &str) -> Result<(), Failure> {
    if ![ROOT, OPEN_SUBJECTS].contains(&role) {
        auth.role(role)?;
    }
    user.roles.insert(role.to_owned());
    Ok(())
}

/// The role goes last, so that an interrupted deletion can be repeated.
fn delete_role(auth: &Auth, role: &str) -> Result<Vec<TxnStep>, Failure> {
    if role != OPEN_SUBJECTS {
        auth.role(role)?;
    }
    let holders = auth.users.iter().filter(|(_, user)| user.roles.contains(role));
    let revoked = holders.map(|(name, user)| {
        let mut user = user.clone();
        user.roles.remove(role);
        TxnStep::put(user_key(name), user.encode())
    });
    Ok(revoked.chain([TxnStep::delete(role_key(role), KeyEnd::Single)]).collect())
}

fn grant(auth: &Auth, role: &str, permission: &Permission) -> Result<Vec<TxnStep>, Failure> {
    let mut record = auth.role(role)?.clone();
    let Permission { keyspace, start, end, action } = permission;
    if is_internal(keyspace) {
        return Err(Refusal::ReservedKeyspace { keyspace }.into());
    }
    match permission.subjects() {
        Some(pattern) => auth.check_subjects(pattern)?,
        None => validate_name(keyspace)?,
    }
    if matches!(end, KeyEnd::Until(end) if end <= start) {
        return Err(Refusal::EmptyPermission.into());
    }
    match position(&record, keyspace, start, end) {
        Some(at) => record.permissions[at].action = *action,
        None if record.permissions.len() >= PERMISSIONS_MAX => {
            let text = format!("role {role} has {PERMISSIONS_MAX} permissions, which is the limit");
            return Err(Failure::new(Code::PreconditionFailed, text));
        }
        None => record.permissions.push(permission.clone()),
    }
    record.permissions.sort_by(|a, b| (&a.keyspace, &a.start).cmp(&(&b.keyspace, &b.start)));
    Ok(vec![TxnStep::put(role_key(role), record.encode())])
}

fn position(role: &RoleRecord, keyspace: &str, start: &Bytes, end: &KeyEnd) -> Option<usize> {
    role.permissions
        .iter()
        .position(|p| p.keyspace == keyspace && p.start == start && p.end == *end)
}

fn import(auth: &Auth, records: &[(Bytes, Bytes)]) -> Result<Vec<TxnStep>, Failure> {
    let mut new = Auth::of_records(records);
    let (valid, given) = (new.users.len() + new.roles.len(), records.len());
    if valid != given {
        return Err(Refusal::InvalidImport { valid: valid as u64, given: given as u64 }.into());
    }
    new.users.retain(|name, _| !auth.users.contains_key(name));
    new.roles.retain(|name, _| !auth.roles.contains_key(name));
    let count = (auth.users.len() + new.users.len()).max(auth.roles.len() + new.roles.len());
    check_count(count)?;
    Ok(new.export().into_iter().map(|(key, value)| TxnStep::put(key, value)).collect())
}

fn check_new<T>(
    records: &BTreeMap<String, T>,
    name: &str,
    empty: Refusal<'_>,
    exists: Refusal<'_>,
) -> Result<(), Failure> {
    if name.is_empty() {
        return Err(empty.into());
    }
    if name.len() > NAME_BYTES_MAX || name.contains(char::is_control) {
        let text = format!(
            "name of {} bytes refused: the limit is {NAME_BYTES_MAX}, without control characters",
            name.len()
        );
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    if records.contains_key(name) {
        return Err(exists.into());
    }
    check_count(records.len() + 1)
}

fn check_count(count: usize) -> Result<(), Failure> {
    if count > RECORDS_MAX {
        let text = format!("{count} users or roles refused: the limit is {RECORDS_MAX} of each");
        return Err(Failure::new(Code::PreconditionFailed, text));
    }
    Ok(())
}
