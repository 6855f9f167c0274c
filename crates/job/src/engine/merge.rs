//! Merges sorted runs into one sequence of pairs.
//!
//! A loser tree (Knuth, volume 3, 5.4.1): each inner node keeps the run that lost the comparison
//! there, so that the next pair costs one comparison per level. Equal keys come in the order of
//! their runs, which is that of the input.

use std::cmp::Ordering;

use super::progress::Progress;
use super::run::RunCursor;
use super::sorter::prefix_of;
use crate::JobError;

/// Pairs between two checks for cancellation.
const CHECKED_PAIRS: u32 = 1 << 9;

/// A key and its value, if it has one.
pub(crate) type Pair<'a> = (&'a [u8], Option<&'a [u8]>);

struct Source {
    cursor: RunCursor,
    /// First bytes of the current key.
    prefix: u64,
    is_done: bool,
}

impl Source {
    fn advance(&mut self) -> Result<(), JobError> {
        self.is_done = !self.cursor.advance()?;
        self.prefix = if self.is_done { u64::MAX } else { prefix_of(self.cursor.key()) };
        Ok(())
    }
}

/// The pairs of all runs, sorted by key.
pub(crate) struct Merge<'p> {
    sources: Vec<Source>,
    /// The loser at each inner node, numbered as in a heap; the winner of all is at 0.
    tree: Vec<usize>,
    is_started: bool,
    progress: &'p Progress,
    until_check: u32,
}

impl<'p> Merge<'p> {
    /// Merges runs that are given in the order of the input.
    pub(crate) fn new(runs: Vec<RunCursor>, progress: &'p Progress) -> Result<Self, JobError> {
        let mut sources = Vec::with_capacity(runs.len());
        for cursor in runs {
            let mut source = Source { cursor, prefix: 0, is_done: false };
            source.advance()?;
            if !source.is_done {
                sources.push(source);
            }
        }
        let tree = vec![0; sources.len()];
        let mut merge = Self { sources, tree, is_started: false, progress, until_check: 0 };
        if !merge.sources.is_empty() {
            merge.tree[0] = merge.build(1);
        }
        Ok(merge)
    }

    /// Plays all matches below a node. Returns the winner.
    fn build(&mut self, node: usize) -> usize {
        let leaves = self.sources.len();
        if node >= leaves {
            return node - leaves;
        }
        let (left, right) = (self.build(2 * node), self.build(2 * node + 1));
        let (winner, loser) =
            if self.is_before(left, right) { (left, right) } else { (right, left) };
        self.tree[node] = loser;
        winner
    }

    fn is_before(&self, a: usize, b: usize) -> bool {
        let (left, right) = (&self.sources[a], &self.sources[b]);
        match left.prefix.cmp(&right.prefix) {
            Ordering::Less => true,
            Ordering::Greater => false,
            Ordering::Equal if left.is_done || right.is_done => !left.is_done,
            Ordering::Equal => left.cursor.key().cmp(right.cursor.key()).then(a.cmp(&b)).is_lt(),
        }
    }

    /// The next pair, or `None` after the last one.
    ///
    /// # Errors
    /// [`JobError::Damaged`] if a run cannot be read, [`JobError::Cancelled`].
    pub(crate) fn next_pair(&mut self) -> Result<Option<Pair<'_>>, JobError> {
        let Some(&first) = self.tree.first() else { return Ok(None) };
        if self.is_started && !self.sources[first].is_done {
            self.advance(first)?;
        }
        self.is_started = true;
        Ok(self.current())
    }

    /// The pair that [`Merge::next_pair`] returned last.
    pub(crate) fn current(&self) -> Option<Pair<'_>> {
        let source = &self.sources[*self.tree.first()?];
        (!source.is_done).then(|| (source.cursor.key(), source.cursor.value()))
    }

    /// Moves the last winner to its next pair and repeats its matches.
    fn advance(&mut self, last: usize) -> Result<(), JobError> {
        if self.until_check == 0 {
            self.progress.check()?;
            self.until_check = CHECKED_PAIRS;
        }
        self.until_check -= 1;
        self.sources[last].advance()?;
        let mut winner = last;
        let mut node = (last + self.sources.len()) / 2;
        while node > 0 {
            if self.is_before(self.tree[node], winner) {
                std::mem::swap(&mut self.tree[node], &mut winner);
            }
            node /= 2;
        }
        self.tree[0] = winner;
        Ok(())
    }
}
