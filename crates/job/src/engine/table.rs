//! Adds up numbers by key.
//!
//! An open-addressing hash table with linear probing, at most 60 % full. A slot has 32 bytes, two
//! to a cache line: the first 16 bytes of the key, so that most keys are compared by one
//! instruction, the total, the key's length, and where the rest of a longer key is. Keys come in
//! batches: the slot of each key is prefetched while the batch is collected, so that cache misses
//! overlap with each other and with the search for the next keys.

use std::ops::Range;

use super::huge_pages::HugeBuffer;
use super::input::PADDING;
use super::yielding::{self, yield_point};

/// Keys added at a time.
pub(crate) const BATCH: usize = 64;
/// Key bytes within a slot.
const PREFIX: usize = 16;
const SLOTS_MIN: usize = 1 << 12;
const SLOT_BYTES: usize = size_of::<Slot>();
/// Odd constants with evenly spread bits, from the fractional digits of pi.
const MULTIPLIERS: [u64; 2] = [0x243f_6a88_85a3_08d3, 0x1319_8a2e_0370_7345];

#[derive(Clone, Copy, Default, bytemuck::Pod, bytemuck::Zeroable)]
#[repr(C, align(32))]
struct Slot {
    /// The key's first bytes, big-endian and zero-padded, so that it sorts like the key.
    prefix: u128,
    total: i64,
    /// Length of the key + 1; 0 in a free slot.
    len: u32,
    /// Where the rest of a longer key starts in `long`.
    rest: u32,
}

/// A key of a batch, as a range of the text, and the amount to add to its total.
#[derive(Clone, Copy, Default)]
pub(crate) struct Addition {
    prefix: u128,
    hash: u64,
    start: u32,
    len: u32,
    number: i64,
}

pub(crate) struct Table {
    slots: HugeBuffer<Slot>,
    /// The high bits of a hash select its first slot: those that remain after this shift.
    shift: u32,
    used: usize,
    /// The key bytes beyond [`PREFIX`].
    long: Vec<u8>,
    slots_max: usize,
    long_max: usize,
    seed: u64,
}

impl Table {
    /// A table that is full at about half of `memory` bytes. The seed varies the hash function, so
    /// that no input is slow in every attempt.
    pub(crate) fn new(memory: usize, seed: u64) -> Self {
        let slots_max = (memory / 2 / SLOT_BYTES).max(SLOTS_MIN);
        // Rounded down to a power of two.
        let slots_max = 1 << slots_max.ilog2();
        let long_max = (memory / 4).min(1 << 30);
        Self {
            slots: HugeBuffer::empty(),
            shift: 0,
            used: 0,
            long: Vec::new(),
            slots_max,
            long_max,
            seed,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.used == 0
    }

    /// Describes the key `padded[key]`; [`PADDING`] more bytes must follow the text.
    #[inline(always)]
    pub(crate) fn addition(&self, padded: &[u8], key: Range<usize>, number: i64) -> Addition {
        let len = key.len();
        let word = padded[key.start..].first_chunk::<PREFIX>().expect("the text is padded");
        let prefix = u128::from_be_bytes(*word) & PREFIX_MASKS[len.min(PREFIX)];
        let mut hash = mix(prefix, self.seed ^ len as u64);
        if len > PREFIX {
            hash = hash_rest(&padded[key.start + PREFIX..key.end], hash);
        }
        if let Some(slot) = self.slots.get((hash >> self.shift) as usize) {
            prefetch(slot);
        }
        Addition { prefix, hash, start: key.start as u32, len: len as u32, number }
    }

    /// Adds a batch. Returns how many of its keys were added: fewer than all if the table is full
    /// or a total would overflow. Then it must be emptied; an empty table takes at least one.
    pub(crate) fn add(&mut self, padded: &[u8], batch: &[Addition]) -> usize {
        let is_full = || self.long.len() > self.long_max;
        if batch.is_empty() || is_full() || !self.reserve(batch.len()) {
            return 0;
        }
        yield_point();
        let (slots, long) = (&mut *self.slots, &mut self.long);
        let mask = slots.len() - 1;
        for (done, key) in batch.iter().enumerate() {
            let mut at = (key.hash >> self.shift) as usize;
            loop {
                let slot = &mut slots[at];
                if slot.prefix == key.prefix
                    && slot.len == key.len + 1
                    && (key.len as usize <= PREFIX || rest_of(slot, long) == rest_in(padded, key))
                {
                    let Some(total) = slot.total.checked_add(key.number) else { return done };
                    slot.total = total;
                    break;
                }
                if slot.len == 0 {
                    let rest = long.len() as u32;
                    if key.len as usize > PREFIX {
                        long.extend_from_slice(rest_in(padded, key));
                    }
                    *slot = Slot { prefix: key.prefix, total: key.number, len: key.len + 1, rest };
                    self.used += 1;
                    break;
                }
                at = (at + 1) & mask;
            }
        }
        batch.len()
    }

    /// Makes space for `more` keys. False if the table may not grow that far.
    fn reserve(&mut self, more: usize) -> bool {
        let fits = |slots: usize| (self.used + more) * 5 <= slots * 3;
        if fits(self.slots.len()) {
            return true;
        }
        let len = (2 * self.slots.len()).max(SLOTS_MIN);
        if len > self.slots_max || !fits(len) {
            return false;
        }
        let old = std::mem::replace(&mut self.slots, HugeBuffer::zeroed(len));
        self.shift = u64::BITS - len.ilog2();
        for slot in
            old.chunks(SLOTS_MIN).inspect(|_| yield_point()).flatten().filter(|it| it.len > 0)
        {
            let mut hash = mix(slot.prefix, self.seed ^ u64::from(slot.len - 1));
            if slot.len as usize > PREFIX + 1 {
                hash = hash_rest(rest_of(slot, &self.long), hash);
            }
            let mut at = (hash >> self.shift) as usize;
            while self.slots[at].len > 0 {
                at = (at + 1) & (len - 1);
            }
            self.slots[at] = *slot;
        }
        true
    }

    /// Calls `each` for every key and its total, sorted by key, and empties the table.
    pub(crate) fn drain<E>(
        &mut self,
        mut each: impl FnMut(&[u8], i64) -> Result<(), E>,
    ) -> Result<(), E> {
        let (slots, mut used) = (&mut *self.slots, 0);
        for at in 0..slots.len() {
            if at.is_multiple_of(SLOTS_MIN) {
                yield_point();
            }
            if slots[at].len > 0 {
                slots.swap(used, at);
                used += 1;
            }
        }
        let long = &self.long;
        let sorted = &mut slots[..used];
        yielding::sort_by(sorted, |a, b| {
            let rests = || rest_of(a, long).cmp(rest_of(b, long)).then(a.len.cmp(&b.len));
            a.prefix.cmp(&b.prefix).then_with(rests)
        });
        let mut key = Vec::new();
        for slot in sorted {
            let prefix = slot.prefix.to_be_bytes();
            let len = slot.len as usize - 1;
            if len <= PREFIX {
                each(&prefix[..len], slot.total)?;
            } else {
                key.clear();
                key.extend_from_slice(&prefix);
                key.extend_from_slice(rest_of(slot, long));
                each(&key, slot.total)?;
            }
            *slot = Slot::default();
        }
        self.used = 0;
        self.long.clear();
        Ok(())
    }
}

/// The mask at `len` keeps the first `len` bytes of a big-endian word.
static PREFIX_MASKS: [u128; PREFIX + 1] = {
    let (mut masks, mut len) = ([0; PREFIX + 1], 1);
    while len <= PREFIX {
        masks[len] = u128::MAX << (8 * (PREFIX - len));
        len += 1;
    }
    masks
};

fn prefetch(slot: &Slot) {
    #[cfg(target_arch = "x86_64")]
    safe_arch::prefetch_t0(slot);
    #[cfg(not(target_arch = "x86_64"))]
    std::hint::black_box(slot.len);
}

/// A 128-bit product folded to 64 bits, multiplied once more so that the high bits depend on all.
fn mix(word: u128, seed: u64) -> u64 {
    let [a, b] = MULTIPLIERS;
    let product = u128::from((word >> 64) as u64 ^ a ^ seed) * u128::from(word as u64 ^ b);
    ((product >> 64) as u64 ^ product as u64 ^ seed).wrapping_mul(a)
}

fn hash_rest(rest: &[u8], seed: u64) -> u64 {
    rest.chunks(PREFIX).fold(seed, |hash, chunk| {
        let mut word = [0; PREFIX];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(u128::from_be_bytes(word), hash)
    })
}

fn rest_in<'t>(padded: &'t [u8], key: &Addition) -> &'t [u8] {
    &padded[key.start as usize + PREFIX..(key.start + key.len) as usize]
}

fn rest_of<'l>(slot: &Slot, long: &'l [u8]) -> &'l [u8] {
    let len = (slot.len as usize - 1).saturating_sub(PREFIX);
    &long[slot.rest as usize..slot.rest as usize + len]
}

const _: () = assert!(PADDING >= PREFIX, "prefixes are loaded whole");

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    /// Adds keys as callers do and returns the totals of all drains.
    fn totals(keys: &[(Vec<u8>, i64)], memory: usize) -> BTreeMap<Vec<u8>, i128> {
        let mut table = Table::new(memory, 7);
        let mut totals = BTreeMap::new();
        let mut drain = |table: &mut Table| {
            let mut last: Option<Vec<u8>> = None;
            let sorted = table.drain(|key, total| {
                assert!(last.as_deref().is_none_or(|last| last < key), "sorted, each key once");
                last = Some(key.to_vec());
                *totals.entry(key.to_vec()).or_default() += i128::from(total);
                Ok::<(), !>(())
            });
            sorted.expect("infallible");
            assert!(table.is_empty());
        };
        for chunk in keys.chunks(BATCH) {
            let mut text = Vec::new();
            let ranges: Vec<_> = chunk
                .iter()
                .map(|(key, _)| {
                    text.extend_from_slice(key);
                    text.len() - key.len()..text.len()
                })
                .collect();
            text.resize(text.len() + PADDING, 0xee);
            let batch: Vec<_> = ranges
                .into_iter()
                .zip(chunk)
                .map(|(range, (_, number))| table.addition(&text, range, *number))
                .collect();
            let mut done = table.add(&text, &batch);
            while done < batch.len() {
                drain(&mut table);
                let more = table.add(&text, &batch[done..]);
                assert!(more > 0, "an empty table takes at least one key");
                done += more;
            }
        }
        drain(&mut table);
        totals
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            rng_seed: prop::test_runner::RngSeed::Fixed(1),
            ..ProptestConfig::default()
        })]

        #[test]
        fn totals_equal_those_of_a_map(
            keys in prop::collection::vec(
                (prop::collection::vec(0_u8..3, 0..20), any::<i64>()),
                0..400,
            )
        ) {
            let mut expected = BTreeMap::<_, i128>::new();
            for (key, number) in &keys {
                *expected.entry(key.clone()).or_default() += i128::from(*number);
            }
            prop_assert_eq!(totals(&keys, 1 << 20), expected);
        }
    }

    #[test]
    fn a_full_table_is_emptied_and_loses_nothing() {
        let keys: Vec<_> = (0..20_000_u64)
            .map(|n| (format!("{:0w$}", n % 9_000, w = 4 + (n % 30) as usize).into_bytes(), 1))
            .collect();
        let totals = totals(&keys, 0);
        assert_eq!(totals.values().sum::<i128>(), 20_000);
    }
}
