//! What a worker knows of its program's progress in one stream or partition, and which reports the
//! shard needs (STREAM-13). This module has no clock and sends nothing.

use std::collections::BTreeSet;

use atoll_api::{Token, WorkerState};

/// A report without the names of its worker.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Report {
    pub(super) number: u64,
    pub(super) started: Token,
    pub(super) state: WorkerState,
}

#[derive(Default)]
pub(super) struct Progress {
    /// The last delivery that the worker has fetched.
    pub(super) fetched: Token,
    /// The last one that the program got, or that was skipped.
    passed: Token,
    /// The value of `passed` at the previous tick.
    passed_before: Token,
    /// Deliveries that the program has, and that are in no report.
    unreported: BTreeSet<Token>,
    /// The last delivery whose reservation is confirmed.
    reserved: Token,
    /// The numbers of the last report, and of the last one that says busy.
    last: u64,
    last_busy: u64,
    /// The numbers of the last confirmed report that ends being busy, and of the last confirmed
    /// reservation.
    last_not_busy: u64,
    last_reservation: u64,
    /// Whether the next tick reports being busy, whatever the program does.
    must_offer: bool,
}

impl Progress {
    fn may_be_busy(&self) -> bool {
        self.last_busy > self.last_not_busy
    }

    /// Whether this delivery was fetched twice.
    pub(super) fn has_passed(&self, token: Token) -> bool {
        token <= self.passed
    }

    /// Notes that the program gets a delivery. Returns false if that needs a reservation first.
    ///
    /// A busy worker loses its oldest waiting messages first. So one reservation proves that it
    /// still has all later ones.
    pub(super) fn try_start(&mut self, token: Token, is_suspect: bool) -> bool {
        if (is_suspect || self.last_busy > self.last_reservation) && token > self.reserved {
            return false;
        }
        self.passed = token;
        self.unreported.insert(token);
        true
    }

    /// Notes that another worker has taken a delivery.
    pub(super) fn skip(&mut self, token: Token) {
        self.passed = token;
    }

    pub(super) fn on_settled(&mut self, token: Token) {
        self.unreported.remove(&token);
    }

    /// Has the next tick offer the deliveries that wait, which a pause or a limit may take back.
    pub(super) fn offer_waiting(&mut self) {
        self.must_offer = self.fetched > self.passed;
    }

    /// Whether a tick may find something to report.
    pub(super) fn needs_tick(&self) -> bool {
        !self.unreported.is_empty() || self.fetched > self.passed || self.may_be_busy()
    }

    /// Returns the report that is due. A delivery that is settled before its second tick needs none.
    pub(super) fn tick(&mut self, is_program_away: bool) -> Option<Report> {
        let before = std::mem::replace(&mut self.passed_before, self.passed);
        let offers = std::mem::take(&mut self.must_offer) || is_program_away;
        let is_busy = self.fetched > self.passed && (offers || self.may_be_busy());
        let has_long_task = self.unreported.first().is_some_and(|it| *it <= before);
        let state = if is_busy { WorkerState::Busy } else { WorkerState::Asking };
        (has_long_task || is_busy != self.may_be_busy()).then(|| self.report(state))
    }

    /// Makes a report that changes nothing but the started deliveries.
    pub(super) fn report_started(&mut self) -> Report {
        self.report(if self.may_be_busy() { WorkerState::Busy } else { WorkerState::Asking })
    }

    /// Makes a report, which must be sent until it is answered.
    pub(super) fn report(&mut self, state: WorkerState) -> Report {
        self.last += 1;
        if state == WorkerState::Busy {
            self.last_busy = self.last;
        }
        // A reservation may be refused, and then reports nothing.
        if !matches!(state, WorkerState::Reserving(_)) {
            self.unreported.clear();
        }
        Report { number: self.last, started: self.passed, state }
    }

    pub(super) fn on_confirmed(&mut self, Report { number, state, .. }: Report) {
        if state != WorkerState::Busy {
            self.last_not_busy = self.last_not_busy.max(number);
        }
        if let WorkerState::Reserving(token) = state {
            (self.reserved, self.last_reservation) = (token, number);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_fetched(token: u64) -> Progress {
        Progress { fetched: Token(token), ..Progress::default() }
    }

    #[test]
    fn only_a_long_task_is_reported() {
        let mut progress = with_fetched(2);
        assert!(progress.try_start(Token(1), false));
        assert_eq!(progress.tick(false), None);
        progress.on_settled(Token(1));
        assert!(progress.try_start(Token(2), false));
        assert_eq!(progress.tick(false), None);
        let expected = Report { number: 1, started: Token(2), state: WorkerState::Asking };
        assert_eq!(progress.tick(true), Some(expected));
        assert!(!progress.needs_tick());
    }

    #[test]
    fn worker_that_was_busy_reserves_one_message() {
        let mut progress = with_fetched(3);
        assert_eq!(progress.tick(true).map(|it| it.state), Some(WorkerState::Busy));
        assert_eq!(progress.tick(false), None);
        assert!(!progress.try_start(Token(1), false));
        let reservation = progress.report(WorkerState::Reserving(Token(1)));
        progress.on_confirmed(reservation);
        assert!(progress.try_start(Token(1), false) && progress.try_start(Token(2), false));
        assert!(!progress.try_start(Token(3), true), "a suspect is always reserved");
    }

    #[test]
    fn reservation_that_is_older_than_a_busy_report_covers_one_message() {
        let mut progress = with_fetched(2);
        let reservation = progress.report(WorkerState::Reserving(Token(1)));
        assert_eq!(progress.tick(true).map(|it| it.state), Some(WorkerState::Busy));
        progress.on_confirmed(reservation);
        assert!(progress.try_start(Token(1), true) && !progress.try_start(Token(2), false));
    }

    #[test]
    fn worker_that_lost_its_waiting_messages_asks_again() {
        let mut progress = with_fetched(1);
        progress.tick(true);
        progress.skip(Token(1));
        let asking = progress.tick(false).unwrap();
        assert_eq!(asking.state, WorkerState::Asking);
        progress.on_confirmed(asking);
        assert!(!progress.needs_tick());
        assert!(!progress.try_start(Token(2), false), "this may come from an earlier response");
    }
}
