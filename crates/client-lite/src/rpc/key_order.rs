//! Keeps the calls of one task on one key in the order in which they began. Outside a task the
//! thread counts, which in Python is that of the event loop.
//!
//! A retry could overtake a later call. So a call is sent only after the earlier calls on its key
//! have ended. A call that is alone on its key needs no timer and no channel.
//!
//! A program may keep a future without polling it. So a call that waits wakes the first running
//! call from time to time, and takes it out of the order if no poll follows.

use std::collections::{BTreeMap, HashMap};
use std::future::poll_fn;
use std::hash::{BuildHasher, Hash, RandomState};
use std::pin::Pin;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Duration;

use atoll_base::{Code, Failure, Happened, Revision};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

/// Threads seldom wait for the same one of so many locks.
const TABLES: usize = 32;
/// The shortest time between two checks that the running call is still polled.
const PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// The same after a call was removed, since a program often keeps many futures without polling them.
const SHORT_PROBE_INTERVAL: Duration = Duration::from_millis(1);
/// More than one, because a task that was busy may poll its futures in any order.
const MISSED_PROBES_MAX: u32 = 3;

/// The revision and number of an increment, or its refusal at a bound.
pub(crate) type Counted = Result<(Revision, i64), Failure>;

/// Which consecutive calls may run together.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Runs with other reads.
    Read,
    /// Runs alone.
    Write,
    /// Runs with other publishes of a stream's queue, which keeps their order.
    Batched,
    /// Runs with the increments whose arguments have this hash.
    Increment(u64),
    /// Runs with other additions to a leaderless counter.
    Addition,
}

/// The keys that have calls. Two keys with the same hash only wait for each other.
#[derive(Default)]
pub(crate) struct KeyOrder {
    hasher: RandomState,
    tables: [Mutex<Table>; TABLES],
}

#[derive(Default)]
struct Table {
    queues: HashMap<u64, Queue>,
    /// By hash and number. A map in each queue would cost each call an allocation.
    running: BTreeMap<(u64, u64), Running>,
    last_number: u64,
}

#[derive(Default)]
struct Running {
    polls: u64,
    waker: Option<Waker>,
}

#[derive(Default)]
struct Queue {
    running: usize,
    /// The calls that may join the running ones.
    shared: Option<Access>,
    waiting: BTreeMap<u64, (Access, oneshot::Sender<()>)>,
    /// The increments that have a result, while equal ones still run.
    counted: BTreeMap<u64, (Counted, oneshot::Sender<Counted>)>,
    progressed_at: Option<Instant>,
}

/// A call's place in the order of its key, until it is dropped.
pub(crate) struct Turn<'a> {
    order: &'a KeyOrder,
    hash: u64,
    number: u64,
    started: Option<oneshot::Receiver<()>>,
}

impl KeyOrder {
    pub(crate) fn enter(&self, key: impl Hash, access: Access) -> Turn<'_> {
        let caller = tokio::task::try_id().ok_or_else(|| std::thread::current().id());
        let hash = self.hash_of((caller, key));
        let mut table = self.table(hash);
        table.last_number += 1;
        let number = table.last_number;
        let queue = table.queues.entry(hash).or_default();
        let started = if queue.waiting.is_empty() && queue.admits(access) {
            queue.running += 1;
            queue.shared = (access != Access::Write).then_some(access);
            table.running.insert((hash, number), Running::default());
            None
        } else {
            let (start, started) = oneshot::channel();
            queue.waiting.insert(number, (access, start));
            Some(started)
        };
        Turn { order: self, hash, number, started }
    }

    pub(crate) fn hash_of(&self, value: impl Hash) -> u64 {
        self.hasher.hash_one(value)
    }

    fn table(&self, hash: u64) -> MutexGuard<'_, Table> {
        self.tables[hash as usize % TABLES].lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Table {
    fn remove(&mut self, hash: u64, number: u64) {
        let Some(queue) = self.queues.get_mut(&hash) else { return };
        queue.waiting.remove(&number);
        if self.running.remove(&(hash, number)).is_some() {
            queue.running -= 1;
        }
        self.advance(hash);
    }

    fn advance(&mut self, hash: u64) {
        let Some(queue) = self.queues.get_mut(&hash) else { return };
        if queue.running == 0 && !queue.counted.is_empty() {
            queue.hand_out_counts();
        }
        while queue.waiting.values().next().is_some_and(|it| queue.admits(it.0))
            && let Some((number, (access, start))) = queue.waiting.pop_first()
        {
            queue.running += 1;
            self.running.insert((hash, number), Running::default());
            // Futures wake in any order, so a publish admits the next one only in `on_batched`.
            queue.shared = (!matches!(access, Access::Write | Access::Batched)).then_some(access);
            let _ = start.send(());
        }
        if queue.running == 0 {
            self.queues.remove(&hash);
        }
    }

    /// Wakes the first running call. Returns its number, and how often it was polled.
    fn probe(&mut self, hash: u64) -> Option<(u64, u64)> {
        let (&(_, number), call) = self.running.range_mut((hash, 0)..=(hash, u64::MAX)).next()?;
        if let Some(waker) = call.waker.take() {
            waker.wake();
        }
        Some((number, call.polls))
    }
}

impl Queue {
    fn admits(&self, access: Access) -> bool {
        self.running == 0 || self.shared == Some(access)
    }

    /// The first call gets the first result, and the last calls get the refusals.
    fn hand_out_counts(&mut self) {
        let (mut results, callers): (Vec<_>, Vec<_>) =
            std::mem::take(&mut self.counted).into_values().unzip();
        results.sort_by_key(|it| (it.is_err(), it.as_ref().ok().copied()));
        for (caller, result) in callers.into_iter().zip(results) {
            let _ = caller.send(result);
        }
    }
}

impl Turn<'_> {
    pub(crate) fn must_wait(&self) -> bool {
        self.started.is_some()
    }

    /// Waits for the earlier calls, and returns the call's deadline. That is at least `extension`
    /// after the last of them has succeeded or lost its place.
    pub(crate) async fn wait(
        &mut self,
        mut deadline: Instant,
        extension: Option<Duration>,
    ) -> Result<Instant, Failure> {
        let Some(mut started) = self.started.take() else { return Ok(deadline) };
        loop {
            let has_started = self.receive(&mut started, deadline).await.is_some();
            let progressed_at = self.table().queues.get(&self.hash).and_then(|it| it.progressed_at);
            if let Some((at, extension)) = progressed_at.zip(extension) {
                deadline = deadline.max(at + extension);
            }
            if deadline <= Instant::now() {
                let text = "deadline passed while the call waited for earlier calls on its key";
                return Err(Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No));
            }
            if has_started {
                return Ok(deadline);
            }
        }
    }

    /// Runs the work of a call, and records that it is polled and whether it succeeds.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Failure>>>(
        turn: Option<&Self>,
        mut work: Pin<&mut F>,
    ) -> Result<T, Failure> {
        let result = poll_fn(|context| {
            let polled = work.as_mut().poll(context);
            if polled.is_pending()
                && let Some(turn) = turn
                && let Some(call) = turn.table().running.get_mut(&(turn.hash, turn.number))
            {
                call.polls += 1;
                call.waker = Some(context.waker().clone());
            }
            polled
        })
        .await;
        if result.is_ok()
            && let Some(turn) = turn
            && let Some(queue) = turn.table().queues.get_mut(&turn.hash)
            && !queue.waiting.is_empty()
        {
            queue.progressed_at = Some(Instant::now());
        }
        result
    }

    /// The message is in its stream's queue, so the next one may follow it.
    pub(crate) fn on_batched(&self) {
        let mut table = self.table();
        let last = table.running.range((self.hash, 0)..=(self.hash, u64::MAX)).next_back();
        if last.is_some_and(|(&(_, number), _)| number == self.number)
            && let Some(queue) = table.queues.get_mut(&self.hash)
        {
            queue.shared = Some(Access::Batched);
            table.advance(self.hash);
        }
    }

    /// Exchanges results with the equal increments that ran together with this one.
    pub(crate) async fn exchange(&self, own: Counted, deadline: Instant) -> Counted {
        let Some(mut receiver) = self.offer(&own) else { return own };
        if let Some(result) = Box::pin(self.receive(&mut receiver, deadline)).await {
            return result;
        }
        if let Some(queue) = self.table().queues.get_mut(&self.hash) {
            queue.counted.remove(&self.number);
        }
        receiver.try_recv().unwrap_or(own)
    }

    /// `None` means that the call keeps its own result.
    fn offer(&self, own: &Counted) -> Option<oneshot::Receiver<Counted>> {
        let mut table = self.table();
        let is_running = table.running.contains_key(&(self.hash, self.number));
        let queue = table.queues.get_mut(&self.hash)?;
        if !is_running || (queue.running == 1 && queue.counted.is_empty()) {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        queue.counted.insert(self.number, (own.clone(), sender));
        // Or a steady flow of increments would hold the results back.
        queue.shared = None;
        table.remove(self.hash, self.number);
        Some(receiver)
    }

    /// Waits for other calls until the deadline, and removes those that are no longer polled.
    async fn receive<T>(
        &self,
        receiver: &mut oneshot::Receiver<T>,
        deadline: Instant,
    ) -> Option<T> {
        let mut shortest = PROBE_INTERVAL;
        let mut interval = shortest;
        let mut last_probe = None;
        let mut missed = 0;
        loop {
            let until = deadline.min(Instant::now() + interval);
            match timeout_at(until, &mut *receiver).await {
                Ok(received) => return received.ok(),
                Err(_) if until == deadline => return None,
                Err(_) => {}
            }
            let mut table = self.table();
            let probe = table.probe(self.hash);
            missed = if probe == last_probe { missed + 1 } else { 0 };
            last_probe = probe;
            // The calls of a long burst seldom wake while it makes progress.
            interval = if missed == 0 { interval * 2 } else { shortest };
            if let Some((number, _)) = probe.filter(|_| missed >= MISSED_PROBES_MAX) {
                table.remove(self.hash, number);
                (shortest, interval) = (SHORT_PROBE_INTERVAL, SHORT_PROBE_INTERVAL);
                if let Some(queue) = table.queues.get_mut(&self.hash) {
                    queue.progressed_at = Some(Instant::now());
                }
            }
        }
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.order.table(self.hash)
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        self.table().remove(self.hash, self.number);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn starts(turn: &mut Turn<'_>) -> bool {
        turn.started.as_mut().is_none_or(|it| it.try_recv().is_ok())
    }

    #[test]
    fn cancelled_call_lets_no_later_call_overtake() {
        let order = KeyOrder::default();
        let [first, cancelled, mut last] = [Access::Write; 3].map(|it| order.enter("a", it));
        assert!(!order.enter("b", Access::Write).must_wait());
        drop(cancelled);
        assert!(!starts(&mut last));
        drop(first);
        assert!(starts(&mut last));
        drop(last);
        assert!(order.tables.iter().all(|it| it.lock().unwrap().queues.is_empty()));
    }

    #[tokio::test]
    async fn tasks_do_not_wait_for_each_other() {
        let order = std::sync::Arc::new(KeyOrder::default());
        let shared = std::sync::Arc::clone(&order);
        let _first = order.enter("a", Access::Write);
        let other = tokio::spawn(async move { shared.enter("a", Access::Write).must_wait() });
        assert!(!other.await.unwrap());
    }

    #[tokio::test]
    async fn call_that_is_not_polled_loses_its_place() {
        let order = KeyOrder::default();
        let _unpolled = [Access::Write; 128].map(|it| order.enter("a", it));
        let mut last = order.enter("a", Access::Read);
        let timeout = Duration::from_secs(10);
        last.wait(Instant::now() + timeout, Some(timeout)).await.unwrap();
    }

    #[test]
    fn equal_increments_run_together_and_get_their_results_in_order() {
        let order = KeyOrder::default();
        let [first, second] = [Access::Increment(1); 2].map(|it| order.enter("a", it));
        assert!(!second.must_wait());
        assert!(order.enter("a", Access::Increment(2)).must_wait());
        let mut late = second.offer(&Ok((Revision(1), -1))).unwrap();
        let mut early = first.offer(&Ok((Revision(2), -2))).unwrap();
        assert_eq!(early.try_recv().unwrap().unwrap().1, -1);
        assert_eq!(late.try_recv().unwrap().unwrap().1, -2);
    }
}
