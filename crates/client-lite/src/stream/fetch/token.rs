//! The state of a worker as the field `worker` of `Streams.Fetch`.
//!
//! The caller can forge it. That affects only workers of a consumer that it may use anyway, and the
//! gateway checks its right on the leases.
//!
//! A *short* token is all that nodes of 0.5.0 read and write. A whole one continues after it.

use atoll_api::Token;
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Code, Failure, Feature, LeaseId};
use bytes::Bytes;

use super::Fetcher;
use super::part::{Member, Offer};

const VERSION: u8 = 1;

/// The content of a token.
#[derive(Clone, PartialEq, Debug)]
struct State {
    calls: u32,
    isolated_until: u32,
    /// The credit and the members of each queue.
    queues: Vec<(f64, Vec<Member>)>,
}

impl Fetcher {
    /// Continues with the state that [`Fetcher::token`] has returned. An empty one is that of a
    /// worker that has not joined.
    ///
    /// # Errors
    /// `InvalidArgument` if it is no token of a worker with so many streams.
    pub fn resume(&mut self, token: Option<Bytes>) -> Result<(), Failure> {
        let is_upgraded = self.queues[0].stream.has_feature(Feature::WorkerOptions);
        // Until the cluster is upgraded, an older node may get the next call, if it can serve that.
        self.has_short_token = self.queues.len() == 1 && !is_upgraded;
        if token.as_ref().is_some_and(Bytes::is_empty) {
            return Ok(());
        }
        let state = token.and_then(|it| State::decode(it).ok());
        let Some(state) = state.filter(|it| it.queues.len() == self.queues.len()) else {
            let text = "request refused: its field worker is not that of a response of Fetch";
            return Err(Failure::new(Code::InvalidArgument, text));
        };
        (self.calls, self.isolated_until) = (state.calls, state.isolated_until);
        for (queue, (credit, members)) in self.queues.iter_mut().zip(state.queues) {
            (queue.credit, queue.members) = (credit, members);
        }
        Ok(())
    }

    /// The state for the next call.
    #[must_use]
    pub fn token(&self) -> Vec<u8> {
        let queues = self.queues.iter().map(|it| (it.credit, it.members.clone())).collect();
        let state = State { calls: self.calls, isolated_until: self.isolated_until, queues };
        state.encode(self.has_short_token)
    }
}

impl State {
    fn encode(&self, is_short: bool) -> Vec<u8> {
        let mut w = Writer::default();
        let members = if is_short { &self.queues[0].1[..] } else { &[] };
        // Nodes of 0.5.0 count their pauses in the third field, and take the fourth for a long wait.
        w.u8(VERSION).varint(self.calls.into()).varint(0).varint(self.isolated_until.into());
        w.u8(members.iter().any(|it| it.offer.may_be_busy()).into());
        w.list(members, |it, w| _ = w.varint(it.lease.0).varint(it.after.0));
        if !is_short {
            w.list(&self.queues, |(credit, members), w| {
                w.varint(credit.to_bits()).list(members, encode_member);
            });
        }
        w.finish()
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        r.version(VERSION, "worker version")?;
        let (calls, _pauses) = (r.varint_u32("calls")?, r.varint_u32("pauses")?);
        let isolated_until = r.varint_u32("isolation")?;
        let offer = if r.bool("busy")? { Offer::Due } else { Offer::None };
        let members = r.list("members", |r| {
            let (lease, after) = (LeaseId(r.varint("lease")?), Token(r.varint("token")?));
            Ok(Member { lease, is_joined: lease.0 > 0, after, offer, ..Member::default() })
        })?;
        let mut queues = vec![(0.0, members)];
        if r.remaining() > 0 {
            queues = r.list("queues", |r| {
                let credit = f64::from_bits(r.varint("credit")?);
                Ok((credit, r.list("members", decode_member)?))
            })?;
        }
        r.finish("worker").map(|()| Self { calls, isolated_until, queues })
    }
}

fn encode_member(member: &Member, w: &mut Writer) {
    let Member { lease, is_joined, after, offer, renewed_at, late_at } = *member;
    w.varint(lease.0).u8(is_joined.into()).varint(after.0).varint(renewed_at).varint(late_at);
    w.varint(match offer {
        Offer::None => 0,
        Offer::Due => 1,
        Offer::Made => 2,
        Offer::WaitingSince(time) => time,
    });
}

fn decode_member(r: &mut Reader) -> Result<Member, DecodeError> {
    Ok(Member {
        lease: LeaseId(r.varint("lease")?),
        is_joined: r.bool("whether it has joined")?,
        after: Token(r.varint("token")?),
        renewed_at: r.varint("last renewal")?,
        late_at: r.varint("last failure")?,
        offer: match r.varint("offer")? {
            0 => Offer::None,
            1 => Offer::Due,
            2 => Offer::Made,
            time => Offer::WaitingSince(time),
        },
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_token_has_its_released_bytes() {
        let member = Member { after: Token(300), offer: Offer::Due, ..Member::new(LeaseId(7)) };
        let state = State { calls: 5, isolated_until: 6, queues: vec![(0.0, vec![member])] };
        assert_eq!(state.encode(true), [1, 5, 0, 6, 1, 1, 7, 0xac, 2]);
        let released = Bytes::from_static(&[1, 5, 1, 6, 1, 1, 7, 0xac, 2]);
        assert_eq!(State::decode(released.clone()), Ok(state));
        assert!(State::decode(released.slice(..8)).is_err());
    }

    #[test]
    fn whole_token_keeps_the_state() {
        let offer = Offer::WaitingSince(9);
        let member = Member { offer, renewed_at: 3, late_at: 4, ..Member::new(LeaseId(7)) };
        let queues = vec![(-1.5, vec![member, Member::default()]), (1.5, Vec::new())];
        let state = State { calls: 5, isolated_until: 6, queues };
        assert_eq!(State::decode(state.encode(false).into()), Ok(state));
    }

    #[test]
    fn fuzz_worker_token() {
        atoll_fuzz::check(State::decode);
    }
}
