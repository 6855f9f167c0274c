//! What only the leader knows of schedules: their next times, and what holds them up.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

use atoll_api::TxnOp;
use atoll_api::control_op::{ControlId, ControlKind, ScheduleRange, StreamControls};
use atoll_base::{Failure, Time, injected_bug};
use atoll_state_machine::StateMachine;
use atoll_state_machine::stream::ScheduleState;
use bytes::Bytes;

use crate::calendar::Calendar;
use crate::turn::TurnContext;

/// The schedules that can't publish now.
#[derive(Default)]
pub(crate) struct WaitingSchedules {
    /// The streams whose schedules wait for the lock of a transaction, and until when further
    /// transactions must yield to them. A steady flow of transactions would hold them up for ever.
    pub(super) locked: BTreeMap<Bytes, Time>,
    /// The indexes, and the schedules in memory, that have found no room.
    blocked: BTreeSet<ControlId>,
    /// How many of those are schedules in memory, by stream.
    blocked_in_memory: BTreeMap<Bytes, u64>,
    /// The streams that wait for their next batch, in the order in which they get it.
    queue: VecDeque<Bytes>,
    /// Since when each of those streams has waited.
    queued_at: BTreeMap<Bytes, Time>,
}

impl WaitingSchedules {
    pub(crate) fn wait_for(&self, part: &TxnOp, now: Time) -> bool {
        self.locked.iter().any(|(stream, until)| now < *until && part.publishes_to(stream))
    }

    pub(crate) fn blocked_count(&self, stream: &Bytes, state_machine: &StateMachine) -> u64 {
        let in_index = match state_machine.schedule_index(stream) {
            Some(index) if self.blocked.contains(&ControlId::of_index(stream)) => {
                index.running_count()
            }
            Some(index) => index.blocked_count(),
            None => 0,
        };
        in_index + self.blocked_in_memory.get(stream).copied().unwrap_or(0)
    }

    pub(super) fn block(&mut self, id: &ControlId) {
        if self.blocked.insert(id.clone()) && id.kind == ControlKind::Schedule {
            *self.blocked_in_memory.entry(id.stream.clone()).or_default() += 1;
        }
    }

    pub(super) fn unblock(&mut self, id: &ControlId) {
        if self.blocked.remove(id)
            && id.kind == ControlKind::Schedule
            && let Some(count @ 2..) = self.blocked_in_memory.remove(&id.stream)
        {
            self.blocked_in_memory.insert(id.stream.clone(), count - 1);
        }
    }

    /// A stream that is in the queue keeps its place.
    pub(super) fn enqueue(&mut self, stream: &Bytes, now: Time) {
        if let Entry::Vacant(entry) = self.queued_at.entry(stream.clone()) {
            entry.insert(now);
            self.queue.push_back(stream.clone());
        }
    }

    /// Returns the first stream of the queue, and since when it has waited.
    pub(super) fn dequeue(&mut self) -> Option<(Bytes, Time)> {
        self.queued_at.remove_entry(&self.queue.pop_front()?)
    }
}

/// Answers a query for the controls of a stream.
pub(crate) fn read_controls(
    stream: &Bytes,
    only: Option<&Bytes>,
    range: &ScheduleRange,
    state_machine: &StateMachine,
    turn: &TurnContext,
) -> Result<StreamControls, Failure> {
    let mut controls = state_machine.controls(stream, only, turn.wall)?;
    let view = turn.engine.view();
    let mut add = |name: Bytes, state: ScheduleState| {
        let mut status = state.status(name.clone());
        if !state.is_paused {
            let checked = Calendar::of(&state.schedule.timing).and_then(|calendar| {
                status.next = calendar.upcoming(&state.unused, turn.wall.0).take(3).collect();
                check_room(state_machine, turn)?;
                state_machine.check_occurrence(&*view, stream, &name, &state).map_err(Failure::from)
            });
            status.problem = checked.err().map(|failure| failure.message);
        }
        controls.schedules.push(status);
    };
    if let Some(name) = only {
        if let Some(state) = state_machine.read_schedule(&*view, stream, name)? {
            add(name.clone(), state);
        }
    } else {
        controls.has_more_schedules = state_machine.list_schedules(&*view, stream, range, add)?;
    }
    Ok(controls)
}

/// Checks that the keyspace's quota and this node's disk have room for a message.
pub(super) fn check_room(state_machine: &StateMachine, turn: &TurnContext) -> Result<(), Failure> {
    let failure = turn.over_quota.get(&state_machine.shard()).or(turn.disk_full.as_ref());
    failure.cloned().map_or(Ok(()), Err)
}

/// A schedule goes back to the time before it was set only if no later time is possible.
pub(super) fn waits_for_clocks(state: &ScheduleState, turn: &TurnContext) -> bool {
    let now = turn.expiry_time();
    (now < turn.wall && state.unused.current(now.0).start == 0)
        || (injected_bug!(ScheduleStopsAfterWrongClock) && state.advanced_at > now.0 + 10_000)
}
