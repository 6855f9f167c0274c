//! Commands on the history of a shard, and its limits. Since format 4.

use std::time::Duration;

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Epoch, Revision};
use bytes::Bytes;

pub(crate) const LIMIT: u8 = 83;
const NOTE_HOLDS: u8 = 84;
pub(crate) const MOVE_CHANGES: u8 = 85;
pub(crate) const CORRECT_TIME: u8 = 89;
const USE_FORMAT_5_RULES: u8 = 90;
const SET_UNDO_WINDOW: u8 = 91;
const COMPACT_FOR_ETCD: u8 = 92;
const USE_FORMAT_6_RULES: u8 = 93;
const USE_FORMAT_7_RULES: u8 = 94;
pub(crate) const USE_FORMAT_8_RULES: u8 = 95;

/// How much history each shard of a keyspace keeps. The oldest history goes as soon as one of the
/// limits is exceeded. Without any limit, history stays until it is compacted.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct HistoryLimits {
    /// The number of revisions. A shard keeps up to a quarter more.
    pub revisions: Option<u64>,
    /// The bytes of old versions and of the records of changes.
    pub bytes: Option<u64>,
    /// How long the state of a moment stays readable.
    pub age: Option<Duration>,
}

impl HistoryLimits {
    /// Appends the limits' bytes.
    #[doc(hidden)]
    pub fn encode(self, w: &mut Writer) -> &mut Writer {
        [self.revisions, self.bytes, self.age.map(millis)]
            .into_iter()
            .fold(w, |w, it| w.optional(it, Writer::varint))
    }

    /// Decodes limits from `r`.
    ///
    /// # Errors
    /// If the encoding is malformed.
    #[doc(hidden)]
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            revisions: r.optional("limit of revisions", Reader::varint)?,
            bytes: r.optional("limit of bytes", Reader::varint)?,
            age: r.optional("limit of age", Reader::varint)?.map(Duration::from_millis),
        })
    }
}

/// The history that one shard has.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
#[non_exhaustive]
pub struct ShardHistory {
    /// The limits in force.
    pub limits: HistoryLimits,
    /// Whether they are the defaults of the keyspace and of the leader's node.
    pub is_default: bool,
    /// The oldest revision that can be read.
    pub oldest: Revision,
    /// The current revision.
    pub revision: Revision,
    /// The bytes that count against the limit. History from before cluster format 4 has none.
    pub bytes: u64,
    /// Whether versions below the oldest revision are yet to be deleted.
    pub is_collecting: bool,
    /// For how long the shard keeps history beyond the limits, so that a large mistake can be undone.
    pub undo_window: Duration,
    /// Whether no undo window was set for the shard.
    pub is_undo_window_default: bool,
    /// The earliest time that can be read or rewound to, in milliseconds since 1970; `None` if it is
    /// the shard's beginning.
    pub earliest_ms: Option<u64>,
    /// Whether writes have pushed out history within the undo window, or the age of the limits.
    pub is_shortened: bool,
    /// The oldest revision that etcd's clients can read; zero from a build before cluster format 6.
    pub oldest_for_etcd: Revision,
}

impl ShardHistory {
    /// The commands that give another shard the settings which an operator has set on this one.
    #[doc(hidden)]
    #[must_use]
    pub fn settings(&self) -> Vec<HistoryOp> {
        // Every field is named, so that a new setting does not compile until it is passed on.
        let Self {
            limits,
            is_default,
            undo_window,
            is_undo_window_default,
            oldest: _,
            revision: _,
            bytes: _,
            is_collecting: _,
            earliest_ms: _,
            is_shortened: _,
            oldest_for_etcd: _,
        } = *self;
        let limits = (!is_default).then_some(HistoryOp::Limit(Some(limits)));
        let window =
            (!is_undo_window_default).then_some(HistoryOp::SetUndoWindow(Some(undo_window)));
        limits.into_iter().chain(window).collect()
    }
}

/// A command on the history of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HistoryOp {
    /// Sets the limits; `None` returns to the defaults.
    Limit(Option<HistoryLimits>),
    /// Tells later leaders whether snapshots may hold history. Proposed by the leader.
    NoteHolds(bool),
    /// Prepares a split or merge: moves some more change records of the keys from `key` on to where
    /// they are stored by key. Proposed by the leader.
    MoveChanges {
        /// The first key that will change its shard.
        key: Bytes,
        /// The epoch that has ordered the split or merge.
        epoch: Epoch,
    },
    /// Dates some more of the changes that lie after the entry's stamp back to it, and with the last
    /// of them the shard's time. Proposed by the leader. Since format 5.
    CorrectTime,
    /// From here on, spans of history note how the shard's size changes. Proposed by the leader.
    /// Since format 5.
    UseFormat5Rules,
    /// Sets the undo window; `None` returns to the default. Since format 5.
    SetUndoWindow(Option<Duration>),
    /// Compacts as [`Op::Compact`](crate::Op::Compact) does. If an age or an undo window was set for
    /// the shard, it only hides that history from etcd's clients. Since format 5.
    CompactForEtcd(Revision),
    /// From here on, the shard notes which of its dates are unreliable. Proposed by the leader.
    /// Since format 6.
    UseFormat6Rules,
    /// From here on, delays may have 366 days, and the pauses of naks a century. Proposed by the
    /// leader. Since format 7.
    UseFormat7Rules,
    /// From here on, the shard refuses the guards of locks in other shards. Proposed by the leader.
    /// Since format 8.
    UseFormat8Rules,
}

impl HistoryOp {
    pub(crate) fn number(&self) -> u8 {
        match self {
            Self::Limit(_) => LIMIT,
            Self::NoteHolds(_) => NOTE_HOLDS,
            Self::MoveChanges { .. } => MOVE_CHANGES,
            Self::CorrectTime => CORRECT_TIME,
            Self::UseFormat5Rules => USE_FORMAT_5_RULES,
            Self::SetUndoWindow(_) => SET_UNDO_WINDOW,
            Self::CompactForEtcd(_) => COMPACT_FOR_ETCD,
            Self::UseFormat6Rules => USE_FORMAT_6_RULES,
            Self::UseFormat7Rules => USE_FORMAT_7_RULES,
            Self::UseFormat8Rules => USE_FORMAT_8_RULES,
        }
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Limit(limits) => w.optional(*limits, |w, limits| limits.encode(w)),
            Self::NoteHolds(has_holds) => w.u8(u8::from(*has_holds)),
            Self::MoveChanges { key, epoch } => w.bytes(key).varint(epoch.0),
            Self::CorrectTime
            | Self::UseFormat5Rules
            | Self::UseFormat6Rules
            | Self::UseFormat7Rules
            | Self::UseFormat8Rules => w,
            Self::SetUndoWindow(window) => w.optional(window.map(millis), Writer::varint),
            Self::CompactForEtcd(revision) => w.varint(revision.0),
        };
    }

    pub(crate) fn decode(number: u8, r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match number {
            LIMIT => Self::Limit(r.optional("limits", |r, _| HistoryLimits::decode(r))?),
            NOTE_HOLDS => Self::NoteHolds(r.bool("holds")?),
            CORRECT_TIME => Self::CorrectTime,
            USE_FORMAT_5_RULES => Self::UseFormat5Rules,
            USE_FORMAT_6_RULES => Self::UseFormat6Rules,
            USE_FORMAT_7_RULES => Self::UseFormat7Rules,
            USE_FORMAT_8_RULES => Self::UseFormat8Rules,
            SET_UNDO_WINDOW => Self::SetUndoWindow(
                r.optional("window", Reader::varint)?.map(Duration::from_millis),
            ),
            COMPACT_FOR_ETCD => Self::CompactForEtcd(Revision(r.varint("compact revision")?)),
            _ => Self::MoveChanges { key: r.bytes("key")?, epoch: Epoch(r.varint("epoch")?) },
        })
    }
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
