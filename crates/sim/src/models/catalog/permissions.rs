//! Compares the product's decisions about one user with the rules of `docs/security.md`, which are
//! applied here to one key or subject at a time.

use atoll_api::{Command, KeyEnd, Op, StreamOp};
use atoll_base::{KeyspaceId, Rng};
use atoll_cluster::auth::Action::{self, Read, ReadWrite, Write};
use atoll_cluster::auth::{
    AuthMode, Check, Denied, KEYSPACE_HEADER, OPEN_SUBJECTS, Permission, ProtectedSubjects, ROOT,
    Rights, SubjectUse, UserRecord,
};
use atoll_cluster::catalog::StreamName;
use atoll_cluster::subjects::{ADVISORY_PREFIX, Pattern};
use atoll_cluster::{Catalog, RequestBody};

use super::change::{KEYSPACES, random_pattern, subjects_of};
use super::reference::{Reference, agree};
use crate::models::keys::{KEYS, pick, random_key};
use crate::models::requests::{Need, all_keys, random_sample};

pub(super) struct Caller<'a> {
    catalog: &'a Catalog,
    reference: &'a Reference,
    user: &'a UserRecord,
    rights: Rights,
}

#[derive(PartialEq, Debug)]
enum Decision {
    Allowed,
    Refused,
    /// The shard knows what the lease holds.
    DependsOnLease,
}

impl<'a> Caller<'a> {
    pub(super) fn new(
        catalog: &'a Catalog,
        reference: &'a Reference,
        user: &'a UserRecord,
    ) -> Self {
        Self { catalog, reference, user, rights: catalog.auth().rights_of(user) }
    }

    /// Checks a request to a keyspace, or to the partitions of a stream.
    pub(super) fn check_request(&self, rng: &mut Rng) -> Result<(), String> {
        let partitioned = Vec::from_iter(self.catalog.partitioned().iter());
        let record = rng.pick(&partitioned).filter(|_| rng.chance(1, 3));
        let stream = record.map_or_else(|| random_key(rng), |it| it.stream.clone());
        let sample = random_sample(rng, stream);
        let name = record.map_or_else(|| pick(rng, &KEYSPACES).into(), |it| it.keyspace_name());
        let expected = match record.and_then(|it| self.name_of(it.parent)) {
            Some(parent) => self
                .decide(parent, sample.rules.partition_needs.as_deref().unwrap_or(&[Need::Root])),
            None => self.decide(&name, &sample.rules.needs),
        };
        let check = Check { rights: &self.rights, keyspace: &name };
        let found = match check.request(&sample.body, self.catalog) {
            Ok(()) => Decision::Allowed,
            Err(Denied::Lease(_)) => Decision::DependsOnLease,
            Err(_) => Decision::Refused,
        };
        agree(&found, &expected, || format!("{sample:?} in {name}"))
    }

    /// Only `root` reads users and writes the catalog. No user reads the key of tokens (AUTH-3).
    pub(super) fn check_catalog(&self) -> Result<(), String> {
        let check = Check { rights: &self.rights, keyspace: "system" };
        let uses = [(Read, "auth/key"), (Read, "auth/user/ann"), (Read, "node/"), (Write, "node/")];
        let found = uses.map(|(action, key)| check.key(action, key.as_bytes()).is_ok());
        agree(&found, &[false, self.is_root(), true, self.is_root()], || format!("{uses:?}"))
    }

    /// Checks who may set the subjects of a stream, and who may delete the stream.
    pub(super) fn check_stream_subjects(&self, rng: &mut Rng) -> Result<(), String> {
        let name = (pick(rng, &KEYSPACES).to_owned(), random_key(rng));
        let has_pattern = |wanted: &Pattern| {
            let covers = |it: Pattern| subjects_of(wanted).all(|subject| it.matches(subject));
            self.is_root() || [Read, Write].iter().all(|action| self.patterns(*action).any(covers))
        };
        let mut old = self.reference.subjects.get(&name).into_iter().flatten();
        let may_delete = self.has_stream(ReadWrite, &name) && old.all(has_pattern);
        let check = Check { rights: &self.rights, keyspace: &name.0 };
        let delete = Command::anonymous(Op::Stream(StreamOp::Delete { stream: name.1.clone() }));
        let new = [random_pattern(rng)];
        let found = [
            check.request(&RequestBody::Command(delete), self.catalog).is_ok(),
            check.stream_subjects(&name.1, &new, self.catalog.stream_subjects()).is_ok(),
        ];
        let expected = [may_delete, may_delete && has_pattern(&new[0])];
        agree(&found, &expected, || format!("deleting {name:?}, and giving it {new:?}"))?;
        // A user has nine tenths of what the patterns leave that it could not have set.
        let usable = self.reference.subjects.iter().filter(|it| self.has_stream(ReadWrite, it.0));
        let own = usable.flat_map(|it| it.1).filter(|it| has_pattern(it)).count();
        let replaced = self.reference.subjects.get(&name).into_iter().flatten().count();
        let all = self.catalog.stream_subjects();
        let left = 28_000 - (self.reference.subjects.values().flatten().count() - own);
        let many = vec![new[0].clone(); left - left / 10 + 1 + replaced - own];
        let fits = |new| check.pattern_limit(&name.1, new, all).is_ok();
        agree(&[fits(&many[1..]), fits(&many)], &[true, false], || {
            format!("the limit beside {own}")
        })
    }

    /// Checks a subscription, and the messages to each of its subjects.
    pub(super) fn check_subjects(&self, rng: &mut Rng) -> Result<(), String> {
        let all = ProtectedSubjects::new(self.catalog.auth(), self.catalog.stream_subjects());
        let (pattern, rights) = (random_pattern(rng), &self.rights);
        let mut readable = Vec::new();
        for subject in subjects_of(&pattern) {
            let found = all.of(subject).map_or([true; 2], |it| {
                [
                    it.check_delivery(rights, &pattern).is_ok(),
                    SubjectUse::Publish(&it).check(rights).is_ok(),
                ]
            });
            let expected = [Read, Write].map(|action| self.may_use(action, subject));
            agree(&found, &expected, || format!("receiving and publishing {subject}"))?;
            readable.push(expected[0]);
        }
        let [is_plain_allowed, is_member_allowed] = [None, Some("queue")]
            .map(|queue| all.check_subscription(rights, &pattern, queue).is_ok());
        let is_wrong = match readable[..] {
            [is_readable] => is_plain_allowed != is_readable || is_member_allowed != is_readable,
            _ if is_member_allowed => readable.contains(&false) || !is_plain_allowed,
            _ => !is_plain_allowed && readable.contains(&true),
        };
        agree(&is_wrong, &false, || format!("a wrong decision about subscribing to {pattern}"))?;
        if self.reference.mode == AuthMode::Off {
            return Ok(());
        }
        self.check_advisory(&all, (pick(rng, &KEYSPACES).to_owned(), random_key(rng)))
    }

    /// An advisory reaches only users of its keyspace. Rights on its stream let nobody forge it.
    fn check_advisory(&self, all: &ProtectedSubjects, about: StreamName) -> Result<(), String> {
        let subject = format!("{ADVISORY_PREFIX}MAX_DELIVERIES.{}.c", about.1.escape_ascii());
        let headers = format!("NATS/1.0\r\n{KEYSPACE_HEADER}: {}\r\n\r\n", about.0);
        let protection = all.of(&subject).ok_or("an advisory is open to all users")?;
        let advisory = protection.of_advisory(headers.as_bytes()).ok_or("it is no advisory")?;
        let pattern = Pattern::new(">").expect("the pattern is valid");
        let found = [
            advisory.check_delivery(&self.rights, &pattern).is_ok(),
            SubjectUse::Publish(&protection).check(&self.rights).is_ok(),
        ];
        let is_own = self.user.jetstream_keyspace.as_deref().unwrap_or("default") == about.0;
        let mut fed = self.reference.fed_by(&subject).filter(|it| it.0 == about.0);
        let may_read = self.has_subject(Read, &subject)
            || self.has_stream(Read, &about)
            || fed.any(|stream| self.has_stream(Read, stream));
        let expected = [is_own && may_read, self.has_subject(Write, &subject)];
        agree(&found, &expected, || format!("receiving and publishing an advisory on {about:?}"))
    }

    fn decide(&self, keyspace: &str, needs: &[Need]) -> Decision {
        let holds_only_some = |need: &Need| match need {
            Need::Lease(action) => !self.has(keyspace, &all_keys(*action)),
            _ => false,
        };
        match needs.iter().all(|need| self.has(keyspace, need)) {
            false => Decision::Refused,
            true if needs.iter().any(holds_only_some) => Decision::DependsOnLease,
            true => Decision::Allowed,
        }
    }

    fn has(&self, keyspace: &str, need: &Need) -> bool {
        // The second key of each pair stands for all keys up to the next pair.
        let mut keys = KEYS.iter().flat_map(|key| [(*key).to_owned(), format!("{key}!")]);
        let has_key = |action, key: &[u8]| {
            let mut own = self.permissions(action).filter(|it| it.keyspace == keyspace);
            own.any(|it| it.end.contains(&it.start, key))
        };
        match need {
            _ if self.is_root() => true,
            Need::Keys(action, start, end) => keys
                .filter(|key| end.contains(start, key.as_bytes()))
                .all(|key| parts(*action).all(|part| has_key(part, key.as_bytes()))),
            Need::ReadOrWrite(key) => has_key(Read, key) || has_key(Write, key),
            Need::SomeKey(action) => {
                keys.any(|key| parts(*action).any(|part| has_key(part, key.as_bytes())))
            }
            Need::Guard(id, lock) => self
                .name_of(*id)
                .is_some_and(|name| self.has_stream(Write, &(name.to_owned(), lock.clone()))),
            Need::Lease(_) => self.has(keyspace, &Need::SomeKey(ReadWrite)),
            Need::Root => false,
        }
    }

    fn may_use(&self, action: Action, subject: &str) -> bool {
        let mut all = self.reference.roles.values().flat_map(|role| role.values());
        let is_protected = self.reference.fed_by(subject).next().is_some()
            || all.any(|it| pattern_of(it).is_some_and(|pattern| pattern.matches(subject)));
        self.reference.mode == AuthMode::Off
            || !is_protected && self.user.roles.contains(OPEN_SUBJECTS)
            || self.has_subject(action, subject)
            || self.reference.fed_by(subject).any(|stream| self.has_stream(action, stream))
    }

    fn has_subject(&self, action: Action, subject: &str) -> bool {
        self.is_root() || self.patterns(action).any(|it| it.matches(subject))
    }

    fn has_stream(&self, action: Action, (keyspace, name): &StreamName) -> bool {
        self.has(keyspace, &Need::Keys(action, name.clone(), KeyEnd::Single))
    }

    fn patterns(&self, action: Action) -> impl Iterator<Item = Pattern> {
        self.permissions(action).filter_map(pattern_of)
    }

    fn permissions(&self, action: Action) -> impl Iterator<Item = &Permission> {
        permissions(self.reference, self.user, action)
    }

    fn is_root(&self) -> bool {
        self.user.roles.contains(ROOT)
    }

    fn name_of(&self, id: KeyspaceId) -> Option<&str> {
        self.reference.keyspaces.iter().find(|(_, it)| it.id == id).map(|(name, _)| name.as_str())
    }
}

/// Whether no user can still use, or begins to use, subjects that a change has revoked.
pub(super) fn takes_effect(before: &Reference, after: &Reference) -> bool {
    let covers = |all: &[Pattern], subjects: &[&str]| {
        subjects.is_empty() || all.iter().any(|it| subjects.iter().all(|one| it.matches(one)))
    };
    let [named_before, named] = [before, after].map(|it| {
        Vec::from_iter(it.roles.values().flat_map(|role| role.values()).filter_map(pattern_of))
    });
    let opens = named_before.iter().any(|it| !covers(&named, &Vec::from_iter(subjects_of(it))));
    let keeps = |old: &UserRecord, new: &UserRecord, action| {
        let granted = Vec::from_iter(permissions(after, new, action).filter_map(pattern_of));
        let usable = after.subjects.iter().filter(|((keyspace, name), _)| {
            permissions(after, new, action)
                .any(|it| it.keyspace == *keyspace && it.end.contains(&it.start, name))
        });
        usable.flat_map(|it| it.1).any(|fed| {
            permissions(before, old, action).filter_map(pattern_of).any(|had| {
                !covers(&granted, &Vec::from_iter(subjects_of(fed).filter(|it| had.matches(it))))
            })
        })
    };
    let mut users = after.users.iter().filter(|(_, it)| !it.roles.contains(ROOT));
    !users.any(|(name, new)| {
        let old = before.users.get(name);
        opens && new.roles.contains(OPEN_SUBJECTS)
            || old.is_some_and(|old| keeps(old, new, Read) || keeps(old, new, Write))
    })
}

fn permissions<'a>(
    reference: &'a Reference,
    user: &'a UserRecord,
    action: Action,
) -> impl Iterator<Item = &'a Permission> {
    let roles = user.roles.iter().filter_map(|name| reference.roles.get(name));
    let all = roles.flat_map(|role| role.values());
    all.filter(move |it| parts(it.action).any(|part| part == action))
}

fn parts(action: Action) -> impl Iterator<Item = Action> {
    [Read, Write].into_iter().filter(move |part| [*part, ReadWrite].contains(&action))
}

fn pattern_of(permission: &Permission) -> Option<Pattern> {
    Pattern::new(permission.subjects()?).ok()
}
