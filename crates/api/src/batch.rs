//! The payload of a log entry of kind `Commands`: a batch with the leader's timestamp. The format
//! is in `docs/formats/commands.md`.
//!
//! If a timestamp goes backwards, the state machine keeps using the latest one it has seen.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Entry, EntryKind, Timestamp};
use bytes::Bytes;

use crate::command::{Command, Op};
use crate::shape_op::{ABSORB, AbsorbOp, MergeOp};

const VERSION: u8 = 1;
/// With a [`TimeDispute`] before the stamp. Since format 6.
const VERSION_WITH_DISPUTE: u8 = 2;

/// A payload is copied if its spare capacity exceeds its length divided by this.
const SPARE_SHARE: usize = 8;

/// How far the true time may be from the stamp of a batch, because clocks have just jumped.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct TimeDispute {
    /// The true time may be earlier by so many milliseconds. Nothing expires after that time.
    pub earlier_ms: u64,
    /// The true time may be later by so many milliseconds.
    pub later_ms: u64,
}

impl TimeDispute {
    /// Adds the dispute to the payload of a [`BatchWriter`]. Needs format 6, unless it is empty.
    #[must_use]
    pub fn add_to(self, payload: Bytes) -> Bytes {
        match payload.split_first() {
            Some((&VERSION, rest)) if self != Self::default() => {
                let mut w = Writer::with_capacity(payload.len() + 20);
                w.u8(VERSION_WITH_DISPUTE).varint(self.earlier_ms).varint(self.later_ms).raw(rest);
                w.finish().into()
            }
            _ => payload,
        }
    }
}

/// Collects commands into a payload. A batch without commands is valid: it advances the log's clock
/// and collects garbage.
#[derive(Debug)]
pub struct BatchWriter {
    w: Writer,
    count: usize,
}

impl BatchWriter {
    /// An empty batch, stamped by the leader.
    #[must_use]
    pub fn new(stamp: Timestamp) -> Self {
        let mut w = Writer::with_capacity(256);
        w.u8(VERSION).varint(stamp.0);
        Self { w, count: 0 }
    }

    /// Adds a command.
    pub fn push(&mut self, command: &Command) {
        command.encode(&mut self.w);
        self.count += 1;
    }

    /// Commands so far.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// Bytes so far.
    #[must_use]
    pub fn len(&self) -> usize {
        self.w.len()
    }

    /// True before the first command.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Returns the payload with little spare capacity, since the log keeps it in memory.
    #[must_use]
    pub fn finish(self) -> Bytes {
        let payload = self.w.finish();
        if payload.capacity() - payload.len() > payload.len() / SPARE_SHARE {
            // Copy, because allocators don't shrink a block by less than half.
            return Bytes::copy_from_slice(&payload);
        }
        Bytes::from(payload)
    }
}

/// Decodes a payload. The commands' byte strings share its buffer.
#[derive(Debug)]
pub struct BatchReader {
    r: Reader,
    stamp: Timestamp,
    dispute: TimeDispute,
}

impl BatchReader {
    /// Reads the header of `payload`.
    ///
    /// # Errors
    /// If the header is truncated or has an unknown version.
    pub fn new(payload: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(payload);
        let dispute = match r.u8("batch version")? {
            VERSION => TimeDispute::default(),
            VERSION_WITH_DISPUTE => TimeDispute {
                earlier_ms: r.varint("earlier time of a batch")?,
                later_ms: r.varint("later time of a batch")?,
            },
            other => return Err(unknown("batch version", other)),
        };
        let stamp = Timestamp(r.varint("batch stamp")?);
        Ok(Self { r, stamp, dispute })
    }

    /// Checks that a replica of any build can decode all of `payload`.
    ///
    /// # Errors
    /// The error that would stop the replica.
    pub fn check(payload: &Bytes) -> Result<(), DecodeError> {
        let mut r = Self::new(payload.clone())?.r;
        while r.remaining() > 0 {
            Command::decode(&mut r)?;
        }
        Ok(())
    }

    /// Whether this build can apply the entry, although it has stopped builds up to format 3.
    #[must_use]
    pub fn stopped_older_builds(entry: &Entry) -> bool {
        entry.kind == EntryKind::Commands
            && Self::check(&entry.payload).is_err()
            && Self::new(entry.payload.clone()).is_ok_and(|mut all| all.all(|it| it.is_ok()))
    }

    /// Returns the opcode of the first command: the byte after the header.
    pub(crate) fn first_number(payload: &[u8]) -> Option<u8> {
        let (version, rest) = payload.split_first()?;
        let varints = if *version == VERSION_WITH_DISPUTE { 3 } else { 1 };
        let mut ends = rest.iter().enumerate().filter(|(_, byte)| **byte < 0x80);
        rest.get(ends.nth(varints - 1)?.0 + 1).copied()
    }

    /// The leader's timestamp.
    #[must_use]
    pub fn stamp(&self) -> Timestamp {
        self.stamp
    }

    /// How far the true time may be from the stamp.
    #[must_use]
    pub fn dispute(&self) -> TimeDispute {
        self.dispute
    }
}

impl Iterator for BatchReader {
    type Item = Result<Command, DecodeError>;

    fn next(&mut self) -> Option<Self::Item> {
        (self.r.remaining() > 0).then(|| Command::decode_logged(&mut self.r))
    }
}

impl AbsorbOp {
    /// The command of an entry that absorbs a shard. Decodes no other command.
    #[must_use]
    pub fn of_entry(entry: &Entry) -> Option<Self> {
        if entry.kind != EntryKind::Commands || BatchReader::first_number(&entry.payload)? != ABSORB
        {
            return None;
        }
        match BatchReader::new(entry.payload.clone()).ok()?.next()?.ok()?.op {
            Op::Merge(MergeOp::Absorb(op)) => Some(op),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disputed_batch_has_golden_bytes() {
        let mut batch = BatchWriter::new(Timestamp(300));
        batch.push(&Command::anonymous(Op::ExpireKeys));
        let plain = batch.finish();
        assert_eq!(TimeDispute::default().add_to(plain.clone()), plain);
        let dispute = TimeDispute { earlier_ms: 200, later_ms: 7 };
        let disputed = dispute.add_to(plain.clone());
        assert_eq!(disputed, [&[2, 0xc8, 1, 7, 0xac, 2], &plain[3..]].concat());
        assert_eq!(BatchReader::first_number(&disputed), Some(plain[3]));
        assert_eq!(BatchReader::first_number(&plain), Some(plain[3]));
        let read = BatchReader::new(disputed).unwrap();
        assert_eq!((read.stamp(), read.dispute(), read.count()), (Timestamp(300), dispute, 1));
    }

    #[test]
    fn fuzz_commands() {
        // A batch with one command of each number, whose fields are all empty or all one.
        let samples = (0..=u8::MAX).flat_map(|number| {
            [0, 1].map(|field| [&[VERSION, 0, number, 0][..], &[field; 24]].concat())
        });
        atoll_fuzz::check_from(samples, |bytes| BatchReader::new(bytes)?.next().transpose());
    }
}
