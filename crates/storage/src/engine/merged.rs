//! A merging scan over memtables and tables; the newest version of a key wins.

use std::cmp::Ordering;

use atoll_base::Direction;
use bytes::Bytes;

use super::error::{EngineError, Scan};
use super::memtable::{Change, MemtableScan};
use super::tree::Pair;

/// A source's next change.
struct Source<'a> {
    next: Option<Change>,
    rest: MemtableScan<'a>,
}

/// Memtables, newest first, over a scan of tables.
pub(super) struct MergedScan<'a> {
    memtables: Vec<Source<'a>>,
    tables: Option<Scan<'a>>,
    /// The next pair from the tables.
    below: Option<Pair>,
    direction: Direction,
}

impl<'a> MergedScan<'a> {
    pub(super) fn new(
        memtables: impl Iterator<Item = MemtableScan<'a>>,
        tables: Option<Scan<'a>>,
        direction: Direction,
    ) -> Self {
        let memtables = memtables.map(|mut rest| Source { next: rest.next(), rest }).collect();
        Self { memtables, tables, below: None, direction }
    }

    /// Fills `below` if the tables have more.
    fn peek_tables(&mut self) -> Result<(), EngineError> {
        if self.below.is_none()
            && let Some(tables) = &mut self.tables
        {
            match tables.next() {
                Some(pair) => self.below = Some(pair?),
                None => self.tables = None,
            }
        }
        Ok(())
    }

    /// The next key in scan order and the index of the newest memtable that has it; no index if
    /// only the tables do.
    fn first(&self) -> Option<(&Bytes, Option<usize>)> {
        let mut first = None;
        for (place, source) in self.memtables.iter().enumerate() {
            let Some((key, _)) = &source.next else { continue };
            if first.is_none_or(|(best, _)| self.order(key, best).is_lt()) {
                first = Some((key, Some(place)));
            }
        }
        match &self.below {
            Some((key, _)) if first.is_none_or(|(best, _)| self.order(key, best).is_lt()) => {
                Some((key, None))
            }
            _ => first,
        }
    }

    fn order(&self, a: &Bytes, b: &Bytes) -> Ordering {
        match self.direction {
            Direction::Forward => a.cmp(b),
            Direction::Backward => b.cmp(a),
        }
    }

    /// Takes the next change of memtable `place` and skips that key in older sources.
    fn take(&mut self, place: usize) -> Option<Change> {
        let (_, older) = self.memtables.split_at_mut(place);
        let (source, older) = older.split_first_mut()?;
        let change = std::mem::replace(&mut source.next, source.rest.next())?;
        for source in older {
            if source.next.as_ref().is_some_and(|(key, _)| *key == change.0) {
                source.next = source.rest.next();
            }
        }
        self.below.take_if(|(key, _)| *key == change.0);
        Some(change)
    }
}

impl Iterator for MergedScan<'_> {
    type Item = Result<Pair, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Err(error) = self.peek_tables() {
                self.tables = None;
                self.memtables.clear();
                return Some(Err(error));
            }
            let (_, place) = self.first()?;
            let Some(place) = place else { return self.below.take().map(Ok) };
            if let (key, Some(value)) = self.take(place)? {
                return Some(Ok((key, value)));
            }
        }
    }
}
