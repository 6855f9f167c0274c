//! The core's in-memory view of the log: its bounds, the term of every entry, and recent entries.
//!
//! Terms are run-length encoded as (first index, term), one *run* per leader. So term lookups and
//! conflict searches need no IO. Recent entries are cached up to a byte limit; the core reads the
//! driver's log only for followers that lag behind the cache.

use std::collections::VecDeque;

use atoll_base::{Entry, LogIndex, Term};

use crate::reader::{LogReader, ReadError};

/// Entries that every follower has may use one part in this many of the cache.
const SETTLED_PART: usize = 4;

/// A log's bounds, terms and recent entries (thesis 3.5).
#[derive(Debug)]
pub struct RaftLog {
    /// `runs[0]` is the entry before the first; each run lasts until the next one starts.
    runs: Vec<(LogIndex, Term)>,
    last: LogIndex,
    tail: VecDeque<Entry>,
    tail_bytes: usize,
    tail_bytes_max: usize,
}

impl RaftLog {
    /// Creates an empty log after the entry `(prev, prev_term)`, with a cache of `tail_bytes_max`.
    #[must_use]
    pub fn new(prev: LogIndex, prev_term: Term, tail_bytes_max: usize) -> Self {
        let runs = vec![(prev, prev_term)];
        Self { runs, last: prev, tail: VecDeque::new(), tail_bytes: 0, tail_bytes_max }
    }

    /// The first index; `last() + 1` if the log is empty.
    #[must_use]
    pub fn first(&self) -> LogIndex {
        self.runs[0].0.next()
    }

    /// The last index; `first() - 1` if the log is empty.
    #[must_use]
    pub fn last(&self) -> LogIndex {
        self.last
    }

    /// The first entry of the cache; `last() + 1` if that is empty.
    pub(crate) fn first_cached(&self) -> LogIndex {
        LogIndex(self.last.0 + 1 - self.tail.len() as u64)
    }

    /// The last entry's term.
    #[must_use]
    pub fn last_term(&self) -> Term {
        self.runs[self.runs.len() - 1].1
    }

    /// The term at `index`, for `first() - 1..=last()`.
    #[must_use]
    pub fn term(&self, index: LogIndex) -> Option<Term> {
        if index > self.last || index < self.runs[0].0 {
            return None;
        }
        Some(self.runs[self.run_of(index)].1)
    }

    /// The last index at or before `index` whose term is at most `term`, for fast backtracking
    /// (thesis 3.5). If there is none, returns an index before the log.
    #[must_use]
    pub fn last_at_most(&self, index: LogIndex, term: Term) -> LogIndex {
        if index < self.runs[0].0 {
            return index;
        }
        let mut at = index.min(self.last);
        for run in (0..=self.run_of(at)).rev() {
            let (start, run_term) = self.runs[run];
            if run_term <= term {
                return at;
            }
            at = start.prev();
        }
        at
    }

    /// The entry before the first and its term, and where every later term starts; ascending.
    pub(crate) fn runs(&self) -> &[(LogIndex, Term)] {
        &self.runs
    }

    /// Appends `entry`.
    ///
    /// # Panics
    /// When it does not follow the last one, or its term is smaller than that one's.
    pub fn push(&mut self, entry: Entry) {
        self.track(&entry);
        self.tail.push_back(entry);
    }

    /// Appends copies of `entries`, as [`RaftLog::push`] does.
    ///
    /// # Panics
    /// As [`RaftLog::push`].
    pub fn extend_from_slice(&mut self, entries: &[Entry]) {
        for entry in entries {
            self.track(entry);
        }
        self.tail.extend(entries.iter().cloned());
    }

    /// Updates the bounds, terms and cache size for a new entry.
    fn track(&mut self, entry: &Entry) {
        assert_eq!(entry.index, self.last.next(), "an append leaves no gap");
        let last_term = self.last_term();
        assert!(entry.term >= last_term, "entry {} falls to term {}", entry.index, entry.term);
        if entry.term > last_term {
            self.runs.push((entry.index, entry.term));
        }
        self.last = entry.index;
        self.tail_bytes += entry.cost();
    }

    /// Evicts the oldest entries beyond the cache limit. A lower limit applies up to `settled`,
    /// which every follower has. Entries after `stored` are not yet in the driver's log and always
    /// stay.
    pub fn trim(&mut self, stored: LogIndex, settled: LogIndex) {
        while let Some(oldest) = self.tail.front() {
            let is_settled = oldest.index <= settled;
            let bound = self.tail_bytes_max / if is_settled { SETTLED_PART } else { 1 };
            if self.tail_bytes <= bound || oldest.index > stored {
                return;
            }
            self.tail_bytes -= oldest.cost();
            self.tail.pop_front();
        }
    }

    /// Removes everything from `from` on (a conflict, thesis 3.5).
    ///
    /// # Panics
    /// When `from` lies before the first entry.
    pub fn truncate(&mut self, from: LogIndex) {
        assert!(from >= self.first(), "truncation at {from} cuts below {}", self.first());
        while self.tail.back().is_some_and(|e| e.index >= from) {
            let entry = self.tail.pop_back().expect("just seen");
            self.tail_bytes -= entry.cost();
        }
        while self.runs.last().is_some_and(|(start, _)| *start >= from) {
            self.runs.pop();
        }
        self.last = self.last.min(from.prev());
    }

    /// Discards the entries before `first` (thesis 5).
    ///
    /// # Panics
    /// When `first` lies more than one past the last entry.
    pub fn compact(&mut self, first: LogIndex) {
        if first <= self.first() {
            return;
        }
        assert!(first <= self.last.next(), "compaction to {first} passes the end {}", self.last);
        let run = self.run_of(first.prev());
        self.runs.drain(..run);
        self.runs[0].0 = first.prev();
        let gone = self.tail.partition_point(|e| e.index < first);
        self.tail_bytes -= self.tail.drain(..gone).map(|e| e.cost()).sum::<usize>();
    }

    /// Resets to an empty log after the entry `(index, term)`.
    pub fn reset(&mut self, index: LogIndex, term: Term) {
        self.runs.clear();
        self.runs.push((index, term));
        self.last = index;
        self.tail.clear();
        self.tail_bytes = 0;
    }

    /// Copies entries starting at `from` to `out`, up to `bytes_max` but at least one, and returns
    /// their size. Uses `reader` only for entries older than the cache.
    ///
    /// # Errors
    /// Those of [`LogReader::entries`].
    pub fn entries(
        &self,
        from: LogIndex,
        bytes_max: usize,
        reader: &dyn LogReader,
        out: &mut Vec<Entry>,
    ) -> Result<usize, ReadError> {
        if from > self.last {
            return Ok(0);
        }
        let tail_first = self.first_cached().0;
        if from.0 < tail_first {
            let before = out.len();
            reader.entries(from, LogIndex(tail_first), bytes_max, out)?;
            return Ok(out[before..].iter().map(Entry::cost).sum());
        }
        let skip = (from.0 - tail_first) as usize;
        let (mut bytes, mut count) = (0, 0);
        for entry in self.tail.range(skip..) {
            let with = bytes + entry.cost();
            if with > bytes_max && count > 0 {
                break;
            }
            bytes = with;
            count += 1;
        }
        // Copy slices: the ring buffer's iterator checks for wraparound at each entry.
        let (front, back) = self.tail.as_slices();
        let split = front.len();
        out.extend_from_slice(&front[skip.min(split)..(skip + count).min(split)]);
        let end = (skip + count).saturating_sub(split);
        out.extend_from_slice(&back[skip.saturating_sub(split)..end]);
        Ok(bytes)
    }

    /// Bytes kept in memory.
    #[must_use]
    pub fn tail_bytes(&self) -> usize {
        self.tail_bytes
    }

    fn run_of(&self, index: LogIndex) -> usize {
        self.runs.partition_point(|(start, _)| *start <= index) - 1
    }
}
