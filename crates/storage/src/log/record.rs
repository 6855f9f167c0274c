//! Log records and their encoding. `docs/formats/log.md` is the reference.

use atoll_base::checksum::{crc32c, crc32c_append};
use atoll_base::{Entry, EntryKind, LogIndex, NodeId, ShardId, Term, injected_bug};
use bytes::Bytes;

/// Bytes before a record's payload.
pub(crate) const HEADER_BYTES: usize = 48;

/// The offset of the segment tag in a record header.
pub(crate) const TAG_AT: usize = 8;

/// Records start at multiples of this.
pub(crate) const ALIGN_BYTES: usize = 8;

/// A replica's persistent state besides its entries (Raft paper, figure 2).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct LogHardState {
    /// The latest term seen.
    pub term: Term,
    /// The node voted for in this term.
    pub vote: Option<NodeId>,
    /// A commit index known at that time; a hint.
    pub commit: LogIndex,
    /// How often entries were lost that may have been acknowledged.
    pub log_generation: u64,
    /// The extent of that loss, until the replica has recovered.
    pub log_loss: StoredLogLoss,
}

/// Which persistent state a replica may have lost.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[repr(u8)]
pub enum StoredLogLoss {
    /// Nothing.
    #[default]
    None = 0,
    /// Entries that it acknowledged.
    Entries = 1,
    /// Entries and its vote.
    Votes = 2,
}

/// Why a log begins where it does.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum StartReason {
    /// The log was compacted; entries from `first` on stay.
    Cut = 0,
    /// A snapshot replaced the log; no entry stays.
    Snapshot = 1,
    /// Earlier records were lost: until a snapshot replaces it, the log may lack votes or
    /// acknowledged entries. Entries from `first` on stay.
    Damaged = 2,
}

/// A record of one shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogRecord {
    /// An entry. It replaces the shard's entries at and above its index.
    Entry {
        /// The shard.
        shard: ShardId,
        /// The entry.
        entry: Entry,
    },
    /// The shard's hard state from here on.
    HardState {
        /// The shard.
        shard: ShardId,
        /// The state.
        state: LogHardState,
    },
    /// The shard's log begins at `first` from here on.
    LogStart {
        /// The shard.
        shard: ShardId,
        /// The first entry kept or to come, from 1.
        first: LogIndex,
        /// The term of the entry before; zero when `first` is 1.
        prev_term: Term,
        /// Whether entries from `first` on stay.
        reason: StartReason,
    },
    /// Invalidates all earlier records of the shard.
    ShardRemoved {
        /// The shard.
        shard: ShardId,
    },
}

impl LogRecord {
    /// The record's shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        match self {
            Self::Entry { shard, .. }
            | Self::HardState { shard, .. }
            | Self::LogStart { shard, .. }
            | Self::ShardRemoved { shard } => *shard,
        }
    }

    /// Bytes that the record takes in a segment.
    #[must_use]
    pub fn stored_bytes(&self) -> usize {
        let payload = match self {
            Self::Entry { entry, .. } => entry.payload.len(),
            Self::HardState { state, .. } if state.log_generation > 0 => 16,
            Self::HardState { state, .. } if state.vote.is_some() => 8,
            _ => 0,
        };
        aligned(HEADER_BYTES + payload)
    }
}

/// Record kinds. Any two differ in four bits, so a bit flip never yields another valid kind. Never
/// reuse a number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub(crate) enum Kind {
    Entry = 0x11,
    HardState = 0x22,
    LogStart = 0x44,
    ShardRemoved = 0x88,
}

impl Kind {
    fn from_u8(n: u8) -> Option<Self> {
        match n {
            0x11 => Some(Self::Entry),
            0x22 => Some(Self::HardState),
            0x44 => Some(Self::LogStart),
            0x88 => Some(Self::ShardRemoved),
            _ => None,
        }
    }
}

/// Whether a record is written for the first time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    New,
    /// A copy of an entry, which replaces no other entry (WAL-8).
    Copy,
}

/// The bit of an entry's detail byte that marks a copy.
const COPY_BIT: u8 = 0x80;

/// `len` rounded up to where the next record may start.
pub(crate) fn aligned(len: usize) -> usize {
    len.next_multiple_of(ALIGN_BYTES)
}

/// Four bytes that mark a record as one of segment `number`: a quick test before the checksum.
pub(crate) fn segment_tag(number: u64) -> u32 {
    (number as u32) ^ 0x5245_4341
}

/// A record's position. The checksum covers it, so misplaced records and old ones in a recycled
/// file are invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Place {
    pub(crate) segment: u64,
    pub(crate) offset: u32,
}

/// A decoded record header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct RecordHeader {
    pub(crate) len: u32,
    /// Where the write that holds the record starts.
    pub(crate) frame: u32,
    pub(crate) kind: Kind,
    pub(crate) detail: u8,
    /// The per-shard sequence number, which reveals missing records.
    pub(crate) sequence: u32,
    pub(crate) shard: ShardId,
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
}

impl RecordHeader {
    pub(crate) fn origin(&self) -> Origin {
        if self.detail & COPY_BIT == 0 { Origin::New } else { Origin::Copy }
    }

    /// Bytes up to the next record.
    pub(crate) fn stored_bytes(&self) -> u32 {
        aligned(self.len as usize) as u32
    }
}

/// Appends `record`, padded, to `out`, and returns its length without the padding.
pub(crate) fn encode(
    record: &LogRecord,
    origin: Origin,
    place: Place,
    frame: u32,
    sequence: u32,
    out: &mut Vec<u8>,
) -> u32 {
    let mut vote_bytes = [0; 16];
    let (kind, detail, term, index, payload): (_, u8, _, _, &[u8]) = match record {
        LogRecord::Entry { entry, .. } => {
            let mark = if origin == Origin::Copy { COPY_BIT } else { 0 };
            (Kind::Entry, entry.kind as u8 | mark, entry.term, entry.index, &entry.payload)
        }
        LogRecord::HardState { state, .. } => {
            vote_bytes[..8].copy_from_slice(&state.vote.unwrap_or_default().0.to_le_bytes());
            vote_bytes[8..].copy_from_slice(&state.log_generation.to_le_bytes());
            let len = match (state.vote, state.log_generation) {
                (None, 0) => 0,
                (Some(_), 0) => 8,
                _ => 16,
            };
            let detail = state.log_loss as u8;
            (Kind::HardState, detail, state.term, state.commit, &vote_bytes[..len])
        }
        LogRecord::LogStart { first, prev_term, reason, .. } => {
            (Kind::LogStart, *reason as u8, *prev_term, *first, &[])
        }
        LogRecord::ShardRemoved { .. } => (Kind::ShardRemoved, 0, Term::ZERO, LogIndex::ZERO, &[]),
    };
    let start = out.len();
    let len = (HEADER_BYTES + payload.len()) as u32;
    out.extend_from_slice(&len.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&segment_tag(place.segment).to_le_bytes());
    out.extend_from_slice(&frame.to_le_bytes());
    out.extend_from_slice(&[kind as u8, detail, 0, 0]);
    out.extend_from_slice(&sequence.to_le_bytes());
    out.extend_from_slice(&record.shard().0.to_le_bytes());
    out.extend_from_slice(&term.0.to_le_bytes());
    out.extend_from_slice(&index.0.to_le_bytes());
    out.extend_from_slice(payload);
    let check = header_check(&out[start..], place);
    out[start + 18..start + 20].copy_from_slice(&check.to_le_bytes());
    let crc = checksum(&out[start..], place);
    out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    out.resize(start + aligned(len as usize), 0);
    len
}

fn salt(record: &[u8], place: Place) -> u32 {
    let mut salt = [0; 16];
    salt[..8].copy_from_slice(&place.segment.to_le_bytes());
    salt[8..12].copy_from_slice(&place.offset.to_le_bytes());
    salt[12..].copy_from_slice(&record[..4]);
    crc32c(&salt)
}

fn checksum(record: &[u8], place: Place) -> u32 {
    crc32c_append(salt(record, place), &record[8..])
}

/// A short checksum of the header alone, to identify the shard of a record with a corrupt payload.
fn header_check(record: &[u8], place: Place) -> u16 {
    let crc = crc32c_append(salt(record, place), &record[8..18]);
    crc32c_append(crc, &record[20..HEADER_BYTES]) as u16
}

/// Parses a header without verifying checksums; `None` when its tag, length or kind is invalid.
pub(crate) fn unchecked_header(bytes: &[u8], place: Place) -> Option<RecordHeader> {
    let head = bytes.first_chunk::<HEADER_BYTES>()?;
    let len = word(head, 0);
    if word(head, TAG_AT) != segment_tag(place.segment)
        || (len as usize) < HEADER_BYTES
        || len as usize > bytes.len()
    {
        return None;
    }
    Some(RecordHeader {
        len,
        frame: word(head, 12),
        kind: Kind::from_u8(head[16])?,
        detail: head[17],
        sequence: word(head, 20),
        shard: ShardId(long(head, 24)),
        term: Term(long(head, 32)),
        index: LogIndex(long(head, 40)),
    })
}

/// Parses a header and verifies the header checksum only.
pub(crate) fn intact_header(bytes: &[u8], place: Place) -> Option<RecordHeader> {
    let header = unchecked_header(bytes, place)?;
    let check = u16::from_le_bytes([bytes[18], bytes[19]]);
    (check == header_check(bytes, place)).then_some(header)
}

/// Parses a header and verifies the checksum of the whole record.
pub(crate) fn valid_header(bytes: &[u8], place: Place) -> Option<RecordHeader> {
    let header = unchecked_header(bytes, place)?;
    let record = &bytes[..header.len as usize];
    let is_whole = word(record, 4) == checksum(record, place) || injected_bug!(TornRecordTaken);
    is_whole.then_some(header)
}

/// Decodes the record of a valid header; `None` when this build does not know its detail byte.
pub(crate) fn decode(header: &RecordHeader, payload: Bytes) -> Option<LogRecord> {
    let RecordHeader { shard, term, index, .. } = *header;
    Some(match header.kind {
        Kind::Entry => {
            let kind = EntryKind::from_u8(header.detail & !COPY_BIT)?;
            LogRecord::Entry { shard, entry: Entry { term, index, kind, payload } }
        }
        Kind::HardState => {
            let long = |at: usize| Some(u64::from_le_bytes(*payload.get(at..)?.first_chunk()?));
            let (vote, log_generation) = match payload.len() {
                0 => (0, 0),
                8 => (long(0)?, 0),
                _ => (long(0)?, long(8)?),
            };
            let vote = (vote != 0).then_some(NodeId(vote));
            let log_loss = match header.detail {
                0 => StoredLogLoss::None,
                1 => StoredLogLoss::Entries,
                2 => StoredLogLoss::Votes,
                _ => return None,
            };
            let state = LogHardState { term, vote, commit: index, log_generation, log_loss };
            LogRecord::HardState { shard, state }
        }
        Kind::LogStart => {
            let reason = match header.detail {
                0 => StartReason::Cut,
                1 => StartReason::Snapshot,
                2 => StartReason::Damaged,
                _ => return None,
            };
            LogRecord::LogStart { shard, first: index, prev_term: term, reason }
        }
        Kind::ShardRemoved => LogRecord::ShardRemoved { shard },
    })
}

pub(crate) fn word(bytes: &[u8], at: usize) -> u32 {
    let mut w = [0; 4];
    w.copy_from_slice(&bytes[at..at + 4]);
    u32::from_le_bytes(w)
}

pub(crate) fn long(bytes: &[u8], at: usize) -> u64 {
    let mut w = [0; 8];
    w.copy_from_slice(&bytes[at..at + 8]);
    u64::from_le_bytes(w)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_log_record() {
        let (place, shard) = (Place { segment: 1, offset: 64 }, ShardId(2));
        let (term, index, kind) = (Term(1), LogIndex(1), EntryKind::Commands);
        let state = LogHardState { vote: Some(NodeId(1)), log_generation: 1, ..Default::default() };
        let records = [
            LogRecord::Entry { shard, entry: Entry { term, index, kind, payload: "put".into() } },
            LogRecord::HardState { shard, state },
            LogRecord::ShardRemoved { shard },
        ];
        let samples = records.map(|record| {
            let mut bytes = Vec::new();
            encode(&record, Origin::New, place, 0, 0, &mut bytes);
            bytes
        });
        atoll_fuzz::check_from(samples, |bytes| {
            let _ = (intact_header(&bytes, place), valid_header(&bytes, place));
            let header = unchecked_header(&bytes, place)?;
            decode(&header, bytes.slice(HEADER_BYTES..header.len as usize))
        });
    }
}
