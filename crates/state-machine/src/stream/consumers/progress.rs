//! Which of a worker's messages its program has received (STREAM-13).
//!
//! A worker fetches messages ahead, and reports how far its program has come. The report follows
//! the program, so that a message which is acknowledged quickly costs no further log entry.
//!
//! After a crash, a message that was not reported may or may not have reached the program. It
//! counts no failure and becomes a *suspect*. A worker *reserves* a suspect before its program gets
//! it, so that the next crash does count.

use atoll_api::consumer_control::RESERVATION_REPEATS_MAX;
use atoll_api::{Token, WorkerReport, WorkerState};
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Term, Timestamp, injected_bug};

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
    pub(crate) silence: Silence,
}

/// How long a consumer with a rate waits for a worker's report (STREAM-17). Since format 6.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) struct Silence {
    /// When its unreported deliveries lapse, by the clock of the leader of this term.
    pub(crate) deadline: Option<(Timestamp, Term)>,
    /// The unreported deliveries up to this token have lapsed.
    pub(crate) lapsed: Token,
    /// Its last reservation lets it start deliveries until this time at most.
    pub(crate) may_start_until: Timestamp,
    /// How often the wait is doubled, so that slow workers don't lose every delivery to each other.
    pub(crate) doublings: u8,
    /// False for a worker of an earlier release, which starts deliveries without a reservation.
    pub(crate) may_lapse: bool,
    /// The number of the report with its last accepted reservation.
    pub(crate) reservation: u64,
    /// How often it had reserved the same delivery before.
    pub(crate) repeats: u8,
}

impl Silence {
    pub(crate) const NONE: Self = Self {
        deadline: None,
        lapsed: Token(0),
        may_start_until: Timestamp(0),
        doublings: 0,
        may_lapse: false,
        reservation: 0,
        repeats: 0,
    };

    pub(crate) fn encode(&self, w: &mut Writer) {
        w.optional(self.deadline, |w, (at, term)| w.varint(at.0).varint(term.0));
        w.varint(self.lapsed.0).varint(self.may_start_until.0).u8(self.doublings);
        w.u8(u8::from(self.may_lapse)).varint(self.reservation).u8(self.repeats);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            deadline: r.optional("deadline of a report", |r, what| {
                Ok((Timestamp(r.varint(what)?), Term(r.varint(what)?)))
            })?,
            lapsed: Token(r.varint("lapsed token")?),
            may_start_until: Timestamp(r.varint("end of a reservation")?),
            doublings: r.u8("doublings of a wait")?,
            may_lapse: r.bool("whether deliveries may lapse")?,
            reservation: r.varint("number of a reservation")?,
            repeats: r.u8("repeats of a reservation")?.min(RESERVATION_REPEATS_MAX),
        })
    }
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
    /// The progress of a worker that sends no reports. Its program counts as having all of its
    /// messages.
    pub(crate) const WITHOUT_REPORTS: Self = Self {
        started: Token(u64::MAX),
        reserved: Token(u64::MAX),
        report: 0,
        is_busy: false,
        silence: Silence::NONE,
    };

    pub(crate) fn apply(&mut self, report: &WorkerReport) {
        self.silence.deadline = None;
        if report.started > self.started {
            self.silence.doublings = self.silence.doublings.saturating_sub(1);
        }
        // The worker counts its reservations even while the consumer has no rate.
        if let WorkerState::Reserving(token) = report.state
            && self.silence.may_lapse
        {
            self.silence.repeats = self.repeats_after(token, report.number);
            self.silence.reservation = self.silence.reservation.max(report.number);
        }
        self.started = self.started.max(report.started);
        self.reserved = self.reserved.max(self.started);
        if let WorkerState::Reserving(token) = report.state {
            self.reserved = self.reserved.max(token);
        }
        if report.number > self.report {
            (self.report, self.is_busy) = (report.number, report.state == WorkerState::Busy);
        }
    }

    /// The value of [`Silence::repeats`] after the report with this number has reserved `token`. A
    /// report that arrives twice counts only once.
    pub(crate) fn repeats_after(&self, token: Token, number: u64) -> u8 {
        if token > self.reserved {
            return 0;
        }
        let is_new = number > self.silence.reservation;
        (self.silence.repeats + u8::from(is_new)).min(RESERVATION_REPEATS_MAX)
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_has_golden_bytes() {
        let silence = Silence {
            deadline: Some((Timestamp(9), Term(3))),
            lapsed: Token(4),
            may_start_until: Timestamp(5),
            doublings: 2,
            may_lapse: true,
            reservation: 6,
            repeats: 7,
        };
        let mut w = Writer::default();
        silence.encode(&mut w);
        let bytes = w.finish();
        assert_eq!(bytes, [1, 9, 3, 4, 5, 2, 1, 6, 7]);
        assert_eq!(Silence::decode(&mut Reader::new(bytes.into())), Ok(silence));
    }
}
