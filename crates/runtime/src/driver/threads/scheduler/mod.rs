//! Chooses the thread that runs the next turn of a lane.
//!
//! With few clients, waking the lane's thread and then the network thread costs more than the turn
//! itself. So after a series of short turns the lane's thread *stands by*: it leaves the lane to the
//! network thread that brings the next input. That thread runs the turn *inline*. The lane's thread
//! takes the lane back for a timer, a large batch, or an input from any other source.
//!
//! # Invariants
//!
//! * **INLINE-1** One thread at a time has the lane: it is moved, never shared.
//! * **INLINE-2** No input is overlooked. A producer pushes before it looks at the state, and a thread
//!   looks at the queue after it has changed the state.
//! * **INLINE-3** An inline turn blocks connections for at most [`STANDBY_MAX`] plus [`INLINE_MAX`].
//!   Then another thread serves them until the turn ends. With several network threads, a task
//!   that has used up its time slice just before the turn stays with the blocked thread.

#[cfg(test)]
mod tests;

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use atoll_node::Input;
use atoll_transport::fatal::AbortOnPanic;
use tokio::sync::Notify;

use super::network_threads::{AfterTurn, NetworkThreads};
use crate::driver::queues::mailbox::{Mailbox, Refused, Taken, Urgency};
use crate::mutex::lock;

/// How long the lane's thread sleeps while it stands by. The lane's timers per request are no
/// shorter, so that setting one wakes no thread.
const STANDBY_MAX: Duration = atoll_raft::OMITTED_MESSAGE_DELAY;
/// A turn counts as short up to this time.
const INLINE_MAX: Duration = Duration::from_millis(1);
/// The lane's thread stands by after this many short turns in quick succession. Heartbeats alone
/// cause fewer, so an idle node has no additional wakeups.
const SHORT_TURNS_MIN: u32 = 4;
/// A batch with more requests and messages runs in parallel with the network thread.
const INLINE_WEIGHT_MAX: usize = 16;

/// A lane with its surroundings.
pub(crate) trait Turns: Send {
    /// When a turn is due without input.
    fn deadline(&self) -> Option<Instant>;

    /// Whether the next turn is known to block.
    fn is_paused(&self) -> bool;

    /// Runs a turn and drains `inputs`. May block.
    fn run(&mut self, inputs: &mut Vec<Input>, taken: Taken);

    /// Processes the output of the last turn.
    fn send_output(&mut self, place: Place);

    /// See [`atoll_node::Lane::awaits_log`].
    fn awaits_log(&self) -> bool;
}

/// Where a turn ran.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    LaneThread,
    NetworkThread,
}

/// The queue of one lane, and the lane itself while its thread stands by.
pub(crate) struct Scheduler {
    pub(crate) mailbox: Mailbox<Input>,
    /// When the lane's last write to the log became durable.
    pub(crate) written_at: Mutex<Instant>,
    network: Option<Arc<NetworkThreads>>,
    state: Mutex<State>,
    /// Both tell the lane's thread that an inline turn has ended.
    returned: (Condvar, Notify),
}

enum State {
    /// The lane's thread has the lane.
    Owned,
    /// The lane's thread sleeps `until` this time.
    Standby { lane: Box<TimedLane>, until: Instant, phase: Phase },
    /// A network thread runs a turn. `is_recalled`: the lane's thread waits for its end.
    Inline { is_recalled: bool },
}

#[derive(Clone, Copy)]
enum Phase {
    /// No turn is scheduled.
    Idle,
    /// A network thread is about to run a turn, or has refused it and woken the lane's thread.
    Offered,
    /// The lane's thread is about to take the lane.
    Ending,
}

/// A lane, and how light its load is.
struct TimedLane {
    turns: Box<dyn Turns>,
    inputs: Vec<Input>,
    last_turn_at: Instant,
    short_turns: u32,
}

impl TimedLane {
    /// Returns when the turn began; `None` if there was nothing to do.
    fn run(&mut self, taken: Taken) -> Option<Instant> {
        let began = Instant::now();
        self.turns.run(&mut self.inputs, taken);
        (taken != Taken::Nudged).then_some(began)
    }

    fn send_output(&mut self, began: Option<Instant>, place: Place) {
        let Some(began) = began else { return };
        self.turns.send_output(place);
        let is_frequent = began - self.last_turn_at < STANDBY_MAX;
        self.last_turn_at = Instant::now();
        let is_short = self.last_turn_at - began < INLINE_MAX;
        self.short_turns =
            if is_frequent && is_short { self.short_turns.saturating_add(1) } else { 0 };
    }

    /// Until when the lane's thread may stand by, if at all.
    fn standby_end(&self, now: Instant) -> Option<Instant> {
        if self.short_turns < SHORT_TURNS_MIN || now - self.last_turn_at >= STANDBY_MAX {
            return None;
        }
        let end = now + STANDBY_MAX;
        Some(self.turns.deadline().map_or(end, |it| it.min(end))).filter(|end| *end > now)
    }
}

impl Scheduler {
    /// The queue holds `weight_max` requests or messages. Turns run inline on the network threads
    /// that the caller belongs to.
    pub(crate) fn new(weight_max: usize) -> Arc<Self> {
        Arc::new(Self {
            mailbox: Mailbox::new(weight_max),
            written_at: Mutex::new(Instant::now()),
            network: NetworkThreads::current(),
            state: Mutex::new(State::Owned),
            returned: Default::default(),
        })
    }

    /// Enqueues an input from a connection if there is space.
    pub(crate) fn submit(
        self: &Arc<Self>,
        input: Input,
        weight: usize,
        urgency: Urgency,
    ) -> Result<(), Refused> {
        self.mailbox.try_push(input, weight, urgency)?;
        self.schedule(|_| true);
        Ok(())
    }

    /// Reports a durable write. If nothing waits for it, the next turn takes it along.
    pub(crate) fn on_written(self: &Arc<Self>, input: Input) {
        *lock(&self.written_at) = Instant::now();
        self.mailbox.push_untimed(input);
        if self.schedule(|turns| turns.awaits_log()) {
            self.mailbox.start_timing();
        }
    }

    /// Has the queued inputs processed. A lane on standby gets a turn only if it `is_due`;
    /// otherwise this returns `false`.
    fn schedule(self: &Arc<Self>, is_due: impl FnOnce(&dyn Turns) -> bool) -> bool {
        let mut state = lock(&self.state);
        let is_on_standby = match &mut *state {
            State::Inline { .. } => return true,
            State::Standby { phase: Phase::Offered | Phase::Ending, .. } => return true,
            State::Standby { lane, .. } if !is_due(&*lane.turns) => return false,
            State::Standby { phase, .. } => {
                *phase = Phase::Offered;
                true
            }
            State::Owned => false,
        };
        drop(state);
        let offer = |network: &Arc<NetworkThreads>| {
            let this = self.clone();
            network.offer(Box::new(move || this.run_inline()))
        };
        if !(is_on_standby && self.network.as_ref().is_some_and(offer)) {
            self.mailbox.wake();
        }
        true
    }

    /// Runs the lane on the calling thread until the queue is closed and empty.
    pub(crate) fn run(&self, turns: Box<dyn Turns>) {
        let _guard = AbortOnPanic("a lane");
        let (inputs, last_turn_at) = (Vec::new(), Instant::now());
        let mut lane = Box::new(TimedLane { turns, inputs, last_turn_at, short_turns: 0 });
        loop {
            while let Some(network) = &self.network
                && let now = Instant::now()
                && let Some(until) = lane.standby_end(now)
                && self.mailbox.is_idle()
            {
                *lock(&self.state) = State::Standby { lane, until, phase: Phase::Idle };
                self.mailbox.wait(until - now);
                lane = self.recall(network);
            }
            let timeout = lane.turns.deadline().map(|at| at - Instant::now());
            let taken = self.mailbox.take(&mut lane.inputs, timeout);
            if taken == Taken::Closed {
                return;
            }
            let began = lane.run(taken);
            lane.send_output(began, Place::LaneThread);
        }
    }

    /// Ends the standby. Waits for an inline turn, and takes over from its thread if it is long.
    fn recall(&self, network: &NetworkThreads) -> Box<TimedLane> {
        let (condition, notify) = &self.returned;
        let mut state = lock(&self.state);
        let mut is_late = false;
        loop {
            if let State::Standby { lane, .. } = std::mem::replace(&mut *state, State::Owned) {
                return lane;
            }
            *state = State::Inline { is_recalled: true };
            if is_late {
                let ended = notify.notified();
                drop(state);
                network.take_over(ended);
                state = lock(&self.state);
            }
            let time = if is_late { STANDBY_MAX } else { INLINE_MAX };
            let is_inline = |state: &mut State| matches!(state, State::Inline { .. });
            let waited = condition.wait_timeout_while(state, time, is_inline);
            (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
            is_late = true;
        }
    }

    /// Runs a turn on a network thread, unless the lane's thread has taken the lane back.
    fn run_inline(self: Arc<Self>) -> AfterTurn {
        let _guard = AbortOnPanic("a lane");
        let mut state = lock(&self.state);
        let (mut lane, until) =
            match std::mem::replace(&mut *state, State::Inline { is_recalled: false }) {
                State::Standby { lane, until, phase: Phase::Offered } => (lane, until),
                other => {
                    *state = other;
                    return Box::new(|| {});
                }
            };
        drop(state);
        if self.mailbox.weight() > INLINE_WEIGHT_MAX || lane.turns.is_paused() {
            lane.short_turns = 0;
            return Box::new(move || self.give_back(lane, until));
        }
        let taken = self.mailbox.try_take(&mut lane.inputs).unwrap_or(Taken::Nudged);
        let began = lane.run(taken);
        Box::new(move || {
            let _guard = AbortOnPanic("a lane");
            lane.send_output(began, Place::NetworkThread);
            self.give_back(lane, until);
        })
    }

    /// Ends an inline turn. The lane's thread sleeps `until` this time unless it is woken.
    fn give_back(self: &Arc<Self>, lane: Box<TimedLane>, until: Instant) {
        let may_sleep = lane.standby_end(Instant::now()).is_some_and(|end| end >= until);
        let mut state = lock(&self.state);
        let is_recalled = matches!(*state, State::Inline { is_recalled: true });
        let phase = if may_sleep && !is_recalled { Phase::Idle } else { Phase::Ending };
        *state = State::Standby { lane, until, phase };
        drop(state);
        if is_recalled {
            self.returned.0.notify_one();
            self.returned.1.notify_waiters();
        } else if !may_sleep {
            self.mailbox.nudge();
        } else if self.mailbox.has_items() {
            self.schedule(|_| true);
        }
    }
}
