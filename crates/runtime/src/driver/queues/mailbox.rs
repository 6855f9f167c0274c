//! The input queue of one thread.
//!
//! Many producers push; one consumer drains the whole queue. The consumer sleeps while the queue is
//! empty and only the first push wakes it, so an idle node uses no CPU and a busy one processes a
//! batch per wakeup. `try_push` and `push_untimed` wake nobody: the scheduler of a lane decides
//! which thread takes those items.

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::mutex::lock;

/// A multi-producer, single-consumer queue.
#[derive(Debug)]
pub(crate) struct Mailbox<T> {
    state: Mutex<State<T>>,
    wake: Condvar,
    weight_max: usize,
}

#[derive(Debug)]
struct State<T> {
    items: Vec<T>,
    weight: usize,
    /// Arrival time of the oldest item.
    since: Option<Instant>,
    /// The consumer is asleep.
    is_asleep: bool,
    is_nudged: bool,
    is_closed: bool,
}

/// Selects the capacity limit for an item.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Urgency {
    Normal,
    /// Twice the normal limit, so that client requests cannot starve consensus messages.
    Urgent,
}

/// Why a push failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Refused {
    Full { waiting: usize, limit: usize },
    Closed,
}

/// The result of `take`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Taken {
    /// Items, with the queueing time of the oldest.
    Items(Duration),
    /// Woken by `nudge` while empty.
    Nudged,
    TimedOut,
    /// Closed and empty.
    Closed,
}

impl<T> Mailbox<T> {
    /// Creates a queue whose `try_push` is limited by `weight_max`.
    pub(crate) fn new(weight_max: usize) -> Self {
        let state = State {
            items: Vec::new(),
            weight: 0,
            since: None,
            is_asleep: false,
            is_nudged: false,
            is_closed: false,
        };
        Self { state: Mutex::new(state), wake: Condvar::new(), weight_max }
    }

    /// Pushes an item that must not be lost, ignoring the limit. The producer must bound these.
    pub(crate) fn push(&self, item: T) {
        let mut state = lock(&self.state);
        if !state.is_closed {
            state.add(item, 0);
            self.notify(state);
        }
    }

    /// As [`Self::push`], for an item that may wait: it wakes nobody, and has no queueing time.
    pub(crate) fn push_untimed(&self, item: T) {
        let mut state = lock(&self.state);
        if !state.is_closed {
            state.items.push(item);
        }
    }

    /// Starts the queueing time of the items from [`Self::push_untimed`].
    pub(crate) fn start_timing(&self) {
        let mut state = lock(&self.state);
        if !state.items.is_empty() {
            state.since.get_or_insert_with(Instant::now);
        }
    }

    /// Adds an item of this weight if there is space. The caller must have it taken, at the latest
    /// by [`Self::wake`].
    pub(crate) fn try_push(&self, item: T, weight: usize, urgency: Urgency) -> Result<(), Refused> {
        let mut state = lock(&self.state);
        match self.refusal(&state, weight, urgency) {
            Some(refused) => Err(refused),
            None => {
                state.add(item, weight);
                Ok(())
            }
        }
    }

    /// Makes the current or next `take` return, even if the queue is empty.
    pub(crate) fn nudge(&self) {
        let mut state = lock(&self.state);
        state.is_nudged = true;
        self.notify(state);
    }

    /// Wakes the consumer if it sleeps.
    pub(crate) fn wake(&self) {
        self.notify(lock(&self.state));
    }

    fn notify(&self, mut state: MutexGuard<'_, State<T>>) {
        let was_asleep = std::mem::take(&mut state.is_asleep);
        drop(state);
        if was_asleep {
            self.wake.notify_one();
        }
    }

    /// The error that a normal push of this weight would return now.
    pub(crate) fn would_refuse(&self, weight: usize) -> Option<Refused> {
        self.refusal(&lock(&self.state), weight, Urgency::Normal)
    }

    fn refusal(&self, state: &State<T>, weight: usize, urgency: Urgency) -> Option<Refused> {
        if state.is_closed {
            return Some(Refused::Closed);
        }
        let waiting = state.weight;
        let limit = match urgency {
            Urgency::Normal => self.weight_max,
            Urgency::Urgent => self.weight_max.saturating_mul(2),
        };
        // An empty queue accepts an oversized batch, which would otherwise never fit.
        (waiting > 0 && waiting + weight > limit).then_some(Refused::Full { waiting, limit })
    }

    /// Whether `take` would wait.
    pub(crate) fn is_idle(&self) -> bool {
        lock(&self.state).is_idle()
    }

    pub(crate) fn has_items(&self) -> bool {
        !lock(&self.state).items.is_empty()
    }

    /// The weight of the queued items.
    pub(crate) fn weight(&self) -> usize {
        lock(&self.state).weight
    }

    /// Swaps all items into `out`, which must be empty. Waits up to `timeout` for the first one.
    pub(crate) fn take(&self, out: &mut Vec<T>, timeout: Option<Duration>) -> Taken {
        let end = timeout.map(|t| Instant::now() + t);
        let mut state = lock(&self.state);
        loop {
            let is_nudged = std::mem::take(&mut state.is_nudged);
            match state.take(out) {
                Some(taken) => return taken,
                None if state.is_closed => return Taken::Closed,
                None if is_nudged => return Taken::Nudged,
                None => {}
            }
            let left = end.map(|end| end.saturating_duration_since(Instant::now()));
            if left == Some(Duration::ZERO) {
                return Taken::TimedOut;
            }
            state = self.sleep(state, left);
        }
    }

    /// Takes the items, if there are any, in place of the consumer.
    pub(crate) fn try_take(&self, out: &mut Vec<T>) -> Option<Taken> {
        lock(&self.state).take(out)
    }

    /// Waits as `take` does, but takes nothing. Also returns when the consumer is woken.
    pub(crate) fn wait(&self, timeout: Duration) {
        let state = lock(&self.state);
        if state.is_idle() {
            drop(self.sleep(state, Some(timeout)));
        }
    }

    fn sleep<'a>(
        &self,
        mut state: MutexGuard<'a, State<T>>,
        timeout: Option<Duration>,
    ) -> MutexGuard<'a, State<T>> {
        state.is_asleep = true;
        state = match timeout {
            None => self.wake.wait(state).unwrap_or_else(PoisonError::into_inner),
            Some(left) => {
                self.wake.wait_timeout(state, left).unwrap_or_else(PoisonError::into_inner).0
            }
        };
        state.is_asleep = false;
        state
    }

    /// Rejects further pushes. Queued items can still be taken.
    pub(crate) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        self.notify(state);
    }
}

impl<T> State<T> {
    fn add(&mut self, item: T, weight: usize) {
        self.items.push(item);
        self.weight += weight;
        self.since.get_or_insert_with(Instant::now);
    }

    fn is_idle(&self) -> bool {
        self.items.is_empty() && !self.is_nudged && !self.is_closed
    }

    /// Swaps all items into `out`; `None` if there are none.
    fn take(&mut self, out: &mut Vec<T>) -> Option<Taken> {
        if self.items.is_empty() {
            return None;
        }
        std::mem::swap(&mut self.items, out);
        self.weight = 0;
        let waited = self.since.take().map_or(Duration::ZERO, |since| since.elapsed());
        Some(Taken::Items(waited))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn take_drains_the_queue_in_order() {
        let mailbox = Mailbox::new(10);
        mailbox.push(1);
        mailbox.try_push(2, 8, Urgency::Normal).unwrap();
        let full = Refused::Full { waiting: 8, limit: 10 };
        assert_eq!(mailbox.try_push(3, 3, Urgency::Normal), Err(full));
        assert_eq!(mailbox.would_refuse(3), Some(full));
        mailbox.try_push(3, 3, Urgency::Urgent).unwrap();
        mailbox.push(4);
        let mut out = Vec::new();
        assert!(matches!(mailbox.take(&mut out, None), Taken::Items(_)));
        assert_eq!(out, [1, 2, 3, 4]);
        out.clear();
        assert_eq!(mailbox.take(&mut out, Some(Duration::ZERO)), Taken::TimedOut);
        mailbox.push(5);
        mailbox.close();
        assert_eq!(mailbox.try_push(6, 1, Urgency::Urgent), Err(Refused::Closed));
        assert!(matches!(mailbox.take(&mut out, None), Taken::Items(_)));
        assert_eq!(out, [5]);
        out.clear();
        assert_eq!(mailbox.take(&mut out, None), Taken::Closed);
    }

    #[test]
    fn a_nudge_wakes_the_taker_once_and_hides_nothing() {
        let mailbox = Arc::new(Mailbox::new(1));
        let mut out = Vec::new();
        mailbox.nudge();
        mailbox.nudge();
        assert_eq!(mailbox.take(&mut out, None), Taken::Nudged);
        assert_eq!(mailbox.take(&mut out, Some(Duration::ZERO)), Taken::TimedOut);
        mailbox.nudge();
        mailbox.push(1);
        assert!(matches!(mailbox.take(&mut out, None), Taken::Items(_)));
        out.clear();
        assert_eq!(mailbox.take(&mut out, Some(Duration::ZERO)), Taken::TimedOut);
        let taker = std::thread::spawn({
            let mailbox = mailbox.clone();
            move || mailbox.take(&mut Vec::new(), None)
        });
        mailbox.nudge();
        assert_eq!(taker.join().unwrap(), Taken::Nudged);
        mailbox.close();
        mailbox.nudge();
        assert_eq!(mailbox.take(&mut out, None), Taken::Closed);
    }

    #[test]
    fn a_sleeping_taker_misses_nothing() {
        let mailbox = Arc::new(Mailbox::new(1));
        let taker = std::thread::spawn({
            let mailbox = mailbox.clone();
            move || {
                let (mut all, mut out) = (0, Vec::new());
                while mailbox.take(&mut out, None) != Taken::Closed {
                    all += out.drain(..).count();
                }
                all
            }
        });
        let pushers: Vec<_> = (0..3)
            .map(|_| {
                let mailbox = mailbox.clone();
                std::thread::spawn(move || (0..2000).for_each(|i| mailbox.push(i)))
            })
            .collect();
        for pusher in pushers {
            pusher.join().unwrap();
        }
        mailbox.close();
        assert_eq!(taker.join().unwrap(), 6000);
    }
}
