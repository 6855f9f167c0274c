//! Whoever reaches a majority is served within a stated time, also while a fault lasts.
//!
//! Source: WATCH-7. [`super::liveness`] looks only at a healed cluster, so it misses a client that
//! waits at a cut-off replica for as long as the fault lasts.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{Revision, Time};
use bytes::Bytes;

use super::{Violation, require};

/// A shard that is closed for a merge serves again after this time if a member is missing.
const MERGE_WAIT_MAX: Duration = Duration::from_secs(5);

/// What the clients wait for, by the key that each of them uses.
#[derive(Default, Debug)]
pub struct Progress {
    /// The open call, when it began, and how much longer than others it may take.
    calls: BTreeMap<Bytes, (String, Time, Duration)>,
    /// The acknowledged puts that the key's watch has not delivered, and when each was acknowledged.
    undelivered: BTreeMap<(Bytes, Revision), Time>,
    delivered: BTreeMap<Bytes, Revision>,
}

impl Progress {
    /// The client of `key` tries a call, for the first time or again.
    pub fn begin_call(&mut self, key: &Bytes, what: impl FnOnce() -> String, began: Time) {
        self.calls.entry(key.clone()).or_insert_with(|| (what(), began, Duration::ZERO));
    }

    /// The call's shard is being merged, which may make the call wait longer.
    pub fn meet_merge(&mut self, key: &Bytes) {
        // Allowed by docs/design/sharding.md: "If step 3 is not possible within 5 s, the merge is cancelled"
        atoll_base::cov_mark!("exempt: a call waits for a merge");
        self.calls.entry(key.clone()).and_modify(|call| call.2 = MERGE_WAIT_MAX);
    }

    /// The call has its result.
    pub fn end_call(&mut self, key: &Bytes) {
        self.calls.remove(key);
    }

    /// A put of `key` was acknowledged.
    pub fn put(&mut self, key: &Bytes, revision: Revision, now: Time) {
        if self.delivered.get(key).is_none_or(|through| *through < revision) {
            self.undelivered.insert((key.clone(), revision), now);
        }
    }

    /// The watch of `key` has delivered all changes up to `through`.
    pub fn delivered(&mut self, key: &Bytes, through: Revision) {
        self.undelivered.retain(|(of, revision), _| of != key || *revision > through);
        self.delivered.insert(key.clone(), through);
    }

    /// Checks that no client has waited for longer than `bound`.
    ///
    /// # Errors
    /// The first call or event that is overdue.
    pub fn check(&self, now: Time, bound: Duration) -> Result<(), Violation> {
        for (key, (call, began, more)) in &self.calls {
            require(now.since(*began) <= bound + *more, "progress", || {
                format!("{call} of key {key:?} has no result after {bound:?}")
            })?;
        }
        self.undelivered.iter().try_for_each(|((key, revision), acknowledged)| {
            require(now.since(*acknowledged) <= bound, "progress", || {
                format!("the watch of key {key:?} lacks revision {revision} after {bound:?}")
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overdue_calls_and_events_are_caught() {
        let (key, bound, at) = (Bytes::from("a"), Duration::from_secs(1), Time::from_millis);
        let mut progress = Progress::default();
        progress.begin_call(&key, || "Put".to_owned(), at(0));
        assert!(progress.check(at(1_000), bound).is_ok());
        assert!(progress.check(at(1_001), bound).is_err());
        progress.end_call(&key);
        progress.put(&key, Revision(5), at(1_000));
        progress.delivered(&key, Revision(4));
        assert!(progress.check(at(2_001), bound).is_err());
        progress.delivered(&key, Revision(6));
        // An event may arrive before the response to its put.
        progress.put(&key, Revision(6), at(1_000));
        assert!(progress.check(at(9_000), bound).is_ok());
    }
}
