//! The query for the last message of each of many subjects.

use std::collections::BTreeMap;
use std::ops::Range;

use atoll_api::pull_op::matches;
use atoll_api::pull_query::{LAST_OF_EACH_MAX, Scanned, Seen};
use atoll_base::{Code, Timestamp, injected_bug};
use atoll_storage::Direction;
use bytes::Bytes;

use super::read::Space;
use crate::knobs;
use crate::stop::{Stop, check_count, refuse};
use crate::stream::jetstream::search::{Effort, check_filters, last_search};
use crate::stream::records::lookup::Lookup;
use crate::stream::state::StreamState;
use crate::stream::table::text;

impl StreamState {
    /// Answers [`PullQuery::LastOfEach`](atoll_api::pull_query::PullQuery::LastOfEach).
    pub(crate) fn last_of_each(
        &self,
        lookup: Lookup<'_>,
        filters: &[Bytes],
        range: Range<u64>,
        limit: u64,
        now: Timestamp,
    ) -> Result<Scanned, Stop> {
        let mut offsets = self.last_offsets(lookup, filters, range.end, now)?;
        offsets.retain(|offset| *offset >= range.start);
        offsets.sort_unstable();
        let mut fresh = Vec::new();
        let all = offsets.iter().copied().map(Ok);
        let passed = self.fill_page(lookup, all, &mut Space::new(limit), &mut fresh, now)? as usize;
        Ok(Scanned {
            seen: Seen { next: self.next, ..Seen::default() },
            now,
            due: Vec::new(),
            fresh,
            resume: offsets.get(passed).copied().unwrap_or(self.next),
            more: (offsets.len() - passed) as u64,
            counted_to: self.next,
        })
    }

    /// The last offset below `before` of each subject that a filter matches.
    fn last_offsets(
        &self,
        lookup: Lookup<'_>,
        filters: &[Bytes],
        before: u64,
        now: Timestamp,
    ) -> Result<Vec<u64>, Stop> {
        self.check_extended(lookup.name)?;
        check_count("filters", filters.len(), LAST_OF_EACH_MAX)?;
        filters.chunks(1).try_for_each(check_filters)?;
        let (mut all, mut read) = (BTreeMap::new(), 0);
        for filter in filters {
            for pair in lookup.summaries(filter, &[]) {
                let (subject, summary) = pair?;
                if summary.first < before && matches(filter, &subject) {
                    all.insert(subject, summary);
                }
                read += 1;
                if all.len() > LAST_OF_EACH_MAX || read > last_search().subjects {
                    let (name, read_max) = (text(lookup.name), last_search().subjects);
                    let text = format!(
                        "the filters match over {LAST_OF_EACH_MAX} subjects of {name}, or span over \
                         {read_max}"
                    );
                    return refuse(Code::TooLarge, text);
                }
            }
        }
        let (mut offsets, mut effort) =
            (Vec::with_capacity(all.len()), Effort::new(knobs::searched_messages_max()));
        let mut looks_back = self.may_have_expired_out_of_order(now);
        for (subject, summary) in all {
            let mut last = Some(summary.last);
            if summary.last >= before && !injected_bug!(LastOfEachIgnoresEnd) {
                let range = summary.first..before;
                last = lookup.offsets(&subject, range, Direction::Backward).next().transpose()?;
            }
            if let Some(offset) = last.filter(|it| looks_back && *it > summary.first) {
                looks_back = effort.admits(&lookup.message(offset)?);
                last = self.last_unexpired(lookup, &subject, last, now)?;
            }
            offsets.extend(last);
        }
        Ok(offsets)
    }
}
