//! The in-memory state of a stream.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use atoll_api::pull_op::{Extras, Keep, SUBJECT_BYTES_MAX};
use atoll_api::{NewMessage, Retention, StreamOptions};
use atoll_base::{Feature, Timestamp};
use bytes::Bytes;

use super::consumers::consumer::Consumer;
use super::controls::Controls;
use super::jetstream::filter_index::FilterIndex;
use super::messages::ids::MessageIds;
use super::schedules::skips::Skips;
use crate::counters::FormatRules;
use crate::shares::User;
use crate::step::Step;

/// A stream without its messages. Made by [`StreamState::new`]: the default has no valid offsets.
#[derive(Clone, Default, Debug)]
pub(crate) struct StreamState {
    pub(super) options: StreamOptions,
    /// Against whose share the stream counts.
    pub(super) owner: Option<User>,
    pub(super) birth: u64,
    pub(super) first: u64,
    pub(super) next: u64,
    /// Total encoded size of its messages.
    pub(super) bytes: u64,
    /// When the first message was appended.
    pub(super) oldest: Option<Timestamp>,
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
    /// When the last delayed message is due; 0 if there never was one.
    pub(super) delayed_until: Timestamp,
    /// Whether a consumer may have a due time without a delayed message. Not stored: it spares checks.
    pub(super) may_have_retries: bool,
    /// The stream is being deleted incrementally and accepts no commands.
    pub(super) is_deleted: bool,
    pub(super) consumers: BTreeMap<Bytes, Consumer>,
    /// Built when it is needed. It must be reset when a consumer comes, goes or gets other filters.
    pub(super) filters: OnceLock<FilterIndex>,
    pub(super) controls: Controls,
    /// Whether deleted consumers have left deferred messages in the engine.
    pub(super) has_dropped_backlogs: bool,
    /// How often a stored message has lost its delay, which outdates copies. Since format 6.
    pub(super) rewrites: u64,
    /// About the bytes of its index of names; 0 if it has no named job. Since format 7.
    pub(super) name_bytes: u64,
    /// Its limits may be others than those that it was created with. Since format 8.
    pub(super) has_changed_limits: bool,
    pub(super) ids: MessageIds,

    pub(super) extended: Option<Box<Extended>>,
    /// No pull consumer expires before this time. Not stored: it only triggers checks.
    pub(super) idle_check: Option<Timestamp>,
    /// The time for which the stream was last entered in the table's `ages`. Not stored.
    pub(super) age: Option<Timestamp>,
    /// No message may expire now: the stream would append a marker, and a prepared transaction has
    /// reserved its next offset. Not stored: it is set before each cleanup.
    pub(super) is_expiry_postponed: bool,
    /// Not stored: only metrics and health checks read it.
    pub(super) skips: Skips,
}

/// What a stream with extras has beyond other streams.
#[derive(Clone, Default, Debug)]
pub(super) struct Extended {
    pub(super) extras: Extras,
    /// As [`Extras::is_silent`], which searches the metadata. Not stored.
    pub(super) is_silent: bool,
    /// Subjects that have messages.
    pub(super) subjects: u64,
    /// Counts the edits, such as deletes and new options. After one, a backup must copy all
    /// messages again, because a restore of the earlier copy would not remove the same ones.
    pub(super) edits: u64,
    pub(super) restore: Restore,
    /// With `allows_ttl`: the messages below this offset have outlived the maximum age.
    pub(super) aged_until: u64,
    /// Lower bounds on the stamp and offset of the next message to reach the maximum age, and on
    /// the first entry of the index by expiry. `None` if there is none. They are not stored, and
    /// only spare scans.
    pub(super) next_to_age: Option<(Timestamp, u64)>,
    pub(super) next_to_expire: Option<(Timestamp, u64)>,
}

/// How far a restore is. Limits apply only when it is done, because a backup may hold messages
/// that were settled while it was written.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(super) enum Restore {
    #[default]
    Done,
    Loading,
    /// The settled messages are being removed.
    Sweeping,
}

impl StreamState {
    pub(super) fn new(options: StreamOptions, birth: u64) -> Self {
        Self { options, birth, first: 1, next: 1, sweep_from: Some(1), ..Self::default() }
    }

    /// Whether a create with these options may leave the stream as it is. Programs create their streams
    /// at each start, and that must not fail because an operator has raised a limit.
    pub(super) fn matches(&self, wanted: StreamOptions, rules: FormatRules) -> bool {
        let own = self.options;
        if !rules.has(Feature::CreateAfterUpdate) {
            return own == wanted;
        }
        let has_named_limits = [own.max_bytes, StreamOptions::default().max_bytes]
            .contains(&wanted.max_bytes)
            && wanted.max_age_ms.is_none_or(|it| Some(it) == own.max_age_ms)
            && wanted.max_messages.is_none_or(|it| Some(it) == own.max_messages);
        own.retention == wanted.retention && (has_named_limits || self.has_changed_limits)
    }

    pub(super) fn extras(&self) -> Option<&Extras> {
        self.extended.as_ref().map(|extended| &extended.extras)
    }

    pub(super) fn set_extras(&mut self, extras: Extras) {
        self.ids.window_ms = (extras.dedup_ms > 0).then_some(extras.dedup_ms);
        let extended = self.extended.get_or_insert_default();
        extended.is_silent = extras.is_silent();
        extended.extras = extras;
        extended.next_to_age = Some((Timestamp(0), 0));
        extended.next_to_expire = Some((Timestamp(0), 0));
    }

    pub(super) fn allows_ttl(&self) -> bool {
        self.extras().is_some_and(|extras| extras.allows_ttl)
    }

    pub(super) fn is_silent(&self) -> bool {
        self.extended.as_ref().is_some_and(|it| it.is_silent)
    }

    /// The maximum age, unless `jetstream/expire.rs` applies it.
    pub(super) fn max_age_at_head_ms(&self) -> Option<u64> {
        self.options.max_age_ms.filter(|_| !self.allows_ttl())
    }

    pub(super) fn keep(&self) -> Keep {
        self.extras().map_or(Keep::Limits, |extras| extras.keep)
    }

    /// Whether a message stays in the stream as long as it is open.
    pub(super) fn follows_consumers(&self) -> bool {
        self.options.retention == Retention::Work || self.keep() != Keep::Limits
    }

    pub(super) fn restore(&self) -> Restore {
        self.extended.as_ref().map_or(Restore::Done, |extended| extended.restore)
    }

    /// Has the sweep begin or continue at `offset` at the latest.
    pub(super) fn sweep_again_from(&mut self, offset: u64) {
        self.sweep_from = Some(self.sweep_from.map_or(offset, |from| from.min(offset)));
    }

    pub(super) fn count_edit(&mut self) {
        if let Some(extended) = &mut self.extended {
            extended.edits += 1;
        }
    }

    pub(super) fn pull_consumers(&self) -> usize {
        self.consumers.values().filter(|consumer| consumer.pull.is_some()).count()
    }

    /// Whether its limits refuse new messages instead of removing old ones.
    pub(super) fn refuses_when_full(&self) -> bool {
        self.options.retention == Retention::Work || self.extras().is_some_and(|it| it.discard_new)
    }

    /// Whether it refuses new messages rather than remove, for its bytes, one that a consumer lacks.
    /// Nobody has chosen the default limit, so nobody has accepted that loss.
    pub(super) fn keeps_unread(&self, rules: FormatRules) -> bool {
        rules.has(Feature::UnreadMessagesKept)
            && self.options.max_bytes == crate::knobs::default_stream_bytes()
            && self.extended.is_none()
            && !self.consumers.is_empty()
    }

    /// Whether a subject is too long for the stream's index. It must not become part of a key.
    pub(super) fn is_too_long(&self, subject: &[u8]) -> bool {
        self.extended.is_some() && subject.len() > SUBJECT_BYTES_MAX
    }

    /// Whether a message exceeds the limits that extras add.
    pub(super) fn is_too_large(
        &self,
        NewMessage { subject, headers, body, .. }: &NewMessage,
    ) -> bool {
        self.extras().is_some_and(|extras| {
            // NATS counts `name: value` and a line break each, a first line and an empty one.
            let lines = headers.iter().map(|(name, value)| name.len() + value.len() + 4);
            let bytes = body.len() + lines.sum::<usize>() + if headers.is_empty() { 0 } else { 12 };
            self.is_too_long(subject) || (1..bytes as u64).contains(&extras.message_bytes_max)
        })
    }

    /// The number of messages that are kept.
    pub(super) fn count(&self) -> u64 {
        self.next - self.first - self.gaps
    }

    /// From this offset on, each offset has a message, and that message is for all consumers.
    pub(super) fn skips_end(&self) -> u64 {
        self.gaps_end.max(self.redriven_end)
    }

    /// The smallest offset that is not settled by all consumers; `None` without a consumer.
    pub(super) fn floor(&self) -> Option<u64> {
        self.consumers.values().map(Consumer::floor).min()
    }

    /// The stamp for a message of this entry. Stamps never decrease within a stream, with one
    /// exception: after a message of format 2, only the log's clock bounds the last stamp, and a
    /// correction of the time may have set that clock back. Released formats apply entries so.
    pub(super) fn next_stamp(&self, step: &Step<'_, '_>) -> Timestamp {
        let unknown = if self.first == self.next { step.clock } else { step.log_clock };
        step.clock.max(self.newest.unwrap_or(unknown))
    }
}
