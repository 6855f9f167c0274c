//! The names of a stream's jobs (STREAM-19). They are in the engine only, so their number costs no
//! memory, and they move with their stream. Since format 7.
//!
//! A name has one record with the offsets of its jobs. There are several only if workers had the
//! earlier ones when the later ones came. Each job has a record with its name, so that it is removed
//! from the index even if its message is damaged.

use std::collections::BTreeMap;

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::ordkey::KeyWriter;
use atoll_storage::Direction;
use atoll_storage::engine::{Pair, is_placeholder};
use bytes::Bytes;

use crate::error::MachineError;
use crate::keys::Scope;
use crate::kinds;
use crate::metered::PAIR_BYTES;
use crate::overlay::Reads;
use crate::step::Step;
use crate::stream::JOBS_PER_NAME_MAX;
use crate::stream::records::lookup::{Lookup, offset_of};
use crate::stream::records::stored::{decode, read_message};
use crate::stream::state::StreamState;
use crate::stream::table::{StreamTable, text};

impl StreamState {
    /// Gives a name to the message that was just appended.
    pub(crate) fn index_name(
        &mut self,
        stream: &Bytes,
        name: &Bytes,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let mut offsets = Lookup::of(stream, step).offsets_named(name)?;
        if offsets.len() >= JOBS_PER_NAME_MAX {
            // A publish is refused before this. A backup of an earlier format may have any headers.
            return Ok(());
        }
        offsets.push(offset);
        step.overlay.put(step.scope.messages(), name_key(stream, name), encode_offsets(&offsets));
        step.overlay.put(step.scope.messages(), offset_key(stream, offset), name.to_vec());
        self.name_bytes += stored_bytes(stream, name);
        Ok(())
    }

    /// Removes the name of a message that is being removed, if it has one.
    pub(crate) fn unindex_name(
        &mut self,
        stream: &Bytes,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        if self.name_bytes == 0 {
            return Ok(());
        }
        step.charge(PAIR_BYTES);
        let (lookup, key) = (Lookup::of(stream, step), offset_key(stream, offset));
        let Some(name) = lookup.get(&key)? else { return Ok(()) };
        let mut offsets = lookup.offsets_named(&name)?;
        offsets.retain(|it| *it != offset);
        let rest = (!offsets.is_empty()).then(|| encode_offsets(&offsets));
        step.overlay.set(step.scope.messages(), name_key(stream, &name), rest);
        step.overlay.delete(step.scope.messages(), key);
        self.name_bytes = self.name_bytes.saturating_sub(stored_bytes(stream, &name));
        Ok(())
    }
}

impl Lookup<'_> {
    /// The offsets of the stored jobs with this name, ascending.
    pub(super) fn offsets_named(self, name: &[u8]) -> Result<Vec<u64>, MachineError> {
        let found = self.get(&name_key(self.name, name))?.map(decode_offsets).transpose();
        Ok(found.map_err(|e| self.scope.record("name of a job", e))?.unwrap_or_default())
    }

    /// The offsets of all named jobs, by name. Fails unless each is a message with that name.
    fn checked_names(self) -> Result<BTreeMap<Bytes, Vec<u64>>, MachineError> {
        let Self { scope, reads, name: stream } = self;
        let mut all = BTreeMap::<_, Vec<_>>::new();
        for pair in self.scan([0, u64::MAX].map(|it| offset_key(stream, it)), Direction::Forward) {
            let (key, name) = pair?;
            let offset = offset_of(&key).unwrap_or_default();
            let stored = read_message(scope, reads, stream, offset)?;
            if !is_placeholder(&stored)
                && decode(scope, offset, stored)?.0.job_name() != Some(&name)
            {
                let (stream, name) = (text(stream), text(&name));
                return Err(scope.inconsistent(format!("job {offset} of {stream} is not {name}")));
            }
            all.entry(name).or_default().push(offset);
        }
        Ok(all)
    }
}

impl StreamTable {
    /// Checks that the `stored` records of names are those of the streams' messages.
    pub(crate) fn check_names(
        &self,
        scope: &Scope,
        reads: &impl Reads,
        stored: &[Pair],
    ) -> Result<(), MachineError> {
        let mut wanted: Vec<Pair> = Vec::new();
        for (stream, state) in &self.streams {
            let mut bytes = 0;
            for (name, offsets) in (Lookup { scope, reads, name: stream }).checked_names()? {
                bytes += stored_bytes(stream, &name) * offsets.len() as u64;
                wanted.push((name_key(stream, &name).into(), encode_offsets(&offsets).into()));
                wanted.extend(
                    offsets.iter().map(|it| (offset_key(stream, *it).into(), name.clone())),
                );
            }
            if bytes != state.name_bytes {
                let (stream, counted) = (text(stream), state.name_bytes);
                let what = format!("{stream} counts {counted} bytes of names, and has {bytes}");
                return Err(scope.inconsistent(what));
            }
        }
        wanted.sort_unstable();
        let (expected, found) = (wanted.len(), stored.len());
        let what =
            format!("{expected} records of names expected, {found} others stored (STREAM-19)");
        if wanted == stored { Ok(()) } else { Err(scope.inconsistent(what)) }
    }
}

/// About the bytes of a job's two records. It is part of the stream's record, so it must not change.
fn stored_bytes(stream: &[u8], name: &[u8]) -> u64 {
    2 * (stream.len() + name.len()) as u64 + 32
}

fn name_key(stream: &[u8], name: &[u8]) -> Vec<u8> {
    KeyWriter::with_capacity(stream.len() + name.len() + 4)
        .string(stream)
        .u8(kinds::JOBS_BY_NAME)
        .tail(name)
}

fn offset_key(stream: &[u8], offset: u64) -> Vec<u8> {
    KeyWriter::with_capacity(stream.len() + 12)
        .string(stream)
        .u8(kinds::JOB_NAME)
        .u64(offset)
        .finish()
}

fn encode_offsets(offsets: &[u64]) -> Vec<u8> {
    let mut w = Writer::default();
    w.list(offsets, |offset, w| _ = w.varint(*offset));
    w.finish()
}

fn decode_offsets(bytes: Bytes) -> Result<Vec<u64>, DecodeError> {
    let mut r = Reader::new(bytes);
    let offsets = r.list("named jobs", |r| r.varint("offset"))?;
    r.finish("named jobs").map(|()| offsets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_have_golden_bytes() {
        assert_eq!(name_key(b"s", b"name"), b"s\0\x01\x13name");
        assert_eq!(offset_key(b"s", 2), b"s\0\x01\x14\0\0\0\0\0\0\0\x02");
        assert_eq!(encode_offsets(&[2, 300]), [2, 2, 0xac, 2]);
        assert_eq!(stored_bytes(b"s", b"name"), 42);
    }

    #[test]
    fn fuzz_offsets_of_a_name() {
        atoll_fuzz::check(decode_offsets);
    }
}
