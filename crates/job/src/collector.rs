//! Collects map output into sorted runs.

use std::ops::Range;

use crate::JobError;
use crate::input::Lines;
use crate::run::{RunSummary, RunWriter};
use crate::sorter::Sorter;
use crate::table::{Addition, BATCH, Table};

/// How the pairs of a task are combined before they are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Combine {
    /// Not at all: every pair is sorted.
    Nothing,
    /// Numbers are added up by key; the value of a pair is a number.
    Sum,
    /// Pairs are counted by key, whatever their values.
    Count,
    /// Pairs with the same key and file become one; the value is the name of the file.
    Files,
}

/// Collects the pairs of one attempt.
pub(crate) struct Collector {
    combine: Combine,
    table: Table,
    sorter: Sorter,
    runs: RunWriter,
    /// Reused for single keys.
    padded: Vec<u8>,
}

impl Collector {
    pub(crate) fn new(combine: Combine, memory: usize, seed: u64, runs: RunWriter) -> Self {
        // Only `Files` uses both.
        let memory = if combine == Combine::Files { memory / 2 } else { memory };
        Self {
            combine,
            table: Table::new(memory, seed),
            sorter: Sorter::new(memory),
            runs,
            padded: Vec::new(),
        }
    }

    pub(crate) fn combine(&self) -> Combine {
        self.combine
    }

    /// Starts adding the keys of a block to their totals. Not for `Combine::Nothing`.
    pub(crate) fn tally<'c, 't>(&'c mut self, lines: &Lines<'t>) -> Tally<'c, 't> {
        let batch = [Addition::default(); BATCH];
        Tally { owner: self, padded: lines.padded(), file: lines.name, batch, len: 0 }
    }

    /// Adds a pair to the sorter.
    pub(crate) fn push(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), JobError> {
        self.sorter.push(key, value, &mut self.runs)
    }

    /// Adds one pair, in any combine mode.
    pub(crate) fn pair(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), JobError> {
        let number = match self.combine {
            Combine::Nothing | Combine::Files => return self.push(key, value),
            Combine::Count => 1,
            Combine::Sum => number(value).map_err(JobError::Function)?,
        };
        let mut padded = std::mem::take(&mut self.padded);
        padded.clear();
        padded.extend_from_slice(key);
        padded.resize(key.len() + crate::input::PADDING, 0);
        let addition = self.table.addition(&padded, 0..key.len(), number);
        self.add(&padded, &[addition], &[])?;
        self.padded = padded;
        Ok(())
    }

    fn add(&mut self, padded: &[u8], batch: &[Addition], file: &[u8]) -> Result<(), JobError> {
        let mut done = self.table.add(padded, batch);
        while done < batch.len() {
            self.empty_table(file)?;
            done += self.table.add(padded, &batch[done..]);
        }
        Ok(())
    }

    fn empty_table(&mut self, file: &[u8]) -> Result<(), JobError> {
        let (sorter, runs) = (&mut self.sorter, &mut self.runs);
        if self.combine == Combine::Files {
            return self.table.drain(|key, _| sorter.push(key, Some(file), runs));
        }
        if self.table.is_empty() {
            return Ok(());
        }
        runs.begin_run();
        self.table.drain(|key, total| runs.push(key, Some(&total.to_le_bytes())))?;
        runs.end_run()
    }

    /// Ends the input from one file.
    pub(crate) fn end_file(&mut self, file: &[u8]) -> Result<(), JobError> {
        if self.combine == Combine::Files { self.empty_table(file) } else { Ok(()) }
    }

    pub(crate) fn finish(mut self) -> Result<RunSummary, JobError> {
        self.empty_table(&[])?;
        self.sorter.write_run(&mut self.runs)?;
        self.runs.finish()
    }
}

/// Adds the keys of one block, a batch at a time. [`Tally::finish`] adds the last ones.
pub(crate) struct Tally<'c, 't> {
    owner: &'c mut Collector,
    padded: &'t [u8],
    file: &'t str,
    batch: [Addition; BATCH],
    len: usize,
}

impl Tally<'_, '_> {
    #[inline]
    pub(crate) fn add(&mut self, key: Range<usize>, number: i64) -> Result<(), JobError> {
        self.batch[self.len] = self.owner.table.addition(self.padded, key, number);
        self.len += 1;
        if self.len == BATCH { self.flush() } else { Ok(()) }
    }

    fn flush(&mut self) -> Result<(), JobError> {
        let len = std::mem::take(&mut self.len);
        self.owner.add(self.padded, &self.batch[..len], self.file.as_bytes())
    }

    pub(crate) fn finish(mut self) -> Result<(), JobError> {
        self.flush()
    }
}

/// Parses a value as an integer, ignoring a trailing carriage return.
pub(crate) fn number(value: Option<&[u8]>) -> Result<i64, String> {
    let value = value.unwrap_or_default();
    let digits = value.strip_suffix(b"\r").unwrap_or(value);
    let number = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok());
    number.ok_or_else(|| {
        let shown = String::from_utf8_lossy(&value[..value.len().min(40)]);
        format!("the value {shown:?} is not a 64-bit integer")
    })
}
