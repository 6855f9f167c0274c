//! The task that begins a runner's jobs, and stops the runner.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_base::{Code, Failure};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::attempt::{Attempt, Callbacks};
use super::job::{RunningJob, Shared};
use crate::stream::fetch::{
    FetchRequest, Fetched, FetchedJob, Fetcher, LateReports, RunningDelivery,
};
use crate::stream::{AckQueue, AckTask, Stream, is_transient};

/// How long the handlers that were told to stop have for their cleanup.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(1);
/// How long the worker may take to leave, beyond the grace period.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the runner asks whether the jobs of its handlers are lost.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The wait after a call that has failed. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_millis(200);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// What the dispatcher shares with the calls that stop it.
struct Slots {
    concurrency: u32,
    free: Arc<Semaphore>,
    /// Tells the handlers to stop. Each attempt has a receiver.
    is_stopped: watch::Sender<bool>,
}

pub(super) struct Dispatcher {
    fetcher: Fetcher,
    streams: Vec<Stream>,
    consumer: Bytes,
    ttl: Duration,
    callbacks: Arc<Callbacks>,
    /// The jobs whose attempts may still run.
    running: BTreeMap<RunningDelivery, Weak<Shared>>,
    /// By the names of a keyspace and of a stream or partition in it.
    acks: BTreeMap<(String, Bytes), (AckTask, AckQueue)>,
    reports: LateReports,
    /// When the last call that succeeded has ended.
    renewed_at: Instant,
    checked_at: Option<Instant>,
}

impl Slots {
    fn free(&self) -> u32 {
        self.free.available_permits() as u32
    }

    async fn all_ended(&self) {
        self.is_stopped.closed().await;
        drop(self.free.acquire_many(self.concurrency).await);
    }
}

impl Dispatcher {
    pub(super) fn new(
        fetcher: Fetcher,
        streams: Vec<Stream>,
        (consumer, ttl): (Bytes, Duration),
        callbacks: Callbacks,
    ) -> Self {
        let (running, acks, reports) = Default::default();
        let (callbacks, renewed_at) = (Arc::new(callbacks), Instant::now());
        Self {
            fetcher,
            streams,
            consumer,
            ttl,
            callbacks,
            running,
            acks,
            reports,
            renewed_at,
            checked_at: None,
        }
    }

    /// Stops in this order: no new jobs, the grace period, handlers are told, the worker leaves.
    pub(super) async fn run(
        mut self,
        concurrency: u32,
        mut grace_ends_at: watch::Receiver<Option<Instant>>,
        mut client_closed: watch::Receiver<bool>,
    ) {
        let free = Arc::new(Semaphore::new(concurrency as usize));
        let slots = Slots { concurrency, free, is_stopped: watch::Sender::new(false) };
        let work = async {
            tokio::select! {
                biased;
                _ = grace_ends_at.wait_for(Option::is_some) => {}
                never = self.dispatch(&slots, true) => match never {},
            }
            tokio::select! {
                biased;
                () = slots.all_ended() => {}
                () = grace_period(&mut grace_ends_at) => {}
                never = self.dispatch(&slots, false) => match never {},
            }
        };
        tokio::select! {
            biased;
            _ = client_closed.changed() => {}
            () = work => {}
        }
        slots.is_stopped.send_replace(true);
        let _ = timeout(CLEANUP_TIMEOUT, slots.all_ended()).await;
        // During an outage, the worker's leases end it instead.
        let is_overdue = async {
            if grace_ends_at.borrow().is_some() {
                grace_period(&mut grace_ends_at).await;
            }
            sleep(LEAVE_TIMEOUT).await;
        };
        tokio::select! {
            () = self.leave() => {}
            () = is_overdue => {}
        }
        // `Client::close` waits for this.
        drop(client_closed);
    }

    async fn leave(&mut self) {
        let acks = std::mem::take(&mut self.acks).into_values();
        join_all(acks.map(|(task, _)| task.finish())).await;
        if let Err(failure) = self.fetcher.leave().await {
            self.callbacks.report(&failure, None);
        }
    }

    /// Keeps the worker alive, and begins jobs if `takes_jobs` is set. Cancel safe: yes.
    async fn dispatch(&mut self, slots: &Slots, takes_jobs: bool) -> Infallible {
        let mut backoff = BACKOFF_MIN;
        loop {
            // A handler that ends during the call may come too late for it.
            let free_before = slots.free();
            let fetched = match self.fetch(slots, takes_jobs).await {
                Ok(fetched) => fetched,
                Err(failure) => {
                    self.callbacks.report(&failure, None);
                    if failure.code == Code::NotFound {
                        std::mem::take(&mut self.running).into_values().for_each(lose);
                    }
                    // A worker with jobs must be renewed soon after an outage.
                    let is_urgent = is_transient(&failure) || !self.running.is_empty();
                    sleep(if is_urgent {
                        backoff.min(self.fetcher.interval() / 2)
                    } else {
                        backoff
                    })
                    .await;
                    backoff = BACKOFF_MAX.min(backoff * 2);
                    continue;
                }
            };
            backoff = BACKOFF_MIN;
            let Fetched { jobs, pause, has_rejoined, lost, problems, reports } = fetched;
            self.checked_at.take_if(|_| has_rejoined);
            lost.iter().filter_map(|it| self.running.remove(it)).for_each(lose);
            problems.iter().for_each(|(_, failure)| self.callbacks.report(failure, None));
            reports.into_iter().for_each(|report| self.reports.add(report, ()));
            let free = free_before.saturating_sub(jobs.len() as u32);
            jobs.into_iter().for_each(|job| self.begin(job, slots));
            // No job can begin before a handler has ended.
            let has_ended = async {
                match takes_jobs {
                    true => drop(slots.free.acquire_many(slots.concurrency.min(free + 1)).await),
                    false => std::future::pending().await,
                }
            };
            if !pause.is_zero() {
                let _ = timeout(pause, has_ended).await;
            }
            // The tasks of the jobs run first, and more of them may end meanwhile.
            tokio::task::yield_now().await;
        }
    }

    async fn fetch(&mut self, slots: &Slots, takes_jobs: bool) -> Result<Fetched, Failure> {
        let is_check_due = self.checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL);
        if is_check_due {
            self.running
                .retain(|_, job| job.upgrade().is_some_and(|it| it.slot.strong_count() > 0));
            self.checked_at = Some(Instant::now());
        }
        let running = Vec::from_iter(self.running.keys().copied().take_while(|_| is_check_due));
        let in_progress =
            || u64::from(slots.concurrency - if takes_jobs { slots.free() } else { 0 });
        let wait = if self.running.is_empty() { Duration::MAX } else { CHECK_INTERVAL };
        let request = FetchRequest {
            in_progress: &in_progress,
            wait,
            may_report_later: true,
            running: &running,
        };
        let mut call = pin!(self.fetcher.fetch(&request));
        let fetched = tokio::select! {
            biased;
            () = sleep_until(self.renewed_at + self.ttl), if !self.running.is_empty() => {
                let text = format!("the worker's session was not renewed within its ttl of {:?}", self.ttl);
                self.callbacks.report(&Failure::new(Code::Unreachable, text), None);
                std::mem::take(&mut self.running).into_values().for_each(lose);
                call.await
            }
            fetched = &mut call => fetched,
        }?;
        self.renewed_at = Instant::now();
        Ok(fetched)
    }

    fn begin(&mut self, fetched: FetchedJob, slots: &Slots) {
        // Only this task takes slots, and it has asked for no more jobs than it has free ones.
        let slot = Arc::clone(&slots.free).try_acquire_owned().expect("a slot is free");
        let retries = self.fetcher.retries(&fetched).expect("this worker is a runner");
        let (slot, part, running) = (Arc::new(slot), &fetched.part, fetched.running());
        let acks = self.acks.entry((part.keyspace().name().to_owned(), part.name().clone()));
        let acks = acks.or_insert_with(|| AckTask::spawn(part.clone())).1.clone();
        let (result, is_ending, has_ended, lost) = Default::default();
        let job = RunningJob(Arc::new(Shared {
            delivery: fetched.delivery_id(self.consumer.clone()),
            stream: self.streams[fetched.queue].clone(),
            slot: Arc::downgrade(&slot),
            fetched,
            retries,
            result,
            is_ending,
            has_ended,
            lost,
            queued: Arc::default(),
        }));
        self.running.insert(running, Arc::downgrade(&job.0));
        let attempt = Attempt {
            job,
            callbacks: Arc::clone(&self.callbacks),
            acks,
            is_stopped: slots.is_stopped.subscribe(),
            keeps_slot_until_settled: self.streams.len() > 1,
        };
        tokio::spawn(attempt.run(slot));
    }
}

/// Tells a job's handler to stop.
fn lose(job: Weak<Shared>) {
    if let Some(job) = job.upgrade().filter(|it| !it.is_ending.load(Ordering::Acquire)) {
        job.lost.notify_one();
    }
}

/// Waits for the end of the grace period, which a later call may bring forward.
async fn grace_period(ends_at: &mut watch::Receiver<Option<Instant>>) {
    loop {
        let Some(end) = *ends_at.borrow_and_update() else { return };
        tokio::select! {
            () = sleep_until(end) => return,
            Ok(()) = ends_at.changed() => {}
        }
    }
}
