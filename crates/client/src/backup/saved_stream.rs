//! The positions of a stream and its consumers, and how two reads of them are compared.

use atoll_base::Feature;

use crate::pull::{Acks, Described, Extras, Keep, PullInfo, PullOptions};
use crate::{Bytes, ClusterFormat, ConsumerInfo, Failure, Retention, Stream, StreamInfo};

/// A stream without its messages.
#[derive(Clone)]
pub struct SavedStream {
    pub(super) info: StreamInfo,
    pub(super) extras: Option<Extras>,
    pub(super) edits: u64,
    /// Whether messages were removed after the first one that is kept.
    has_gaps: bool,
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

    /// Takes one round trip if the stream has the `expected` number of consumers.
    pub(super) async fn read(
        stream: &Stream,
        format: ClusterFormat,
        expected: u64,
    ) -> Result<Self, Failure> {
        if !format.has(Feature::JetStream) {
            let (info, pull) = (stream.own_status(false).await?.info, Vec::new());
            return Ok(Self {
                info,
                extras: None,
                edits: 0,
                has_gaps: false,
                pull,
                consumer_count: 0,
            });
        }
        let pull = stream.pull_consumers(Bytes::new(), expected);
        let (mut status, described, mut pull) =
            tokio::try_join!(stream.own_status(false), stream.describe(), pull)?;
        if described.consumers != expected || pull.len() as u64 != expected {
            // In this order, a consumer that expires meanwhile is not taken for one of workers.
            pull = stream.pull_consumers(Bytes::new(), u64::MAX).await?;
            status = stream.own_status(false).await?;
        }
        Ok(Self::new(status.info, described, pull))
    }

    /// Whether only time has changed the stream since an earlier read that had the same edits.
    ///
    /// While writes are delayed, messages still grow old or become due, and consumers expire. No
    /// write in the snapshot can follow from such a change, so the later read fits the snapshot too.
    pub(super) fn is_unchanged_since(&self, before: &Self) -> bool {
        let is_same = |now: &ConsumerInfo| {
            before.consumer(&now.name).is_some_and(|old| {
                (old.by_key, old.tries, old.hold_ms) == (now.by_key, now.tries, now.hold_ms)
                    && before.pull_options(&now.name) == self.pull_options(&now.name)
                    && has_same_work(old, now, self.info.first)
                    && (!self.removes_settled() || has_lost_all(old, now, self.info.first))
            })
        };
        let is_kept_or_expired = |old: &ConsumerInfo| {
            self.consumer(&old.name).is_some()
                || before.pull_options(&old.name).is_some_and(|it| it.idle_ms > 0)
        };
        (self.info.next, self.info.options) == (before.info.next, before.info.options)
            && self.extras == before.extras
            && self.info.consumers.iter().all(is_same)
            && before.info.consumers.iter().all(is_kept_or_expired)
    }

    /// Whether a copy that began after this many edits can be continued: a restore must leave out
    /// exactly those of its messages that were removed since.
    pub(super) fn fits_copy_after(&self, edits: u64) -> bool {
        !self.has_gaps || self.edits == edits && !self.removes_settled()
    }

    /// Whether an acknowledgement can remove a message.
    fn removes_settled(&self) -> bool {
        self.info.options.retention == Retention::Work
            || self.extras.as_ref().is_some_and(|it| it.keep != Keep::Limits)
    }

    fn consumer(&self, name: &Bytes) -> Option<&ConsumerInfo> {
        let all = &self.info.consumers;
        all.get(all.binary_search_by(|it| it.name.cmp(name)).ok()?)
    }

    fn pull_options(&self, name: &Bytes) -> Option<&PullOptions> {
        let at = self.pull.binary_search_by(|it| it.name.cmp(name)).ok()?;
        self.pull.get(at).map(|it| &it.options)
    }
}

/// Whether a consumer has yet to settle the same messages, of those from `first` on.
fn has_same_work(old: &ConsumerInfo, now: &ConsumerInfo, first: u64) -> bool {
    let is_kept = |offset: &u64| *offset >= first;
    let opened = old.cursor.max(first)..now.cursor;
    let expected = old.unacknowledged.iter().copied().filter(is_kept).chain(opened);
    old.cursor <= now.cursor && expected.eq(now.unacknowledged.iter().copied().filter(is_kept))
}

/// Whether limits, not acknowledgements, have removed all that a consumer had to settle before `first`.
fn has_lost_all(old: &ConsumerInfo, now: &ConsumerInfo, first: u64) -> bool {
    let open = old.unacknowledged.iter().filter(|offset| **offset < first).count() as u64;
    now.lost.checked_sub(old.lost) == Some(open + first.saturating_sub(old.cursor))
}
