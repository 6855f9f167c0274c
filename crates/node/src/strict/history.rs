//! Holds that protect history from compaction while snapshot readers need it.
//!
//! Holds are local to a leader's term. A new leader learns of them only when they are renewed, so
//! it trims no history for the duration of one hold, unless the log says that there are none
//! (`retention`).

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{Code, Failure, Retry, Revision, ShardId, Time};

/// A leader's active holds.
#[derive(Default)]
pub(crate) struct HistoryHolds {
    /// The expiry of each hold, by its oldest revision.
    until: BTreeMap<Revision, Time>,
    /// Holds of the previous leader may last until this time.
    unknown_until: Option<Time>,
}

impl HistoryHolds {
    /// Starts a term. Holds of the previous term expire within `time`.
    pub(crate) fn begin(&mut self, now: Time, time: Duration) {
        self.until.clear();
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
        self.unknown_until.take_if(|until| *until <= now);
    }

    /// Caps the compaction revision `wanted` at the oldest hold.
    pub(crate) fn limit(&mut self, wanted: Revision, now: Time) -> Revision {
        self.forget_old(now);
        match (self.unknown_until, self.until.first_key_value()) {
            (Some(_), _) => Revision::ZERO,
            (None, Some((held, _))) => wanted.min(*held),
            (None, None) => wanted,
        }
    }

    /// Rejects a manual compaction beyond the oldest hold.
    pub(crate) fn check(&self, shard: ShardId, to: Revision, now: Time) -> Result<(), Failure> {
        let mut held = self.until.iter().filter(|(_, until)| **until > now);
        match held.next() {
            Some((held, until)) if to > *held => {
                let seconds = until.since(now).as_secs() + 1;
                let text = format!(
                    "compaction of shard {shard} to revision {to} refused: a snapshot reads \
                     revision {held}, for {seconds} s at least"
                );
                let retry = Retry::After(Duration::from_secs(1));
                Err(Failure { retry, ..Failure::new(Code::Overloaded, text) })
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
}
