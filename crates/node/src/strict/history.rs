//! Holds that protect history from compaction while snapshot readers need it.
//!
//! Holds are local to a leader's term. A new leader learns of them only when they are renewed, so
//! it trims no history for the duration of one hold, unless the log says that there are none
//! (`retention`).

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use atoll_base::{Code, Failure, Retry, Revision, ShardId, Time};

/// How long the revision of a barrier is kept. A scan that takes longer asks for a hold.
const BRIEF_HOLD: Duration = Duration::from_secs(2);

/// A leader's active holds.
#[derive(Default)]
pub(crate) struct HistoryHolds {
    /// The expiry of each hold, by its oldest revision.
    until: BTreeMap<Revision, Time>,
    /// The holds that barriers have left, in the order of their revisions and their ends. Later
    /// leaders are not told of them, which would cost each scan a log entry.
    brief: VecDeque<(Revision, Time)>,
    /// Holds of the previous leader may last until this time.
    unknown_until: Option<Time>,
}

impl HistoryHolds {
    /// Starts a term. Holds of the previous term expire within `time`.
    pub(crate) fn begin(&mut self, now: Time, time: Duration) {
        self.until.clear();
        self.brief.clear();
        self.unknown_until = Some(now.after(time));
    }

    /// The shard took over keys whose holds are unknown, and last for `time` at most.
    pub(crate) fn widen(&mut self, now: Time, time: Duration) {
        self.unknown_until = Some(now.after(time));
    }

    /// Keeps history from `from` on for another `time`.
    pub(crate) fn keep(&mut self, from: Revision, now: Time, time: Duration) {
        self.forget_old(now);
        self.until.insert(from, now.after(time));
    }

    /// Keeps the shard's current revision for the scan of a barrier.
    pub(crate) fn keep_briefly(&mut self, revision: Revision, now: Time) {
        self.forget_old(now);
        self.brief.pop_back_if(|(last, _)| *last == revision);
        self.brief.push_back((revision, now.after(BRIEF_HOLD)));
    }

    /// When the first brief hold ends.
    pub(crate) fn next_brief_end(&self, now: Time) -> Option<Time> {
        self.brief.iter().map(|(_, until)| *until).find(|until| *until > now)
    }

    /// The log has shown that previous leaders have left no holds.
    pub(crate) fn rule_out_unknown(&mut self) {
        self.unknown_until = None;
    }

    /// When the first hold ends; `None` if there is none, known or unknown.
    pub(crate) fn next_end(&mut self, now: Time) -> Option<Time> {
        self.forget_old(now);
        self.until.values().copied().chain(self.unknown_until).min()
    }

    /// Whether this leader has granted a hold that is still active.
    pub(crate) fn has_known(&self, now: Time) -> bool {
        self.until.values().any(|until| *until > now)
    }

    fn forget_old(&mut self, now: Time) {
        self.until.retain(|_, until| *until > now);
        while self.brief.pop_front_if(|(_, until)| *until <= now).is_some() {}
        self.unknown_until.take_if(|until| *until <= now);
    }

    /// The oldest revision that is held, and the end of that hold.
    fn oldest(&self, now: Time) -> Option<(Revision, Time)> {
        let is_active = |(_, until): &(Revision, Time)| *until > now;
        let held = self.until.iter().map(|(from, until)| (*from, *until)).find(is_active);
        held.into_iter().chain(self.brief.iter().copied().find(is_active)).min()
    }

    /// Caps the compaction revision `wanted` at the oldest hold.
    pub(crate) fn limit(&mut self, wanted: Revision, now: Time) -> Revision {
        self.forget_old(now);
        match (self.unknown_until, self.oldest(now)) {
            (Some(_), _) => Revision::ZERO,
            (None, Some((held, _))) => wanted.min(held),
            (None, None) => wanted,
        }
    }

    /// Rejects a manual compaction beyond the oldest hold.
    pub(crate) fn check(&self, shard: ShardId, to: Revision, now: Time) -> Result<(), Failure> {
        match self.oldest(now) {
            Some((held, until)) if to > held => {
                let seconds = until.since(now).as_secs() + 1;
                let text = format!(
                    "compaction of shard {shard} to revision {to} refused: a snapshot reads \
                     revision {held}, for {seconds} s at least"
                );
                let retry = Retry::After(Duration::from_secs(1));
                Err(Failure::new(Code::Overloaded, text).with_retry(retry))
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_history_is_kept_until_expiry() {
        let (at, time) = (Time::from_millis, Duration::from_millis(100));
        let mut holds = HistoryHolds::default();
        holds.begin(at(0), time);
        assert_eq!(holds.limit(Revision(9), at(50)), Revision::ZERO);
        assert_eq!(holds.limit(Revision(9), at(100)), Revision(9));
        holds.keep(Revision(5), at(100), time);
        holds.keep(Revision(7), at(150), time);
        assert_eq!(holds.limit(Revision(9), at(199)), Revision(5));
        assert!(holds.check(ShardId(2), Revision(6), at(199)).is_err());
        assert!(holds.check(ShardId(2), Revision(5), at(199)).is_ok());
        assert_eq!(holds.limit(Revision(9), at(200)), Revision(7));
        assert_eq!(holds.limit(Revision(9), at(250)), Revision(9));
    }

    #[test]
    fn brief_hold_stops_compactions_and_is_not_announced() {
        let (at, mut holds) = (Time::from_millis, HistoryHolds::default());
        holds.keep_briefly(Revision(5), at(0));
        holds.keep_briefly(Revision(7), at(100));
        assert!(!holds.has_known(at(100)) && holds.next_end(at(100)).is_none());
        assert!(holds.check(ShardId(2), Revision(6), at(1999)).is_err());
        assert_eq!(holds.limit(Revision(9), at(2000)), Revision(7));
        assert_eq!(holds.limit(Revision(9), at(2100)), Revision(9));
    }
}
