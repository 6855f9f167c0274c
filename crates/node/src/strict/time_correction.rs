//! When a leader sets back the time of a shard that a wrong clock has moved into the future.

use std::time::Duration;

use atoll_base::{Feature, Time};
use atoll_state_machine::{HistoryOp, Op, TIME_AHEAD_MAX_MS};

use super::replica::Replica;
use crate::health::TimeTrust;
use crate::turn::{BATCH_PAUSE, TurnContext};

/// A node that was suspended takes a moment to find out that its own time is behind.
const CONFIRMED_WAIT: Duration = Duration::from_secs(3);
/// A single node can't tell which of two times is wrong. It believes the earlier one after this long.
const ONLY_CLOCK_WAIT: Duration = Duration::from_secs(60);

impl Replica {
    /// Proposes the next step of a correction if one is due. Returns when to look again.
    pub(crate) fn correct_time(&mut self, turn: &mut TurnContext) -> Option<Time> {
        let ahead_since = self.retention.ahead_since.take();
        let wait = match turn.health.time {
            _ if !turn.format.has(Feature::TimeCorrections) => return None,
            TimeTrust::Confirmed => CONFIRMED_WAIT,
            TimeTrust::OnlyClock => ONLY_CLOCK_WAIT,
            TimeTrust::Pending | TimeTrust::Unconfirmed | TimeTrust::InDoubt => return None,
        };
        let ahead_ms = self.state_machine()?.time().0.saturating_sub(turn.wall.0);
        if ahead_ms <= TIME_AHEAD_MAX_MS {
            return None;
        }
        if ahead_since.is_none() {
            tracing::warn!(shard = self.shard().0, ahead_ms, "the shard's time is in the future");
        }
        let due = self.retention.ahead_since.insert(ahead_since.unwrap_or(turn.now)).after(wait);
        if due <= turn.now && !self.is_pending(self.retention.correction_proposed) {
            atoll_base::cov_mark!("a leader corrected the time of its shard");
            let op = Op::History(HistoryOp::CorrectTime);
            self.retention.correction_proposed = self.propose_op(op, turn).ok();
        }
        Some(due.max(turn.now.after(BATCH_PAUSE)))
    }
}
