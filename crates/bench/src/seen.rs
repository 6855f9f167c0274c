//! Latencies and errors that clients observed during the measured interval.

use std::time::{Duration, Instant};

use atoll_base::Histogram;

/// Latencies and errors of one or more clients.
#[derive(Default)]
pub(crate) struct Samples {
    /// Latencies of operations that succeeded within the window.
    pub(crate) latencies: Histogram,
    /// Operations that failed within the window.
    pub(crate) errors: u64,
    /// The first failure's text.
    pub(crate) first_error: Option<String>,
}

impl Samples {
    /// Adds another client's samples.
    pub(crate) fn add(&mut self, other: Self) {
        self.latencies.merge(&other.latencies);
        self.errors += other.errors;
        self.first_error = self.first_error.take().or(other.first_error);
    }

    /// Counts one operation, if it ended within the window.
    pub(crate) fn record(&mut self, begin: Instant, end: Instant, window: Window) {
        if end >= window.from && end < window.to {
            self.latencies.record(end - begin);
        }
    }

    /// Counts a failure, then pauses so as not to spin on a server that fails fast.
    pub(crate) async fn fail(&mut self, error: anyhow::Error, window: Window) {
        let now = Instant::now();
        self.errors += u64::from(now >= window.from && now < window.to);
        self.first_error.get_or_insert_with(|| format!("{error:#}"));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The measured interval and the rate of the load.
#[derive(Clone, Copy)]
pub(crate) struct Window {
    /// From here on operations are counted.
    pub(crate) from: Instant,
    /// No operation begins after this, and none that ends after it is counted.
    pub(crate) to: Instant,
    /// Operations per second of all clients together; without it each is a closed loop.
    pub(crate) rate: Option<f64>,
}

/// One client's fixed schedule of operations. A delay caused by a slow earlier response counts as
/// latency (no coordinated omission).
pub(crate) struct Pace {
    next: Option<Instant>,
    every: Duration,
}

impl Pace {
    /// The pace of client `number` of `clients`, which take turns.
    pub(crate) fn new(window: Window, number: usize, clients: usize) -> Self {
        let turn = |n: usize| {
            window.rate.map_or(Duration::ZERO, |r| Duration::from_secs_f64(n as f64 / r))
        };
        Self { next: window.rate.map(|_| Instant::now() + turn(number)), every: turn(clients) }
    }

    /// Waits for the next operation's time; returns when that was.
    pub(crate) async fn begin(&mut self) -> Instant {
        let Some(due) = self.next else { return Instant::now() };
        self.next = Some(due + self.every);
        if due <= Instant::now() {
            return due;
        }
        // Timer delay does not count as server latency.
        tokio::time::sleep_until(due.into()).await;
        Instant::now()
    }
}
