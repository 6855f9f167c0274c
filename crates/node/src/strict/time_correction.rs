//! What a leader does about a time that is disputed: it lets writes wait, has its shard judge its
//! dates, and sets back a time that a wrong clock has moved into the future.

use std::time::Duration;

use atoll_api::{BatchWriter, HistoryOp, Op};
use atoll_base::{Failure, Time};
use atoll_state_machine::TIME_AHEAD_MAX_MS;

use super::replica::Replica;
use crate::health::TimeTrust;
use crate::turn::{BATCH_PAUSE, TurnContext, wake_after};

/// A node that was suspended takes a moment to find out that its own time is behind.
const CONFIRMED_WAIT: Duration = Duration::from_secs(3);
/// A single node that starts can't tell which of two times is wrong. It believes the earlier one
/// after this long.
const ONLY_CLOCK_WAIT: Duration = Duration::from_secs(60);
/// How often a leader looks whether a dispute has ended, while its shard has suspect dates.
const DISPUTE_POLL: Duration = Duration::from_secs(1);

impl Replica {
    /// Refuses a command, with the advice to retry, that a time which is behind would harm (HEALTH-4).
    pub(super) fn check_time(&self, op: &Op, turn: &TurnContext) -> Result<(), Failure> {
        let is_disputed = turn.may_be_behind();
        if !is_disputed && self.time_ahead_ms(turn).is_none() {
            return Ok(());
        }
        // If the node has just woken, any change would get a date from before its sleep.
        let must_wait = is_disputed && turn.clock.has_just_jumped
            || self.state_machine().is_some_and(|it| it.begins_duration(op));
        if must_wait { Err(turn.time_disputed()) } else { Ok(()) }
    }

    /// Proposes an empty entry if the shard needs one to judge its dates. Returns when to look again.
    pub(super) fn check_dates(&mut self, turn: &mut TurnContext) -> Option<Time> {
        let state_machine = self.state_machine().filter(|it| it.has_suspect_dates())?;
        let next = state_machine.next_date_check(turn.clock.dispute);
        if let Some(at) = next.filter(|at| *at > turn.wall) {
            return Some(wake_after(at.0 - turn.wall.0, turn));
        }
        if next.is_some() && !self.is_pending(self.retention.correction_proposed) {
            let empty = BatchWriter::new(turn.wall).finish();
            self.retention.correction_proposed = self.propose(vec![empty], turn).ok();
        }
        Some(turn.now.after(DISPUTE_POLL))
    }

    pub(super) fn is_date_check_due(&self, turn: &TurnContext) -> bool {
        let next = self.state_machine().and_then(|it| it.next_date_check(turn.clock.dispute));
        next.is_some_and(|at| at <= turn.wall)
    }

    /// Proposes the next step of a correction if one is due. Returns when to look again. Followers
    /// count the wait too, or frequent changes of the leader would postpone the correction for ever.
    pub(crate) fn correct_time(&mut self, turn: &mut TurnContext) -> Option<Time> {
        let ahead_since = self.retention.ahead_since.take();
        let ahead_ms = self.time_ahead_ms(turn)?;
        let wait = match turn.health.time {
            TimeTrust::Confirmed => CONFIRMED_WAIT,
            TimeTrust::OnlyClock if turn.clock.has_gone_back => CONFIRMED_WAIT,
            TimeTrust::OnlyClock => ONLY_CLOCK_WAIT,
            TimeTrust::Pending | TimeTrust::Unconfirmed | TimeTrust::InDoubt => return None,
        };
        if ahead_since.is_none() {
            tracing::warn!(shard = self.shard().0, ahead_ms, "the shard's time is in the future");
        }
        let due = self.retention.ahead_since.insert(ahead_since.unwrap_or(turn.now)).after(wait);
        if !self.leads() {
            return None;
        }
        if due <= turn.now && !self.is_pending(self.retention.correction_proposed) {
            atoll_base::cov_mark!("a leader corrected the time of its shard");
            let op = Op::History(HistoryOp::CorrectTime);
            self.retention.correction_proposed = self.propose_op(op, turn).ok();
        }
        Some(due.max(turn.now.after(BATCH_PAUSE)))
    }

    /// How far the shard's time is ahead of the node's, if that needs a correction.
    fn time_ahead_ms(&self, turn: &TurnContext) -> Option<u64> {
        let ahead_ms = self.state_machine()?.time().0.saturating_sub(turn.wall.0);
        (ahead_ms > TIME_AHEAD_MAX_MS).then_some(ahead_ms)
    }
}
