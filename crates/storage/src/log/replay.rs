//! Rebuilds each shard's log from the records, and detects possible losses.

use std::collections::BTreeMap;

use atoll_base::{EntryKind, LogIndex, ShardId, Term};

use super::record::{
    self, HEADER_BYTES, Kind, LogHardState, LogRecord, RecordHeader, StartReason, StoredLogLoss,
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
}

impl ShardState {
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
    /// The highest index of each shard in each segment, sound or not.
    pub(crate) highest: BTreeMap<u64, BTreeMap<ShardId, LogIndex>>,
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
                let highest = self.highest.entry(segment).or_default().entry(shard).or_default();
                *highest = (*highest).max(entry.index);
            }
            LogRecord::ShardRemoved { .. }
            | LogRecord::LogStart { reason: StartReason::Snapshot, .. } => {
                for highest in self.highest.values_mut() {
                    highest.remove(&shard);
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
                let state = self.shards.entry(claim.shard).or_default();
                state.on_corrupt_record(claim, &text);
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
                self.set_entry(entry.index, ReplayedEntry::Intact { term, kind, location });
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
            Kind::Entry => self.set_entry(claim.index, ReplayedEntry::Damaged),
            Kind::HardState => self.hard_state_damage = Some(text.to_owned()),
            Kind::LogStart | Kind::ShardRemoved => self.damage = Some(text.to_owned()),
        }
    }

    fn set_entry(&mut self, index: LogIndex, entry: ReplayedEntry) {
        self.entries.split_off(&index);
        self.entries.insert(index, entry);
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
