//! The messages between nodes in a student's words. `None` stands for one that scenes leave out.

use atoll_base::{Entry, EntryKind};
use atoll_raft::{Body, Message};
use atoll_replica::leaderless::Update;
use atoll_replica::{ExchangeBody, ExchangeMessage, PeerBody};
use atoll_state_machine::versions::read_writes;
use bytes::Bytes;

use crate::timeline::call_words;

const PROBE: &str = "asks which writes it has";
const PROBE_REPLY: &str = "responds that it has";

/// Whether leaderless replicas only compare their writes with this message.
pub(super) fn is_probe(text: &str) -> bool {
    text.starts_with(PROBE) || text.starts_with(PROBE_REPLY)
}

pub(super) fn peer(body: &PeerBody) -> Option<String> {
    match body {
        PeerBody::Raft(message) => raft(message),
        PeerBody::Leaderless(message) => leaderless(message),
        PeerBody::SnapshotPull { .. } => Some("asks for the data".to_owned()),
        PeerBody::SnapshotChunk { .. } => Some("sends the data".to_owned()),
        _ => None,
    }
}

/// Leaves out pre-votes, heartbeats, and the search for the end of a follower's log.
pub(super) fn raft(Message { term, body, .. }: &Message) -> Option<String> {
    Some(match body {
        Body::Vote { last_term, .. } if last_term.0 == 0 => {
            format!("asks for a vote in term {term}")
        }
        Body::Vote { last_term, .. } => {
            format!("asks for a vote in term {term}; its last entry has term {last_term}")
        }
        Body::VoteReply { ballot } if ballot.is_yes() => "grants its vote".to_owned(),
        Body::VoteReply { .. } => "refuses its vote".to_owned(),
        Body::Append { entries, .. } => append(entries)?,
        Body::AppendReply { matched, .. } => {
            format!("confirms that its log matches up to entry {matched}")
        }
        Body::Snapshot { .. } => "offers a snapshot of the data".to_owned(),
        Body::SnapshotReply { installed: true, .. } => "has installed the snapshot".to_owned(),
        _ => return None,
    })
}

/// The messages that scenes leave out unless they are about them.
pub(super) fn preliminary(Message { term, body, .. }: &Message) -> Option<String> {
    Some(match body {
        Body::Heartbeat { .. } => format!("asks whether it still leads term {term}"),
        Body::HeartbeatReply { .. } => format!("responds that it is in term {term}"),
        Body::PreVote { last_term, .. } => {
            format!("asks whether it would get a vote; its last entry has term {last_term}")
        }
        Body::PreVoteReply { ballot } if ballot.is_yes() => "would grant its vote".to_owned(),
        Body::PreVoteReply { .. } => "would refuse its vote".to_owned(),
        _ => return None,
    })
}

fn append(entries: &[Entry]) -> Option<String> {
    Some(match entries {
        [] => return None,
        [.., last] if last.kind == EntryKind::Membership => {
            "sends the new list of members".to_owned()
        }
        [only] => format!("sends entry {} of term {}", only.index, only.term),
        [first, .., last] => format!("sends entries {} to {}", first.index, last.index),
    })
}

fn leaderless(message: &ExchangeMessage) -> Option<String> {
    let has = match message.has.updates() {
        1 => "1 write".to_owned(),
        count => format!("{count} writes"),
    };
    Some(match &message.body {
        ExchangeBody::Updates(updates) if updates.is_empty() => {
            format!("confirms that it has {has}")
        }
        ExchangeBody::Updates(updates) => format!("passes on {}", writes(updates)),
        ExchangeBody::Probe(_) => PROBE.to_owned(),
        ExchangeBody::ProbeReply(_) => format!("{PROBE_REPLY} {has}"),
        ExchangeBody::Fetch(_) => "asks for the writes that it lacks".to_owned(),
        ExchangeBody::FetchReply { updates, .. } if !updates.is_empty() => {
            format!("sends the missing {}", writes(updates))
        }
        _ => return None,
    })
}

fn writes(updates: &[Bytes]) -> String {
    let mut all = Vec::new();
    for payload in updates {
        let update = Update::decode(payload.clone()).expect("a replica sends valid updates");
        let (_, writes) = read_writes(update.body).expect("an update has valid writes");
        all.extend(writes.iter().map(|it| call_words::leaderless_write(&it.write)));
    }
    all.join(" and ")
}
