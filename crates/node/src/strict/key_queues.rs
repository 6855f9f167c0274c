//! The transactions that wait at a leader for their turn on a key (`atoll_cluster::key_queue`).
//!
//! A read joins a queue after its leadership check. It stays linearizable however long it waits,
//! because the state that it reads only gets newer.

mod audit;

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::Event;
use atoll_base::{Code, Failure, Time, injected_bug};
use atoll_cluster::ResponseBody;
use atoll_cluster::key_queue::{TURN_MAX, WAIT_MAX};
use bytes::Bytes;

use super::reservations::Reservations;
use crate::knobs;
use crate::pending_request::PendingRequest;
use crate::turn::TurnContext;

/// A queue ends when its key has not been written for this long. That outlasts the turns that the
/// transactions of a dead client may get.
const UNWRITTEN_MAX: Duration = Duration::from_secs(3);
/// How long a queue waits while its key is reserved. That outlasts the reservation of a gateway's caller.
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// The least time between two searches of a queue for waiters that must ask again.
const SEARCH_INTERVAL: Duration = Duration::from_millis(20);

/// The queues of one shard, by key.
#[derive(Default)]
pub(crate) struct KeyQueues {
    queues: BTreeMap<Bytes, Queue>,
    arrivals: u64,
}

struct Queue {
    /// The transaction that has the turn, and until when.
    holder: Option<(u64, Time)>,
    /// By the millisecond in which the transaction began, and then by arrival.
    waiters: BTreeMap<(i128, u64), Waiter>,
    /// A transaction was told to ask for its turn, so the queue stays although nobody waits.
    expects_waiter: bool,
    /// A read has been told to wait since the last write. Its transaction may be waiting for another key.
    has_refused_read: bool,
    written_at: Time,
    turns_since_write: usize,
    search_at: Option<Time>,
    reserved_since: Option<Time>,
}

struct Waiter {
    txn: u64,
    caller: PendingRequest,
    until: Time,
}

impl KeyQueues {
    /// Whether the transaction must wait for its turn on the key.
    pub(crate) fn must_wait(&self, key: &Bytes, txn: u64) -> bool {
        self.queues.get(key).is_some_and(|queue| !queue.is_held_by(txn))
    }

    /// Tells a transaction for which [`KeyQueues::must_wait`] holds to ask for its turn.
    pub(crate) fn refuse_read(
        &mut self,
        key: &Bytes,
        caller: PendingRequest,
        turn: &mut TurnContext,
    ) {
        if let Some(queue) = self.queues.get_mut(key) {
            queue.has_refused_read = true;
        }
        turn.answer(caller, ResponseBody::Queued);
    }

    /// Gives the key a queue, unless it has one or the shard has too many.
    pub(crate) fn open(&mut self, key: &Bytes, turn: &TurnContext) {
        let has_room = self.queues.len() < knobs::key_queues_max();
        let can_be_written = key.len() as u64 <= turn.config.limits.state_machine.key_bytes_max;
        if has_room && can_be_written && !self.queues.contains_key(key) {
            // A copy, so that the queue does not keep the whole frame of the request.
            self.queues.insert(Bytes::copy_from_slice(key), Queue::new(turn.now));
        }
    }

    /// Adds a waiter to the queue that [`KeyQueues::must_wait`] has found.
    pub(crate) fn join(
        &mut self,
        key: &Bytes,
        caller: PendingRequest,
        (txn, age): (u64, Duration),
        turn: &mut TurnContext,
    ) {
        let limit = knobs::key_queue_waiters_max();
        let has_room = self.queues.values().map(|it| it.waiters.len()).sum::<usize>() < limit;
        // Each queue keeps an equal share, so that the crowd at one key can't stop the other keys.
        let share = limit / knobs::key_queues_max();
        let queue = self.queues.get_mut(key).filter(|it| has_room || it.waiters.len() < share);
        let Some(queue) = queue else {
            let text = format!("{limit} transactions already wait for their turn in the shard");
            return turn.refuse(caller, Failure::new(Code::Overloaded, text));
        };
        // Clients take a node for frozen if it is silent for a third of their timeout.
        let until = turn.now.after(WAIT_MAX.min(caller.deadline.since(turn.now) / 4));
        let began =
            turn.now.since(Time::ZERO).as_millis().cast_signed() - age.as_millis().cast_signed();
        self.arrivals += 1;
        queue.waiters.insert((began, self.arrivals), Waiter { txn, caller, until });
        queue.search_at = Time::earliest([queue.search_at, Some(until)]);
    }

    /// Ends the turn or the wait of a transaction.
    pub(crate) fn leave(&mut self, key: &Bytes, txn: u64, turn: &mut TurnContext) {
        let Some(queue) = self.queues.get_mut(key) else { return };
        if queue.holder.take_if(|(holder, _)| *holder == txn).is_none() {
            queue.send_away(|waiter| waiter.txn == txn, turn);
        }
    }

    /// Ends the turns on the keys that were written. If another client has written one, the value that
    /// its holder has read is outdated, and nobody needs to wait for that transaction.
    pub(crate) fn on_applied(&mut self, events: &[Event], now: Time) {
        if self.queues.is_empty() {
            return;
        }
        for event in events {
            let Some(queue) = self.queues.get_mut(&event.key) else { continue };
            let ends_turn = queue.holder.take().is_some();
            // A transaction that reads two busy keys waits for only one. The queue of the other must
            // stay, or the transaction would read that key before its turn, and then fail.
            let is_wanted = std::mem::take(&mut queue.has_refused_read);
            // Plain writes must not prolong a queue whose expected waiter never comes.
            if ends_turn || is_wanted || !queue.expects_waiter {
                (queue.written_at, queue.turns_since_write) = (now, 0);
            }
        }
    }

    /// Passes the turns on, and removes the queues that have ended. Returns the reads to serve.
    pub(crate) fn advance(
        &mut self,
        reservations: &Reservations,
        turn: &mut TurnContext,
    ) -> Vec<(PendingRequest, Bytes)> {
        let (now, mut reads) = (turn.now, Vec::new());
        self.queues.retain(|key, queue| {
            if queue.search_at.is_some_and(|at| at <= now) {
                queue.expects_waiter |= queue.send_away(|waiter| waiter.until <= now, turn);
                let next = queue.waiters.values().map(|waiter| waiter.until).min();
                queue.search_at = next.map(|at| at.max(now.after(SEARCH_INTERVAL)));
            }
            if queue.holder.take_if(|(_, until)| *until <= now).is_some() {
                atoll_base::cov_mark!("a transaction lost its turn on a key");
            }
            if queue.holder.is_some() && !injected_bug!(TurnGivenTwice) {
                return true;
            }
            // Each waiter would fail in its turn, and after a few failures reserve the key itself.
            // But if reservations follow each other without end, that is its only way to the key.
            let since = queue.reserved_since.unwrap_or(now);
            queue.reserved_since = reservations.contain(key).then_some(since);
            if queue.reserved_since.is_some() && now < since.after(PAUSE_MAX) {
                atoll_base::cov_mark!("a queue waited for the reservation of its key");
                (queue.written_at, queue.turns_since_write) = (now, 0);
                return true;
            }
            if queue.should_end(now) {
                let waiters = std::mem::take(&mut queue.waiters).into_values();
                reads.extend(waiters.map(|waiter| (waiter.caller, key.clone())));
                return false;
            }
            let Some((_, next)) = queue.waiters.pop_first() else {
                return queue.expects_waiter || queue.holder.is_some();
            };
            atoll_base::cov_mark!("a transaction got its turn on a key");
            queue.holder = Some((next.txn, now.after(TURN_MAX)));
            queue.expects_waiter = false;
            // A repeated copy of its request would otherwise get a second turn, which nobody uses.
            queue.send_away(|waiter| waiter.txn == next.txn, turn);
            queue.turns_since_write += 1;
            reads.push((next.caller, key.clone()));
            true
        });
        reads
    }

    /// Removes all queues when the replica stops leading, and returns their waiters.
    pub(crate) fn clear(&mut self) -> impl Iterator<Item = PendingRequest> + use<> {
        let queues = std::mem::take(&mut self.queues).into_values();
        queues.flat_map(|queue| queue.waiters.into_values().map(|waiter| waiter.caller))
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        let deadlines = |queue: &Queue| {
            let end =
                queue.holder.map_or(queue.written_at.after(UNWRITTEN_MAX), |(_, until)| until);
            queue.search_at.map_or(end, |at| at.min(end))
        };
        self.queues.values().map(deadlines).min()
    }
}

impl Queue {
    fn new(now: Time) -> Self {
        Self {
            holder: None,
            waiters: BTreeMap::new(),
            expects_waiter: true,
            has_refused_read: false,
            written_at: now,
            turns_since_write: 0,
            search_at: None,
            reserved_since: None,
        }
    }

    fn is_held_by(&self, txn: u64) -> bool {
        self.holder.is_some_and(|(holder, _)| holder == txn)
    }

    /// Transactions that only read the key do not fail each other, and turns would slow them down.
    fn should_end(&self, now: Time) -> bool {
        self.turns_since_write >= knobs::turns_without_write_max()
            || now >= self.written_at.after(UNWRITTEN_MAX)
    }

    /// Tells some waiters that it is not their turn. Returns whether there were any.
    fn send_away(&mut self, is_meant: impl Fn(&Waiter) -> bool, turn: &mut TurnContext) -> bool {
        let before = self.waiters.len();
        for (_, waiter) in self.waiters.extract_if(.., |_, waiter| is_meant(waiter)) {
            turn.answer(waiter.caller, ResponseBody::Queued);
        }
        self.waiters.len() < before
    }
}
