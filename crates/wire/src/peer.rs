//! Encoding and decoding of peer messages.
//!
//! Encoding never copies a payload. Decoding checks everything that the receiver relies on, since
//! the bytes are untrusted: an unknown kind, a missing body or a malformed membership is a
//! [`WireError`], never a panic.

use atoll_base::codec::DecodeError;
use atoll_base::{Entry, EntryKind, Epoch, LogIndex, NodeId, ShardId, Term, VersionVector};
use atoll_raft::{Body, Membership, Message, VoteDecision};
use atoll_replica::{ChunkEnd, PeerBody, PeerMessage};
use atoll_replica::{ExchangeBody, ExchangeMessage, SnapshotChunk, SyncState};
use bytes::Bytes;

use crate::peer_v1 as pb;

/// Why a frame from a peer can't be used.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum WireError {
    /// The body is missing or unknown to this build.
    #[error("peer message for shard {shard} has no known body")]
    NoBody {
        /// The destination shard.
        shard: ShardId,
    },
    /// An unknown enum value.
    #[error("peer message for shard {shard} has unknown {what} {number}")]
    UnknownKind {
        /// The destination shard.
        shard: ShardId,
        /// The name of the enum.
        what: &'static str,
        /// The unknown value.
        number: u32,
    },
    /// A snapshot's membership can't be read.
    #[error("snapshot message for shard {shard} has an unreadable membership: {reason}")]
    Membership {
        /// The destination shard.
        shard: ShardId,
        /// The decoder's error.
        reason: String,
    },
    /// A version vector can't be read.
    #[error("message for shard {shard} has an unreadable version vector: {reason}")]
    Vector {
        /// The destination shard.
        shard: ShardId,
        /// The decoder's error.
        reason: String,
    },
}

/// The kinds of Raft messages on the wire. Never reuse a number.
mod kind {
    pub(super) const PRE_VOTE: u32 = 1;
    pub(super) const PRE_VOTE_REPLY: u32 = 2;
    pub(super) const VOTE: u32 = 3;
    pub(super) const VOTE_REPLY: u32 = 4;
    pub(super) const APPEND: u32 = 5;
    pub(super) const APPEND_REPLY: u32 = 6;
    pub(super) const APPEND_REJECT: u32 = 7;
    pub(super) const HEARTBEAT: u32 = 8;
    pub(super) const HEARTBEAT_REPLY: u32 = 9;
    pub(super) const READ_INDEX: u32 = 10;
    pub(super) const READ_INDEX_REPLY: u32 = 11;
    pub(super) const TIMEOUT_NOW: u32 = 12;
    pub(super) const SNAPSHOT: u32 = 13;
    pub(super) const SNAPSHOT_REPLY: u32 = 14;
    pub(super) const WAKE: u32 = 15;
    pub(super) const QUIESCE: u32 = 16;
    pub(super) const ENTRIES_LOST: u32 = 17;
    pub(super) const RECOVER_TO: u32 = 18;
}

/// Encodes a peer message.
#[must_use]
pub fn encode(message: PeerMessage) -> pb::PeerMessage {
    use pb::peer_message::Body as Wire;
    let body = match message.body {
        PeerBody::Raft(raft) => Wire::Raft(encode_raft(raft)),
        PeerBody::Leaderless(message) => Wire::Leaderless(encode_leaderless(message)),
        PeerBody::DiskFull => Wire::DiskFull(true),
        PeerBody::HasSpareCopy => Wire::HasSpareCopy(true),
        PeerBody::ValueRequest { tree, key } => Wire::ValueRequest(pb::ValueRequest { tree, key }),
        PeerBody::ValueReply(value) => Wire::ValueReply(value),
        PeerBody::LogNeeded { node, first } => {
            Wire::LogNeeded(pb::LogNeeded { node: node.0, first: first.map(|it| it.0) })
        }
        PeerBody::SnapshotPull { index, term, chunk } => {
            Wire::SnapshotPull(pb::SnapshotPull { index: index.0, term: term.0, chunk })
        }
        PeerBody::SnapshotChunk { index, term, chunk, data, crc32c, end } => {
            Wire::SnapshotChunk(pb::SnapshotChunk {
                index: index.0,
                term: term.0,
                chunk,
                data,
                crc32c,
                last: end == ChunkEnd::Last,
                gone: end == ChunkEnd::Gone,
            })
        }
    };
    pb::PeerMessage { shard: message.shard.0, epoch: message.epoch.0, body: Some(body) }
}

/// Decodes a peer message.
///
/// # Errors
/// [`WireError`] when the message holds something that this build can't read.
pub fn decode(message: pb::PeerMessage) -> Result<PeerMessage, WireError> {
    use pb::peer_message::Body as Wire;
    let shard = ShardId(message.shard);
    let body = match message.body.ok_or(WireError::NoBody { shard })? {
        Wire::Raft(raft) => PeerBody::Raft(decode_raft(shard, raft)?),
        Wire::Leaderless(message) => PeerBody::Leaderless(decode_leaderless(shard, message)?),
        Wire::DiskFull(_) => PeerBody::DiskFull,
        Wire::HasSpareCopy(_) => PeerBody::HasSpareCopy,
        Wire::ValueRequest(pb::ValueRequest { tree, key }) => PeerBody::ValueRequest { tree, key },
        Wire::ValueReply(value) => PeerBody::ValueReply(value),
        Wire::LogNeeded(it) => {
            PeerBody::LogNeeded { node: NodeId(it.node), first: it.first.map(LogIndex) }
        }
        Wire::SnapshotPull(pull) => PeerBody::SnapshotPull {
            index: LogIndex(pull.index),
            term: Term(pull.term),
            chunk: pull.chunk,
        },
        Wire::SnapshotChunk(piece) => PeerBody::SnapshotChunk {
            index: LogIndex(piece.index),
            term: Term(piece.term),
            chunk: piece.chunk,
            data: piece.data,
            crc32c: piece.crc32c,
            end: match (piece.gone, piece.last) {
                (true, _) => ChunkEnd::Gone,
                (false, true) => ChunkEnd::Last,
                (false, false) => ChunkEnd::More,
            },
        },
    };
    Ok(PeerMessage { shard, epoch: Epoch(message.epoch), body })
}

/// Estimates the encoded size of a message; cheap, and never less than its payloads.
#[must_use]
pub fn size_hint(message: &PeerMessage) -> usize {
    let payload = match &message.body {
        PeerBody::Raft(Message { body: Body::Append { entries, .. }, .. }) => {
            entries.iter().map(Entry::cost).sum()
        }
        PeerBody::SnapshotChunk { data, .. } | PeerBody::ValueReply(data) => data.len(),
        PeerBody::ValueRequest { key, .. } => key.len(),
        PeerBody::Leaderless(message) => message.cost(),
        PeerBody::Raft(_)
        | PeerBody::DiskFull
        | PeerBody::LogNeeded { .. }
        | PeerBody::HasSpareCopy
        | PeerBody::SnapshotPull { .. } => 0,
    };
    payload + 64
}

fn encode_leaderless(message: ExchangeMessage) -> pb::LeaderlessMessage {
    use pb::leaderless_message::{Body as Wire, Chunk, Pull, Updates};
    let body = match message.body {
        ExchangeBody::Updates(updates) => Wire::Updates(Updates { updates, more: false }),
        ExchangeBody::Probe(round) => Wire::Probe(round),
        ExchangeBody::ProbeReply(round) => Wire::ProbeReply(round),
        ExchangeBody::Fetch(vector) => Wire::Fetch(vector.encode()),
        ExchangeBody::FetchReply { updates, more } => Wire::FetchReply(Updates { updates, more }),
        ExchangeBody::Truncated(vector) => Wire::Truncated(vector.encode()),
        ExchangeBody::SnapshotPull { transfer, after } => {
            Wire::SnapshotPull(Pull { transfer, after })
        }
        ExchangeBody::SnapshotChunk(chunk) => {
            let SnapshotChunk { transfer, after, vector, stamp, data, crc32c } = *chunk;
            let vector = vector.encode();
            Wire::SnapshotChunk(Chunk { transfer, after, vector, stamp, data, crc32c })
        }
    };
    let (epoch, voters) = message.stable;
    pb::LeaderlessMessage {
        has: message.has.encode(),
        incarnation: message.incarnation.0,
        sync: message.sync as u32,
        stable_epoch: epoch.0,
        stable_voters: voters.into_iter().map(|node| node.0).collect(),
        body: Some(body),
    }
}

fn decode_leaderless(
    shard: ShardId,
    wire: pb::LeaderlessMessage,
) -> Result<ExchangeMessage, WireError> {
    use pb::leaderless_message::{Body as Wire, Chunk, Pull, Updates};
    let decode = |bytes| {
        let refused = |e: DecodeError| WireError::Vector { shard, reason: e.to_string() };
        VersionVector::decode(bytes).map_err(refused)
    };
    let body = match wire.body.ok_or(WireError::NoBody { shard })? {
        Wire::Updates(Updates { updates, .. }) => ExchangeBody::Updates(updates),
        Wire::Probe(round) => ExchangeBody::Probe(round),
        Wire::ProbeReply(round) => ExchangeBody::ProbeReply(round),
        Wire::Fetch(vector) => ExchangeBody::Fetch(decode(vector)?),
        Wire::FetchReply(Updates { updates, more }) => ExchangeBody::FetchReply { updates, more },
        Wire::Truncated(vector) => ExchangeBody::Truncated(decode(vector)?),
        Wire::SnapshotPull(Pull { transfer, after }) => {
            ExchangeBody::SnapshotPull { transfer, after }
        }
        Wire::SnapshotChunk(Chunk { transfer, after, vector, stamp, data, crc32c }) => {
            let vector = decode(vector)?;
            let chunk = SnapshotChunk { transfer, after, vector, stamp, data, crc32c };
            ExchangeBody::SnapshotChunk(Box::new(chunk))
        }
    };
    let sync = match wire.sync {
        0 => SyncState::Syncing,
        1 => SyncState::Synced,
        2 => SyncState::Rebuilding,
        number => return Err(WireError::UnknownKind { shard, what: "sync state", number }),
    };
    let stable = (Epoch(wire.stable_epoch), wire.stable_voters.into_iter().map(NodeId).collect());
    let incarnation = atoll_base::Incarnation(wire.incarnation);
    Ok(ExchangeMessage { incarnation, has: decode(wire.has)?, sync, stable, body })
}

fn encode_raft(message: Message) -> pb::RaftMessage {
    let mut wire = pb::RaftMessage {
        from: message.from.0,
        to: message.to.0,
        term: message.term.0,
        ..Default::default()
    };
    match message.body {
        Body::PreVote { last_index, last_term } => {
            wire.kind = kind::PRE_VOTE;
            (wire.index, wire.log_term) = (last_index.0, last_term.0);
        }
        Body::PreVoteReply { ballot } => {
            wire.kind = kind::PRE_VOTE_REPLY;
            (wire.flag, wire.context) = encode_vote_decision(ballot);
        }
        Body::Vote { last_index, last_term, transfer } => {
            (wire.kind, wire.flag) = (kind::VOTE, transfer);
            (wire.index, wire.log_term) = (last_index.0, last_term.0);
        }
        Body::VoteReply { ballot } => {
            wire.kind = kind::VOTE_REPLY;
            (wire.flag, wire.context) = encode_vote_decision(ballot);
        }
        Body::Append { prev_index, prev_term, commit, entries } => {
            wire.kind = kind::APPEND;
            (wire.index, wire.log_term, wire.commit) = (prev_index.0, prev_term.0, commit.0);
            wire.entries = entries.into_iter().map(encode_entry).collect();
        }
        Body::AppendReply { matched, log_generation } => {
            (wire.kind, wire.index, wire.log_generation) =
                (kind::APPEND_REPLY, matched.0, log_generation);
        }
        Body::AppendReject { prev_index, conflict_index, conflict_term } => {
            (wire.kind, wire.index) = (kind::APPEND_REJECT, prev_index.0);
            (wire.hint_index, wire.hint_term) = (conflict_index.0, conflict_term.0);
        }
        Body::Heartbeat { commit, round } => {
            (wire.kind, wire.commit, wire.context) = (kind::HEARTBEAT, commit.0, round);
        }
        Body::HeartbeatReply { round } => {
            (wire.kind, wire.context) = (kind::HEARTBEAT_REPLY, round);
        }
        Body::ReadIndex { context } => (wire.kind, wire.context) = (kind::READ_INDEX, context),
        Body::ReadIndexReply { context, index } => {
            (wire.kind, wire.context) = (kind::READ_INDEX_REPLY, context);
            (wire.flag, wire.index) = (index.is_some(), index.unwrap_or_default().0);
        }
        Body::TimeoutNow => wire.kind = kind::TIMEOUT_NOW,
        Body::Snapshot { index, term, membership } => {
            (wire.kind, wire.index, wire.log_term) = (kind::SNAPSHOT, index.0, term.0);
            wire.membership = membership.encode();
        }
        Body::SnapshotReply { index, installed, log_generation } => {
            (wire.kind, wire.index, wire.flag) = (kind::SNAPSHOT_REPLY, index.0, installed);
            wire.log_generation = log_generation;
        }
        Body::EntriesLost { log_generation, log_is_lost, vote_is_lost } => {
            wire.vote_is_lost = vote_is_lost;
            (wire.kind, wire.log_generation, wire.flag) =
                (kind::ENTRIES_LOST, log_generation, log_is_lost);
        }
        Body::RecoverTo { log_generation, to } => {
            (wire.kind, wire.log_generation, wire.index) = (kind::RECOVER_TO, log_generation, to.0)
        }
        Body::Wake => wire.kind = kind::WAKE,
        Body::Quiesce { commit } => (wire.kind, wire.commit) = (kind::QUIESCE, commit.0),
    }
    wire
}

fn decode_raft(shard: ShardId, wire: pb::RaftMessage) -> Result<Message, WireError> {
    let (index, log_term) = (LogIndex(wire.index), Term(wire.log_term));
    let body = match wire.kind {
        kind::PRE_VOTE => Body::PreVote { last_index: index, last_term: log_term },
        kind::PRE_VOTE_REPLY => Body::PreVoteReply { ballot: decode_vote_decision(&wire) },
        kind::VOTE => Body::Vote { last_index: index, last_term: log_term, transfer: wire.flag },
        kind::VOTE_REPLY => Body::VoteReply { ballot: decode_vote_decision(&wire) },
        kind::APPEND => Body::Append {
            prev_index: index,
            prev_term: log_term,
            commit: LogIndex(wire.commit),
            entries: decode_entries(shard, wire.entries)?,
        },
        kind::APPEND_REPLY => {
            Body::AppendReply { matched: index, log_generation: wire.log_generation }
        }
        kind::APPEND_REJECT => Body::AppendReject {
            prev_index: index,
            conflict_index: LogIndex(wire.hint_index),
            conflict_term: Term(wire.hint_term),
        },
        kind::HEARTBEAT => Body::Heartbeat { commit: LogIndex(wire.commit), round: wire.context },
        kind::HEARTBEAT_REPLY => Body::HeartbeatReply { round: wire.context },
        kind::READ_INDEX => Body::ReadIndex { context: wire.context },
        kind::READ_INDEX_REPLY => {
            Body::ReadIndexReply { context: wire.context, index: wire.flag.then_some(index) }
        }
        kind::TIMEOUT_NOW => Body::TimeoutNow,
        kind::SNAPSHOT => Body::Snapshot {
            index,
            term: log_term,
            membership: Membership::decode(&wire.membership)
                .map_err(|e| WireError::Membership { shard, reason: e.to_string() })?,
        },
        kind::SNAPSHOT_REPLY => {
            Body::SnapshotReply { index, installed: wire.flag, log_generation: wire.log_generation }
        }
        kind::ENTRIES_LOST => Body::EntriesLost {
            log_generation: wire.log_generation,
            log_is_lost: wire.flag,
            vote_is_lost: wire.vote_is_lost,
        },
        kind::RECOVER_TO => Body::RecoverTo { log_generation: wire.log_generation, to: index },
        kind::WAKE => Body::Wake,
        kind::QUIESCE => Body::Quiesce { commit: LogIndex(wire.commit) },
        number => return Err(WireError::UnknownKind { shard, what: "raft message kind", number }),
    };
    Ok(Message { from: NodeId(wire.from), to: NodeId(wire.to), term: Term(wire.term), body })
}

/// Returns `flag` and `context`. Builds without log loss recovery read `GrantedTermOnly` as
/// refused.
fn encode_vote_decision(ballot: VoteDecision) -> (bool, u64) {
    (ballot == VoteDecision::Granted, u64::from(ballot == VoteDecision::GrantedTermOnly))
}

fn decode_vote_decision(wire: &pb::RaftMessage) -> VoteDecision {
    match (wire.flag, wire.context) {
        (true, _) => VoteDecision::Granted,
        (false, 0) => VoteDecision::Refused,
        (false, _) => VoteDecision::GrantedTermOnly,
    }
}

fn encode_entry(entry: Entry) -> pb::Entry {
    pb::Entry {
        term: entry.term.0,
        index: entry.index.0,
        kind: u32::from(entry.kind as u8),
        payload: entry.payload,
    }
}

fn decode_entries(shard: ShardId, entries: Vec<pb::Entry>) -> Result<Vec<Entry>, WireError> {
    let decode = |e: pb::Entry| {
        let kind = u8::try_from(e.kind)
            .ok()
            .and_then(EntryKind::from_u8)
            .ok_or(WireError::UnknownKind { shard, what: "entry kind", number: e.kind })?;
        // Copy, because entries stay in memory for a while and would pin the network buffers, which
        // are 50% larger.
        let payload = Bytes::copy_from_slice(&e.payload);
        Ok(Entry { term: Term(e.term), index: LogIndex(e.index), kind, payload })
    };
    entries.into_iter().map(decode).collect()
}

#[cfg(test)]
mod tests;
