//! Counts the bytes that the reads of one request visit.

use std::cell::Cell;

use atoll_base::{Code, Failure};
use atoll_storage::engine::{KeyRange, Scan};
use atoll_storage::{Direction, EngineError, Tree};
use bytes::Bytes;

use crate::overlay::Reads;

/// Bytes that the compares and steps of one request may visit. It is part of the rules of format 4.
pub(crate) const VISITED_BYTES_MAX: u64 = 256 << 20;
/// What a pair counts besides its key and its value, since finding it takes time too.
pub(crate) const PAIR_BYTES: u64 = 512;

/// The bytes visited so far, and their limit.
pub(crate) struct Meter {
    bytes: Cell<u64>,
    bytes_max: u64,
}

/// Reads that add to a meter.
pub(crate) struct MeteredReads<'a> {
    reads: &'a dyn Reads,
    meter: &'a Meter,
}

impl Meter {
    pub(crate) fn new(bytes_max: u64) -> Self {
        Self { bytes: Cell::new(0), bytes_max }
    }

    pub(crate) fn on<'a>(&'a self, reads: &'a dyn Reads) -> MeteredReads<'a> {
        MeteredReads { reads, meter: self }
    }

    pub(crate) fn add(&self, key: &[u8], value: &[u8]) {
        self.bytes.set(self.bytes.get() + PAIR_BYTES + (key.len() + value.len()) as u64);
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.get()
    }

    /// Refuses the request once it is over the limit.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if self.bytes() <= self.bytes_max {
            return Ok(());
        }
        let text = format!(
            "request refused: it visits over {} bytes, with {PAIR_BYTES} more for each key; name \
             fewer or smaller ranges",
            self.bytes_max
        );
        Err(Failure::new(Code::TooLarge, text))
    }
}

impl Reads for MeteredReads<'_> {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let found = self.reads.get(tree, key)?;
        found.iter().for_each(|value| self.meter.add(key, value));
        Ok(found)
    }

    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a> {
        Box::new(self.reads.scan(tree, range, direction).inspect(|pair| {
            pair.iter().for_each(|(key, value)| self.meter.add(key, value));
        }))
    }

    fn check_budget(&self) -> Result<(), Failure> {
        self.meter.check()
    }
}
