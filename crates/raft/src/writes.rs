//! Tracks log writes in flight, and the durable index that follows from completed ones.
//!
//! An entry is durable when no pending write covers its index. This holds even if a suffix is
//! overwritten while its write is in flight (known failure R6), because a completion only removes
//! writes from the queue. Each write tracks the lowest index in it or any later write, so the
//! durable index takes constant time.

use std::collections::VecDeque;

use atoll_base::{LogIndex, Term};

/// The queue of pending writes.
#[derive(Default, Debug)]
pub(crate) struct Writes {
    last_id: u64,
    pending: VecDeque<Pending>,
}

#[derive(Debug)]
struct Pending {
    id: u64,
    /// The log's last entry after this write. The completion must match it.
    term: Term,
    index: LogIndex,
    /// The lowest index in this or any later write, if they have entries.
    floor: Option<LogIndex>,
}

impl Writes {
    /// Begins the next write.
    pub(crate) fn open(&mut self) -> u64 {
        self.last_id += 1;
        let id = self.last_id;
        self.pending.push_back(Pending {
            id,
            term: Term::ZERO,
            index: LogIndex::ZERO,
            floor: None,
        });
        id
    }

    /// Notes that the newest write has entries starting at `first`.
    pub(crate) fn hold(&mut self, first: LogIndex) {
        for write in self.pending.iter_mut().rev() {
            if write.floor.is_some_and(|f| f <= first) {
                return;
            }
            write.floor = Some(first);
        }
    }

    /// Records the log's last entry after the newest write.
    pub(crate) fn seal(&mut self, term: Term, index: LogIndex) {
        if let Some(write) = self.pending.back_mut() {
            (write.term, write.index) = (term, index);
        }
    }

    /// Completes write `id` and all earlier ones. Returns `false` if no pending write matches.
    pub(crate) fn complete(&mut self, id: u64, term: Term, index: LogIndex) -> bool {
        let Some(front) = self.pending.front().map(|w| w.id) else { return false };
        let Some(at) = id.checked_sub(front) else { return false };
        let Some(write) = self.pending.get(at as usize) else { return false };
        if (write.term, write.index) != (term, index) {
            atoll_base::cov_mark!("a write completed for another suffix");
            return false;
        }
        self.pending.drain(..=at as usize);
        true
    }

    /// Drops all pending writes after a snapshot replaced the log.
    pub(crate) fn forget(&mut self) {
        self.pending.clear();
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// The durable index of a log that ends at `last`.
    pub(crate) fn durable(&self, last: LogIndex) -> LogIndex {
        match self.pending.front().and_then(|w| w.floor) {
            Some(floor) => last.min(floor.prev()),
            None => last,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overwritten_suffix_is_durable_only_with_its_last_write() {
        let mut w = Writes::default();
        let a = w.open();
        w.hold(LogIndex(5));
        w.seal(Term(2), LogIndex(7));
        let b = w.open();
        w.hold(LogIndex(5));
        w.seal(Term(3), LogIndex(5));
        let c = w.open();
        w.hold(LogIndex(6));
        w.seal(Term(3), LogIndex(7));
        assert_eq!(w.durable(LogIndex(7)), LogIndex(4));
        assert!(w.complete(a, Term(2), LogIndex(7)));
        assert_eq!(w.durable(LogIndex(7)), LogIndex(4), "known failure R6");
        assert!(!w.complete(a, Term(2), LogIndex(7)), "reported twice");
        assert!(!w.complete(b, Term(2), LogIndex(5)), "a write from before a restart");
        assert!(w.complete(b, Term(3), LogIndex(5)));
        assert_eq!(w.durable(LogIndex(7)), LogIndex(5));
        assert!(w.complete(c, Term(3), LogIndex(7)));
        assert_eq!(w.durable(LogIndex(7)), LogIndex(7));
    }

    #[test]
    fn a_later_smaller_write_holds_the_earlier_ones_back() {
        let mut w = Writes::default();
        w.open();
        w.hold(LogIndex(8));
        w.seal(Term(1), LogIndex(9));
        w.open();
        w.hold(LogIndex(3));
        w.seal(Term(2), LogIndex(3));
        assert_eq!(w.durable(LogIndex(3)), LogIndex(2));
        assert!(w.complete(1, Term(1), LogIndex(9)));
        assert_eq!(w.durable(LogIndex(3)), LogIndex(2));
        assert!(w.complete(2, Term(2), LogIndex(3)));
        assert!(w.is_empty());
    }
}
