//! One client's session.

use std::collections::VecDeque;

use atoll_api::refusal::Refusal;
use atoll_api::{CommandId, Reply, UserHash};
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Code, Failure, Revision, Sequence, Timestamp};
use bytes::Bytes;
use sha2::{Digest, Sha256};

use crate::limits::MachineLimits;

const VERSION: u8 = 1;
/// Since format 6.
const VERSION_WITH_OWNER: u8 = 2;
const VERSION_ONLY_QUERIES: u8 = 3;
/// The bit of the version which says that digests of tickets follow the owner.
const HAS_TICKETS: u8 = 4;

/// Tags a reply that was too large to store; no real reply has this tag.
const FORGOTTEN: u8 = 0;
const PLAIN_PUT: u8 = 1;
/// Tags the checksum of a request, which precedes its reply; no reply has this tag.
const CHECKSUM: u8 = 255;
/// The tickets that a session takes. They are never dropped, and must fit into the archive.
const TICKETS_MAX: usize = 4;

/// The reply to a commit that comes after its transaction was aborted.
pub(super) fn aborted_reply() -> Reply {
    let text = "the transaction was aborted: its commit took too long";
    Reply::Failed(Failure::new(Code::Conflict, text))
}

/// The owner of an encoded session.
pub(super) fn owner_in(record: &[u8]) -> Option<UserHash> {
    let (_, rest) = record.split_first().filter(|(version, _)| **version != VERSION)?;
    Some(UserHash(u32::from_le_bytes(*rest.first_chunk()?)))
}

/// With a mere checksum, a user could find a key of its own that stands for a forbidden one.
fn ticket_digest(sequence: Sequence, anchor: &[u8]) -> u64 {
    let hash = Sha256::new().chain_update(sequence.0.to_le_bytes()).chain_update(anchor).finalize();
    u64::from_le_bytes(std::array::from_fn(|at| hash[at]))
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
    pub(super) owner: Option<UserHash>,
    /// The owner has only asked for outcomes, so the id may be that of another user's client.
    pub(super) has_only_queries: bool,
    /// Digests of the tickets that the owner has aborted for all users (SESSION-8).
    tickets: Vec<u64>,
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
    pub(super) fn new(owner: Option<UserHash>) -> Self {
        Self { owner, has_only_queries: owner.is_some(), ..Self::default() }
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

    /// Whether a ticket with this key has aborted the request.
    pub(super) fn has_aborted(&self, sequence: Sequence, anchor: &[u8]) -> bool {
        !self.tickets.is_empty() && self.tickets.contains(&ticket_digest(sequence, anchor))
    }

    /// Whether the request was applied and has a checksum, as those with an id from gRPC or JSON do.
    pub(super) fn has_applied_chosen_id(&self, sequence: Sequence) -> bool {
        let request = self.place(sequence).map(|at| &self.replies[at]);
        request.is_ok_and(|it| it.checksum.is_some() && !it.kept.is_refusal())
    }

    /// Records an aborted ticket, if there is room.
    pub(super) fn add_ticket(&mut self, sequence: Sequence, anchor: &[u8]) {
        if self.tickets.len() < TICKETS_MAX && !self.has_aborted(sequence, anchor) {
            self.tickets.push(ticket_digest(sequence, anchor));
        }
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
        let space = limits.replies_bytes_per_client_max.saturating_sub(self.bytes);
        self.insert(id, Kept::of(reply, space, limits), limits);
        self.has_only_queries = false;
    }

    /// Refuses a transaction, whose id must be new.
    pub(super) fn abort(&mut self, id: &CommandId, limits: &MachineLimits) {
        self.insert(id, Kept::of(&aborted_reply(), 0, limits), limits);
    }

    fn insert(&mut self, id: &CommandId, kept: Kept, limits: &MachineLimits) {
        let CommandId { sequence, checksum, .. } = *id;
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
        self.has_only_queries &= other.has_only_queries;
        other.tickets.retain(|it| !self.tickets.contains(it));
        self.tickets.append(&mut other.tickets);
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
        let flag = if self.tickets.is_empty() { 0 } else { HAS_TICKETS };
        match self.owner {
            Some(owner) if self.has_only_queries => {
                w.u8(VERSION_ONLY_QUERIES | flag).u32_fixed(owner.0)
            }
            Some(owner) => w.u8(VERSION_WITH_OWNER | flag).u32_fixed(owner.0),
            None => w.u8(VERSION),
        };
        if !self.tickets.is_empty() {
            w.list(&self.tickets, |ticket, w| _ = w.u64_fixed(*ticket));
        }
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
        let has_only_queries = (version & !HAS_TICKETS) == VERSION_ONLY_QUERIES;
        let owner = match version & !HAS_TICKETS {
            VERSION if version == VERSION => None,
            VERSION_WITH_OWNER | VERSION_ONLY_QUERIES => {
                Some(UserHash(r.u32_fixed("session owner")?))
            }
            _ => return Err(unknown("session version", version)),
        };
        let tickets = match version & HAS_TICKETS {
            0 => Vec::new(),
            _ => r.list("tickets", |r| r.u64_fixed("ticket"))?,
        };
        let last_used = Timestamp(r.varint("session last used")?);
        let floor = Sequence(r.varint("session floor")?);
        let mut session =
            Self { owner, has_only_queries, tickets, last_used, floor, ..Self::default() };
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
        let mut session = Session::new(Some(UserHash::of("a")));
        session.add_ticket(Sequence(2), b"k");
        let bytes = b"\x07\x30\x43\xd0\xc1\x01\x5d\x80\x1d\xfe\x42\x99\x2d\xbb\x00\x00";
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
