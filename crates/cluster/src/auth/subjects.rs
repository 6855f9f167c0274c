//! Permissions on subjects.
//!
//! Subscribing needs `read` and publishing `write`, on a pattern that matches the subject or on a
//! stream that it feeds. The role [`OPEN_SUBJECTS`](super::OPEN_SUBJECTS) also allows the subjects
//! that no role and no stream names. Whoever may read a stream may receive JetStream's advisories
//! about it. Their subject does not name that stream's keyspace, so a header does, and only the
//! streams of that keyspace give a right to them.
//!
//! Responses go to inboxes, `_INBOX.<random>...`. A subscription that names an inbox needs no
//! permission, unless a pattern of a role or a stream names it too. So requests need none.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_api::KeyEnd;
use atoll_api::pull_op::filters_overlap;
use atoll_base::{Code, Failure, injected_bug};
use bytes::Bytes;

use super::{
    Action, Auth, AuthChange, AuthMode, Check, Denied, JETSTREAM_DEFAULT, Level, Permission, Rights,
};
use crate::catalog::{StreamName, StreamSubjects};
use crate::subjects::{ADVISORY_PREFIX, Headers, Pattern};

/// The header of an advisory that names the keyspace of its stream, unless that is `default`.
pub const KEYSPACE_HEADER: &str = "Atoll-Keyspace";
/// Stands for the keyspace in a permission on subjects. It is no valid name, so older builds keep
/// such a permission, which grants nothing there.
const SUBJECTS: &str = ":subjects";
/// Distinct patterns of all roles. A subject that is new to a connection is matched against each.
const PATTERNS_MAX: usize = 1024;

/// The protected subjects of one state of the catalog.
#[derive(Default)]
pub struct ProtectedSubjects {
    /// The inputs, to notice a change.
    source: (Arc<Auth>, StreamSubjects),
    /// The patterns of permissions. Both this and `streams` are empty while users are off.
    granted: Vec<Pattern>,
    streams: StreamSubjects,
}

/// What protects one subject.
pub struct Protection {
    subject: String,
    streams: Vec<StreamName>,
    /// It is an inbox that no protecting pattern names.
    is_open_inbox: bool,
    /// No role and no stream names it.
    is_unnamed: bool,
    /// For an advisory: the stream that it is about. See also [`Self::of_advisory`].
    about: Option<StreamName>,
}

/// What a publisher does with a protected subject.
#[derive(Clone, Copy)]
pub enum SubjectUse<'a> {
    /// Sends a message to its subscribers, or names it as the reply subject so that others do.
    Publish(&'a Protection),
    /// Has a message to this subject stored in a stream that it feeds.
    Store(&'a str, &'a StreamName),
}

impl Permission {
    /// Returns a permission on the subjects that match a pattern: `Read` allows subscribing, and
    /// `Write` publishing.
    #[must_use]
    pub fn for_subjects(pattern: &str, action: Action) -> Self {
        let start = Bytes::copy_from_slice(pattern.as_bytes());
        Self { keyspace: SUBJECTS.to_owned(), start, end: KeyEnd::Single, action }
    }

    /// Returns the pattern of a permission on subjects, and `None` for one on keys.
    #[must_use]
    pub fn subjects(&self) -> Option<&str> {
        (self.keyspace == SUBJECTS).then(|| str::from_utf8(&self.start).unwrap_or_default())
    }

    pub(super) fn pattern(&self) -> Option<Pattern> {
        Pattern::new(self.subjects()?).ok()
    }
}

impl Pattern {
    /// Returns the stream that it names if it matches only the advisories about one stream.
    pub(super) fn advisory_stream(&self) -> Option<Bytes> {
        stream_of_advisory(self.as_str()).filter(|it| !matches!(&**it, b"*" | b">"))
    }
}

impl AuthChange {
    /// Returns the change that removes a role's permission, whatever its action is.
    #[must_use]
    pub fn revoke(role: impl Into<String>, permission: Permission) -> Self {
        let Permission { keyspace, start, end, .. } = permission;
        Self::Revoke { role: role.into(), keyspace, start, end }
    }
}

impl Auth {
    /// Returns the patterns of all permissions on subjects.
    #[must_use]
    pub fn subject_patterns(&self) -> BTreeSet<Pattern> {
        self.roles
            .values()
            .flat_map(|role| &role.permissions)
            .filter_map(Permission::pattern)
            .collect()
    }

    /// Checks the pattern of a new permission.
    pub(super) fn check_subjects(&self, pattern: &str) -> Result<(), Failure> {
        let pattern = Pattern::new(pattern)
            .map_err(|error| Failure::new(Code::InvalidArgument, error.to_string()))?;
        let all = self.subject_patterns();
        if all.len() >= PATTERNS_MAX && !all.contains(&pattern) {
            let text = format!("roles have {} subject patterns, limit {PATTERNS_MAX}", all.len());
            return Err(Failure::new(Code::PreconditionFailed, text));
        }
        Ok(())
    }
}

impl ProtectedSubjects {
    /// Collects the patterns of roles and streams.
    #[must_use]
    pub fn new(auth: &Arc<Auth>, streams: &StreamSubjects) -> Self {
        let source = (auth.clone(), streams.clone());
        if auth.mode == AuthMode::Off {
            return Self { source, ..Self::default() };
        }
        let granted = auth.subject_patterns().into_iter().collect();
        Self { source, granted, streams: streams.clone() }
    }

    /// The patterns that overlap a subject or a pattern, each with its stream if it feeds one.
    fn overlapping(&self, pattern: &str) -> Vec<(&Pattern, Option<&StreamName>)> {
        let overlaps = |it: &&Pattern| filters_overlap(it.as_str().as_bytes(), pattern.as_bytes());
        let granted = self.granted.iter().filter(overlaps).map(|it| (it, None));
        let feeding = self.streams.overlapping(pattern).into_iter();
        granted.chain(feeding.map(|(it, stream)| (it, Some(stream)))).collect()
    }

    /// The patterns that match a subject, in which a wildcard is an ordinary token.
    fn matching(&self, subject: &str) -> Vec<(&Pattern, Option<&StreamName>)> {
        let granted = self.granted.iter().filter(|it| it.matches(subject)).map(|it| (it, None));
        let feeding = self.streams.matching(subject).into_iter();
        granted.chain(feeding.map(|(it, stream)| (it, Some(stream)))).collect()
    }

    /// Returns whether it was made from these.
    #[must_use]
    pub fn is_from(&self, auth: &Arc<Auth>, streams: &StreamSubjects) -> bool {
        Arc::ptr_eq(&self.source.0, auth) && self.source.1 == *streams
    }

    /// Returns whether users are off.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.source.0.mode == AuthMode::Off
    }

    /// Returns what protects a subject; `None` while users are off.
    #[must_use]
    pub fn of(&self, subject: &str) -> Option<Protection> {
        if self.is_off() {
            return None;
        }
        // A reply subject is not checked, so it may have a wildcard.
        let found = self.matching(subject);
        let is_hidden = names_inbox(subject) && !self.granted.is_empty();
        let about = stream_of_advisory(subject).map(|it| (JETSTREAM_DEFAULT.to_owned(), it));
        Some(Protection {
            is_unnamed: !is_hidden && found.is_empty() && about.is_none(),
            subject: subject.to_owned(),
            streams: found.iter().filter_map(|(_, stream)| stream.cloned()).collect(),
            about,
            is_open_inbox: names_inbox(subject)
                && !found.iter().any(|(it, _)| names_inbox(it.as_str())),
        })
    }

    /// Returns the protected advisories that a member of a queue could be chosen for.
    fn advisories_of_queue(pattern: &Pattern, queue: Option<&str>) -> Option<Pattern> {
        queue?;
        // Released programs join queues on `>` without a permission for advisories.
        pattern.as_str().strip_prefix("$JS.")?;
        pattern.intersection(&Pattern::new("$JS.EVENT.ADVISORY.CONSUMER.>").ok()?)
    }

    /// Checks a subscription. Each message is checked again ([`Protection::check_delivery`]), so a
    /// plain one is refused only if it could get nothing. A member of a queue must be allowed to get
    /// every message: other nodes choose it without knowing its rights.
    ///
    /// # Errors
    /// What the caller lacks.
    pub fn check_subscription(
        &self,
        rights: &Rights,
        pattern: &Pattern,
        queue: Option<&str>,
    ) -> Result<(), Denied> {
        // These cases need no visit of every pattern that a wildcard spans. Only a pattern that
        // covers a plain subscription can refuse it.
        let suffices = |granted: &Pattern| match queue {
            Some(_) if !injected_bug!(QueueMemberPartlyAllowed) => granted.covers(pattern),
            _ => granted.intersection(pattern).is_some(),
        };
        let is_inbox = names_inbox(pattern.as_str());
        // A wildcard for advisories gets those of the streams that the user may read.
        let is_for_advisories = queue.is_none() && pattern.as_str().starts_with("$JS.");
        let is_closed = !rights.has_open_subjects && !is_inbox && !is_for_advisories;
        if self.is_off()
            || rights.level() > Level::User
            || rights.subjects(Action::Read).any(suffices)
            || !is_closed && queue.is_none() && self.matching(pattern.as_str()).is_empty()
        {
            return Ok(());
        }
        let mut protected = Vec::from_iter(is_closed.then(|| pattern.clone()));
        let mut allowed = Vec::from_iter(rights.subjects(Action::Read));
        for (other, stream) in self.overlapping(pattern.as_str()) {
            // Any user may add such a stream, which must not end the subscriptions of others.
            let is_advisory = stream.is_some() && other.advisory_stream().is_some();
            if stream.is_some_and(|it| check_stream(rights, Action::Read, it).is_ok()) {
                allowed.push(other);
            } else if !is_advisory && (!is_inbox || names_inbox(other.as_str())) {
                protected.extend(pattern.intersection(other));
            }
        }
        let own = Check { rights, keyspace: rights.jetstream_keyspace() };
        let may_read = |part: &Pattern| {
            part.advisory_stream().is_some_and(|it| own.stream(Action::Read, &it).is_ok())
        };
        protected.extend(Self::advisories_of_queue(pattern, queue));
        protected.retain(|it| !may_read(it));
        let refused = protected.iter().find(|part| match queue {
            Some(_) => !allowed.iter().any(|it| it.covers(part)),
            None => *part == pattern && allowed.iter().all(|it| it.intersection(part).is_none()),
        });
        refused.map_or(Ok(()), |part| Err(denied(Action::Read, part.as_str())))
    }
}

impl Protection {
    /// Returns what protects the advisory with these headers; `None` if the subject is no advisory.
    #[must_use]
    pub fn of_advisory(&self, headers: &[u8]) -> Option<Self> {
        let (_, stream) = self.about.as_ref()?;
        let headers = Headers::decode(headers).unwrap_or_default();
        let named = headers.iter().find(|(name, _)| *name == KEYSPACE_HEADER);
        let keyspace = named.map_or(JETSTREAM_DEFAULT, |(_, value)| value);
        Some(Self {
            subject: self.subject.clone(),
            streams: self.streams.iter().filter(|it| it.0 == keyspace).cloned().collect(),
            is_open_inbox: false,
            is_unnamed: false,
            about: Some((keyspace.to_owned(), stream.clone())),
        })
    }

    /// Checks the delivery of a message to a subscription with this pattern.
    ///
    /// # Errors
    /// What the subscriber lacks.
    pub fn check_delivery(&self, rights: &Rights, pattern: &Pattern) -> Result<(), Denied> {
        if self.is_open_inbox && names_inbox(pattern.as_str()) {
            return Ok(());
        }
        match &self.about {
            // It would look like one about the subscriber's own stream of that name.
            Some((keyspace, _)) if keyspace != rights.jetstream_keyspace() => {
                Err(denied(Action::Read, &self.subject))
            }
            Some(stream) if check_stream(rights, Action::Read, stream).is_ok() => Ok(()),
            _ => self.check(rights, Action::Read),
        }
    }

    fn check(&self, rights: &Rights, action: Action) -> Result<(), Denied> {
        let has_stream = |stream| check_stream(rights, action, stream).is_ok();
        if self.is_unnamed && rights.has_open_subjects
            || has_subject(rights, action, &self.subject)
            || self.streams.iter().any(has_stream)
        {
            return Ok(());
        }
        Err(denied(action, &self.subject))
    }
}

impl SubjectUse<'_> {
    /// Checks it.
    ///
    /// # Errors
    /// What the publisher lacks.
    pub fn check(self, rights: &Rights) -> Result<(), Denied> {
        match self {
            Self::Publish(it) if it.is_open_inbox => Ok(()),
            // A stream of advisories must not let its owner forge those of another keyspace.
            Self::Publish(it)
                if it.about.is_some() && !has_subject(rights, Action::Write, &it.subject) =>
            {
                Err(denied(Action::Write, &it.subject))
            }
            Self::Publish(it) => it.check(rights, Action::Write),
            Self::Store(subject, _) if has_subject(rights, Action::Write, subject) => Ok(()),
            Self::Store(_, stream) => check_stream(rights, Action::Write, stream),
        }
    }
}

fn has_subject(rights: &Rights, action: Action, subject: &str) -> bool {
    rights.level() > Level::User || rights.subjects(action).any(|it| it.matches(subject))
}

fn check_stream(
    rights: &Rights,
    action: Action,
    (keyspace, name): &StreamName,
) -> Result<(), Denied> {
    Check { rights, keyspace }.stream(action, name)
}

/// The stream in `$JS.EVENT.ADVISORY.CONSUMER.<kind>.<stream>.<consumer>`.
fn stream_of_advisory(subject: &str) -> Option<Bytes> {
    let name = subject.strip_prefix(ADVISORY_PREFIX)?.split('.').nth(1)?;
    Some(Bytes::copy_from_slice(name.as_bytes()))
}

/// Whether a subject is an inbox, or a pattern is for one inbox only.
pub(super) fn names_inbox(text: &str) -> bool {
    let name = text.strip_prefix("_INBOX.").and_then(|rest| rest.split('.').next());
    name.is_some_and(|name| !matches!(name, "*" | ">"))
}

pub(super) fn denied(action: Action, subject: &str) -> Denied {
    Denied::Subject { action, subject: subject.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(text: &str) -> Pattern {
        Pattern::new(text).unwrap()
    }

    fn protected(patterns: &[&str]) -> ProtectedSubjects {
        let granted = patterns.iter().map(|it| pattern(it)).collect();
        let auth = Arc::new(Auth { mode: AuthMode::On, ..Auth::default() });
        ProtectedSubjects { granted, ..ProtectedSubjects::new(&auth, &StreamSubjects::default()) }
    }

    fn with_open_subjects(mut rights: Rights) -> Rights {
        rights.has_open_subjects = true;
        rights
    }

    #[test]
    fn subject_that_nothing_names_is_closed() {
        let (all, closed) = (protected(&["pay.>"]), Rights::merge(&[]));
        let (news, any) = (all.of("news.1").unwrap(), pattern("news.*"));
        for (rights, is_allowed) in [(closed.clone(), false), (with_open_subjects(closed), true)] {
            let results = [
                SubjectUse::Publish(&news).check(&rights),
                news.check_delivery(&rights, &any),
                all.check_subscription(&rights, &any, None),
                all.check_subscription(&rights, &any, Some("q")),
            ];
            assert_eq!(results.map(|it| it.is_ok()), [is_allowed; 4]);
        }
    }

    #[test]
    fn intersection_matches_the_subjects_that_both_patterns_match() {
        let texts = |tokens: &[&str], lengths| {
            let longer = |all: &Vec<String>| {
                let add =
                    |it: &String| tokens.iter().map(|t| format!("{it}.{t}")).collect::<Vec<_>>();
                Some(all.iter().flat_map(add).collect())
            };
            let first = tokens.iter().map(|it| (*it).to_owned()).collect();
            std::iter::successors(Some(first), longer).take(lengths).flatten().collect::<Vec<_>>()
        };
        let (subjects, patterns) = (texts(&["a", "b", "c"], 4), texts(&["a", "b", "*", ">"], 3));
        let patterns: Vec<_> = patterns.iter().filter_map(|it| Pattern::new(it).ok()).collect();
        for (a, b) in patterns.iter().flat_map(|a| patterns.iter().map(move |b| (a, b))) {
            let both = a.intersection(b);
            for subject in &subjects {
                let matches = both.as_ref().is_some_and(|it| it.matches(subject));
                assert_eq!(matches, a.matches(subject) && b.matches(subject), "{a} {b} {subject}");
            }
            let is_covered = subjects.iter().all(|it| a.matches(it) || !b.matches(it));
            assert_eq!(a.covers(b), is_covered, "{a} {b}");
        }
    }

    #[test]
    fn queue_member_must_be_allowed_all_its_subjects() {
        let all = protected(&["pay.>", "pay.eu.*"]);
        let rights = with_open_subjects(Rights::merge(&[Permission::for_subjects(
            "pay.eu.*",
            Action::Read,
        )]));
        for (text, plain, queue) in [
            ("news.>", true, true),
            ("pay.eu.*", true, true),
            ("*.eu.1", true, true),
            (">", true, false),
            ("pay.>", true, false),
            ("pay.us.*", false, false),
        ] {
            let allows = |queue| all.check_subscription(&rights, &pattern(text), queue).is_ok();
            assert_eq!((allows(None), allows(Some("q"))), (plain, queue), "{text}");
        }
    }

    #[test]
    fn stream_of_advisories_closes_no_queue() {
        let (mut all, rights) = (protected(&[]), with_open_subjects(Rights::merge(&[])));
        let patterns = vec![pattern("$JS.EVENT.ADVISORY.CONSUMER.*.JOBS.*")];
        all.streams.insert(("team".to_owned(), Bytes::from("DEAD")), patterns);
        assert_eq!(all.check_subscription(&rights, &pattern(">"), Some("q")), Ok(()));
    }

    #[test]
    fn inbox_is_hidden_from_wildcards_and_closed_only_by_its_name() {
        let (all, rights) = (protected(&[">", "_INBOX.own.>"]), Rights::merge(&[]));
        for (subject, inbox, is_open) in
            [("_INBOX.r.1", "_INBOX.r.*", true), ("_INBOX.own.1", "_INBOX.own.*", false)]
        {
            let it = all.of(subject).unwrap();
            let results = [
                SubjectUse::Publish(&it).check(&rights),
                all.check_subscription(&rights, &pattern(inbox), None),
                it.check_delivery(&rights, &pattern(inbox)),
            ];
            assert_eq!(results.map(|it| it.is_ok()), [is_open; 3], "{subject}");
            assert!(it.check_delivery(&rights, &pattern("_INBOX.>")).is_err());
        }
        let hidden = protected(&["pay.>"]).of("_INBOX.r.1").unwrap();
        assert!(hidden.check_delivery(&rights, &pattern(">")).is_err());
    }
}
