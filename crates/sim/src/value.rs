//! The workload's keys and values. A value identifies its write and has a checksum.
//!
//! A value is `{write u64, amount u64, padding, crc32c u32}`; the padding's length and bytes follow
//! from the write's number, so that logs and snapshots hold values of all sizes and a reader
//! notices every changed bit.

use atoll_base::checksum::crc32c;
use atoll_base::{Rng, ShardId};
use bytes::Bytes;

use crate::history::{KeyNumber, Value};

/// Registers have the numbers below this one.
pub const COUNTERS_FROM: u32 = 1_000;
/// Counters have the numbers from `COUNTERS_FROM` to below this one; then come accounts.
pub const ACCOUNTS_FROM: u32 = 2_000;
/// Accounts have the numbers below this one; then come keys that are written under locks.
pub const GUARDED_FROM: u32 = 3_000;
/// One past the last key whose history is checked.
pub const KEYS_END: u32 = 4_000;
/// Keys of records that are imported begin here.
pub const IMPORTED_FROM: u32 = KEYS_END;
/// The key that holds a list.
pub const LISTED: u32 = 4_900;
/// Accounts between which transactions over several shards move money begin here.
pub const TRADED_FROM: u32 = 4_950;
/// Keys that belong to leases and go with them begin here.
pub const LEASED_FROM: u32 = 5_000;
/// The key that transactions with tickets write.
pub const TICKETED: u32 = 6_000;
/// The name that is a semaphore, a lock or an election.
pub const SEMAPHORE: u32 = 6_001;
/// The stream that is created again and again.
pub const RECREATED: u32 = 6_002;
/// The key on which transactions take turns.
pub const CONTENDED: u32 = 6_003;
/// Keys that a lock of any shard guards begin here. The names of the locks follow them.
pub const FENCED_FROM: u32 = 6_010;
/// Names of streams whose dead letters are redriven begin here.
pub const REDRIVEN_FROM: u32 = 10_000;
/// Names of streams with named jobs begin here.
pub const NAMED_FROM: u32 = 15_000;
/// Names of streams whose messages JetStream removes begin here.
pub const REMOVED_FROM: u32 = 20_000;
/// Names of streams with pull consumers of every kind begin here.
pub const PULLED_FROM: u32 = 25_000;
/// Names of semaphores that count against a user's share begin here.
pub const SHARED_FROM: u32 = 30_000;

/// The value left by write `number`, with up to `padding_max` more bytes.
#[must_use]
pub fn encode_value(number: Value, amount: u64, padding_max: u64) -> Bytes {
    with_checksum(number, amount, &[], padding_max)
}

/// A list: a value whose padding is its elements, left by the write that appended the last one.
#[must_use]
pub fn encode_list(list: &[Value]) -> Bytes {
    with_checksum(list.last().copied().unwrap_or_default(), list.len() as u64, list, 0)
}

/// The elements of a list, or `None` when a bit of it is wrong.
#[must_use]
pub fn decode_list(value: &[u8]) -> Option<Vec<Value>> {
    let (_, len) = decode_value(value)?;
    let (elements, rest) = value.get(16..value.len() - 4)?.as_chunks::<8>();
    let is_whole = rest.is_empty() && elements.len() as u64 == len;
    is_whole.then(|| elements.iter().map(|element| u64::from_be_bytes(*element)).collect())
}

/// An account: like [`encode_value`], but the padding begins with a list and its length.
#[must_use]
pub fn encode_account(number: Value, amount: u64, list: &[Value], padding_max: u64) -> Bytes {
    with_checksum(number, amount, &[&[list.len() as u64], list].concat(), padding_max)
}

/// A value whose padding begins with `words`.
fn with_checksum(number: Value, amount: u64, words: &[u64], padding_max: u64) -> Bytes {
    let padding = Rng::new(number).below(padding_max + 1) as usize;
    let head = [number, amount];
    let mut bytes: Vec<u8> = head.iter().chain(words).flat_map(|word| word.to_be_bytes()).collect();
    bytes.resize(bytes.len().max(16 + padding), number as u8);
    let crc = crc32c(&bytes);
    bytes.extend_from_slice(&crc.to_be_bytes());
    Bytes::from(bytes)
}

/// The list of an account. [`decode_value`] verifies the checksum.
#[must_use]
pub fn account_list(value: &[u8]) -> Vec<Value> {
    let mut words = value.as_chunks::<8>().0.iter().skip(2).map(|word| u64::from_be_bytes(*word));
    let len = words.next().unwrap_or_default();
    words.take(len as usize).collect()
}

/// The write and the amount in `value`, or `None` when a bit of it is wrong.
#[must_use]
pub fn decode_value(value: &[u8]) -> Option<(Value, u64)> {
    let (content, crc) = value.split_last_chunk::<4>()?;
    if crc32c(content) != u32::from_be_bytes(*crc) {
        return None;
    }
    let (number, rest) = content.split_first_chunk::<8>()?;
    let (amount, _) = rest.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*number), u64::from_be_bytes(*amount)))
}

/// The first key of a shard.
#[must_use]
pub fn shard_start(shard: ShardId) -> Bytes {
    Bytes::from(format!("{:04}/", shard.0))
}

/// A key of a shard.
#[must_use]
pub fn encode_key(shard: ShardId, key: KeyNumber) -> Bytes {
    Bytes::from(format!("{:04}/{:05}", shard.0, key.0))
}

/// The number of a key, or `None` when it is not one of the workload's.
#[must_use]
pub fn decode_key(shard: ShardId, key: &[u8]) -> Option<KeyNumber> {
    let text = std::str::from_utf8(key).ok()?;
    let (front, number) = text.split_once('/')?;
    if front.parse() != Ok(shard.0) {
        return None;
    }
    number.parse().ok().map(KeyNumber)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_keys_survive_a_round_trip_and_damage_shows() {
        for number in 1..50 {
            let value = encode_value(number, number * 3, 100);
            assert_eq!(decode_value(&value), Some((number, number * 3)));
            let mut damaged = value.to_vec();
            damaged[number as usize % value.len()] ^= 4;
            assert_eq!(decode_value(&damaged), None);
        }
        for list in [&[][..], &[7], &[7, 9, 1]] {
            let value = encode_list(list);
            assert_eq!(decode_list(&value).as_deref(), Some(list));
            assert_eq!(decode_list(&value[1..]), None);
            let account = encode_account(5, 80, list, 100);
            assert_eq!(decode_value(&account), Some((5, 80)));
            assert_eq!(account_list(&account), list);
        }
        let key = encode_key(ShardId(7), KeyNumber(42));
        assert_eq!(decode_key(ShardId(7), &key), Some(KeyNumber(42)));
        assert_eq!(decode_key(ShardId(8), &key), None);
        assert!(key > shard_start(ShardId(7)) && key < shard_start(ShardId(8)));
    }
}
