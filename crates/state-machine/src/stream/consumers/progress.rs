//! Which of a worker's messages its program has received (STREAM-13).
//!
//! A worker fetches messages ahead, and reports how far its program has come. The report follows
//! the program, so that a message which is acknowledged quickly costs no further log entry.
//!
//! After a crash, a message that was not reported may or may not have reached the program. It
//! counts no failure and becomes a *suspect*. A worker *reserves* a suspect before its program gets
//! it, so that the next crash does count.

use atoll_api::{Token, WorkerReport, WorkerState};
use atoll_base::injected_bug;

/// What a worker has reported.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Progress {
    /// The program has received the deliveries up to this token.
    pub(crate) started: Token,
    /// The deliveries up to this token do not go to idle workers. It is at least `started`.
    pub(crate) reserved: Token,
    /// The number of the latest report.
    pub(crate) report: u64,
    /// See [`WorkerState::Busy`].
    pub(crate) is_busy: bool,
}

/// What a crash means for one of the worker's messages.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum AtCrash {
    /// The program had it.
    Started,
    /// The program may have had it.
    Unknown,
    /// The program did not have it.
    Waiting,
}

impl Progress {
    /// That of a worker without reports, whose program counts as having all of its messages.
    pub(crate) const WITHOUT_REPORTS: Self =
        Self { started: Token(u64::MAX), reserved: Token(u64::MAX), report: 0, is_busy: false };

    pub(crate) fn apply(&mut self, report: &WorkerReport) {
        self.started = self.started.max(report.started);
        self.reserved = self.reserved.max(self.started);
        if let WorkerState::Reserving(token) = report.state {
            self.reserved = self.reserved.max(token);
        }
        if report.number > self.report {
            (self.report, self.is_busy) = (report.number, report.state == WorkerState::Busy);
        }
    }

    pub(crate) fn at_crash(&self, token: Token, is_suspect: bool) -> AtCrash {
        let started = if is_suspect { self.reserved } else { self.started };
        if token <= started || injected_bug!(WaitingMessageFails) {
            AtCrash::Started
        } else if token <= self.reserved || !(self.is_busy || is_suspect) {
            AtCrash::Unknown
        } else {
            AtCrash::Waiting
        }
    }
}
