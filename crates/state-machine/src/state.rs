//! The state machine's counters: one record, written in the same batch as the data (APPLY-6).

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{LogIndex, Revision, Term, Timestamp};
use bytes::Bytes;

use crate::size_change::SizeChange;

const VERSION: u8 = 1;
/// With the open span of history, by the rules of format 4.
const VERSION_WITH_SPAN: u8 = 2;
/// With the span's change of size, or after a correction of the shard's time. Since format 5.
const VERSION_WITH_SIZE_AND_DOUBT: u8 = 3;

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
    /// Nor can it be read as of a time between these two (`kv::time_correction`).
    pub(crate) doubt: Option<(Timestamp, Timestamp)>,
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
            doubt: None,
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

    /// Adds a period to the one whose state is unknown.
    pub(crate) fn add_doubt(&mut self, (from, until): (Timestamp, Timestamp)) {
        let earlier = self.doubt.filter(|(_, until)| *until > self.earliest);
        self.doubt = Some(earlier.map_or((from, until), |it| (it.0.min(from), it.1.max(until))));
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::with_capacity(32);
        let has_size_or_doubt = self.doubt.is_some() || self.open_size != SizeChange::default();
        let has_times = (self.commit_clock.0, self.earliest.0) != (0, 0) || has_size_or_doubt;
        let has_span = has_times || (self.open_bytes, self.changed_at.0) != (0, 0);
        let version = match has_span {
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
            w.optional(self.doubt, |w, (from, until)| w.varint(from.0).varint(until.0));
        }
        w.finish()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let version = r.u8("state version")?;
        let has_span = match version {
            VERSION => false,
            VERSION_WITH_SPAN | VERSION_WITH_SIZE_AND_DOUBT => true,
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
        if version == VERSION_WITH_SIZE_AND_DOUBT {
            state.open_size = SizeChange::decode(&mut r)?;
            let period =
                |r: &mut Reader, what| Ok((Timestamp(r.varint(what)?), Timestamp(r.varint(what)?)));
            state.doubt = r.optional("period in doubt", period)?;
        }
        r.finish("state")?;
        Ok(state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrected_state_has_golden_bytes() {
        let state = State { doubt: Some((Timestamp(5), Timestamp(6))), ..State::default() };
        assert_eq!(state.encode(), [3, 0, 0, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 5, 6]);
        assert_eq!(State::decode(state.encode().into()), Ok(state));
    }

    #[test]
    fn fuzz_state() {
        atoll_fuzz::check(State::decode);
    }
}
