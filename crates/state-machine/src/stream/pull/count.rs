//! Counts the messages that filters match from the index by subject, without reading them.
//!
//! The summary of a subject has its count. Entries are read only for a subject that has messages on
//! both sides of the first counted offset. A page ends after a number of rows, and names the place
//! at which the next one begins.

use std::ops::Range;

use atoll_api::pull_op::SUBJECT_BYTES_MAX;
use atoll_api::pull_query::{Counted, IndexPlace, Select};
use atoll_base::ordkey::successor;
use atoll_base::{Timestamp, injected_bug};
use atoll_storage::Direction;
use bytes::Bytes;

use super::commands::Names;
use super::read::Space;
use crate::error::MachineError;
use crate::knobs;
use crate::stop::{Stop, check_size};
use crate::stream::consumers::delay::Now;
use crate::stream::jetstream::search::Effort;
use crate::stream::jetstream::subjects::{Summary, is_selected, literal_prefix};
use crate::stream::records::lookup::Lookup;
use crate::stream::state::StreamState;

/// A row counts once more for each so many bytes of its subject.
const ROW_BYTES: usize = 128;
/// Counting a subject's messages before the first counted offset can't be divided into pages. So it
/// may read as many rows as this many pages.
const CONSUMED_PAGES_MAX: u64 = 10;

impl StreamState {
    /// Answers [`PullQuery::Count`](atoll_api::pull_query::PullQuery::Count).
    pub(super) fn count_page(
        &self,
        lookup: Lookup<'_>,
        select: &Select,
        from: u64,
        place: Option<&IndexPlace>,
        now: Now,
    ) -> Result<Option<Counted>, Stop> {
        let mut counted = Counted { count: 0, resume: None, next: self.next };
        let subject_bytes = place.map_or(0, |it| it.subject.len());
        check_size("subject", subject_bytes as u64, SUBJECT_BYTES_MAX as u64)?;
        let selection = self.selection(lookup.name, select)?;
        if let Select::Consumer(consumer) = select {
            let (found, _) = self.pull_consumer(Names { stream: lookup.name, consumer })?;
            if place.is_none() {
                let ready = found.backlog.ready_offsets(lookup);
                // A page without space only counts the expired messages before the first other one.
                let mut no_space = Space::new(0);
                let expired =
                    self.fill_page(lookup, ready, &mut no_space, &mut Vec::new(), now.earliest)?;
                counted.count = found.backlog.ready_count().saturating_sub(expired);
            }
        }
        let Some(from) = self.first_unexpired(lookup, from, now.earliest)? else { return Ok(None) };
        let offsets = self.next - from;
        if offsets == 0 || place.is_none() && self.selects_all_from(lookup, &selection, from)? {
            counted.count += offsets;
            return Ok(Some(counted));
        }
        if self.extended.is_none() || from < self.redriven_end.max(selection.last_until) {
            return Ok(None);
        }
        // With few messages among many subjects, a scan is cheaper than a whole page.
        let rows_max = offsets.min(knobs::subjects_per_page() as u64);
        let mut walk = Walk { lookup, from, rows_max, rows: 0, count: counted.count };
        counted.resume = walk.run(selection.filters, place.cloned().unwrap_or_default())?;
        Ok(Some(Counted { count: walk.count, ..counted }))
    }

    /// The first offset, at least `from`, from which on no message has expired; `None` if that is
    /// hard to find.
    fn first_unexpired(
        &self,
        lookup: Lookup<'_>,
        from: u64,
        now: Timestamp,
    ) -> Result<Option<u64>, MachineError> {
        if self.may_have_expired_out_of_order(now) {
            return Ok(None);
        }
        let mut effort = Effort::new(knobs::searched_messages_max());
        for found in self.candidates(lookup, &[], from..self.next) {
            let found = found?;
            if !effort.admits(&found) {
                return Ok(None);
            }
            if !self.has_expired(lookup, &found, now)? {
                return Ok(Some(found.offset));
            }
        }
        Ok(Some(self.next))
    }
}

/// One page of a walk through the index. It reads at most twelve times `rows_max`.
struct Walk<'a> {
    lookup: Lookup<'a>,
    /// The first offset that counts.
    from: u64,
    rows_max: u64,
    rows: u64,
    count: u64,
}

impl Walk<'_> {
    /// Counts from a place on. Returns the place of the next page.
    fn run(
        &mut self,
        filters: &[Bytes],
        place: IndexPlace,
    ) -> Result<Option<IndexPlace>, MachineError> {
        let mut sorted: Vec<&[u8]> = filters.iter().map(|it| &it[..]).collect();
        if sorted.is_empty() {
            sorted.push(b">");
        }
        // In this order the subjects ascend, so filters that overlap count none twice.
        sorted.sort_by_key(|filter| literal_prefix(filter));
        let mut last = None;
        for filter in sorted {
            let start = last.as_deref().map_or_else(|| place.subject.clone(), successor);
            for pair in self.lookup.summaries(filter, &start) {
                let (subject, summary) = pair?;
                if self.rows >= self.rows_max {
                    return Ok(Some(IndexPlace { subject, offset: 0 }));
                }
                self.rows += rows_of(&subject);
                let resumed_at = if subject == place.subject { place.offset } else { 0 };
                if is_selected(filters, &subject)
                    && let Some(offset) = self.count_subject(&subject, summary, resumed_at)?
                {
                    return Ok(Some(IndexPlace { subject, offset }));
                }
                last = Some(subject);
            }
        }
        Ok(None)
    }

    /// Counts the messages of one subject. Returns the offset at which the next page continues.
    fn count_subject(
        &mut self,
        subject: &[u8],
        summary: Summary,
        resumed_at: u64,
    ) -> Result<Option<u64>, MachineError> {
        let start = self.from.max(resumed_at);
        if summary.last < start {
            return Ok(None);
        }
        if summary.first >= start || injected_bug!(CountIgnoresCursor) {
            self.count += summary.count;
            return Ok(None);
        }
        let has_fewer_before = start - summary.first < summary.last - start;
        let consumed_max = CONSUMED_PAGES_MAX * self.rows_max;
        if resumed_at == 0
            && has_fewer_before
            && let (before, None) =
                self.count_entries(subject, summary.first..start, consumed_max)?
        {
            self.count += summary.count.saturating_sub(before);
            return Ok(None);
        }
        let (after, resume) =
            self.count_entries(subject, start..summary.last + 1, self.rows_max)?;
        self.count += after;
        Ok(resume)
    }

    /// Counts the entries of about `rows_max` rows. Returns their number, and the first offset that is left out.
    fn count_entries(
        &mut self,
        subject: &[u8],
        range: Range<u64>,
        rows_max: u64,
    ) -> Result<(u64, Option<u64>), MachineError> {
        let mut entries = 0;
        for offset in self.lookup.offsets(subject, range, Direction::Forward) {
            let offset = offset?;
            if entries * rows_of(subject) >= rows_max {
                return Ok((entries, Some(offset)));
            }
            entries += 1;
            self.rows += rows_of(subject);
        }
        Ok((entries, None))
    }
}

fn rows_of(subject: &[u8]) -> u64 {
    1 + (subject.len() / ROW_BYTES) as u64
}
