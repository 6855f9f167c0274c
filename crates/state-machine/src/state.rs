//! The state machine's counters: one record, written in the same batch as the data (APPLY-6).

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{LogIndex, Revision, Term, Timestamp};
use bytes::Bytes;

use crate::doubts::Doubts;
use crate::size_change::SizeChange;

const VERSION: u8 = 1;
/// With the open span of history, by the rules of format 4.
const VERSION_WITH_SPAN: u8 = 2;
/// With the span's change of size, or after a correction of the shard's time. Since format 5.
const VERSION_WITH_SIZE_AND_DOUBT: u8 = 3;
/// With several periods in doubt, or with dates that may prove unreliable. Since format 6.
const VERSION_WITH_ALL_DOUBTS: u8 = 4;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct State {
    /// The last entry applied, and its term.
    pub(crate) applied: LogIndex,
    pub(crate) term: Term,
    /// The current revision. An empty shard is at 1, so that 0 can mean "no such key" in compares.
    pub(crate) revision: Revision,
    /// The oldest revision that can be read.
    pub(crate) compacted: Revision,
    /// Changes before this `(revision, sub)` are garbage-collected.
    pub(crate) collected: (Revision, u32),
    /// The log's clock: the latest timestamp of any batch.
    pub(crate) clock: Timestamp,
    /// The number of the next client that is forgotten.
    pub(crate) forgotten_next: u64,
    /// The bytes of the newest span of history (`kv::retention`), and the stamp of its last change.
    pub(crate) open_bytes: u64,
    pub(crate) changed_at: Timestamp,
    pub(crate) open_size: SizeChange,
    /// The latest commit time that was ahead of `clock` (`kv::past`).
    pub(crate) commit_clock: Timestamp,
    /// The shard can't be read as of an earlier time.
    pub(crate) earliest: Timestamp,
    /// Nor can it be read as of a time that a wrong clock has dated.
    pub(crate) doubts: Doubts,
}

impl Default for State {
    fn default() -> Self {
        Self {
            applied: LogIndex::ZERO,
            term: Term::ZERO,
            revision: Revision(1),
            compacted: Revision(1),
            collected: (Revision(1), 0),
            clock: Timestamp(0),
            forgotten_next: 0,
            open_bytes: 0,
            changed_at: Timestamp(0),
            commit_clock: Timestamp(0),
            earliest: Timestamp(0),
            doubts: Doubts::default(),
            open_size: SizeChange::default(),
        }
    }
}

impl State {
    /// Whether changes below the compact revision await garbage collection.
    pub(crate) fn must_collect(&self) -> bool {
        self.collected.0 < self.compacted
    }

    /// The time that a change gets now. It never goes back.
    pub(crate) fn time(&self) -> Timestamp {
        self.clock.max(self.commit_clock)
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::with_capacity(32);
        let has_size_or_doubt =
            self.doubts != Doubts::default() || self.open_size != SizeChange::default();
        let has_times = (self.commit_clock.0, self.earliest.0) != (0, 0) || has_size_or_doubt;
        let has_span = has_times || (self.open_bytes, self.changed_at.0) != (0, 0);
        let version = match has_span {
            _ if !self.doubts.is_one_period_at_most() => VERSION_WITH_ALL_DOUBTS,
            _ if has_size_or_doubt => VERSION_WITH_SIZE_AND_DOUBT,
            true => VERSION_WITH_SPAN,
            false => VERSION,
        };
        w.u8(version).varint(self.applied.0).varint(self.term.0).varint(self.revision.0);
        w.varint(self.compacted.0).varint(self.collected.0.0);
        w.varint(u64::from(self.collected.1)).varint(self.clock.0).varint(self.forgotten_next);
        if has_span {
            w.varint(self.open_bytes).varint(self.changed_at.0);
        }
        if has_times {
            w.varint(self.commit_clock.0).varint(self.earliest.0);
        }
        if has_size_or_doubt {
            self.open_size.encode(&mut w);
            self.doubts.encode_periods(&mut w);
        }
        if version == VERSION_WITH_ALL_DOUBTS {
            self.doubts.encode_suspicions(&mut w);
        }
        w.finish()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let version = r.u8("state version")?;
        let has_span = match version {
            VERSION => false,
            VERSION_WITH_SPAN | VERSION_WITH_SIZE_AND_DOUBT | VERSION_WITH_ALL_DOUBTS => true,
            other => return Err(unknown("state version", other)),
        };
        let mut state = Self {
            applied: LogIndex(r.varint("applied index")?),
            term: Term(r.varint("applied term")?),
            revision: Revision(r.varint("revision")?),
            compacted: Revision(r.varint("compact revision")?),
            collected: (Revision(r.varint("collected revision")?), r.varint_u32("collected sub")?),
            clock: Timestamp(r.varint("clock")?),
            forgotten_next: r.varint("forgotten next")?,
            open_bytes: if has_span { r.varint("bytes of the span")? } else { 0 },
            changed_at: Timestamp(if has_span { r.varint("time of the span")? } else { 0 }),
            ..Self::default()
        };
        if has_span && r.remaining() > 0 {
            state.commit_clock = Timestamp(r.varint("commit clock")?);
            state.earliest = Timestamp(r.varint("earliest time")?);
        }
        if version >= VERSION_WITH_SIZE_AND_DOUBT {
            state.open_size = SizeChange::decode(&mut r)?;
            state.doubts = Doubts::decode_periods(&mut r)?;
        }
        if version == VERSION_WITH_ALL_DOUBTS {
            state.doubts.decode_suspicions(&mut r)?;
        }
        r.finish("state")?;
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doubts::Period;

    #[test]
    fn corrected_state_has_golden_bytes() {
        let mut state = State::default();
        state.doubts.add(Period { from: Timestamp(5), until: Timestamp(6) });
        assert_eq!(state.encode(), [3, 0, 0, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 5, 6]);
        assert_eq!(State::decode(state.encode().into()), Ok(state));
        state.doubts.add(Period { from: Timestamp(7), until: Timestamp(8) });
        let dispute = atoll_api::TimeDispute { earlier_ms: 2, later_ms: 9 };
        state.doubts.on_entry(Timestamp(20), dispute, Timestamp(10));
        let head = [4, 0, 0, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
        let doubts = [2, 5, 6, 7, 8, 1, 18, 1, 19, 20, 9, 9, 0, 0, 0];
        assert_eq!(state.encode(), [&head[..], &doubts].concat());
        assert_eq!(State::decode(state.encode().into()), Ok(state));
    }

    #[test]
    fn fuzz_state() {
        atoll_fuzz::check(State::decode);
    }
}
