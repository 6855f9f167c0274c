//! The keys that a leader has reserved for old transactions (`atoll_cluster::reservation`).

mod audit;

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::{Command, IntentOp, Op, TxnId};
use atoll_base::{Code, Failure, Happened, Time};
use atoll_cluster::ResponseBody;
use atoll_cluster::reservation::{
    RESERVED_FOR, RESERVED_FOR_MAX, Reservation, ReservedKeys, Seniority, WRITERS_TURN,
};
use bytes::Bytes;

use crate::knobs;
use crate::pending_request::PendingRequest;
use crate::turn::TurnContext;

/// The reservations of one shard.
#[derive(Default)]
pub(crate) struct Reservations {
    /// The oldest first.
    held: BTreeMap<Seniority, Held>,
    /// Until then, all reservations may have keys that their users may only read. During the writers' turn
    /// that follows, none may.
    read_only_until: Time,
}

struct Held {
    keys: ReservedKeys,
    read_only: ReservedKeys,
    attempt: Option<TxnId>,
    duration: Duration,
    /// The request, while an older transaction has some of the keys.
    waiter: Option<PendingRequest>,
    /// The deadline of the waiter, or the end of the reservation.
    until: Time,
}

impl Reservations {
    /// Adds, replaces or releases a reservation.
    pub(crate) fn reserve(
        &mut self,
        caller: PendingRequest,
        Reservation { seniority, attempt, keys, read_only, duration }: Reservation,
        turn: &mut TurnContext,
    ) {
        let replaced = if keys.ranges().is_empty() && read_only.ranges().is_empty() {
            turn.answer(caller, ResponseBody::Reserved);
            self.held.remove(&seniority)
        } else {
            // Its client may be gone, so a waiter blocks younger ones only for the shortest time.
            let until = caller.deadline.min(turn.now.after(RESERVED_FOR));
            let duration = duration.clamp(RESERVED_FOR, RESERVED_FOR_MAX);
            // Also without any keys it keeps its place. Else two transactions could turn each other
            // away, if each reads what the other writes.
            let (read_only, waiter) = (self.admit_read_only(read_only, turn.now), Some(caller));
            self.held.insert(seniority, Held { keys, read_only, attempt, duration, waiter, until })
        };
        let dropped = (self.held.len() > knobs::reservations_max()).then(|| self.evict()).flatten();
        for held in replaced.into_iter().chain(dropped) {
            held.refuse(turn);
        }
        self.grant(turn);
    }

    /// Removes the youngest reservation, but that of a reader before that of a writer.
    fn evict(&mut self) -> Option<Held> {
        let last = self.held.iter().max_by_key(|(it, held)| (held.keys.ranges().is_empty(), **it));
        let seniority = *last?.0;
        self.held.remove(&seniority)
    }

    /// Returns no keys while it is the turn of the writers.
    fn admit_read_only(&mut self, keys: ReservedKeys, now: Time) -> ReservedKeys {
        if !keys.ranges().is_empty() && now >= self.read_only_until.after(WRITERS_TURN) {
            self.read_only_until = now.after(RESERVED_FOR);
        }
        if now < self.read_only_until { keys } else { ReservedKeys::default() }
    }

    /// Ends the reservations whose time is over.
    pub(crate) fn expire(&mut self, turn: &mut TurnContext) {
        let now = turn.now;
        if self.next_deadline().is_none_or(|deadline| now < deadline) {
            return;
        }
        if now >= self.read_only_until {
            self.held.values_mut().for_each(|held| held.read_only = ReservedKeys::default());
        }
        self.held
            .extract_if(.., |_, held| held.until <= now)
            .for_each(|(_, held)| held.refuse(turn));
        self.grant(turn);
    }

    /// Drops all, when the replica stops leading.
    pub(crate) fn clear(&mut self, turn: &mut TurnContext) {
        std::mem::take(&mut self.held).into_values().for_each(|held| held.refuse(turn));
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let deadline = |held: &Held| match held.read_only.ranges() {
            [] => held.until,
            _ => held.until.min(self.read_only_until),
        };
        self.held.values().map(deadline).min()
    }

    /// Whether the transaction with this number has its keys.
    pub(crate) fn is_granted(&self, txn: u64) -> bool {
        self.held.iter().any(|(seniority, held)| seniority.number == txn && held.waiter.is_none())
    }

    /// Whether some transaction has reserved the key, or waits to do so.
    pub(crate) fn contain(&self, key: &Bytes) -> bool {
        self.held.values().flat_map(Held::all_keys).any(|keys| keys.contains(key))
    }

    /// Whether the command takes keys that an older transaction than its own has reserved.
    pub(crate) fn turn_away(&self, command: &Command) -> bool {
        if self.held.is_empty() {
            return false;
        }
        let attempt = match &command.op {
            Op::Intent(IntentOp::Prepare { txn, .. }) => Some(*txn),
            _ => command.id.map(TxnId::from),
        };
        let mut older =
            self.held.values().take_while(|it| attempt.is_none() || it.attempt != attempt);
        older.any(|held| held.all_keys().iter().any(|keys| keys.are_taken_by(&command.op)))
    }

    /// Responds to the waiters whose keys no older transaction has.
    fn grant(&mut self, turn: &mut TurnContext) {
        let is_free = |(seniority, held): &(&Seniority, &Held)| {
            let mut older = self.held.range(..**seniority);
            held.waiter.is_some() && !older.any(|(_, it)| it.overlaps(held))
        };
        let free: Vec<Seniority> = self.held.iter().filter(is_free).map(|(it, _)| *it).collect();
        for (_, held) in self.held.iter_mut().filter(|(seniority, _)| free.contains(seniority)) {
            held.until = turn.now.after(held.duration);
            held.waiter.take().into_iter().for_each(|it| turn.answer(it, ResponseBody::Reserved));
        }
    }
}

impl Held {
    fn all_keys(&self) -> [&ReservedKeys; 2] {
        [&self.keys, &self.read_only]
    }

    fn overlaps(&self, other: &Self) -> bool {
        self.all_keys().iter().any(|own| other.all_keys().iter().any(|it| own.overlaps(it)))
    }

    fn refuse(self, turn: &mut TurnContext) {
        if let Some(waiter) = self.waiter {
            let text = "older transactions have reserved the keys";
            turn.refuse(waiter, Failure::new(Code::Overloaded, text).with_happened(Happened::No));
        }
    }
}
