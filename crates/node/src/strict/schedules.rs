//! What only the leader knows of schedules: their next times, and what holds them up.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::TxnOp;
use atoll_api::control_op::{ControlId, ControlKind, StreamControls};
use atoll_base::{Failure, Time};
use atoll_state_machine::StateMachine;
use bytes::Bytes;

use crate::calendar::Calendar;
use crate::turn::TurnContext;

/// The schedules that can't publish now.
#[derive(Default)]
pub(crate) struct WaitingSchedules {
    /// The streams whose schedules wait for the lock of a transaction, and until when further
    /// transactions must yield to them. A steady flow of transactions would hold them up for ever.
    pub(super) locked: BTreeMap<Bytes, Time>,
    /// Those that have found no room.
    pub(super) blocked: BTreeSet<ControlId>,
}

impl WaitingSchedules {
    pub(crate) fn wait_for(&self, part: &TxnOp, now: Time) -> bool {
        self.locked.iter().any(|(stream, until)| now < *until && part.publishes_to(stream))
    }

    pub(crate) fn blocked_count(&self, stream: &Bytes) -> u64 {
        let first =
            ControlId { stream: stream.clone(), kind: ControlKind::Schedule, name: Bytes::new() };
        self.blocked.range(first..).take_while(|it| it.stream == stream).count() as u64
    }
}

/// Answers a query for the controls of a stream.
pub(crate) fn read_controls(
    (stream, only): (&Bytes, Option<&Bytes>),
    state_machine: &StateMachine,
    turn: &TurnContext,
) -> Result<StreamControls, Failure> {
    let mut controls = state_machine.controls(stream, only, turn.wall)?;
    for status in &mut controls.schedules {
        let id = ControlId {
            stream: stream.clone(),
            kind: ControlKind::Schedule,
            name: status.name.clone(),
        };
        let calendar = Calendar::of(&status.schedule.timing);
        if let (Ok(calendar), Some(state)) = (&calendar, state_machine.schedule(&id)) {
            status.next = calendar.upcoming(&state.unused, turn.wall.0).take(3).collect();
        }
        let problem = calendar.and_then(|_| check_room(&id, state_machine, turn)).err();
        status.problem = problem.map(|failure| failure.message);
    }
    Ok(controls)
}

/// Checks that the stream, the keyspace's quota and this node's disk have room for a message of the
/// schedule.
pub(super) fn check_room(
    id: &ControlId,
    state_machine: &StateMachine,
    turn: &TurnContext,
) -> Result<(), Failure> {
    match turn.over_quota.get(&state_machine.shard()).or(turn.disk_full.as_ref()) {
        Some(failure) => Err(failure.clone()),
        None => state_machine.check_occurrence(turn.engine.as_ref(), id),
    }
}
