//! Sorts pairs by key, in memory, and writes them as runs.
//!
//! Pairs are appended to an arena. Each has an entry in an index: the first 8 key bytes and the
//! offset of the pair, in one number of 128 bits. Sorting the numbers sorts most of the pairs and
//! keeps equal keys in the order of their arrival; only pairs with the same first 8 bytes are
//! compared in the arena.

use std::hint::black_box;

use super::huge_pages::HugeBuffer;
use super::run::RunWriter;
use super::yielding::{self, yield_point};
use crate::JobError;

const PREFIX: usize = 8;
/// Lengths of key and value before each pair.
const LENGTHS_BYTES: usize = 8;
/// Pairs copied at a time, so that their cache misses overlap.
const COPIED: usize = 32;

pub(crate) struct Sorter {
    arena: HugeBuffer<u8>,
    /// The bytes of the arena that are in use.
    used: usize,
    index: Vec<u128>,
    memory: usize,
    /// High-water marks of the arena and the index; this memory stays allocated.
    arena_high: usize,
    index_high: usize,
}

impl Sorter {
    pub(crate) fn new(memory: usize) -> Self {
        let (arena, index) = (HugeBuffer::empty(), Vec::new());
        Self { arena, used: 0, index, memory, arena_high: 0, index_high: 0 }
    }

    fn bytes(&self) -> usize {
        self.used + size_of_val(&self.index[..])
    }

    /// Adds a pair. If 7/8 of the memory is used, first spills all pairs as a run.
    pub(crate) fn push(
        &mut self,
        key: &[u8],
        value: Option<&[u8]>,
        runs: &mut RunWriter,
    ) -> Result<(), JobError> {
        let bytes = LENGTHS_BYTES + key.len() + value.map_or(0, <[u8]>::len);
        if self.bytes() + bytes > self.memory / 8 * 7 {
            self.write_run(runs)?;
        }
        if self.index.is_empty() && self.arena.len() < self.memory.max(bytes) {
            // Untouched pages take no memory. Growing step by step would copy the pairs.
            self.arena = HugeBuffer::zeroed(self.memory.max(bytes));
            self.index.reserve(self.memory / 2 / size_of::<u128>());
        }
        self.index.push(u128::from(prefix_of(key)) << 64 | self.used as u128);
        let lengths = [key.len() as u32, value.map_or(0, |value| value.len() as u32 + 1)];
        let (head, rest) = self.arena[self.used..][..bytes].split_at_mut(LENGTHS_BYTES);
        head.copy_from_slice(lengths.map(u32::to_le_bytes).as_flattened());
        rest[..key.len()].copy_from_slice(key);
        rest[key.len()..].copy_from_slice(value.unwrap_or_default());
        self.used += bytes;
        Ok(())
    }

    /// Writes all pairs as one run and clears the sorter.
    pub(crate) fn write_run(&mut self, runs: &mut RunWriter) -> Result<(), JobError> {
        if self.index.is_empty() {
            return Ok(());
        }
        self.sort();
        runs.begin_run();
        for places in self.index.chunks(COPIED) {
            let mut loaded = 0;
            for place in places {
                loaded ^= self.arena[*place as u64 as usize];
            }
            black_box(loaded);
            for place in places {
                let (key, value) = self.pair(*place);
                runs.push(key, value)?;
            }
        }
        runs.end_run()?;
        self.clear();
        Ok(())
    }

    fn clear(&mut self) {
        self.arena_high = self.arena_high.max(self.used);
        self.index_high = self.index_high.max(size_of_val(&self.index[..]));
        self.used = 0;
        self.index.clear();
        if self.arena_high + self.index_high > self.memory {
            // The size of pairs changed: free the buffers, or both would stay at their peak.
            *self = Self::new(self.memory);
        }
    }

    fn sort(&mut self) {
        let mut index = std::mem::take(&mut self.index);
        yielding::sort_by(&mut index, u128::cmp);
        for group in index.chunk_by_mut(|a, b| a >> 64 == b >> 64) {
            if group.len() > 1 {
                let key = |place: &u128| self.pair(*place).0;
                yield_point();
                yielding::sort_by(group, |a, b| key(a).cmp(key(b)).then(a.cmp(b)));
            }
        }
        self.index = index;
    }

    fn pair(&self, place: u128) -> (&[u8], Option<&[u8]>) {
        let pair = &self.arena[place as u64 as usize..];
        let (key, rest) = take_length(pair);
        let (value, rest) = take_length(rest);
        let (key, rest) = rest.split_at(key);
        (key, value.checked_sub(1).map(|len| &rest[..len]))
    }
}

fn take_length(bytes: &[u8]) -> (usize, &[u8]) {
    let (length, rest) = bytes.split_first_chunk::<4>().expect("lengths precede a pair");
    (u32::from_le_bytes(*length) as usize, rest)
}

/// The first 8 bytes of a key, zero-padded, as a number with the same sort order.
pub(crate) fn prefix_of(key: &[u8]) -> u64 {
    match key.first_chunk::<PREFIX>() {
        Some(prefix) => u64::from_be_bytes(*prefix),
        None => {
            let mut prefix = [0; PREFIX];
            prefix[..key.len()].copy_from_slice(key);
            u64::from_be_bytes(prefix)
        }
    }
}
