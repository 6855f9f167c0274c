//! Rebuilds each shard's log from the records, and detects possible losses.

use std::collections::BTreeMap;

use atoll_base::{EntryKind, LogIndex, ShardId, Term};

use super::contents::{self, Contents};
use super::record::{
    self, HEADER_BYTES, Kind, LogHardState, LogRecord, Origin, RecordHeader, StartReason,
    StoredLogLoss,
};
use super::scan::{Found, Hole};
use super::{Location, LogReaderHandle, ShardLog};

/// An entry that is intact or known to be corrupt.
#[derive(Clone, Copy, Debug)]
enum ReplayedEntry {
    Intact { term: Term, kind: EntryKind, location: Location },
    Damaged,
}

/// Per-shard state for sequence numbers and segment recycling.
#[derive(Clone, Copy, Default)]
pub(crate) struct ShardState {
    /// The number of its last record that was written, seen or is known to be missing.
    pub(crate) sequence: u32,
    /// Its newest hard state and the segment that holds it.
    pub(crate) hard_state: Option<(LogHardState, u64)>,
    /// The first index, the term before it, and the segment of that record.
    pub(crate) start: Option<(LogIndex, Term, u64)>,
    /// The segment with the shard's damage mark.
    pub(crate) marked: Option<u64>,
    /// No entry of its log is above this index.
    last: LogIndex,
}

impl ShardState {
    /// Returns whether the entry may replace others.
    pub(crate) fn on_entry(&mut self, index: LogIndex, origin: Origin) -> bool {
        let replaces = origin == Origin::New && index <= self.last;
        self.last = if replaces { index } else { self.last.max(index) };
        replaces
    }

    /// The first index and the term before it.
    pub(crate) fn beginning(&self) -> (LogIndex, Term) {
        self.start.map_or((LogIndex(1), Term::ZERO), |(first, prev_term, _)| (first, prev_term))
    }

    pub(crate) fn first_kept(&self) -> LogIndex {
        self.beginning().0
    }
}

/// The replay state of one shard.
#[derive(Default)]
pub(crate) struct ShardReplay {
    pub(crate) state: ShardState,
    pub(crate) is_removed: bool,
    /// A hard state follows the damage mark and records whether the vote was lost.
    has_state_after_mark: bool,
    /// Something was lost since the last hard state.
    votes_in_doubt: bool,
    entries: BTreeMap<LogIndex, ReplayedEntry>,
    /// An unreadable hard state; cleared by a later one.
    hard_state_damage: Option<String>,
    /// Any record may be missing; cleared only by a snapshot or removal.
    damage: Option<String>,
    /// A corrupt section that may have held a record of this shard; the next sequence number
    /// decides.
    possible_loss: Option<String>,
}

/// The replay state of all shards.
#[derive(Default)]
pub(crate) struct Replay {
    pub(crate) shards: BTreeMap<ShardId, ShardReplay>,
    /// A corrupt section of unknown shards, which may have held a shard's first records.
    pub(crate) unexplained: Option<String>,
    /// By the number of the segment.
    pub(crate) contents: BTreeMap<u64, Contents>,
}

impl Replay {
    /// Replays the next record.
    pub(crate) fn on_record(&mut self, segment: u64, found: &Found) {
        let RecordHeader { shard, sequence, .. } = found.header;
        let is_new = !self.shards.contains_key(&shard);
        let replay = self.shards.entry(shard).or_default();
        if is_new && sequence != 1 {
            replay.damage.clone_from(&self.unexplained);
            replay.votes_in_doubt = replay.damage.is_some();
            replay.state.sequence = sequence.wrapping_sub(1);
        }
        replay.on_sequence(sequence, segment, found.offset);
        let Some(decoded) = record::decode(&found.header, found.payload.clone()) else {
            replay.damage = Some(format!("unknown record at {segment:x}:{}", found.offset));
            return;
        };
        match &decoded {
            LogRecord::Entry { entry, .. } => {
                if replay.state.on_entry(entry.index, found.header.origin()) {
                    contents::truncate(self.contents.values_mut(), shard, entry.index);
                }
                let entries = self.contents.entry(segment).or_default().entry(shard).or_default();
                entries.add(entry.index, found.header.len, found.header.origin());
            }
            LogRecord::ShardRemoved { .. }
            | LogRecord::LogStart { reason: StartReason::Snapshot, .. } => {
                for contents in self.contents.values_mut() {
                    contents.remove(&shard);
                }
            }
            LogRecord::HardState { .. } | LogRecord::LogStart { .. } => {}
        }
        replay.on_record(segment, found, decoded);
    }

    /// Handles an unreadable section.
    pub(crate) fn on_hole(&mut self, segment: u64, hole: &Hole) {
        let text = format!("segment {segment:x} is damaged at {}..{}", hole.from, hole.to);
        if let Some(claims) = &hole.claims
            && self.explains(claims)
        {
            atoll_base::cov_mark!("damage in the log was laid to whose records it hit");
            for claim in claims {
                let replay = self.shards.entry(claim.shard).or_default();
                if claim.kind == Kind::Entry && replay.state.on_entry(claim.index, claim.origin()) {
                    contents::truncate(self.contents.values_mut(), claim.shard, claim.index);
                }
                replay.on_corrupt_record(claim, &text);
            }
            return;
        }
        atoll_base::cov_mark!("damage in the log could be anybody's");
        for state in self.shards.values_mut() {
            state.possible_loss.get_or_insert_with(|| text.clone());
        }
        self.unexplained.get_or_insert(text);
    }

    /// True when each damaged record has the next sequence number of its shard, where that is
    /// known.
    fn explains(&self, claims: &[RecordHeader]) -> bool {
        let mut next: BTreeMap<ShardId, u32> = BTreeMap::new();
        claims.iter().all(|claim| {
            let before = claim.sequence.wrapping_sub(1);
            let known = self.shards.get(&claim.shard).map_or(before, |s| s.state.sequence);
            let sequence = next.entry(claim.shard).or_insert(known);
            *sequence = sequence.wrapping_add(1);
            *sequence == claim.sequence
        })
    }
}

impl ShardReplay {
    fn on_sequence(&mut self, sequence: u32, segment: u64, offset: u32) {
        let possible_loss = self.possible_loss.take();
        if sequence != self.state.sequence.wrapping_add(1) {
            let text = possible_loss.unwrap_or_else(|| {
                let expected = self.state.sequence.wrapping_add(1);
                format!("record {sequence} at {segment:x}:{offset} follows a gap from {expected}")
            });
            self.damage.get_or_insert(text);
            self.votes_in_doubt = true;
        }
        self.state.sequence = sequence;
    }

    fn on_record(&mut self, segment: u64, found: &Found, decoded: LogRecord) {
        match decoded {
            LogRecord::Entry { entry, .. } => {
                let location = Location { segment, offset: found.offset, len: found.header.len };
                let (term, kind) = (entry.term, entry.kind);
                self.set_entry(&found.header, ReplayedEntry::Intact { term, kind, location });
            }
            LogRecord::HardState { state, .. } => {
                self.state.hard_state = Some((state, segment));
                self.hard_state_damage = None;
                self.has_state_after_mark = true;
                self.votes_in_doubt = false;
            }
            LogRecord::LogStart { first, prev_term, reason, .. } => {
                self.state.start = Some((first, prev_term, segment));
                self.entries = self.entries.split_off(&first);
                match reason {
                    StartReason::Cut => {}
                    StartReason::Snapshot => {
                        self.entries.clear();
                        // A snapshot restores entries only. A lost vote needs a later hard state.
                        let damage = self.damage.take();
                        if self.votes_in_doubt {
                            self.hard_state_damage = self.hard_state_damage.take().or(damage);
                        }
                        self.state.marked = None;
                        self.has_state_after_mark = false;
                    }
                    StartReason::Damaged => {
                        self.state.marked = Some(segment);
                        self.has_state_after_mark = false;
                    }
                }
            }
            LogRecord::ShardRemoved { .. } => {
                *self = Self { is_removed: true, ..Self::default() };
                return;
            }
        }
        self.is_removed = false;
    }

    fn on_corrupt_record(&mut self, claim: &RecordHeader, text: &str) {
        self.state.sequence = claim.sequence;
        self.is_removed = false;
        match claim.kind {
            Kind::Entry => self.set_entry(claim, ReplayedEntry::Damaged),
            Kind::HardState => self.hard_state_damage = Some(text.to_owned()),
            Kind::LogStart | Kind::ShardRemoved => self.damage = Some(text.to_owned()),
        }
    }

    fn set_entry(&mut self, header: &RecordHeader, entry: ReplayedEntry) {
        if header.origin() == Origin::New {
            self.entries.split_off(&header.index);
        }
        match entry {
            ReplayedEntry::Intact { .. } => _ = self.entries.insert(header.index, entry),
            // The original of a damaged copy may still be there.
            ReplayedEntry::Damaged => _ = self.entries.entry(header.index).or_insert(entry),
        }
    }

    pub(crate) fn intact_entries(&self) -> impl Iterator<Item = (LogIndex, Location)> {
        self.entries.iter().filter_map(|(index, entry)| match entry {
            ReplayedEntry::Intact { location, .. } => Some((*index, *location)),
            ReplayedEntry::Damaged => None,
        })
    }

    /// Returns the shard's log up to the first missing entry, and the extent and cause of any loss.
    pub(crate) fn finish(
        self,
        shard: ShardId,
        payload_bytes_max: usize,
        reader: LogReaderHandle,
    ) -> (ShardLog, Option<(StoredLogLoss, String)>) {
        let (first, prev_term) = self.state.beginning();
        let mut log = ShardLog::new(shard, payload_bytes_max, Some(reader));
        log.reset(first.prev(), prev_term);
        let mut missing = None;
        for (index, entry) in self.entries {
            match entry {
                ReplayedEntry::Intact { term, kind, location }
                    if index == log.last_index().next() =>
                {
                    let payload_len = location.len - HEADER_BYTES as u32;
                    log.push_located(term, kind, payload_len, location);
                }
                _ => {
                    missing = Some(format!("entry {} can't be read", log.last_index().next()));
                    break;
                }
            }
        }
        // The vote is intact only if all lost records are known to be entries. After a damage mark,
        // a later hard state records whether it is.
        let votes = self.damage.or(self.hard_state_damage).or(self.possible_loss);
        let votes = votes.map(|text| (StoredLogLoss::Votes, text));
        let marked =
            self.state.marked.map(|segment| format!("it was found damaged before {segment:x}"));
        let unconfirmed = marked.clone().filter(|_| !self.has_state_after_mark);
        let unconfirmed = unconfirmed.map(|text| (StoredLogLoss::Votes, text));
        let entries = missing.or(marked).map(|text| (StoredLogLoss::Entries, text));
        (log, votes.or(unconfirmed).or(entries))
    }
}
