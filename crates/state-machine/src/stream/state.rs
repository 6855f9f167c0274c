//! The in-memory state of a stream.

use std::collections::BTreeMap;

use atoll_api::StreamOptions;
use atoll_base::Timestamp;
use bytes::Bytes;

use super::consumer::Consumer;
use super::ids::MessageIds;
use crate::lock::Step;

/// A stream without its messages. Made by [`StreamState::new`]: the default has no valid offsets.
#[derive(Default, Debug)]
pub(crate) struct StreamState {
    pub(super) options: StreamOptions,
    pub(super) birth: u64,
    pub(super) first: u64,
    pub(super) next: u64,
    /// Total encoded size of its messages.
    pub(super) bytes: u64,
    /// When the first message was appended.
    pub(super) oldest: Option<Timestamp>,
    /// When the last delayed message is due; 0 if there never was one.
    pub(super) delayed_until: Timestamp,
    /// The stream is being deleted incrementally and accepts no commands.
    pub(super) is_deleted: bool,
    pub(super) consumers: BTreeMap<Bytes, Consumer>,
    pub(super) ids: MessageIds,
    pub(super) added: Format3Fields,
}

/// The fields that keep their defaults under the rules of format 2.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Format3Fields {
    /// The stamp of the last message; `None` if format 2 appended it.
    pub(super) newest: Option<Timestamp>,
    /// Offsets from `first` to `next` whose messages are removed. `first` is never one of them.
    pub(super) gaps: u64,
    /// No gap is at this offset or after it.
    pub(super) gaps_end: u64,
    /// From this offset on, settled messages may be left that no acknowledgement will remove.
    pub(super) sweep_from: Option<u64>,
    /// No redriven message is at this offset or after it.
    pub(super) redriven_end: u64,
}

impl Default for Format3Fields {
    fn default() -> Self {
        Self { newest: None, gaps: 0, gaps_end: 0, sweep_from: Some(1), redriven_end: 0 }
    }
}

impl StreamState {
    pub(super) fn new(options: StreamOptions, birth: u64) -> Self {
        Self { options, birth, first: 1, next: 1, ..Self::default() }
    }

    /// The number of messages that are kept.
    pub(super) fn count(&self) -> u64 {
        self.next - self.first - self.added.gaps
    }

    /// The smallest offset that is not settled by all consumers; `None` without a consumer.
    pub(super) fn floor(&self) -> Option<u64> {
        self.consumers.values().map(Consumer::floor).min()
    }

    /// The stamp for a message of this entry. Stamps never decrease within a stream.
    pub(super) fn next_stamp(&self, step: &Step<'_, '_>) -> Timestamp {
        let unknown = if self.first == self.next { step.clock } else { step.log_clock };
        step.clock.max(self.added.newest.unwrap_or(unknown))
    }
}
