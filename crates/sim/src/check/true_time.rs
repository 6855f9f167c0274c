//! By the true time, no TTL or delay ends early, and a read of the past is right or refused.
//!
//! Source: HEALTH-4 and docs/design/clocks.md. Clients report what they find at once. The world judges
//! that at its next inspection, when it knows whether a node has had no way to know the time.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{Revision, Time, cov_mark};
use bytes::Bytes;

use super::Violation;
use crate::clock::NodeClock;

/// How far two simulated clocks without a fault differ.
const SKEW_MS: u64 = 1_500;
/// How far the times of two nodes can differ while both agree with the majority.
const TOLERATED_SKEW_MS: u64 = 4_000;
/// A refusal reaches its client within this time.
const RESPONSE_MAX: Duration = Duration::from_secs(2);

/// What has happened to the clocks of a run.
#[derive(Default, Debug)]
#[allow(clippy::struct_excessive_bools, reason = "they are independent facts")]
pub(crate) struct TrueTime {
    slept_ms: u64,
    /// The length of the last sleep, while a node runs that has no way to know of it.
    pub(crate) unheard_sleep_ms: u64,
    /// When a node has corrected its time forward by a small step, and by how much.
    pub(crate) corrections: Vec<(Time, Duration)>,
    /// The first and the last change of a clock.
    pub(crate) first_change: Option<Time>,
    pub(crate) changed_at: Time,
    /// The largest error of a clock that is too small to be told from skew.
    small_error_ms: u64,
    pub(crate) is_majority_wrong: bool,
    was_majority_wrong: bool,
    was_majority_ahead: bool,
    /// The earliest time to which most clocks have gone back.
    setback_to_ms: Option<u64>,
    /// Whether a node has taken a wrong time when it started.
    pub(crate) is_unknown: bool,
    /// Until this true time, such a node or one that believes it has used a wrong time.
    pub(crate) misled_until_ms: u64,
    /// Until this true time, wrong clocks have kept a node from learning of its sleep.
    pub(crate) woke_wrong_until_ms: u64,
    pub(crate) has_restarts: bool,
    /// When a node last found no majority of clocks.
    pub(crate) in_doubt_at: Option<Time>,
    /// Whether a client has waited for the nodes to accept a time, since the last inspection.
    pub(crate) is_awaited: bool,
    /// When the last write with a TTL was sent that has succeeded.
    pub(crate) ttl_written_at: Time,
    /// When each leaderless value with a TTL was sent, and that TTL.
    pub(crate) leaderless_ttls: BTreeMap<Bytes, (Moment, u64)>,
    findings: Vec<Finding>,
}

/// An acknowledged write, with true times in milliseconds since 1970.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DatedWrite {
    pub(crate) sent: Moment,
    pub(crate) acknowledged: Moment,
    pub(crate) revision: Revision,
}

/// A true time, and how far the time of a node may be from it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    ms: u64,
    skew_ms: u64,
    unheard_sleep_ms: u64,
    /// Whether no clock has been changed before.
    is_before_faults: bool,
}

#[derive(Debug)]
enum Finding {
    /// What was sent at this moment has ended early or got a wrong date.
    Mistimed(Moment, Violation),
    /// A read of the past was refused at this virtual time.
    Refused(Time, Asked, Violation),
}

/// The time that a read of the past has asked for.
#[derive(Clone, Copy, Debug)]
struct Asked {
    ms: u64,
    /// Whether it lies after the last write before the first change of a clock.
    is_touched: bool,
}

impl TrueTime {
    /// The true time in milliseconds since 1970.
    pub(crate) fn at(&self, now: Time) -> u64 {
        NodeClock::exact().true_time(now).0 + self.slept_ms
    }

    pub(crate) fn moment(&self, now: Time) -> Moment {
        let is_before_faults = self.first_change.is_none();
        let skew_ms = if is_before_faults { SKEW_MS } else { TOLERATED_SKEW_MS };
        Moment {
            ms: self.at(now),
            skew_ms: skew_ms + 2 * self.small_error_ms,
            unheard_sleep_ms: self.unheard_sleep_ms,
            is_before_faults,
        }
    }

    pub(crate) fn on_sleep(&mut self, now: Time, ms: u64) {
        self.note_change(now);
        self.slept_ms += ms;
        self.unheard_sleep_ms = ms;
    }

    /// `shared_error_ms` is an error that may have a majority among the clocks that a node hears.
    pub(crate) fn on_clocks_set(&mut self, now: Time, shared_error_ms: Option<i64>, small_ms: u64) {
        self.note_change(now);
        self.small_error_ms = self.small_error_ms.max(small_ms);
        self.is_majority_wrong = shared_error_ms.is_some();
        self.was_majority_wrong |= self.is_majority_wrong;
        self.was_majority_ahead |= shared_error_ms > Some(0);
        let behind_ms = shared_error_ms.filter(|it| *it < 0);
        let shown_ms = behind_ms.map(|it| self.at(now).saturating_add_signed(it));
        self.setback_to_ms = self.setback_to_ms.into_iter().chain(shown_ms).min();
    }

    fn note_change(&mut self, now: Time) {
        self.first_change.get_or_insert(now);
        self.changed_at = now;
    }

    /// Whether the time that nodes use may have jumped.
    pub(crate) fn has_jumped(&self) -> bool {
        self.was_majority_wrong || self.is_unknown || self.has_slept()
    }

    /// Whether the nodes have slept for this long, or one has started with a wrong time.
    pub(crate) fn may_have_skipped(&self, length: Duration) -> bool {
        self.is_unknown || Duration::from_millis(self.slept_ms) >= length
    }

    fn went_back_over(&self, time_ms: u64) -> bool {
        self.setback_to_ms.is_some_and(|it| it <= time_ms + TOLERATED_SKEW_MS)
    }

    pub(crate) fn has_slept(&self) -> bool {
        self.slept_ms > 0
    }

    /// Checks a duration that began after `sent`, and is over at the true time `end_ms`.
    pub(crate) fn check_end(&mut self, what: &str, sent: Moment, length_ms: u64, end_ms: u64) {
        let skew_ms = sent.skew_ms.max(self.moment(Time::ZERO).skew_ms);
        let early_ms = (sent.ms + length_ms).saturating_sub(end_ms);
        if early_ms > skew_ms && !sent.excuses(early_ms - skew_ms) {
            let text = format!("{what} of {length_ms} ms ends {early_ms} ms early (HEALTH-4)");
            self.findings.push(Finding::Mistimed(sent, Violation::new("true time", text)));
        }
    }

    /// Checks that the revision as of `time` has the writes before that time, and no later ones.
    pub(crate) fn check_past(
        &mut self,
        writes: &[DatedWrite],
        time: u64,
        revision: Revision,
    ) -> Result<(), Violation> {
        for write in writes {
            let DatedWrite { sent, acknowledged, .. } = write;
            let is_wrong = if write.revision <= revision {
                let early_ms = sent.ms.saturating_sub(time + acknowledged.skew_ms);
                early_ms > 0 && !sent.excuses(early_ms)
            } else {
                acknowledged.ms + acknowledged.skew_ms < time
            };
            if !is_wrong {
                continue;
            }
            let text = format!("revision {revision} as of {time} contradicts {write:?}");
            let violation = Violation::new("true time", text);
            // Nothing that happens to clocks later excuses a wrong date, once they are right again.
            if acknowledged.is_before_faults && !self.is_majority_wrong {
                return Err(violation);
            }
            self.findings.push(Finding::Mistimed(*sent, violation));
            break;
        }
        Ok(())
    }

    /// Notes that a read as of `time` was refused because of clocks.
    pub(crate) fn on_refused(&mut self, now: Time, writes: &[DatedWrite], time: u64, why: &str) {
        let last_good = writes.iter().rfind(|it| it.acknowledged.is_before_faults);
        let is_touched = last_good.is_none_or(|it| it.sent.ms < time + TOLERATED_SKEW_MS);
        let violation =
            Violation::new("true time", format!("a read as of {time} is refused: {why}"));
        self.findings.push(Finding::Refused(now, Asked { ms: time, is_touched }, violation));
        self.is_awaited = true;
    }

    /// Returns the first finding that the manual does not allow.
    pub(crate) fn judge(&mut self) -> Result<(), Violation> {
        for finding in std::mem::take(&mut self.findings) {
            match finding {
                // Allowed by docs/design/clocks.md: "A node that starts while its own clock or most clocks are wrong, and hears no node that knows better, believes them"
                Finding::Mistimed(sent, _) if sent.ms <= self.misled_until_ms => {
                    cov_mark!("exempt: a node that started with a wrong time mistimed something");
                }
                // Allowed by docs/design/clocks.md: "If its own clock or most clocks are first set to a wrong time, it can't know how long it has slept"
                Finding::Mistimed(sent, _) if sent.ms <= self.woke_wrong_until_ms => {
                    cov_mark!("exempt: a node woke with wrong clocks");
                }
                // Allowed by docs/undo.md: "The nodes' clocks differ by over 2 s."
                Finding::Refused(at, ..)
                    if self.in_doubt_at.is_some_and(|it| at <= it.after(RESPONSE_MAX)) =>
                {
                    cov_mark!("exempt: a node without a majority of clocks refused the past");
                }
                // Allowed by docs/design/clocks.md: "A period in doubt begins at the last change before the jump"
                Finding::Refused(_, Asked { is_touched: true, .. }, _) if self.has_jumped() => {
                    cov_mark!("exempt: a time after a jump of most clocks was refused");
                }
                // Allowed by docs/design/clocks.md: "Earlier times are refused too if the clocks went back over them, or if a node has started since"
                Finding::Refused(_, asked, _)
                    if self.went_back_over(asked.ms) || self.has_jumped() && self.has_restarts =>
                {
                    cov_mark!("exempt: a time before a jump of most clocks was refused");
                }
                Finding::Mistimed(_, violation) | Finding::Refused(.., violation) => {
                    return Err(violation);
                }
            }
        }
        Ok(())
    }
}

impl Moment {
    pub(crate) fn ms(self) -> u64 {
        self.ms
    }

    /// Whether a write that was sent at this moment may have got a time that is so much too early.
    fn excuses(self, early_ms: u64) -> bool {
        let is_excused = early_ms <= self.unheard_sleep_ms;
        if is_excused {
            // Allowed by docs/design/clocks.md: "Until its own clock or one that it hears has jumped, a node does not know that it has slept"
            cov_mark!("exempt: a node took a write before it could know of its sleep");
        }
        is_excused
    }
}
