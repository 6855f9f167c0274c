//! The leader's part in the controls of streams: it ends pauses, continues deliveries that a rate
//! has held back, and publishes the occurrences of schedules.

use std::time::Duration;

use atoll_api::control_op::{ControlId, ControlKind, ControlOp};
use atoll_api::{Op, StreamOp};
use atoll_base::{Time, Timestamp, injected_bug};
use atoll_state_machine::{OwnWork, StateMachine};

use super::replica::Replica;
use super::schedules::check_room;
use super::timers::{Due, RETRY_AFTER};
use crate::calendar::{Calendar, MISSED_MAX, Plan};
use crate::turn::{TurnContext, wake_after, wake_for};

/// The missed occurrences that one turn looks at, about.
const WORK_PER_TURN: usize = 2 * MISSED_MAX;
/// How often a schedule that can't publish is checked.
const BLOCKED_POLL: Duration = Duration::from_millis(500);
/// How often a schedule whose stream a transaction has locked is checked.
const LOCKED_POLL: Duration = Duration::from_millis(5);

/// What to do when the timer of a control fires.
enum Next {
    Propose(ControlOp),
    LookAgain(Time),
    /// The schedule has no room for its message.
    Blocked,
    Stop,
}

impl Replica {
    /// Takes the timers of controls out of `due`. Returns those that have a command now.
    pub(crate) fn control_commands(
        &mut self,
        due: &mut Vec<Due>,
        turn: &TurnContext,
    ) -> Vec<(Due, Op)> {
        let (mut commands, mut work, now) = (Vec::new(), 0, turn.now);
        let time = turn.stream_time();
        self.timers.waiting_schedules.locked.retain(|_, until| now < *until);
        for timer in due.extract_if(.., |it| matches!(it, Due::Control(_))) {
            let Due::Control(id) = &timer else { continue };
            self.timers.waiting_schedules.blocked.remove(id);
            let Some(state_machine) = self.state_machine() else { continue };
            let next = match id.kind {
                // A node that has heard no other clock may be wrong about the time.
                _ if !turn.has_compared_clocks() || state_machine.is_closed() => {
                    Next::LookAgain(now.after(RETRY_AFTER))
                }
                ControlKind::Consumer => match self.next_of_consumer(id, state_machine, turn) {
                    Some(at) if at <= time => Next::Propose(ControlOp::Wake),
                    Some(at) => Next::LookAgain(wake_after(at.0 - time.0, turn)),
                    None => Next::Stop,
                },
                ControlKind::Schedule if work > WORK_PER_TURN => {
                    Next::LookAgain(now.after(Duration::from_millis(1)))
                }
                ControlKind::Schedule => self.next_of_schedule(id, state_machine, turn, &mut work),
            };
            match next {
                Next::Propose(op) => {
                    let op = command(id, op);
                    if turn.may_be_behind() && state_machine.begins_duration(&op) {
                        self.timers.rearm(&timer, Some(now.after(RETRY_AFTER)), now);
                    } else if state_machine.is_locked_for(&op) {
                        let waiting = &mut self.timers.waiting_schedules.locked;
                        waiting.insert(id.stream.clone(), now.after(4 * LOCKED_POLL));
                        self.timers.rearm(&timer, Some(now.after(LOCKED_POLL)), now);
                    } else {
                        commands.push((timer, op));
                    }
                }
                Next::LookAgain(at) => self.timers.rearm(&timer, Some(at), now),
                Next::Blocked => {
                    self.timers.waiting_schedules.blocked.insert(id.clone());
                    self.timers.rearm(&timer, Some(now.after(BLOCKED_POLL)), now);
                }
                Next::Stop => self.timers.unset(&timer),
            }
        }
        commands
    }

    /// When a consumer needs a `Wake`.
    fn next_of_consumer(
        &self,
        id: &ControlId,
        state_machine: &StateMachine,
        turn: &TurnContext,
    ) -> Option<Timestamp> {
        // The cleanup of the entry ends a backoff, unless damage has paused the cleanup.
        let cleans = self.skipped.paused_until(OwnWork::Streams, turn.now).is_none();
        let retry = state_machine.next_retry(id).filter(|_| cleans);
        state_machine.next_wake(id, turn.stream_time()).into_iter().chain(retry).min()
    }

    fn next_of_schedule(
        &self,
        id: &ControlId,
        state_machine: &StateMachine,
        turn: &TurnContext,
        work: &mut usize,
    ) -> Next {
        let Some(state) = state_machine.schedule(id) else { return Next::Stop };
        let Ok(calendar) = Calendar::of(&state.schedule.timing) else { return Next::Blocked };
        let publish = StreamOp::Publish { stream: id.stream.clone(), messages: Vec::new() };
        let has_room = check_room(id, state_machine, turn).is_ok()
            && self.check_space(&publish.describe(), turn).is_ok();
        if !has_room {
            return Next::Blocked;
        }
        let now = turn.expiry_time();
        // The schedule goes back to the time before it was set only if no later time is possible.
        if now < turn.wall && state.unused.current(now.0).start == 0 {
            return Next::LookAgain(turn.now.after(BLOCKED_POLL));
        }
        if injected_bug!(ScheduleStopsAfterWrongClock) && state.advanced_at > now.0 + 10_000 {
            return Next::LookAgain(turn.now.after(BLOCKED_POLL));
        }
        match calendar.plan(state, now.0, work) {
            Plan::Wait(until) => Next::LookAgain(wake_for(Timestamp(until), turn)),
            Plan::Advance(advance) => Next::Propose(ControlOp::Advance(Box::new(advance))),
        }
    }
}

fn command(id: &ControlId, op: ControlOp) -> Op {
    Op::Stream(StreamOp::Control { stream: id.stream.clone(), name: id.name.clone(), op })
}
