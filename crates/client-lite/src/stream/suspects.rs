//! Lets a program work on a suspect alone, so that a message which kills its worker takes no others
//! along.
//!
//! The wait has a limit, since a program may need several messages before it acknowledges any.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{Delivery as Given, Token};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::membership::Membership;

const WAIT_MAX: Duration = Duration::from_secs(3600);
/// How often a wait checks whether the worker has lost the messages that it waits for.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// A message that the program has.
struct Task {
    is_suspect: bool,
    hold_ends_at: Option<Instant>,
    membership: Arc<Membership>,
}

impl Task {
    fn is_lost(&self) -> bool {
        self.membership.is_over() || self.hold_ends_at.is_some_and(|it| it <= Instant::now())
    }
}

/// The messages of all partitions that the program has and has not settled.
#[derive(Default)]
struct Counts {
    all: BTreeMap<u64, Task>,
    last_number: u64,
    suspects: usize,
    /// The limit of a wait for the latest suspect.
    wait: Duration,
    /// A wait has reached its limit, and the program has settled nothing since.
    is_overdue: bool,
}

impl Counts {
    fn admits(&self, is_suspect: bool) -> bool {
        let is_in_the_way = |it: &Task| (is_suspect || it.is_suspect) && !it.is_lost();
        self.is_overdue
            || !is_suspect && self.suspects == 0
            || !self.all.values().any(is_in_the_way)
    }
}

/// Decides when the program may get its next message.
#[derive(Clone)]
pub(super) struct Isolation {
    counts: watch::Sender<Counts>,
    /// The limit of a wait for a suspect without failures. It doubles with each failure.
    wait: Duration,
}

impl Isolation {
    /// Ends once the program has settled or lost all its messages.
    pub(super) async fn idle(&self) {
        let mut counts = self.counts.subscribe();
        let is_idle = |it: &Counts| it.all.values().all(Task::is_lost);
        while timeout(CHECK_INTERVAL, counts.wait_for(is_idle)).await.is_err() {}
    }

    pub(super) fn new(wait: Duration) -> Self {
        Self { counts: watch::Sender::default(), wait }
    }

    fn wait_for(&self, suspect: &Given) -> Duration {
        self.wait.saturating_mul(1 << suspect.failures.min(12)).min(WAIT_MAX)
    }

    /// Waits until the program may get this message. `since` keeps the start of the wait.
    ///
    /// Cancel safe: yes.
    pub(super) async fn admit(&self, given: &Given, since: &mut Option<Instant>) {
        let is_suspect = given.is_suspect;
        if self.counts.borrow().admits(is_suspect) {
            return;
        }
        let wait = if is_suspect { self.wait_for(given) } else { self.counts.borrow().wait };
        let deadline = *since.get_or_insert_with(Instant::now) + wait;
        if Instant::now() >= deadline {
            return self.counts.send_modify(|it| it.is_overdue = true);
        }
        let mut counts = self.counts.subscribe();
        while timeout(CHECK_INTERVAL, counts.wait_for(|it| it.admits(is_suspect))).await.is_err() {
            if Instant::now() >= deadline {
                self.counts.send_modify(|it| it.is_overdue = true);
            }
        }
    }

    /// Counts a message that the program gets.
    pub(super) fn start(&self, given: &Given, membership: Arc<Membership>) -> Running {
        let hold = (given.hold_ms > 0).then(|| Duration::from_millis(given.hold_ms));
        let hold_ends_at = hold.and_then(|it| Instant::now().checked_add(it));
        let (is_suspect, mut number) = (given.is_suspect, 0);
        self.counts.send_modify(|it| {
            it.last_number += 1;
            number = it.last_number;
            it.all.insert(number, Task { is_suspect, hold_ends_at, membership });
            if is_suspect {
                (it.suspects, it.wait) = (it.suspects + 1, self.wait_for(given));
            }
        });
        Running { counts: self.counts.clone(), number, token: given.token }
    }
}

/// The program works on a message until this is dropped.
pub(super) struct Running {
    counts: watch::Sender<Counts>,
    number: u64,
    token: Token,
}

impl Drop for Running {
    fn drop(&mut self) {
        let mut task = None;
        self.counts.send_modify(|it| {
            task = it.all.remove(&self.number);
            it.suspects -= task.iter().filter(|it| it.is_suspect).count();
            it.is_overdue = false;
        });
        if let Some(task) = task {
            task.membership.progress().on_settled(self.token);
        }
    }
}
