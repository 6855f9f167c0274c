//! Erases deleted values from the log when an operator or a client asks for it.

use std::time::{Duration, Instant};

use atoll_base::{Code, Failure};
use atoll_node::Input;
use atoll_storage::LogError;
use atoll_transport::fatal::abort;

use super::Worker;
use crate::driver::erasures::Waiter;

/// A replica that has no quorum, or waits for a follower, can't cut its log.
const TIMEOUT: Duration = Duration::from_secs(60);
const REMINDER_INTERVAL: Duration = Duration::from_secs(5);

/// The erasure that is running.
pub(super) struct Erasure {
    waiters: Vec<Waiter>,
    deadline: Instant,
    next_reminder: Instant,
}

impl Worker {
    /// Begins, continues or ends an erasure.
    pub(super) fn erase(&mut self) {
        let Some(mut erasure) = self.erasure.take().or_else(|| self.begin_erasure()) else {
            return;
        };
        let now = Instant::now();
        if now >= erasure.next_reminder {
            erasure.next_reminder = now + REMINDER_INTERVAL;
            let (shards, segments) = (self.writer.erasure_pins(), self.writer.excess_segments());
            self.ctx.lanes.broadcast(|| Input::LogPinned { shards: shards.clone(), segments });
        }
        let result = if self.writer.is_erased() {
            Ok(())
        } else if now >= erasure.deadline {
            let shards = Vec::from_iter(self.writer.erasure_pins().iter().map(|it| it.0.0));
            let text = format!("the log is not erased: shards {shards:?} still need its entries");
            Err(Failure::new(Code::Unreachable, text))
        } else {
            // The maintenance writes again what only the old segments have.
            (self.erasure, self.wrote) = (Some(erasure), true);
            return;
        };
        self.writer.end_erasure();
        erasure.waiters.into_iter().for_each(|it| drop(it.send(result.clone())));
        // Callers that have come meanwhile need an erasure of their own.
        self.ctx.log.nudge();
    }

    fn begin_erasure(&mut self) -> Option<Erasure> {
        let waiters = self.ctx.erasures.take_waiters();
        if waiters.is_empty() {
            return None;
        }
        match self.writer.begin_erasure() {
            Ok(()) => Some(Erasure {
                waiters,
                deadline: Instant::now() + TIMEOUT,
                next_reminder: Instant::now(),
            }),
            Err(error @ LogError::DiskFull { .. }) => {
                let failure =
                    Failure::new(Code::DiskFull, format!("the log is not erased: {error}"));
                waiters.into_iter().for_each(|it| drop(it.send(Err(failure.clone()))));
                None
            }
            Err(error) => abort(&format!("the log can't be erased: {error}")),
        }
    }
}
