//! Collects map output into sorted runs.

use std::ops::Range;

use super::decimal::Decimal;
use super::input::Lines;
use super::run::{RunSummary, RunWriter};
use super::sorter::Sorter;
use super::table::{Addition, BATCH, Table};
use crate::JobError;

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
    /// Whether each key of the table ends with the scale of its total. The table then has another
    /// order than the keys, and is emptied into the sorter.
    has_decimals: bool,
    memory: usize,
    seed: u64,
}

impl Collector {
    pub(crate) fn new(combine: Combine, memory: usize, seed: u64, runs: RunWriter) -> Self {
        // Only `Files` uses both from the start.
        let memory = if combine == Combine::Files { memory / 2 } else { memory };
        Self {
            combine,
            table: Table::new(memory, seed),
            sorter: Sorter::new(memory),
            runs,
            padded: Vec::new(),
            has_decimals: false,
            memory,
            seed,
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
        match self.combine {
            Combine::Nothing | Combine::Files => self.push(key, value),
            Combine::Count => self.add_one(key, None, 1),
            Combine::Sum => self.sum(key, number(value).map_err(JobError::Function)?),
        }
    }

    /// The number as a total of the table, as long as all numbers were integers of 64 bits.
    fn integer(&self, number: Decimal) -> Option<i64> {
        number.units.try_into().ok().filter(|_| number.scale == 0 && !self.has_decimals)
    }

    fn sum(&mut self, key: &[u8], number: Decimal) -> Result<(), JobError> {
        if let Some(integer) = self.integer(number) {
            return self.add_one(key, None, integer);
        }
        if !self.has_decimals {
            self.empty_table(&[])?;
            let half = self.memory / 2;
            (self.table, self.sorter) = (Table::new(half, self.seed), Sorter::new(half));
            self.has_decimals = true;
        }
        match number.units.try_into() {
            Ok(units) => self.add_one(key, Some(number.scale), units),
            Err(_) => self.push(key, Some(&number.encode())),
        }
    }

    fn add_one(&mut self, key: &[u8], scale: Option<u8>, number: i64) -> Result<(), JobError> {
        let mut padded = std::mem::take(&mut self.padded);
        padded.clear();
        padded.extend_from_slice(key);
        padded.extend(scale);
        let len = padded.len();
        padded.resize(len + super::input::PADDING, 0);
        let addition = self.table.addition(&padded, 0..len, number);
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
        if self.has_decimals {
            return self.table.drain(|key, units| {
                let (&scale, key) = key.split_last().expect("the key ends with a scale");
                sorter.push(key, Some(&Decimal { units: units.into(), scale }.encode()), runs)
            });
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
    #[inline(always)]
    pub(crate) fn add(&mut self, key: Range<usize>, number: i64) -> Result<(), JobError> {
        self.batch[self.len] = self.owner.table.addition(self.padded, key, number);
        self.len += 1;
        if self.len == BATCH { self.flush() } else { Ok(()) }
    }

    pub(crate) fn sum(&mut self, key: Range<usize>, number: Decimal) -> Result<(), JobError> {
        if let Some(integer) = self.owner.integer(number) {
            return self.add(key, integer);
        }
        self.flush()?;
        self.owner.sum(&self.padded[key], number)
    }

    fn flush(&mut self) -> Result<(), JobError> {
        let len = std::mem::take(&mut self.len);
        self.owner.add(self.padded, &self.batch[..len], self.file.as_bytes())
    }

    pub(crate) fn finish(mut self) -> Result<(), JobError> {
        self.flush()
    }
}

/// Parses the value of a pair for `sum`.
pub(crate) fn number(value: Option<&[u8]>) -> Result<Decimal, String> {
    let value = value.ok_or("the line has no tab, and so no value")?;
    match std::str::from_utf8(value).ok().and_then(|digits| digits.parse::<i64>().ok()) {
        Some(integer) => Ok(Decimal { units: integer.into(), scale: 0 }),
        None => Decimal::parse(value),
    }
}
