//! The leader's part in the controls of streams: it ends pauses, continues deliveries that a rate
//! has held back, and publishes the occurrences of schedules.
//!
//! A shard has one entry with batches of schedules in flight, so other writes wait for one at most.
//! Its streams take turns, so one with many due schedules holds up no other.

use std::time::Duration;

use atoll_api::control_op::{ControlId, ControlKind, ControlOp};
use atoll_api::{Op, StreamOp};
use atoll_base::{Time, Timestamp};
use atoll_state_machine::{OwnWork, StateMachine};

use super::replica::Replica;
use super::schedule_batch::BatchPlanner;
use super::schedules::{check_room, waits_for_clocks};
use super::timers::{Due, RETRY_AFTER};
use crate::calendar::{Calendar, Plan};
use crate::knobs;
use crate::turn::{TurnContext, wake_after, wake_for};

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
    /// The index has due schedules.
    Enqueue,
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
        let mut may_take_batches = false;
        for timer in due.extract_if(.., |it| matches!(it, Due::Control(_))) {
            let Due::Control(id) = &timer else { continue };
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
                ControlKind::Schedule if work > knobs::schedule_work_per_turn() => {
                    Next::LookAgain(now.after(Duration::from_millis(1)))
                }
                ControlKind::Schedule => self.next_of_schedule(id, state_machine, turn, &mut work),
                ControlKind::ScheduleIndex => {
                    may_take_batches = true;
                    self.next_of_index(id, state_machine, turn)
                }
            };
            commands.extend(self.carry_out_control(id, next, turn));
        }
        if may_take_batches && !self.timers.awaits_schedules() {
            self.add_schedule_batches(&mut commands, turn);
        }
        commands
    }

    /// Returns the command to propose, or else sets the control's timer.
    fn carry_out_control(
        &mut self,
        id: &ControlId,
        next: Next,
        turn: &TurnContext,
    ) -> Option<(Due, Op)> {
        let timer = Due::Control(id.clone());
        let now = turn.now;
        self.timers.waiting_schedules.unblock(id);
        let at = match next {
            Next::Propose(op) => {
                let op = command(id, op);
                let state_machine = self.state_machine()?;
                if turn.may_be_behind() && state_machine.begins_duration(&op) {
                    now.after(RETRY_AFTER)
                } else if state_machine.is_locked_for(&op) {
                    let waiting = &mut self.timers.waiting_schedules.locked;
                    waiting.insert(id.stream.clone(), now.after(4 * LOCKED_POLL));
                    now.after(LOCKED_POLL)
                } else {
                    return Some((timer, op));
                }
            }
            Next::LookAgain(at) => at,
            Next::Blocked => {
                self.timers.waiting_schedules.block(id);
                now.after(BLOCKED_POLL)
            }
            Next::Enqueue => {
                let waiting = &mut self.timers.waiting_schedules;
                waiting.enqueue(&id.stream, now);
                // Transactions keep yielding until the stream has had its turn.
                if let Some(until) = waiting.locked.get_mut(&id.stream) {
                    *until = now.after(4 * LOCKED_POLL);
                    now.after(LOCKED_POLL)
                } else {
                    // Usually the batch before it is applied sooner, which continues the queue.
                    now.after(RETRY_AFTER)
                }
            }
            Next::Stop => {
                self.timers.unset(&timer);
                return None;
            }
        };
        self.timers.rearm(&timer, Some(at), now);
        None
    }

    /// Adds the batches of the first streams in the queue, as many as one turn may plan.
    fn add_schedule_batches(&mut self, commands: &mut Vec<(Due, Op)>, turn: &TurnContext) {
        let mut work = 0;
        while work < knobs::schedule_work_per_turn()
            && let Some((stream, since)) = self.timers.waiting_schedules.dequeue()
        {
            let id = ControlId::of_index(&stream);
            let next = self.next_batch(&id, turn.now.since(since), turn, &mut work);
            let has_more =
                work >= knobs::schedule_work_per_turn() && matches!(next, Next::Propose(_));
            let command = self.carry_out_control(&id, next, turn);
            let waiting = &mut self.timers.waiting_schedules;
            if command.is_some() {
                waiting.locked.remove(&stream);
            }
            if has_more {
                // Only a proposed batch records the time that the stream has waited so far.
                waiting.enqueue(&stream, if command.is_some() { turn.now } else { since });
            }
            commands.extend(command);
        }
    }

    fn next_batch(
        &self,
        id: &ControlId,
        waited: Duration,
        turn: &TurnContext,
        work: &mut usize,
    ) -> Next {
        let Some(state_machine) = self.state_machine() else { return Next::Stop };
        let Some(index) = state_machine.schedule_index(&id.stream) else { return Next::Stop };
        let next = self.next_of_index(id, state_machine, turn);
        if !matches!(next, Next::Enqueue) {
            return next;
        }
        let view = turn.engine.view();
        let planner = BatchPlanner { stream: &id.stream, index, state_machine, view: &*view, turn };
        match planner.plan(waited, work) {
            Some(batch) => Next::Propose(ControlOp::AdvanceBatch(Box::new(batch))),
            None => Next::Blocked,
        }
    }

    fn next_of_index(
        &self,
        id: &ControlId,
        state_machine: &StateMachine,
        turn: &TurnContext,
    ) -> Next {
        let now = turn.expiry_time().0;
        let index = state_machine.schedule_index(&id.stream).filter(|it| it.running_count() > 0);
        match index.and_then(|it| it.next_due(now)) {
            None => Next::Stop,
            Some(_) if !self.has_room_for_schedules(id, state_machine, turn) => Next::Blocked,
            Some(due) if due <= now => Next::Enqueue,
            Some(due) => Next::LookAgain(wake_for(Timestamp(due), turn)),
        }
    }

    fn has_room_for_schedules(
        &self,
        id: &ControlId,
        state_machine: &StateMachine,
        turn: &TurnContext,
    ) -> bool {
        let publish = StreamOp::Publish { stream: id.stream.clone(), messages: Vec::new() };
        state_machine.has_room_in(&id.stream)
            && check_room(state_machine, turn).is_ok()
            && self.check_space(&publish.describe(), turn).is_ok()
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
        let has_room = self.has_room_for_schedules(id, state_machine, turn)
            && state_machine
                .check_occurrence(&*turn.engine.view(), &id.stream, &id.name, state)
                .is_ok();
        if !has_room {
            return Next::Blocked;
        }
        if waits_for_clocks(state, turn) {
            return Next::LookAgain(turn.now.after(BLOCKED_POLL));
        }
        match calendar.plan(state, turn.expiry_time().0, work) {
            Plan::Wait(until) => Next::LookAgain(wake_for(Timestamp(until), turn)),
            Plan::Advance(advance) => Next::Propose(ControlOp::Advance(Box::new(advance))),
        }
    }
}

fn command(id: &ControlId, op: ControlOp) -> Op {
    Op::Stream(StreamOp::Control { stream: id.stream.clone(), name: id.name.clone(), op })
}
