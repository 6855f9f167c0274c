//! What a worker of `Streams.Fetch` carries from call to call, so that no node keeps anything for it.
//!
//! The caller can forge it. That affects only workers of a consumer that it may use anyway, and
//! `fetch` checks the right on the leases.

use atoll_api::{Token, Worker};
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Code, Failure, LeaseId};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

const VERSION: u8 = 1;

/// The field `worker` of the requests and responses.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct WorkerState {
    /// The calls that have had a response.
    pub(super) calls: u32,
    /// The calls in a row in which the program could get no message.
    pub(super) pauses: u32,
    /// While a suspect waits or is in progress: for how many pauses it must be the only message.
    pub(super) isolation_pauses: u32,
    /// Whether a shard may have a report that the worker is busy.
    pub(super) may_be_busy: bool,
    /// By partition, or the only one.
    pub(super) members: Vec<Member>,
}

/// The worker in an ordinary stream, or in one partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Member {
    /// It holds nothing but this worker.
    pub(super) lease: LeaseId,
    /// The last delivery that was sent to the program.
    pub(super) after: Token,
}

impl Member {
    pub(super) fn worker(self) -> Worker {
        Worker { lease: self.lease, number: 1 }
    }
}

impl WorkerState {
    pub(super) fn encode(&self) -> String {
        let mut w = Writer::default();
        w.u8(VERSION).varint(self.calls.into()).varint(self.pauses.into());
        w.varint(self.isolation_pauses.into()).u8(self.may_be_busy.into());
        w.list(&self.members, |member, w| _ = w.varint(member.lease.0).varint(member.after.0));
        URL_SAFE_NO_PAD.encode(w.finish())
    }

    /// An empty text is a worker that has not joined.
    pub(super) fn decode(text: &str) -> Result<Self, Failure> {
        if text.is_empty() {
            return Ok(Self::default());
        }
        let state = URL_SAFE_NO_PAD.decode(text).ok().and_then(|it| Self::read(it.into()).ok());
        let text = "request refused: its field worker is not that of a response of Fetch";
        state.ok_or_else(|| Failure::new(Code::InvalidArgument, text))
    }

    fn read(bytes: bytes::Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version(VERSION, "worker version")?;
        let member = |r: &mut Reader| match r.varint("lease")? {
            0 => Err(unknown("lease", 0_u8)),
            lease => Ok(Member { lease: LeaseId(lease), after: Token(r.varint("token")?) }),
        };
        let state = Self {
            calls: r.varint_u32("calls")?,
            pauses: r.varint_u32("pauses")?,
            isolation_pauses: r.varint_u32("isolation")?,
            may_be_busy: r.bool("busy")?,
            members: r.list("members", member)?,
        };
        r.finish("worker").map(|()| state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_has_its_released_text() {
        let members = vec![Member { lease: LeaseId(7), after: Token(300) }];
        let state =
            WorkerState { calls: 5, pauses: 1, isolation_pauses: 6, may_be_busy: true, members };
        assert_eq!(state.encode(), "AQUBBgEBB6wC");
        assert_eq!(WorkerState::decode("AQUBBgEBB6wC"), Ok(state));
        assert!(WorkerState::decode("AQUBBgEBB6w").is_err());
    }

    #[test]
    fn fuzz_worker_state() {
        atoll_fuzz::check(WorkerState::read);
    }
}
