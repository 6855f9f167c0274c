//! The positions of a stream and its consumers.

use crate::pull::{Acks, Described, Extras, Keep, PullInfo};
use crate::{Retention, StreamInfo};

/// A stream without its messages.
#[derive(Clone)]
pub struct SavedStream {
    pub(super) info: StreamInfo,
    pub(super) extras: Option<Extras>,
    pub(super) edits: u64,
    /// Whether messages were removed after the first one that is kept.
    pub(super) has_gaps: bool,
    /// By name.
    pub(super) pull: Vec<PullInfo>,
    /// How many pull consumers it has, with those that are left out.
    pub(super) consumer_count: u64,
}

impl SavedStream {
    /// Leaves out the consumers that only serve one reader: they expire and take no acks.
    #[must_use]
    pub fn new(mut info: StreamInfo, described: Described, mut pull: Vec<PullInfo>) -> Self {
        let is_reader = |it: &mut PullInfo| it.options.idle_ms > 0 && it.options.acks == Acks::None;
        for reader in pull.extract_if(.., is_reader) {
            info.consumers.retain(|consumer| consumer.name != reader.name);
        }
        let has_gaps = described.next.saturating_sub(described.messages) > described.first;
        let Described { extras, edits, consumers: consumer_count, .. } = described;
        Self { info, extras, edits, has_gaps, pull, consumer_count }
    }

    /// Whether a copy that began after this many edits can be continued: a restore must leave out
    /// exactly those of its messages that were removed since.
    pub(super) fn fits_copy_after(&self, edits: u64) -> bool {
        !self.has_gaps || self.edits == edits && !self.removes_settled()
    }

    /// Whether an acknowledgement can remove a message.
    pub(super) fn removes_settled(&self) -> bool {
        self.info.options.retention == Retention::Work
            || self.extras.as_ref().is_some_and(|it| it.keep != Keep::Limits)
    }
}
