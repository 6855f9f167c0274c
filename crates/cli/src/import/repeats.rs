//! Finds a key to which the input gives different values, of which an import would keep only one.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use atoll_job::{ExternalSort, JobError, SortedPairs};
use atoll_text::TextError;
use atoll_text::record::{Kind, Pair, RecordReader};

use crate::exit::Problem;

const MEMORY: usize = 64 << 20;

/// The keys of the input, each with its line and a hash of its value.
pub(super) struct Repeats {
    sort: ExternalSort,
    key: Vec<u8>,
}

impl Repeats {
    pub(super) fn new() -> Result<Self, Problem> {
        let folder = tempfile::tempdir().map_err(|it| Problem::local("a temporary folder", &it))?;
        let sort = ExternalSort::new(&folder.path().join("keys"), MEMORY).map_err(failed)?;
        Ok(Self { sort, key: Vec::new() })
    }

    /// Checks a whole file. Its malformed records are left to the import.
    pub(super) fn check_file(mut reader: RecordReader) -> Result<(), Problem> {
        let mut all = Self::new()?;
        loop {
            match reader.next_pair() {
                Ok(Some(pair)) => all.add(&pair)?,
                Err(TextError::Invalid(_)) if reader.can_continue() => {}
                Ok(None) | Err(_) => return all.check(),
            }
        }
    }

    pub(super) fn add(&mut self, pair: &Pair) -> Result<(), Problem> {
        // A key may have a value, a counter and any number of elements.
        let tag = match pair.kind {
            Kind::Element => return Ok(()),
            Kind::Counter => b'c',
            Kind::Value | Kind::Expiring(_) => b'v',
        };
        let mut hasher = DefaultHasher::new();
        pair.value.hash(&mut hasher);
        self.key.clear();
        self.key.push(tag);
        self.key.extend_from_slice(&pair.key);
        let value = [pair.line, hasher.finish()].map(u64::to_le_bytes);
        self.sort.push(&self.key, value.as_flattened()).map_err(failed)
    }

    pub(super) fn check(self) -> Result<(), Problem> {
        check_sorted(&self.sort.finish().map_err(failed)?, 1)
    }
}

/// Checks pairs whose keys begin with `tag_bytes` other bytes, and whose values begin with their line.
pub(super) fn check_sorted(pairs: &SortedPairs, tag_bytes: usize) -> Result<(), Problem> {
    let (mut last_key, mut last_value, mut last_line, mut found) =
        (Vec::new(), Vec::new(), 0, None);
    let compare = |key: &[u8], stored: &[u8]| {
        let (line, value) = stored.split_first_chunk().expect("the line precedes the value");
        let line = u64::from_le_bytes(*line);
        if key == last_key && value != last_value {
            found = Some(format!(
                "lines {last_line} and {line} give the key \"{}\" different values: name another \
                 --key, or keep the last one with --last-wins",
                key[tag_bytes..].escape_ascii()
            ));
        }
        key.clone_into(&mut last_key);
        value.clone_into(&mut last_value);
        last_line = line;
        found.is_none()
    };
    pairs.for_each(compare).map_err(failed)?;
    found.map_or(Ok(()), |text| Err(Problem::usage(text)))
}

fn failed(error: JobError) -> Problem {
    Problem::local("search for repeated keys, which --last-wins omits,", &error)
}
