//! Lets a program work on a suspect alone, so that a message which kills its worker takes no others
//! along.
//!
//! The wait has a limit, since a program may need several messages before it acknowledges any.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::{Delivery as Given, Token};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::membership::Membership;

const WAIT_MAX: Duration = Duration::from_secs(3600);

/// The messages of all partitions that the program has and has not settled.
#[derive(Default)]
struct Counts {
    all: usize,
    suspects: usize,
    /// The limit of a wait for the latest suspect.
    wait: Duration,
    /// A wait has reached its limit, and the program has settled nothing since.
    is_overdue: bool,
}

impl Counts {
    fn admits(&self, is_suspect: bool) -> bool {
        self.is_overdue || (if is_suspect { self.all } else { self.suspects }) == 0
    }
}

/// Decides when the program may get its next message.
pub(super) struct Isolation {
    counts: watch::Sender<Counts>,
    /// The limit of a wait for a suspect without failures. It doubles with each failure.
    wait: Duration,
}

impl Isolation {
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
        if self.counts.borrow().admits(given.is_suspect) {
            return;
        }
        let wait = if given.is_suspect { self.wait_for(given) } else { self.counts.borrow().wait };
        let deadline = *since.get_or_insert_with(Instant::now) + wait;
        let mut counts = self.counts.subscribe();
        if timeout_at(deadline, counts.wait_for(|it| it.admits(given.is_suspect))).await.is_err() {
            self.counts.send_modify(|it| it.is_overdue = true);
        }
    }

    /// Counts a message that the program gets.
    pub(super) fn start(&self, given: &Given, membership: Arc<Membership>) -> Running {
        self.counts.send_modify(|it| {
            it.all += 1;
            if given.is_suspect {
                (it.suspects, it.wait) = (it.suspects + 1, self.wait_for(given));
            }
        });
        let (token, is_suspect) = (given.token, given.is_suspect);
        Running { counts: self.counts.clone(), membership, token, is_suspect }
    }
}

/// The program works on a message until this is dropped.
pub(super) struct Running {
    counts: watch::Sender<Counts>,
    membership: Arc<Membership>,
    token: Token,
    is_suspect: bool,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.membership.progress().on_settled(self.token);
        self.counts.send_modify(|it| {
            (it.all, it.suspects) = (it.all - 1, it.suspects - usize::from(self.is_suspect));
            it.is_overdue = false;
        });
    }
}
