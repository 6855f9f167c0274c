//! Lets a read that takes several pages survive a compaction.
//!
//! A replica remembers where it has cut a range short. When it applies a compaction beyond the
//! revision of such a read, it keeps a view of the engine from before, and serves the following
//! pages from that view. Any other read at the compacted revision is refused as usual.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use atoll_api::{Expiries, KeyEnd, RangePage, RangeQuery, UserHash};
use atoll_base::ordkey::{Direction, successor};
use atoll_base::{Failure, Revision, Time};
use atoll_cluster::CallerId;
use atoll_state_machine::StateMachine;
use atoll_storage::{Engine, ReadView};
use bytes::Bytes;

use crate::knobs;
use crate::pending_request::PendingRequest;
use crate::turn::TurnContext;

/// How long a reader may take to ask for the next page.
const NEXT_PAGE_WITHIN: Duration = Duration::from_secs(10);

struct PagedRead {
    origin: CallerId,
    user: Option<UserHash>,
    revision: Revision,
    direction: Direction,
    /// Where the next page begins or, in descending order, ends.
    next: Bytes,
    until: Time,
    view: Option<Box<dyn ReadView>>,
}

/// The reads whose next page a replica expects, oldest first.
#[derive(Default)]
pub(crate) struct PagedReads(VecDeque<PagedRead>);

impl PagedReads {
    /// Reads a page. Returns the visited bytes too.
    pub(crate) fn read(
        &mut self,
        PendingRequest { origin, user, .. }: PendingRequest,
        state_machine: &StateMachine,
        query: &RangeQuery,
        turn: &TurnContext,
    ) -> (Result<(RangePage, Expiries), Failure>, u64) {
        let continues = |it: &PagedRead| {
            (user, query.at, query.direction) == (it.user, Some(it.revision), it.direction)
                && match it.direction {
                    Direction::Forward => query.start == it.next,
                    Direction::Backward => query.end == KeyEnd::Until(successor(&it.next)),
                }
        };
        let before = self.0.iter().position(continues).and_then(|place| self.0.remove(place));
        let view = before.and_then(|it| it.view);
        let (found, visited) = match &view {
            Some(view) => state_machine.metered_range_before_compaction(view.as_ref(), query),
            None => state_machine.metered_range(turn.engine.view().as_ref(), query),
        };
        if let Ok((page, _)) = &found
            && let Some(next) = continuation(query, page)
        {
            if self.0.len() == knobs::paged_reads_max() {
                self.forget_one();
            }
            let (next, until) = (Bytes::copy_from_slice(next), turn.now.after(NEXT_PAGE_WITHIN));
            let (revision, direction) = (page.revision, query.direction);
            self.0.push_back(PagedRead { origin, user, revision, direction, next, until, view });
        }
        (found, visited)
    }

    /// Forgets the oldest read of the user that has the most, on that user's connection that has the
    /// most; if possible, one that needs no view. Callers without a share count as one user.
    fn forget_one(&mut self) {
        let mut of_user = BTreeMap::<_, usize>::new();
        let mut of_connection = BTreeMap::<_, usize>::new();
        for read in &self.0 {
            *of_user.entry(read.user).or_default() += 1;
            *of_connection.entry((read.user, read.origin)).or_default() += 1;
        }
        let rank = |read: &PagedRead| {
            let counts = (of_user[&read.user], of_connection[&(read.user, read.origin)]);
            (Reverse(counts), read.view.is_some())
        };
        if let Some(place) = (0..self.0.len()).min_by_key(|place| rank(&self.0[*place])) {
            self.0.remove(place);
        }
    }

    /// The `revisions` were compacted by entries whose writes are not yet in the engine.
    pub(crate) fn on_compacted(&mut self, revisions: &Range<Revision>, engine: &dyn Engine) {
        for read in self.0.iter_mut().filter(|it| revisions.contains(&it.revision)) {
            read.view = Some(engine.view());
        }
    }

    /// Forgets the reads that were abandoned.
    pub(crate) fn expire(&mut self, now: Time) {
        while self.0.pop_front_if(|it| it.until <= now).is_some() {}
    }

    /// Forgets all reads, because the shard has other keys or another state now.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// When the next view is released.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.0.iter().find(|it| it.view.is_some()).map(|it| it.until)
    }
}

/// The key at which the reader of `page` goes on.
fn continuation<'a>(query: &RangeQuery, page: &'a RangePage) -> Option<&'a Bytes> {
    // A scan sends the size of its pages as the limit. A range that is counted ends at its limit.
    let is_full = query.limit.is_some_and(|limit| page.kvs.len() as u64 >= limit);
    let only_counts = query.count_only || (query.count_total && is_full);
    if only_counts { page.uncounted.as_ref() } else { page.more.as_ref() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn caller_with_the_most_reads_loses_its_oldest() {
        let read = |(origin, revision)| PagedRead {
            origin: CallerId(origin),
            user: None,
            revision: Revision(revision),
            direction: Direction::Forward,
            next: Bytes::new(),
            until: Time::ZERO,
            view: None,
        };
        let mut reads = PagedReads([(1, 1), (2, 2), (2, 3)].map(read).into());
        reads.forget_one();
        assert_eq!(Vec::from_iter(reads.0.iter().map(|it| it.revision.0)), [1, 3]);
    }
}
