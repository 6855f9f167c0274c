//! Who may choose the subjects that feed a stream.
//!
//! A permission on a stream extends to its subjects. So a user may use only patterns that its roles
//! have in full, for reading and for writing. The stream then gives the user no new right.
//!
//! A stream has no owner. The patterns that count against a user's limit are those that the user
//! could have set, so the users of one role share that limit.

use atoll_base::{Code, Failure};
use bytes::Bytes;

use super::subjects::{denied, names_inbox};
use super::{Action, Check, Denied, Level};
use crate::catalog::StreamSubjects;
use crate::subjects::Pattern;

/// The patterns of streams that all users together may fill. The rest is left to `root`.
const ALL_USERS_PATTERNS_MAX: usize = 28_000;

impl Check<'_> {
    /// Checks that the caller may replace a stream's patterns in `all` by `new`.
    pub fn stream_subjects(
        self,
        stream: &Bytes,
        new: &[Pattern],
        all: &StreamSubjects,
    ) -> Result<(), Denied> {
        self.stream(Action::ReadWrite, stream)?;
        let old = all.of(&(self.keyspace.to_owned(), stream.clone()));
        new.iter().chain(old).try_for_each(|it| self.stream_pattern(it))
    }

    /// Checks that a user stays within its limit if a stream gets the patterns `new`. A change that
    /// adds none passes, because `root` may have given the user's streams more.
    ///
    /// # Errors
    /// `TooLarge`.
    pub fn pattern_limit(
        self,
        stream: &Bytes,
        new: &[Pattern],
        all: &StreamSubjects,
    ) -> Result<(), Failure> {
        let old = all.of(&(self.keyspace.to_owned(), stream.clone()));
        let added = StreamSubjects::weight(new).saturating_sub(StreamSubjects::weight(old));
        if added == 0 {
            return Ok(());
        }
        let (before, max) = (all.total(), ALL_USERS_PATTERNS_MAX);
        let in_cluster = before + added;
        if in_cluster > max {
            let text = format!(
                "all streams would have {in_cluster} subject patterns, limit {max} for users \
                 without the role root"
            );
            return Err(Failure::new(Code::TooLarge, text));
        }
        let share_of = |left: usize| left - left / 10;
        // No user can exceed its share while all together have less than one.
        if in_cluster <= share_of(max) {
            return Ok(());
        }
        let own = self.own_patterns(all);
        let limit = share_of(max - (before - own));
        let total = own + added;
        if total > limit {
            let text = format!(
                "the streams of this user would have {total} subject patterns, limit {limit}"
            );
            return Err(Failure::new(Code::TooLarge, text));
        }
        Ok(())
    }

    /// Sums up the weights of the patterns that the caller could have set.
    fn own_patterns(self, all: &StreamSubjects) -> usize {
        let mut sum = 0;
        for ((keyspace, name), patterns) in all.iter() {
            let check = Check { rights: self.rights, keyspace };
            if check.stream(Action::ReadWrite, name).is_ok() {
                let own = patterns.iter().filter(|it| check.stream_pattern(it).is_ok());
                sum += StreamSubjects::weight(own);
            }
        }
        sum
    }

    fn stream_pattern(self, pattern: &Pattern) -> Result<(), Denied> {
        // A stream stores only the advisories of its own keyspace.
        let is_own = |stream: Bytes| self.stream(Action::ReadWrite, &stream).is_ok();
        if self.rights.level() > Level::User || pattern.advisory_stream().is_some_and(is_own) {
            return Ok(());
        }
        // A permission on `>` leaves inboxes open, but a stream that names an inbox would close it.
        let is_inbox = names_inbox(pattern.as_str());
        let covers = |it: &Pattern| it.covers(pattern) && (!is_inbox || names_inbox(it.as_str()));
        let actions = [Action::Read, Action::Write];
        let lacking = actions.into_iter().find(|it| !self.rights.subjects(*it).any(covers));
        lacking.map_or(Ok(()), |action| Err(denied(action, pattern.as_str())))
    }
}

#[cfg(test)]
mod tests {
    use atoll_api::KeyEnd;

    use super::*;
    use crate::auth::{Permission, Rights};

    type Granted = &'static [(&'static str, Action)];

    #[test]
    fn pattern_needs_permissions_to_read_and_write_all_its_subjects() {
        use Action::{Read, ReadWrite, Write};
        let advisories = |rest: &str| format!("$JS.EVENT.ADVISORY.CONSUMER.{rest}");
        let cases: [(Granted, &str, bool); 13] = [
            (&[("a.>", ReadWrite)], "a.*.b", true),
            (&[("a.>", Read), ("*.b", Write)], "a.b", true),
            (&[], "a.b", false),
            (&[("a.>", Read)], "a.b", false),
            (&[("a.>", Write)], "a.b", false),
            (&[("a.*", ReadWrite)], "a.>", false),
            (&[("a.>", ReadWrite)], "*.b", false),
            (&[(">", ReadWrite)], "_INBOX.other.>", false),
            (&[("_INBOX.own.>", ReadWrite)], "_INBOX.own.*", true),
            (&[], &advisories("*.own.*"), true),
            (&[], &advisories("*.other.*"), false),
            (&[], &advisories("MAX_DELIVERIES.*.*"), false),
            (&[], &advisories(">"), false),
        ];
        for (granted, text, is_allowed) in cases {
            let (keyspace, start, end) = ("k".into(), "own".into(), KeyEnd::Single);
            let mut all = vec![Permission { keyspace, start, end, action: ReadWrite }];
            all.extend(granted.iter().map(|(it, action)| Permission::for_subjects(it, *action)));
            let (rights, new) = (Rights::merge(&all), [Pattern::new(text).unwrap()]);
            let allows = |keyspace, stream: &'static str| {
                let check = Check { rights: &rights, keyspace };
                check.stream_subjects(&stream.into(), &new, &StreamSubjects::default()).is_ok()
            };
            assert_eq!(allows("k", "own"), is_allowed, "{granted:?} {text}");
            assert!(!allows("k", "other") && !allows("other", "own"), "{text}");
        }
    }
}
