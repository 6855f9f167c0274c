//! What the catalog means to its users, and what each change does to that.

use std::collections::BTreeMap;

use atoll_base::KeyspaceId;
use atoll_cluster::auth::{
    Action, AuthChange, AuthMode, OPEN_SUBJECTS, Permission, ROOT, UserRecord,
};
use atoll_cluster::catalog::StreamName;
use atoll_cluster::catalog::quota::Quota;
use atoll_cluster::catalog::schedule::Schedule;
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::subjects::Pattern;
use atoll_cluster::{Catalog, Protocol};
use bytes::Bytes;

use super::change::{Change, subjects_of};

#[derive(Clone, PartialEq, Debug)]
pub(super) struct Reference {
    pub(super) mode: AuthMode,
    pub(super) users: BTreeMap<String, UserRecord>,
    /// The permissions of each role, by [`scope`].
    pub(super) roles: BTreeMap<String, BTreeMap<String, Permission>>,
    pub(super) keyspaces: BTreeMap<String, Keyspace>,
    /// Like permissions, they belong to a name, whose keyspace need not exist.
    pub(super) subjects: BTreeMap<StreamName, Vec<Pattern>>,
    schedules: BTreeMap<String, Schedule>,
    next_id: u32,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) struct Keyspace {
    pub(super) id: KeyspaceId,
    protocol: Protocol,
    /// The replicas of each shard.
    shards: Vec<usize>,
    min_in_sync: Option<u32>,
    quota: Quota,
    /// The shards of each partitioned stream, and whether the stream is visible.
    pub(super) partitioned: BTreeMap<Bytes, (usize, bool)>,
}

impl Reference {
    pub(super) fn of(catalog: &Catalog) -> Self {
        let shards = |id| catalog.shards_in(id, b"", None);
        let visible = catalog.keyspaces().filter(|it| catalog.owner(it.id) == it.id);
        let keyspaces = visible.map(|record| {
            let streams = catalog.partitioned().iter().filter(|it| it.parent == record.id);
            let partitioned = streams
                .map(|it| (it.stream.clone(), (shards(it.keyspace).count(), it.pending.is_none())));
            let in_sync = shards(record.id).find_map(|it| catalog.in_sync(it.shard));
            let keyspace = Keyspace {
                id: record.id,
                protocol: record.protocol,
                shards: shards(record.id).map(|it| it.members.len()).collect(),
                min_in_sync: in_sync.map(|it| it.min_in_sync),
                quota: catalog.balance().quota(record.id),
                partitioned: partitioned.collect(),
            };
            (record.name.clone(), keyspace)
        });
        let roles = catalog.auth().roles.iter().map(|(name, role)| {
            (name.clone(), role.permissions.iter().map(|it| (scope(it), it.clone())).collect())
        });
        let subjects = catalog.stream_subjects().iter();
        let schedules = catalog.balance().schedules();
        Self {
            mode: catalog.auth().mode,
            users: catalog.auth().users.clone(),
            roles: roles.collect(),
            keyspaces: keyspaces.collect(),
            subjects: subjects.map(|(name, patterns)| (name.clone(), patterns.to_vec())).collect(),
            schedules: schedules.map(|(it, _)| (it.name.clone(), it.clone())).collect(),
            next_id: catalog.next_ids().map_or(0, |next| next.record.keyspace.0),
        }
    }

    /// Whether a change names a keyspace that does not suit it. Only its planner refuses that,
    /// because the keyspace may as well change right after it.
    pub(super) fn names_unfit_keyspace(&self, change: &Change) -> bool {
        match change {
            Change::AddSchedule(new) if !self.schedules.contains_key(&new.name) => {
                new.keyspaces.iter().any(|it| it == "system" || !self.keyspaces.contains_key(it))
            }
            Change::Admin(plan::Change::Users(AuthChange::SetJetStreamKeyspace {
                keyspace,
                ..
            })) => self.keyspaces.get(keyspace).is_some_and(|it| it.protocol.is_hashed()),
            _ => false,
        }
    }

    /// The state after a change; `None` if the change must be refused. An import has the users
    /// of `exported`.
    pub(super) fn after(&self, change: &Change, exported: &Self) -> Option<Self> {
        let mut new = self.clone();
        match change {
            Change::Admin(plan::Change::Users(change)) => {
                new.change_users(change, exported)?;
                require(super::permissions::takes_effect(self, &new))?;
            }
            Change::Admin(plan::Change::Create(spec, minimum, _)) => new.create(spec, *minimum)?,
            Change::Admin(plan::Change::Drop(name)) => {
                require(name != "system" && name != "default")?;
                new.keyspaces.remove(name)?;
                new.subjects.retain(|(keyspace, _), _| keyspace != name);
            }
            Change::Admin(plan::Change::Rename(pairs)) => new.rename(pairs)?,
            Change::Quota(name, quota) => {
                require(name != "system" && quota.rate != Some(0))?;
                new.keyspaces.get_mut(name)?.quota = *quota;
            }
            Change::Partition((name, stream), count) => {
                let keyspace = new.keyspaces.get_mut(name)?;
                require(name != "system" && !keyspace.protocol.is_hashed() && *count > 0)?;
                new.next_id += u32::from(!keyspace.partitioned.contains_key(stream));
                let entry = keyspace.partitioned.entry(stream.clone());
                require(entry.or_insert((*count as usize, false)).0 == *count as usize)?;
            }
            Change::Publish(record) | Change::DeletePartitions(record) => {
                // A stream whose keyspace is gone is not shown.
                for keyspace in new.keyspaces.values_mut().filter(|it| it.id == record.parent) {
                    let (count, _) = keyspace.partitioned.remove(&record.stream)?;
                    if matches!(change, Change::Publish(_)) {
                        keyspace.partitioned.insert(record.stream.clone(), (count, true));
                    }
                }
            }
            Change::Claim(name, patterns) => {
                new.subjects.remove(name);
                let mut wanted = patterns.iter().flat_map(subjects_of);
                require(!wanted.any(|subject| new.fed_by(subject).next().is_some()))?;
                new.subjects
                    .extend((!patterns.is_empty()).then(|| (name.clone(), patterns.clone())));
            }
            Change::AddSchedule(schedule) => {
                require(!schedule.every.is_zero() && schedule.every <= schedule.keep)?;
                let entry = new.schedules.entry(schedule.name.clone());
                require(entry.or_insert(schedule.clone()) == schedule)?;
            }
            Change::RemoveSchedule(name) => drop(new.schedules.remove(name)?),
        }
        Some(new)
    }

    /// The streams that a subject feeds.
    pub(super) fn fed_by(&self, subject: &str) -> impl Iterator<Item = &StreamName> {
        let fed = self.subjects.iter().filter(|(_, all)| all.iter().any(|it| it.matches(subject)));
        fed.map(|(name, _)| name)
    }

    fn create(&mut self, spec: &KeyspaceSpec, minimum: Option<u32>) -> Option<()> {
        let allowed: &[u32] = match spec.protocol {
            Protocol::Raft => &[1, 3],
            Protocol::PrimaryBackup => &[2, 3],
            Protocol::Leaderless => &[1, 2, 3],
        };
        let replicas = spec.replicas.unwrap_or(3);
        let has_in_sync = spec.protocol == Protocol::PrimaryBackup;
        require(allowed.contains(&replicas) && spec.shards? > 0)?;
        require(minimum.is_none_or(|it| has_in_sync && (1..=replicas).contains(&it)))?;
        let keyspace = Keyspace {
            id: KeyspaceId(self.next_id),
            protocol: spec.protocol,
            shards: vec![replicas as usize; spec.shards? as usize],
            min_in_sync: has_in_sync.then_some(minimum.unwrap_or(2)),
            quota: Quota::default(),
            partitioned: BTreeMap::new(),
        };
        self.next_id += 1;
        require(self.keyspaces.insert(spec.name.clone(), keyspace).is_none())
    }

    fn rename(&mut self, pairs: &[(String, String)]) -> Option<()> {
        let mut named = vec!["system"];
        for (from, to) in pairs {
            for name in [from, to] {
                require(!named.contains(&name.as_str()))?;
                named.push(name);
            }
            let mut keyspace = self.keyspaces.remove(from)?;
            let passed_on = self.keyspaces.get(to).map(|replaced| replaced.quota);
            keyspace.quota =
                passed_on.filter(|it| *it != Quota::default()).unwrap_or(keyspace.quota);
            self.keyspaces.insert(to.clone(), keyspace);
            self.subjects.retain(|name, _| name.0 != *to);
            let moved = Vec::from_iter(self.subjects.extract_if(.., |name, _| name.0 == *from));
            for ((_, stream), patterns) in moved {
                self.subjects.insert((to.clone(), stream), patterns);
            }
        }
        Some(())
    }

    fn change_users(&mut self, change: &AuthChange, exported: &Self) -> Option<()> {
        let Self { users, roles, .. } = self;
        match change.clone() {
            AuthChange::SetMode { mode, .. } => self.mode = mode,
            AuthChange::AddUser { user, password, roles: granted } => {
                require(granted.iter().all(|role| role == ROOT || roles.contains_key(role)))?;
                let mut record = UserRecord::default();
                (record.password, record.roles) = (password, granted.into_iter().collect());
                require(users.insert(user, record).is_none())?;
            }
            AuthChange::DeleteUser { user } => drop(users.remove(&user)?),
            AuthChange::SetPassword { user, password } => users.get_mut(&user)?.password = password,
            AuthChange::GrantRole { user, role } => {
                require([ROOT, OPEN_SUBJECTS].contains(&&*role) || roles.contains_key(&role))?;
                users.get_mut(&user)?.roles.insert(role);
            }
            AuthChange::RevokeRole { user, role } => drop(users.get_mut(&user)?.roles.take(&role)?),
            AuthChange::AddRole { role } => require(roles.insert(role, BTreeMap::new()).is_none())?,
            AuthChange::DeleteRole { role } => {
                require(roles.remove(&role).is_some() || role == OPEN_SUBJECTS)?;
                users.values_mut().for_each(|user| _ = user.roles.remove(&role));
            }
            AuthChange::Grant { role, permission } => {
                require(permission.keyspace != "system")?;
                roles.get_mut(&role)?.insert(scope(&permission), permission);
            }
            AuthChange::Revoke { role, keyspace, start, end } => {
                let action = Action::Read;
                roles.get_mut(&role)?.remove(&scope(&Permission {
                    keyspace,
                    start,
                    end,
                    action,
                }))?;
            }
            AuthChange::SetJetStreamKeyspace { user, keyspace } => {
                require(keyspace != "system")?;
                users.get_mut(&user)?.jetstream_keyspace =
                    Some(keyspace).filter(|it| it != "default");
            }
            AuthChange::Import { .. } => {
                *users = exported.users.clone().into_iter().chain(users.clone()).collect();
                *roles = exported.roles.clone().into_iter().chain(roles.clone()).collect();
            }
            other => unreachable!("no administrator asks for {other:?}"),
        }
        // AUTH-2.
        let has_root = self.users.get(ROOT).is_some_and(|user| user.roles.contains(ROOT));
        require(self.mode == AuthMode::Off || has_root)
    }
}

pub(super) fn agree<T: PartialEq + std::fmt::Debug>(
    found: &T,
    expected: &T,
    what: impl FnOnce() -> String,
) -> Result<(), String> {
    match found == expected {
        true => Ok(()),
        false => Err(format!("{}: found {found:?}, expected {expected:?}", what())),
    }
}

/// What a permission applies to. A role has one permission for each.
fn scope(Permission { keyspace, start, end, .. }: &Permission) -> String {
    format!("{keyspace} {start:?} {end:?}")
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}
