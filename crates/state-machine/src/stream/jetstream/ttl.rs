//! The index of the messages that have a time to live of their own, by the time at which they
//! expire. It is in the tree `Messages`, so it moves with its stream.

use atoll_api::message_ttl::MessageTtl;
use atoll_base::Timestamp;
use atoll_base::codec::DecodeError;
use atoll_base::ordkey::{KeyReader, KeyWriter};
use atoll_storage::Direction;
use atoll_storage::engine::is_placeholder;
use bytes::Bytes;

use crate::error::MachineError;
use crate::kinds;
use crate::stream::records::lookup::Lookup;
use crate::stream::records::record::decode_message;

/// The key of a stored message in the index; `None` if it has no time to live in seconds, or if
/// it is lost. The entry of a lost message outlives it.
pub(crate) fn entry_of(
    name: &Bytes,
    offset: u64,
    stored: &Bytes,
) -> Result<Option<(Timestamp, Vec<u8>)>, DecodeError> {
    if is_placeholder(stored) {
        return Ok(None);
    }
    let (message, sent) = decode_message(offset, stored.clone())?;
    let Some(MessageTtl::Seconds(ttl)) = MessageTtl::of(&message.headers) else { return Ok(None) };
    // The stamp of the message may be far ahead, since stamps never decrease.
    let at = Timestamp(sent.0.saturating_add(ttl.saturating_mul(1000)));
    Ok(Some((at, entry_key(name, (at, offset)))))
}

/// Whether the index has an entry for a stored message, whose time has come. A message from before
/// the stream allowed times to live has none.
pub(crate) fn is_over(
    lookup: Lookup<'_>,
    offset: u64,
    stored: &Bytes,
    now: Timestamp,
) -> Result<bool, MachineError> {
    let entry =
        entry_of(lookup.name, offset, stored).map_err(|e| lookup.scope.record("message", e))?;
    let Some((_, key)) = entry.filter(|(at, _)| *at <= now) else { return Ok(false) };
    Ok(lookup.get(&key)?.is_some())
}

/// The first entry from a time and an offset on.
pub(crate) fn first_from(
    lookup: Lookup<'_>,
    from: (Timestamp, u64),
) -> Result<Option<(Timestamp, u64)>, MachineError> {
    let keys = [from, (Timestamp(u64::MAX), u64::MAX)].map(|it| entry_key(lookup.name, it));
    let first = lookup.scan(keys, Direction::Forward).next().transpose()?;
    Ok(first.and_then(|(key, _)| {
        let mut r = KeyReader::new(key.last_chunk::<16>()?);
        Some((Timestamp(r.u64()?), r.u64()?))
    }))
}

fn entry_key(name: &[u8], (at, offset): (Timestamp, u64)) -> Vec<u8> {
    KeyWriter::with_capacity(name.len() + 20)
        .string(name)
        .u8(kinds::EXPIRING_MESSAGE)
        .u64(at.0)
        .u64(offset)
        .finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_golden_bytes() {
        let golden = b"s\0\x01\x09\0\0\0\0\0\0\0\x07\0\0\0\0\0\0\0\x02";
        assert_eq!(entry_key(b"s", (Timestamp(7), 2)), golden);
    }
}
