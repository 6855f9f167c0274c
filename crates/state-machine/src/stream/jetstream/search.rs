//! Searches for the messages that filters match, with a bound on the work.

use std::ops::Range;

use atoll_api::pull_op::{FILTERS_MAX, SUBJECT_BYTES_MAX, matches};
use atoll_base::Code;
use atoll_storage::Direction;
use bytes::Bytes;

use super::subjects::{Found, is_literal, is_selected};
use crate::error::MachineError;
use crate::knobs;
use crate::stop::{Stop, refuse};
use crate::stream::records::lookup::Lookup;
use crate::stream::state::StreamState;
use crate::stream::table::text;

/// The limits of the search for a last message, unless a command makes many searches.
pub(crate) fn last_search() -> SearchLimits {
    SearchLimits { messages: knobs::searched_messages_max(), subjects: 100_000 }
}

/// What the search for a last message may read.
#[derive(Clone, Copy)]
pub(crate) struct SearchLimits {
    /// Messages before the stream's last one. After them, the search turns to the index.
    pub(crate) messages: usize,
    pub(crate) subjects: usize,
}

/// Counts the messages that a search reads.
pub(crate) struct Effort {
    messages_left: usize,
    bytes: usize,
}

impl Effort {
    pub(crate) fn new(messages_max: usize) -> Self {
        Self { messages_left: messages_max, bytes: 0 }
    }

    /// Counts a message. Returns false if the search has to stop before it.
    pub(crate) fn admits(&mut self, found: &Found) -> bool {
        let is_within = self.messages_left > 0 && self.bytes < knobs::searched_bytes_max();
        self.messages_left = self.messages_left.saturating_sub(1);
        self.bytes += found.stored.len();
        is_within
    }
}

pub(crate) fn check_filters(filters: &[Bytes]) -> Result<(), Stop> {
    if filters.len() > FILTERS_MAX {
        let text = format!("{} filters, limit is {FILTERS_MAX}", filters.len());
        return refuse(Code::InvalidArgument, text);
    }
    match filters.iter().map(Bytes::len).find(|bytes| !(1..=SUBJECT_BYTES_MAX).contains(bytes)) {
        Some(bytes) => {
            let text = format!("filter has {bytes} bytes, 1 to {SUBJECT_BYTES_MAX} are allowed");
            refuse(Code::InvalidArgument, text)
        }
        None => Ok(()),
    }
}

impl StreamState {
    /// A superset of the messages in a range that the filters match, ascending.
    pub(crate) fn candidates<'a>(
        &self,
        lookup: Lookup<'a>,
        filters: &[Bytes],
        range: Range<u64>,
    ) -> Box<dyn Iterator<Item = Result<Found, MachineError>> + 'a> {
        let range = range.start.max(self.first)..range.end.min(self.next);
        match filters {
            [subject] if self.extended.is_some() && is_literal(subject) => {
                lookup.messages_of(subject, range)
            }
            _ => lookup.messages(range, Direction::Forward),
        }
    }

    /// The offset of the last message that the filters match.
    pub(crate) fn last_match(
        &self,
        lookup: Lookup<'_>,
        filters: &[Bytes],
        limits: SearchLimits,
    ) -> Result<Option<u64>, Stop> {
        let too_far = |what: String| {
            let text = format!("last match in {} not found: {what}", text(lookup.name));
            refuse(Code::TooLarge, text)
        };
        let has_index = self.extended.is_some();
        if !has_index || filters.is_empty() || !filters.iter().all(|filter| is_literal(filter)) {
            let mut effort = Effort::new(limits.messages);
            let mut messages = lookup.messages(self.first..self.next, Direction::Backward);
            loop {
                let Some(found) = messages.next().transpose()? else { return Ok(None) };
                if is_selected(filters, &found.subject) {
                    return Ok(Some(found.offset));
                }
                match effort.admits(&found) {
                    true => {}
                    false if has_index => break,
                    false => return too_far(format!("none from offset {} on", found.offset)),
                }
            }
        }
        let (mut last, mut subjects) = (None, 0);
        for filter in filters {
            if is_literal(filter) {
                last = last.max(lookup.summary(filter)?.map(|summary| summary.last));
                continue;
            }
            for pair in lookup.summaries(filter, &[]) {
                let (subject, summary) = pair?;
                last = last.max(matches(filter, &subject).then_some(summary.last));
                subjects += 1;
                if subjects > limits.subjects {
                    return too_far(format!("the filters span over {} subjects", limits.subjects));
                }
            }
        }
        Ok(last)
    }
}
