//! A *view* holds the streams of a shard as they were at one moment, while a backup copies them.
//! Since format 4. The bytes are described in `docs/formats/backup.md`.
//!
//! The shard's leader opens a view. It then stays on that node, whatever happens to the shard.

use std::time::Duration;

use atoll_base::codec;
use atoll_base::{LogIndex, NodeId};
use bytes::Bytes;

use crate::control_op::{SavedControl, SavedSchedule};
use crate::pull_query::{Described, PullInfo};
use crate::query::KeyRange;
use crate::queue_op::{SavedError, SavedPostponement};
use crate::stream_op::{ConsumerInfo, Message};

/// How long a view stays open after its last use.
pub const VIEW_KEPT_FOR: Duration = Duration::from_secs(60);

/// Bytes that an offset counts against limits of responses.
pub const OFFSET_COST: u64 = 10;

/// A request about one view of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ViewRequest {
    /// A random number that the backup chooses.
    pub id: u64,
    /// What to do.
    pub op: ViewOp,
}

/// What to do with a view. All but `Open` go to the node that has it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ViewOp {
    /// Opens the view, or replaces it by a newer one. It has the streams whose names are in the
    /// range, with every transaction over several shards that was committed before. Refused with
    /// `StaleEpoch` when the shard does not hold all of the range.
    Open(KeyRange),
    /// Reads a page. Refused with `NotFound` unless the view is open at this
    /// [`OpenedView::applied`].
    Read(LogIndex, ViewQuery),
    /// Keeps the view open for another [`VIEW_KEPT_FOR`].
    Renew,
    /// Closes the view.
    Close,
}

/// A page of a view. An empty page is the last one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ViewQuery {
    /// Streams, each followed by its dead letters.
    Streams {
        /// The last name of the previous page; empty for the first one.
        after: Bytes,
    },
    /// The consumers of a stream, by name. They lack the offsets of deferred messages, which may be
    /// too many for one response.
    ConsumersWithoutDeferred {
        /// The stream.
        stream: Bytes,
        /// The last name of the previous page; empty for the first one.
        after: Bytes,
    },
    /// The offsets of a consumer's deferred messages.
    Deferred {
        /// The stream.
        stream: Bytes,
        /// The consumer.
        consumer: Bytes,
        /// The first offset.
        from: u64,
    },
    /// The last errors of a consumer's jobs. The response says whether more follow.
    Errors {
        /// The stream.
        stream: Bytes,
        /// The consumer.
        consumer: Bytes,
        /// The first offset.
        from: u64,
    },
    /// As `Errors`, for the times of postponed jobs.
    Postponed {
        /// The stream.
        stream: Bytes,
        /// The consumer.
        consumer: Bytes,
        /// The first offset.
        from: u64,
    },
    /// The controls of a stream in one page, without those that `Schedules` lists.
    ControlsInMemory {
        /// The stream.
        stream: Bytes,
    },
    /// The schedules of a stream that are in the engine only, by name.
    Schedules {
        /// The stream.
        stream: Bytes,
        /// The last name of the previous page; empty for the first one.
        after: Bytes,
    },
    /// The messages of a stream.
    Messages {
        /// The stream.
        stream: Bytes,
        /// The first offset.
        from: u64,
    },
}

/// The response to [`ViewOp::Open`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenedView {
    /// The node that has the view.
    pub node: NodeId,
    /// The last entry that it includes.
    pub applied: LogIndex,
    /// No command after this entry has changed a stream. So two views with the same value differ
    /// only in what time changes, such as messages that have grown old.
    pub changed_at: LogIndex,
    /// If the shard has no streams, the node keeps no view.
    pub has_streams: bool,
}

/// The response to a [`ViewRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ViewResponse {
    /// The view is open.
    Opened(OpenedView),
    /// Streams and their names. [`Described::oldest`] and [`Described::consumers`] are not set.
    Streams(Vec<(Bytes, Described)>),
    /// Consumers. Pull consumers have the second part.
    Consumers(Vec<(ConsumerInfo, Option<PullInfo>)>),
    /// Messages.
    Messages(Vec<Message>),
    /// Offsets, ascending.
    Offsets(Vec<u64>),
    /// Errors, and the offset at which the next page begins.
    Errors(Vec<SavedError>, Option<u64>),
    /// Postponed jobs, and the offset at which the next page begins.
    Postponed(Vec<SavedPostponement>, Option<u64>),
    /// Controls.
    Controls(Vec<SavedControl>),
    /// Schedules.
    Schedules(Vec<SavedSchedule>),
    /// The response to `Renew` and `Close`.
    Done,
}

/// Bytes that a stream counts against limits of responses.
#[must_use]
pub fn stream_cost((name, described): &(Bytes, Described)) -> u64 {
    (name.len() + described.extras.as_ref().map_or(0, |it| it.metadata.len()) + 256) as u64
}

/// Bytes that a consumer counts against limits of responses.
#[must_use]
pub fn consumer_cost((info, pull): &(ConsumerInfo, Option<PullInfo>)) -> u64 {
    let own = info.name.len() as u64 + OFFSET_COST * info.unacknowledged.len() as u64 + 128;
    own + pull.as_ref().map_or(0, PullInfo::cost)
}

impl ViewResponse {
    /// Bytes that it counts against limits of responses.
    #[must_use]
    pub fn cost(&self) -> u64 {
        match self {
            Self::Streams(all) => all.iter().map(stream_cost).sum(),
            Self::Consumers(all) => all.iter().map(consumer_cost).sum(),
            Self::Messages(all) => all.iter().map(Message::cost).sum(),
            Self::Offsets(all) => OFFSET_COST * all.len() as u64,
            Self::Controls(all) => {
                all.iter().map(|it| (it.name.len() + it.record.len()) as u64).sum()
            }
            Self::Errors(all, _) => all.iter().map(|it| OFFSET_COST + it.text.len() as u64).sum(),
            Self::Postponed(all, _) => 2 * OFFSET_COST * all.len() as u64,
            Self::Schedules(all) => all.iter().map(SavedSchedule::cost).sum(),
            Self::Opened(_) | Self::Done => 0,
        }
    }
}

codec! { struct ViewRequest { id, op } }
codec! { enum ViewOp { 1 => Open(range), 2 => Read(applied, query), 3 => Renew, 4 => Close } }
codec! { enum ViewQuery {
    1 => Streams { after },
    3 => Messages { stream, from },
    4 => ConsumersWithoutDeferred { stream, after },
    5 => Deferred { stream, consumer, from },
    7 => Errors { stream, consumer, from },
    15 => ControlsInMemory { stream },
    16 => Schedules { stream, after },
    17 => Postponed { stream, consumer, from },
} }
codec! { struct OpenedView { node, applied, changed_at, has_streams } }
codec! { struct ConsumerInfo {
    name, cursor, unacknowledged, waiting, held, paused, delayed, spent, lost, failures, workers,
    by_key, tries, hold_ms,
} }
codec! { enum ViewResponse {
    1 => Opened(view),
    2 => Streams(all),
    3 => Consumers(all),
    4 => Messages(all),
    5 => Done,
    6 => Offsets(all),
    7 => Controls(all),
    8 => Errors(all, next),
    16 => Schedules(all),
    17 => Postponed(all, next),
} }

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_views() {
        atoll_fuzz::check(|bytes| ViewRequest::decode(&mut atoll_base::codec::Reader::new(bytes)));
        atoll_fuzz::check(|bytes| ViewResponse::decode(&mut atoll_base::codec::Reader::new(bytes)));
    }
}
