//! The changes that administrators make, and the product's plans for them.

use std::time::Duration;

use atoll_api::{StreamOptions, TxnOp};
use atoll_base::{Failure, Rng};
use atoll_cluster::auth::{
    Action, AuthChange, AuthMode, OPEN_SUBJECTS, Password, Permission, ROOT, Secret,
};
use atoll_cluster::catalog::StreamName;
use atoll_cluster::catalog::partitions::Partitions;
use atoll_cluster::catalog::quota::Quota;
use atoll_cluster::catalog::region::RegionPolicy;
use atoll_cluster::catalog::schedule::Schedule;
use atoll_cluster::plan::{self, KeyspaceSpec};
use atoll_cluster::subjects::Pattern;
use atoll_cluster::{Catalog, Protocol};
use bytes::Bytes;

use crate::models::keys::{pick, random_key, random_range};

/// One name begins with another, because some records are found by a prefix.
pub(super) const KEYSPACES: [&str; 3] = ["k", "k2", "default"];
/// Every password and token key.
pub(super) const SECRET: &str = "hunter2";
const USERS: [&str; 4] = [ROOT, "ann", "bob", "eve"];
const ROLES: [&str; 5] = ["one", "two", "one", "two", ROOT];

#[derive(Clone, Debug)]
pub(super) enum Change {
    /// A change of keyspaces or users.
    Admin(plan::Change),
    Quota(String, Quota),
    /// Gives a stream this many partitions.
    Partition(StreamName, u32),
    Publish(Partitions),
    DeletePartitions(Partitions),
    /// Gives a stream subjects that feed no other stream.
    Claim(StreamName, Vec<Pattern>),
    AddSchedule(Schedule),
    RemoveSchedule(String),
}

impl Change {
    /// `exported` has the users and roles of an earlier moment.
    pub(super) fn random(rng: &mut Rng, view: &Catalog, exported: &[(Bytes, Bytes)]) -> Self {
        let name = random_keyspace(rng);
        let partitioned = Vec::from_iter(view.partitioned().iter().cloned());
        match (rng.below(40), rng.pick(&partitioned).cloned()) {
            (0..5, _) => {
                let protocols = [Protocol::Raft, Protocol::PrimaryBackup, Protocol::Leaderless];
                let spec = KeyspaceSpec {
                    protocol: pick(rng, &protocols),
                    replicas: pick(rng, &[None, None, Some(1), Some(2), Some(3), Some(4)]),
                    shards: Some(rng.below(4) as u32),
                    ..KeyspaceSpec::new(name)
                };
                let minimum = rng.chance(1, 6).then(|| rng.below(4) as u32);
                Self::Admin(plan::Change::Create(spec, minimum, RegionPolicy::default()))
            }
            (5, _) => Self::Admin(plan::Change::Drop(name)),
            (6..8, _) => {
                let count = pick(rng, &[1, 1, 2]);
                let pairs = (0..count).map(|_| (random_keyspace(rng), random_keyspace(rng)));
                Self::Admin(plan::Change::Rename(pairs.collect()))
            }
            (8..11, _) => {
                let mut quota = Quota::default();
                quota.bytes = pick(rng, &[None, None, Some(1000)]);
                quota.rate = pick(rng, &[None, None, Some(0), Some(10)]);
                Self::Quota(name, quota)
            }
            (11..13, _) => Self::Partition((name, random_key(rng)), rng.below(4) as u32),
            (13, Some(record)) => Self::Publish(record),
            (14, Some(record)) => Self::DeletePartitions(record),
            (15..19, _) => {
                let patterns = (0..rng.below(3)).map(|_| random_pattern(rng)).collect();
                // Keyspace `system` has no streams.
                Self::Claim((pick(rng, &KEYSPACES).into(), random_key(rng)), patterns)
            }
            (19..21, _) => Self::AddSchedule(Schedule {
                name: pick(rng, &["daily", "hourly"]).into(),
                location: "/backups".into(),
                every: Duration::from_secs(rng.below(4)),
                keep: Duration::from_secs(2),
                keyspaces: Vec::from_iter(rng.chance(1, 2).then_some(name)),
                ..Schedule::default()
            }),
            (21, _) => Self::RemoveSchedule(pick(rng, &["daily", "hourly"]).into()),
            _ => Self::Admin(plan::Change::Users(random_auth_change(rng, view, exported))),
        }
    }

    /// Returns the next transaction, if one is needed, and whether more will follow.
    pub(super) fn plan(&self, view: &Catalog) -> Result<Option<(TxnOp, bool)>, Failure> {
        let txn = match self {
            Self::Admin(change) => return change.plan(view).map(Some),
            Self::Quota(name, quota) => plan::quota::update(view, name, |it| *it = *quota)?,
            Self::Partition((keyspace, stream), count) => {
                let options = Some(StreamOptions::default());
                plan::partitions::create_for(
                    view,
                    Some("ann"),
                    (keyspace, stream),
                    *count,
                    options,
                )?
            }
            Self::Publish(record) => Some(plan::partitions::publish(record)),
            Self::DeletePartitions(record) => Some(plan::partitions::delete(view, record)),
            Self::Claim(name, patterns) => {
                let all = view.stream_subjects();
                let compares = vec![all.check_unclaimed(name, patterns, view.revision())?];
                let step = all.plan(name, patterns)?;
                step.map(|step| TxnOp { compares, then: vec![step], otherwise: Vec::new() })
            }
            Self::AddSchedule(schedule) => plan::schedule::add(view, schedule)?,
            Self::RemoveSchedule(name) => Some(plan::schedule::remove(view, name)?),
        };
        Ok(txn.map(|txn| (txn, false)))
    }
}

fn random_auth_change(rng: &mut Rng, view: &Catalog, exported: &[(Bytes, Bytes)]) -> AuthChange {
    let user = pick(rng, &USERS).to_owned();
    let role = if user == ROOT { ROOT } else { pick(rng, &ROLES) }.to_owned();
    let password = Password { hash: Secret::new(SECRET), stamp: rng.next_u64() };
    let action = pick(rng, &Action::ALL);
    let granted = view.auth().roles.get(&role).and_then(|it| rng.pick(&it.permissions));
    match (rng.below(40), granted) {
        (0..4, _) => {
            let mode = pick(rng, &[AuthMode::Off, AuthMode::Observe, AuthMode::On, AuthMode::On]);
            AuthChange::SetMode { mode, token_key: Secret::new(SECRET) }
        }
        (4..9, _) => AuthChange::AddUser { user, password, roles: vec![role] },
        (9, _) => AuthChange::DeleteUser { user },
        (10, _) => AuthChange::SetPassword { user, password },
        (11..13, _) => AuthChange::GrantRole { user, role },
        (29, _) => AuthChange::GrantRole { user, role: OPEN_SUBJECTS.into() },
        (30, _) => AuthChange::DeleteRole { role: OPEN_SUBJECTS.into() },
        (13, _) => AuthChange::RevokeRole { user, role },
        (14..19, _) => AuthChange::AddRole { role },
        (19, _) => AuthChange::DeleteRole { role },
        (20, _) => AuthChange::Import { records: exported.to_vec() },
        (21, _) => AuthChange::SetJetStreamKeyspace { user, keyspace: random_keyspace(rng) },
        (22..25, Some(permission)) => AuthChange::revoke(role, permission.clone()),
        (25..29, _) => {
            let permission = Permission::for_subjects(random_pattern(rng).as_str(), action);
            AuthChange::Grant { role, permission }
        }
        _ => {
            let (keyspace, (start, end)) = (random_keyspace(rng), random_range(rng));
            AuthChange::Grant { role, permission: Permission { keyspace, start, end, action } }
        }
    }
}

fn random_keyspace(rng: &mut Rng) -> String {
    if rng.chance(1, 30) { "system" } else { pick(rng, &KEYSPACES) }.to_owned()
}

/// A pattern of one or two tokens.
pub(super) fn random_pattern(rng: &mut Rng) -> Pattern {
    let first = pick(rng, &["", "x.", "x.", "y.", "y.", "*."]);
    let last = pick(rng, &["x", "x", "y", "y", "*", ">"]);
    Pattern::new(&[first, last].concat()).expect("the pattern is valid")
}

/// The subjects that match a random pattern, among enough to tell all such patterns apart.
pub(super) fn subjects_of(pattern: &Pattern) -> impl Iterator<Item = &'static str> {
    const ALL: &str = "x y z x.x x.y x.z y.x y.y y.z z.x z.y z.z x.z.z y.z.z z.z.z";
    ALL.split(' ').filter(|subject| pattern.matches(subject))
}
