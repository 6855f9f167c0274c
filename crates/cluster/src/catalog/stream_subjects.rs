//! Which subjects feed which stream: the records `subjects/<keyspace>/<stream>`.

use std::sync::Arc;

use atoll_api::pull_op::filters_overlap;
use atoll_api::{Compare, CompareTarget, DeleteOp, KeyEnd, Relation, TxnOp, TxnStep};
use atoll_base::codec::{Reader, Writer};
use atoll_base::{Code, Failure, Revision};
use bytes::Bytes;

use super::{RECORD_VERSION, RecordError};
use crate::shared_map::SharedMap;
use crate::subjects::{ADVISORY_PREFIX, Pattern};

const PREFIX: &[u8] = b"subjects/";
/// Patterns of one stream.
const STREAM_PATTERNS_MAX: usize = 1024;
/// Patterns of all streams. One transaction must be able to rename a keyspace that has them all,
/// unless nearly all of its streams have names of the full length.
const PATTERNS_MAX: usize = 30_000;
/// Against that limit, a pattern counts once for each so many bytes or part of them.
const PATTERN_BYTES: usize = 128;

/// The names of a keyspace and of one of its streams.
pub type StreamName = (String, Bytes);

/// The patterns of all streams that have any. Cloning is cheap, and so is a change of a clone.
#[derive(Clone, Default, Debug)]
pub struct StreamSubjects {
    by_stream: SharedMap<StreamName, Arc<[Pattern]>>,
    /// Sorted by text, so that the patterns with the same first tokens are adjacent.
    by_pattern: SharedMap<(Pattern, Arc<StreamName>), ()>,
    /// The [`Self::weight`] of all patterns.
    total: usize,
}

/// What a search makes of the wildcards in its text.
#[derive(Clone, Copy, PartialEq)]
enum Wildcards {
    Match,
    Literal,
}

impl PartialEq for StreamSubjects {
    fn eq(&self, other: &Self) -> bool {
        self.changed_since(other).next().is_none()
    }
}

impl Eq for StreamSubjects {}

impl StreamSubjects {
    /// Every stream with its patterns.
    pub fn iter(&self) -> impl Iterator<Item = (&StreamName, &[Pattern])> {
        self.by_stream.iter().map(|(name, patterns)| (name, &patterns[..]))
    }

    /// The patterns of one stream.
    #[must_use]
    pub fn of(&self, name: &StreamName) -> &[Pattern] {
        self.by_stream.get(name).map_or(&[], |patterns| &patterns[..])
    }

    /// The streams whose patterns are not the same in `old`.
    pub fn changed_since<'a>(&'a self, old: &'a Self) -> impl Iterator<Item = &'a StreamName> {
        self.by_stream.differences(&old.by_stream).into_iter()
    }

    /// The patterns that match a subject, or some subject of a pattern, each with its stream.
    #[must_use]
    pub fn overlapping(&self, pattern: &str) -> Vec<(&Pattern, &StreamName)> {
        let mut found = Vec::new();
        self.find(&mut String::new(), pattern, Wildcards::Match, &mut found);
        found.retain(|(it, _)| filters_overlap(it.as_str().as_bytes(), pattern.as_bytes()));
        found
    }

    /// The patterns that match a subject, in which a wildcard is an ordinary token.
    pub(crate) fn matching(&self, subject: &str) -> Vec<(&Pattern, &StreamName)> {
        let mut found = Vec::new();
        if self.total > 0 {
            self.find(&mut String::new(), subject, Wildcards::Literal, &mut found);
        }
        found.retain(|(it, _)| it.matches(subject));
        found
    }

    /// Adds the patterns that begin with the tokens of `prefix`, and whose other tokens may overlap
    /// those of `rest`.
    fn find<'a>(
        &'a self,
        prefix: &mut String,
        rest: &str,
        wildcards: Wildcards,
        found: &mut Vec<(&'a Pattern, &'a StreamName)>,
    ) {
        let (token, behind) = rest.split_once('.').map_or((rest, None), |(a, b)| (a, Some(b)));
        let is_wildcard = matches!(token, "*" | ">");
        if is_wildcard && wildcards == Wildcards::Match {
            return found.extend(
                self.sorted_from(prefix).take_while(|it| it.0.as_str().starts_with(&**prefix)),
            );
        }
        let length = prefix.len();
        for next in [">", "*"].into_iter().chain((!is_wildcard).then_some(token)) {
            prefix.push_str(next);
            if let Some(behind) = behind.filter(|_| next != ">") {
                prefix.push('.');
                let first = self.sorted_from(prefix).next();
                if first.is_some_and(|(it, _)| it.as_str().starts_with(&**prefix)) {
                    self.find(prefix, behind, wildcards, found);
                }
            } else {
                found.extend(self.sorted_from(prefix).take_while(|it| it.0.as_str() == *prefix));
            }
            prefix.truncate(length);
        }
    }

    /// The patterns whose text is not before `text`.
    fn sorted_from<'a, 't>(
        &'a self,
        text: &'t str,
    ) -> impl Iterator<Item = (&'a Pattern, &'a StreamName)> + use<'a, 't> {
        let later = self.by_pattern.range(move |(it, _)| it.as_str() < text, |_| true);
        later.map(|((pattern, name), ())| (pattern, &**name))
    }

    /// What patterns count against the limits.
    pub(crate) fn weight<'a>(patterns: impl IntoIterator<Item = &'a Pattern>) -> usize {
        patterns.into_iter().map(|it| it.as_str().len().div_ceil(PATTERN_BYTES)).sum()
    }

    /// The [`Self::weight`] of all patterns.
    pub(crate) fn total(&self) -> usize {
        self.total
    }

    /// The step that replaces a stream's patterns; `None` if it has these already.
    ///
    /// # Errors
    /// `TooLarge` when it or all streams would have too many; `InvalidArgument` for any
    /// Unicode whitespace, with which older nodes and libraries could not read the catalog.
    pub fn plan(
        &self,
        name: &StreamName,
        patterns: &[Pattern],
    ) -> Result<Option<TxnStep>, Failure> {
        let (key, old) = (record_key(&name.0, &name.1), self.of(name));
        if old == patterns {
            return Ok(None);
        }
        if patterns.is_empty() {
            return Ok(Some(TxnStep::delete(key, KeyEnd::Single)));
        }
        if let Some(it) = patterns.iter().find(|it| it.as_str().contains(char::is_whitespace)) {
            let text = format!("pattern {it:?} has whitespace in it; for a stream, use `*` there");
            return Err(Failure::new(Code::InvalidArgument, text));
        }
        check_count(patterns)?;
        let total = self.total - Self::weight(old) + Self::weight(patterns);
        if total > PATTERNS_MAX {
            let text = format!("streams would have {total} subject patterns, limit {PATTERNS_MAX}");
            return Err(Failure::new(Code::TooLarge, text));
        }
        Ok(Some(TxnStep::put(key, encode(patterns))))
    }

    /// Checks that no subject of `patterns` feeds a stream other than `name`. Returns the compare
    /// that holds while no stream has got subjects since `revision`, that of this catalog.
    /// Each keyspace has its own advisories, so only streams of one keyspace compete for them.
    ///
    /// # Errors
    /// `AlreadyExists` naming such a subject; `TooLarge` for more patterns than a stream may have.
    pub fn check_unclaimed(
        &self,
        name: &StreamName,
        patterns: &[Pattern],
        revision: Revision,
    ) -> Result<Compare, Failure> {
        check_count(patterns)?;
        let shared = |own: &Pattern| {
            let mut others = self.overlapping(own.as_str()).into_iter().filter(|it| it.1 != name);
            others.find_map(|(taken, other)| {
                let both = own.intersection(taken)?;
                (other.0 == name.0 || !both.as_str().starts_with(ADVISORY_PREFIX)).then_some(both)
            })
        };
        match patterns.iter().find_map(shared) {
            Some(both) => {
                let text = format!("subjects {both} already feed another stream");
                Err(Failure::new(Code::AlreadyExists, text))
            }
            None => Ok(Self::no_newer(revision)),
        }
    }

    /// The compare that holds while no stream has got subjects since `revision`.
    pub(crate) fn no_newer(revision: Revision) -> Compare {
        no_newer_below(Bytes::from_static(PREFIX), revision)
    }

    /// The compare that holds while no stream of a keyspace has got subjects since `revision`.
    pub(crate) fn no_newer_in(keyspace: &str, revision: Revision) -> Compare {
        no_newer_below(record_key(keyspace, b""), revision)
    }

    /// The step that deletes the records of a keyspace, if it has any.
    pub(crate) fn plan_drop(&self, keyspace: &str) -> Option<TxnStep> {
        let key = record_key(keyspace, b"");
        let delete = DeleteOp { end: KeyEnd::of_prefix(&key), key, prev_kv: false };
        self.iter().any(|(name, _)| name.0 == keyspace).then_some(TxnStep::Delete(delete))
    }

    /// Adds the steps that give the records of keyspace `from` to `to`, in place of its own.
    /// `revision` is that of this catalog.
    pub(crate) fn plan_rename(&self, from: &str, to: &str, revision: Revision, txn: &mut TxnOp) {
        txn.compares.extend([from, to].map(|keyspace| Self::no_newer_in(keyspace, revision)));
        let mut count = 0;
        for ((keyspace, stream), patterns) in self.iter() {
            if keyspace == from {
                count += 1;
                txn.then.push(TxnStep::put(record_key(to, stream), encode(patterns)));
            } else if keyspace == to && self.of(&(from.to_owned(), stream.clone())).is_empty() {
                txn.then.push(TxnStep::delete(record_key(to, stream), KeyEnd::Single));
            }
        }
        if count > 0 {
            // A record that is deleted meanwhile must not come back under the new name.
            let (target, relation) = (CompareTarget::Count(count), Relation::Equal);
            txn.compares.push(Compare { target, relation, ..Self::no_newer_in(from, revision) });
        }
        txn.then.extend(self.plan_drop(from));
    }

    /// Applies a record; ignores keys of other kinds.
    pub(super) fn put(&mut self, key: &[u8], value: &Bytes) -> Result<(), RecordError> {
        let Some(name) = parse_key(key) else { return Ok(()) };
        let patterns = decode(value.clone()).ok_or_else(|| RecordError::Key {
            key: key.escape_ascii().to_string(),
            reason: "its value is not a list of patterns",
        })?;
        self.insert(name, patterns);
        Ok(())
    }

    pub(super) fn delete(&mut self, key: &[u8]) {
        if let Some(name) = parse_key(key) {
            self.remove(&name);
        }
    }

    pub(crate) fn insert(&mut self, name: StreamName, patterns: Vec<Pattern>) {
        self.remove(&name);
        let shared = Arc::new(name.clone());
        patterns.iter().for_each(|it| self.by_pattern.insert((it.clone(), shared.clone()), ()));
        self.total += Self::weight(&patterns);
        self.by_stream.insert(name, patterns.into());
    }

    fn remove(&mut self, name: &StreamName) {
        let Some(patterns) = self.by_stream.remove(name) else { return };
        let shared = Arc::new(name.clone());
        patterns.iter().for_each(|it| _ = self.by_pattern.remove(&(it.clone(), shared.clone())));
        self.total -= Self::weight(patterns.iter());
    }
}

fn no_newer_below(prefix: Bytes, revision: Revision) -> Compare {
    let (end, target) = (KeyEnd::of_prefix(&prefix), CompareTarget::Mod(revision.next()));
    Compare { key: prefix, end, target, relation: Relation::Less }
}

fn check_count(patterns: &[Pattern]) -> Result<(), Failure> {
    let count = patterns.len();
    if count <= STREAM_PATTERNS_MAX {
        return Ok(());
    }
    let text =
        format!("the stream would have {count} subject patterns, limit {STREAM_PATTERNS_MAX}");
    Err(Failure::new(Code::TooLarge, text))
}

fn record_key(keyspace: &str, stream: &[u8]) -> Bytes {
    [PREFIX, keyspace.as_bytes(), b"/", stream].concat().into()
}

fn parse_key(key: &[u8]) -> Option<StreamName> {
    let mut names = key.strip_prefix(PREFIX)?.splitn(2, |byte| *byte == b'/');
    Some((str::from_utf8(names.next()?).ok()?.to_owned(), Bytes::copy_from_slice(names.next()?)))
}

fn encode(patterns: &[Pattern]) -> Bytes {
    let mut w = Writer::default();
    w.u8(RECORD_VERSION).list(patterns, |it, w| _ = w.bytes(it.as_str().as_bytes()));
    w.finish().into()
}

fn decode(value: Bytes) -> Option<Vec<Pattern>> {
    let mut r = Reader::new(value);
    r.u8("version").ok().filter(|version| *version > 0)?;
    let count = r.varint("patterns").ok()?;
    (0..count).map(|_| Pattern::new(str::from_utf8(&r.bytes("pattern").ok()?).ok()?).ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_pattern_counts_several_times() {
        let long = |n| Pattern::new(&format!("{n:0>1000}")).unwrap();
        let name = |n: usize| ("k".to_owned(), Bytes::from(n.to_string()));
        let mut all = StreamSubjects::default();
        (0..3749).for_each(|n| all.insert(name(n), vec![long(n)]));
        assert!(all.plan(&name(3749), &[long(1)]).is_ok());
        let refusal = all.plan(&name(3749), &[long(1), long(2)]).unwrap_err();
        assert_eq!(refusal.message, "streams would have 30008 subject patterns, limit 30000");
    }

    #[test]
    fn index_finds_exactly_the_patterns_that_overlap() {
        let mut rng = atoll_base::Rng::new(1);
        let mut pattern = || loop {
            // Some tokens sort before the dot, and some begin like others.
            let tokens = ["a", "a-", "ab", "*", "*a", ">", "$"];
            let length = rng.range(1, 5);
            let text = Vec::from_iter((0..length).map(|_| *rng.pick(&tokens).unwrap())).join(".");
            if let Ok(pattern) = Pattern::new(&text) {
                return pattern;
            }
        };
        let mut all = StreamSubjects::default();
        for n in 0..600 {
            let old = all.clone();
            let name = ("k".to_owned(), Bytes::from((n % 150).to_string()));
            all.insert(name.clone(), vec![pattern()]);
            assert_eq!(all == old, all.of(&name) == old.of(&name));
            let wanted = pattern();
            let each = all.iter().map(|(name, patterns)| (&patterns[0], name));
            let mut expected =
                Vec::from_iter(each.filter(|it| it.0.intersection(&wanted).is_some()));
            let mut found = all.overlapping(wanted.as_str());
            expected.sort();
            found.sort();
            assert_eq!(found, expected, "{wanted}");
            let each = all.iter().map(|(name, patterns)| (&patterns[0], name));
            let mut expected = Vec::from_iter(each.filter(|it| it.0.matches(wanted.as_str())));
            let mut found = all.matching(wanted.as_str());
            expected.sort();
            found.sort();
            assert_eq!(found, expected, "{wanted}");
        }
    }

    #[test]
    fn record_has_golden_bytes_and_a_limit() {
        let (mut all, name) = (StreamSubjects::default(), ("shop".to_owned(), Bytes::from("a/b")));
        let patterns = ["x.>", "y"].map(|text| Pattern::new(text).unwrap());
        let Ok(Some(TxnStep::Put(put))) = all.plan(&name, &patterns) else { panic!("no put") };
        assert_eq!(put.key, "subjects/shop/a/b");
        assert_eq!(put.value, "\x01\x02\x03x.>\x01y");
        assert!(all.put(&put.key, &put.value.slice(..4)).is_err());
        all.put(&put.key, &put.value).unwrap();
        assert_eq!(all.of(&name), patterns);
        let (other, wide) = (("shop".to_owned(), Bytes::from("c")), [Pattern::new("*.z").unwrap()]);
        assert_eq!(
            all.check_unclaimed(&other, &wide, Revision(7)).unwrap_err().code,
            Code::AlreadyExists
        );
        let unchanged = all.check_unclaimed(&name, &wide, Revision(7)).unwrap();
        assert_eq!(unchanged.target, CompareTarget::Mod(Revision(8)));
        let many = vec![patterns[0].clone(); STREAM_PATTERNS_MAX + 1];
        assert_eq!(all.plan(&name, &many).unwrap_err().code, Code::TooLarge);
        let spaced = [Pattern::new("New\u{a0}York").unwrap()];
        assert_eq!(all.plan(&name, &spaced).unwrap_err().code, Code::InvalidArgument);
        assert!(all.plan_drop("shop").is_some() && all.plan_drop("sho").is_none());
        all.delete(&put.key);
        assert_eq!(all, StreamSubjects::default());
    }

    #[test]
    fn fuzz_stream_subjects() {
        atoll_fuzz::check(decode);
    }
}
