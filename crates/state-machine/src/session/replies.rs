//! One client's session.

use std::collections::VecDeque;

use atoll_api::refusal::Refusal;
use atoll_api::{CommandId, Reply, UserHash};
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{ClientId, Code, Failure, Revision, Sequence, Timestamp};
use bytes::Bytes;

use crate::limits::MachineLimits;

const VERSION: u8 = 1;
/// Since format 6.
const VERSION_WITH_OWNER: u8 = 2;
const VERSION_UNCLAIMED: u8 = 3;

/// Tags a reply that was too large to store; no real reply has this tag.
const FORGOTTEN: u8 = 0;
const PLAIN_PUT: u8 = 1;
/// Tags the checksum of a request, which precedes its reply; no reply has this tag.
const CHECKSUM: u8 = 255;

/// The owner of an encoded session.
pub(super) fn owner_in(record: &[u8]) -> Option<UserHash> {
    let [VERSION_WITH_OWNER | VERSION_UNCLAIMED, rest @ ..] = record else { return None };
    Some(UserHash(u32::from_le_bytes(*rest.first_chunk()?)))
}

/// A stored reply.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Kept {
    /// A put reply without a previous pair, which needs only its revision.
    Put(Revision),
    /// Any other, encoded.
    Encoded(Bytes),
    /// Too large to store; the command was applied at this revision.
    Forgotten(Revision),
}

impl Kept {
    fn of(reply: &Reply, space: u64, limits: &MachineLimits) -> Self {
        if let Reply::Put { revision, previous: None } = reply {
            return Self::Put(*revision);
        }
        let mut w = Writer::default();
        reply.encode(&mut w);
        let is_small = w.len() as u64 <= limits.reply_bytes_max.min(space);
        match reply.revision() {
            Some(revision) if !is_small => Self::Forgotten(revision),
            // Refusals are always stored; they hold only a short message.
            _ => Self::Encoded(Bytes::from(w.finish())),
        }
    }

    fn bytes(&self) -> u64 {
        match self {
            Self::Encoded(bytes) => bytes.len() as u64,
            Self::Put(_) | Self::Forgotten(_) => 0,
        }
    }

    fn is_refusal(&self) -> bool {
        matches!(self, Self::Encoded(_)) && matches!(self.reply().without_place(), Reply::Failed(_))
    }

    fn reply(&self) -> Reply {
        match self {
            Self::Put(revision) => Reply::Put { revision: *revision, previous: None },
            Self::Encoded(bytes) => Reply::decode(&mut Reader::new(bytes.clone()))
                .expect("a kept reply was encoded here or decoded when it was loaded"),
            Self::Forgotten(revision) => {
                let message = format!("applied at revision {revision}, the reply is not kept");
                Reply::Failed(Failure::new(Code::ReplyForgotten, message))
            }
        }
    }
}

/// What is stored about one request.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Request {
    sequence: Sequence,
    checksum: Option<u32>,
    kept: Kept,
}

/// The stored replies of one client.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Session {
    /// The first user who has used it.
    pub(super) owner: Option<UserHash>,
    /// The owner has only asked for outcomes. It counts against that share until a user writes.
    pub(super) is_unclaimed: bool,
    /// Log time of its last command.
    pub(super) last_used: Timestamp,
    /// Replies below this sequence were acknowledged or evicted.
    floor: Sequence,
    /// By sequence, at or above the floor.
    replies: VecDeque<Request>,
    bytes: u64,
    pub(super) is_dirty: bool,
}

impl Session {
    pub(super) fn new(user: Option<&str>, last_used: Timestamp) -> Self {
        Self { owner: user.map(UserHash::of), last_used, ..Self::default() }
    }

    /// The session that `user` adds. It is open to other users until [`Self::claim`].
    pub(super) fn unclaimed(user: Option<&str>, last_used: Timestamp) -> Self {
        Self { is_unclaimed: user.is_some(), ..Self::new(user, last_used) }
    }

    /// Gives it to `user`, unless a user has written in it.
    pub(super) fn claim(&mut self, user: &str) {
        if self.writer().is_none() {
            (self.owner, self.is_unclaimed) = (Some(UserHash::of(user)), false);
        }
    }

    fn writer(&self) -> Option<UserHash> {
        self.owner.filter(|_| !self.is_unclaimed)
    }

    /// Bytes of its encoded replies, plus a fixed overhead for each.
    pub(super) fn cost(&self) -> u64 {
        self.bytes + 16 * self.replies.len() as u64
    }

    /// Drops replies below `floor` (SESSION-2).
    pub(super) fn acknowledge(&mut self, floor: Sequence) {
        while self.replies.front().is_some_and(|it| it.sequence < floor) {
            self.pop();
        }
        self.floor = self.floor.max(floor);
    }

    /// Drops the oldest replies until it costs at most this.
    pub(super) fn shrink_to(&mut self, cost: u64) {
        while self.cost() > cost {
            self.pop();
        }
    }

    fn pop(&mut self) {
        if let Some(Request { sequence, kept, .. }) = self.replies.pop_front() {
            self.bytes -= kept.bytes();
            self.floor = self.floor.max(Sequence(sequence.0.saturating_add(1)));
        }
    }

    fn place(&self, sequence: Sequence) -> Result<usize, usize> {
        // Requests mostly come in order.
        match self.replies.back() {
            Some(last) if last.sequence >= sequence => {
                self.replies.binary_search_by_key(&sequence, |it| it.sequence)
            }
            _ => Err(self.replies.len()),
        }
    }

    /// The reply to all requests of `user`, if the session is another user's (SESSION-7).
    pub(super) fn refusal_of(&self, user: Option<&str>, client: ClientId) -> Option<Reply> {
        if self.writer()? == UserHash::of(user?) {
            return None;
        }
        // The request may be the retry of one that was applied before the session had this owner.
        let message = format!("client id {client} belongs to another user: choose a new one");
        Some(Reply::Failed(Failure::new(Code::SessionExpired, message)))
    }

    /// The reply to the request with this id, if the id was or may have been used (SESSION-5).
    pub(super) fn reply_to_retry(&self, id: &CommandId) -> Option<Reply> {
        if id.sequence < self.floor {
            atoll_base::cov_mark!("a request below the session's floor was refused");
            let message = format!(
                "request {} of client {} is below {}, its reply is not kept",
                id.sequence, id.client, self.floor
            );
            return Some(Reply::Failed(Failure::new(Code::SessionExpired, message)));
        }
        let Request { checksum, kept, .. } = &self.replies[self.place(id.sequence).ok()?];
        atoll_base::cov_mark!("a retry got the first answer");
        if checksum.zip(id.checksum).is_some_and(|(first, now)| first != now) {
            let (client, sequence) = (id.client.0, id.sequence.0);
            return Some(Reply::Failed(Refusal::IdReused { sequence, client }.into()));
        }
        Some(kept.reply())
    }

    /// Stores the reply to a request, whose id must be new.
    pub(super) fn keep(&mut self, id: &CommandId, reply: &Reply, limits: &MachineLimits) {
        let CommandId { sequence, checksum, .. } = *id;
        let space = limits.replies_bytes_per_client_max.saturating_sub(self.bytes);
        let kept = Kept::of(reply, space, limits);
        self.bytes += kept.bytes();
        let place = self.place(sequence);
        assert!(place.is_err(), "sequence {sequence} is kept already");
        if let Err(at) = place {
            self.replies.insert(at, Request { sequence, checksum, kept });
        }
        while self.replies.len() as u64 > limits.replies_per_client_max.max(1) {
            self.pop();
        }
    }

    /// Adds the same client's session of another shard. A result replaces a refusal.
    pub(super) fn absorb(&mut self, mut other: Self) {
        self.last_used = self.last_used.max(other.last_used);
        let writer = self.writer().or(other.writer());
        self.owner = writer.or(self.owner).or(other.owner);
        self.is_unclaimed = self.owner != writer;
        if other.writer().is_some() && other.owner != self.owner {
            // The owner must not take another user's replies for its own (SESSION-7).
            other.shrink_to(0);
        }
        self.acknowledge(other.floor);
        other.acknowledge(self.floor);
        for request in other.replies {
            match self.place(request.sequence) {
                Ok(at) if self.replies[at].kept.is_refusal() => self.replies[at] = request,
                Ok(_) => {}
                Err(at) => self.replies.insert(at, request),
            }
        }
        self.bytes = self.replies.iter().map(|it| it.kept.bytes()).sum();
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::with_capacity(16 + 6 * self.replies.len() + self.bytes as usize);
        match self.owner {
            Some(owner) if self.is_unclaimed => w.u8(VERSION_UNCLAIMED).u32_fixed(owner.0),
            Some(owner) => w.u8(VERSION_WITH_OWNER).u32_fixed(owner.0),
            None => w.u8(VERSION),
        };
        w.varint(self.last_used.0).varint(self.floor.0);
        let mut before = self.floor.0;
        for Request { sequence, checksum, kept } in &self.replies {
            w.varint(sequence.0 - before);
            before = sequence.0;
            if let Some(checksum) = checksum {
                w.u8(CHECKSUM).u32_fixed(*checksum);
            }
            match kept {
                Kept::Put(revision) => w.u8(PLAIN_PUT).varint(revision.0),
                Kept::Encoded(bytes) => w.raw(bytes),
                Kept::Forgotten(revision) => w.u8(FORGOTTEN).varint(revision.0),
            };
        }
        w.finish()
    }

    pub(super) fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let version = r.u8("session version")?;
        let is_unclaimed = version == VERSION_UNCLAIMED;
        let owner = match version {
            VERSION => None,
            VERSION_WITH_OWNER | VERSION_UNCLAIMED => Some(UserHash(r.u32_fixed("session owner")?)),
            other => return Err(unknown("session version", other)),
        };
        let last_used = Timestamp(r.varint("session last used")?);
        let floor = Sequence(r.varint("session floor")?);
        let mut session = Self { owner, is_unclaimed, last_used, floor, ..Self::default() };
        let mut before = floor.0;
        while r.remaining() > 0 {
            let step = r.varint("session sequence")?;
            before = before.checked_add(step).ok_or(unknown("session sequence", step))?;
            let checksum = decode_checksum(&mut r)?;
            let kept = decode_kept(&mut r)?;
            session.bytes += kept.bytes();
            session.replies.push_back(Request { sequence: Sequence(before), checksum, kept });
        }
        Ok(session)
    }
}

fn decode_checksum(r: &mut Reader) -> Result<Option<u32>, DecodeError> {
    let mut ahead = r.clone();
    if ahead.u8("kept reply")? != CHECKSUM {
        return Ok(None);
    }
    *r = ahead;
    r.u32_fixed("kept checksum").map(Some)
}

fn decode_kept(r: &mut Reader) -> Result<Kept, DecodeError> {
    let mut ahead = r.clone();
    match ahead.u8("kept reply")? {
        FORGOTTEN => {
            *r = ahead;
            Ok(Kept::Forgotten(Revision(r.varint("kept revision")?)))
        }
        PLAIN_PUT => {
            *r = ahead;
            Ok(Kept::Put(Revision(r.varint("kept revision")?)))
        }
        _ => {
            let mut ahead = r.clone();
            Reply::decode(&mut ahead)?;
            Ok(Kept::Encoded(r.raw(r.remaining() - ahead.remaining(), "kept reply")?))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksum_precedes_its_reply() {
        let bytes = b"\x01\x09\x01\x01\xff\x0d\x0c\x0b\x0a\x01\x07";
        let session = Session::decode(Bytes::from_static(bytes)).unwrap();
        let (checksum, kept) = (Some(0x0a0b_0c0d), Kept::Put(Revision(7)));
        assert_eq!(session.replies, [Request { sequence: Sequence(2), checksum, kept }]);
        assert_eq!(session.encode(), bytes);
    }

    #[test]
    fn owner_follows_the_version() {
        let session = Session::new(Some("a"), Timestamp(9));
        let bytes = b"\x02\x30\x43\xd0\xc1\x09\x00";
        assert_eq!(session.encode(), bytes);
        assert_eq!(owner_in(bytes), session.owner);
        assert_eq!(Session::decode(Bytes::from_static(bytes)), Ok(session));
    }

    #[test]
    fn reply_to_the_highest_sequence_can_be_dropped() {
        let sequence = Sequence(u64::MAX);
        let request = Request { sequence, checksum: None, kept: Kept::Put(Revision(7)) };
        let mut session = Session { replies: [request].into(), ..Session::default() };
        session.shrink_to(0);
        assert_eq!(session.floor, sequence);
    }

    #[test]
    fn fuzz_session() {
        atoll_fuzz::check(Session::decode);
    }
}
