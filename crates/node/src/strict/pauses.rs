//! The pauses that barriers have asked of a leader; see [`atoll_cluster::barrier`].

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::Time;
use atoll_cluster::pause::PAUSE_MAX;

/// How long after a pause has begun another one may still join it. Without this limit, barriers that
/// overlap could keep a write waiting for good.
const JOIN_WITHIN: Duration = Duration::from_millis(5);

/// While it has a pause, a leader proposes no writes.
#[derive(Default)]
pub(crate) struct Pauses {
    /// When each pause ends, unless it is ended earlier.
    ends: BTreeMap<u64, Time>,
    /// When the first of them began. It stays until the waiting writes have had their turn.
    began_at: Option<Time>,
}

impl Pauses {
    /// A pause that comes too late has no effect. Its barrier still succeeds if nothing is written.
    pub(crate) fn begin(&mut self, id: u64, time: Duration, now: Time) {
        if now.since(*self.began_at.get_or_insert(now)) <= JOIN_WITHIN {
            self.ends.insert(id, now.after(time.min(PAUSE_MAX)));
        }
    }

    pub(crate) fn end(&mut self, id: u64) {
        self.ends.remove(&id);
    }

    /// Ends the pauses whose time is over. Call it before the turn's proposals.
    pub(crate) fn end_old(&mut self, now: Time) {
        self.ends.retain(|_, end| *end > now);
        self.began_at.take_if(|_| self.ends.is_empty());
    }

    /// When the last pause ends; `None` without one.
    pub(crate) fn until(&self) -> Option<Time> {
        self.ends.values().copied().max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_get_a_turn_between_pauses_that_overlap() {
        let (at, ms) = (Time::from_millis, Duration::from_millis);
        let mut pauses = Pauses::default();
        pauses.begin(1, ms(20), at(0));
        pauses.begin(2, ms(20), at(5));
        pauses.begin(3, ms(20), at(6));
        pauses.end(1);
        assert_eq!(pauses.until(), Some(at(25)));
        pauses.end(2);
        pauses.begin(4, ms(20), at(7));
        assert_eq!(pauses.until(), None);
        pauses.end_old(at(7));
        pauses.begin(5, ms(5000), at(8));
        assert_eq!(pauses.until(), Some(at(1008)));
        pauses.end_old(at(1008));
        assert_eq!(pauses.until(), None);
    }
}
