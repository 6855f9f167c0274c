//! Which subjects feed which stream: the records `subjects/<keyspace>/<stream>`.

use std::collections::BTreeMap;
use std::sync::Arc;

use atoll_api::{Compare, CompareTarget, DeleteOp, KeyEnd, Relation, TxnStep};
use atoll_base::codec::{Reader, Writer};
use atoll_base::{Code, Failure, Revision};
use bytes::Bytes;

use super::{RECORD_VERSION, RecordError};
use crate::subjects::{ADVISORY_PREFIX, Pattern};

const PREFIX: &[u8] = b"subjects/";
/// Patterns of all streams. A subject that is new to a connection is matched against each.
const PATTERNS_MAX: usize = 1024;

/// The names of a keyspace and of one of its streams.
pub type StreamName = (String, Bytes);

/// The patterns of all streams that have any. Cloning is cheap.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct StreamSubjects(Arc<BTreeMap<StreamName, Vec<Pattern>>>);

impl StreamSubjects {
    /// Every stream with its patterns.
    pub fn iter(&self) -> impl Iterator<Item = (&StreamName, &[Pattern])> {
        self.0.iter().map(|(name, patterns)| (name, &patterns[..]))
    }

    /// The patterns of one stream.
    #[must_use]
    pub fn of(&self, name: &StreamName) -> &[Pattern] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    /// Those of all other keyspaces.
    #[must_use]
    pub fn without(&self, keyspace: &str) -> Self {
        let mut others = BTreeMap::clone(&self.0);
        others.retain(|name, _| name.0 != keyspace);
        Self(Arc::new(others))
    }

    /// The step that replaces a stream's patterns; `None` if it has these already.
    ///
    /// # Errors
    /// `TooLarge` when all streams together would have too many; `InvalidArgument` for any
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
        let total = self.0.values().map(Vec::len).sum::<usize>() - old.len() + patterns.len();
        if total > PATTERNS_MAX {
            let text = format!("streams would have {total} subject patterns, limit {PATTERNS_MAX}");
            return Err(Failure::new(Code::TooLarge, text));
        }
        let mut w = Writer::default();
        w.u8(RECORD_VERSION).list(patterns, |it, w| _ = w.bytes(it.as_str().as_bytes()));
        Ok(Some(TxnStep::put(key, w.finish())))
    }

    /// Checks that no subject of `patterns` feeds a stream other than `name`. Returns the compare
    /// that holds while no stream has got subjects since `revision`, that of this catalog.
    /// Each keyspace has its own advisories, so only streams of one keyspace compete for them.
    ///
    /// # Errors
    /// `AlreadyExists` naming such a subject.
    pub fn check_unclaimed(
        &self,
        name: &StreamName,
        patterns: &[Pattern],
        revision: Revision,
    ) -> Result<Compare, Failure> {
        let shared = |(other, all): (&StreamName, &[Pattern])| {
            let mut both = all
                .iter()
                .flat_map(|taken| patterns.iter().filter_map(|it| it.intersection(taken)));
            both.find(|it| other.0 == name.0 || !it.as_str().starts_with(ADVISORY_PREFIX))
        };
        match self.iter().filter(|(other, _)| *other != name).find_map(shared) {
            Some(both) => {
                let text = format!("subjects {both} already feed another stream");
                Err(Failure::new(Code::AlreadyExists, text))
            }
            None => Ok(Compare {
                key: Bytes::from_static(PREFIX),
                end: KeyEnd::of_prefix(PREFIX),
                target: CompareTarget::Mod(revision.next()),
                relation: Relation::Less,
            }),
        }
    }

    /// The step that deletes the records of a keyspace, if it has any.
    pub(crate) fn plan_drop(&self, keyspace: &str) -> Option<TxnStep> {
        let key = record_key(keyspace, b"");
        let delete = DeleteOp { end: KeyEnd::of_prefix(&key), key, prev_kv: false };
        self.0.keys().any(|(name, _)| name == keyspace).then_some(TxnStep::Delete(delete))
    }

    /// Applies a record; ignores keys of other kinds.
    pub(super) fn put(&mut self, key: &[u8], value: &Bytes) -> Result<(), RecordError> {
        let Some(name) = parse_key(key) else { return Ok(()) };
        let patterns = decode(value.clone()).ok_or_else(|| RecordError::Key {
            key: key.escape_ascii().to_string(),
            reason: "its value is not a list of patterns",
        })?;
        Arc::make_mut(&mut self.0).insert(name, patterns);
        Ok(())
    }

    pub(super) fn delete(&mut self, key: &[u8]) {
        if let Some(name) = parse_key(key) {
            Arc::make_mut(&mut self.0).remove(&name);
        }
    }
}

fn record_key(keyspace: &str, stream: &[u8]) -> Bytes {
    [PREFIX, keyspace.as_bytes(), b"/", stream].concat().into()
}

fn parse_key(key: &[u8]) -> Option<StreamName> {
    let mut names = key.strip_prefix(PREFIX)?.splitn(2, |byte| *byte == b'/');
    Some((str::from_utf8(names.next()?).ok()?.to_owned(), Bytes::copy_from_slice(names.next()?)))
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
    fn patterns_that_move_to_another_keyspace_count_once() {
        let patterns: Vec<_> = (0..600).map(|n| Pattern::new(&format!("s.{n}")).unwrap()).collect();
        let name = |keyspace: &str| (keyspace.to_owned(), Bytes::from("events"));
        let all = StreamSubjects(Arc::new([(name("old"), patterns.clone())].into()));
        assert!(all.plan(&name("new"), &patterns).is_err());
        assert!(all.without("old").plan(&name("new"), &patterns).is_ok());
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
        let many = vec![patterns[0].clone(); PATTERNS_MAX + 1];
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
