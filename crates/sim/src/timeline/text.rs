//! Messages, faults and replicas in words, and texts as JSON.

use std::fmt::{self, Write};

use atoll_base::NodeId;
use atoll_cluster::ReplicaStatus;
use atoll_replica::{PeerBody, PeerMessage};

use crate::faults::{Damage, Direction, Fault, Reach};
use atoll_raft_steps::text::{Kind, describe};

const TEXT_BYTES_MAX: usize = 240;

pub(crate) fn peer_message(message: &PeerMessage) -> (Kind, String) {
    match &message.body {
        PeerBody::Raft(it) => {
            (Kind::of(&it.body), format!("{} (term {})", describe(&it.body), it.term))
        }
        PeerBody::Leaderless(it) => (Kind::Log, shorten(format_args!("{:?}", it.body))),
        PeerBody::SnapshotPull { index, term, chunk } => {
            (Kind::Snapshot, format!("SnapshotPull: chunk {chunk} of {index}/t{term}"))
        }
        PeerBody::SnapshotChunk { index, term, chunk, .. } => {
            (Kind::Snapshot, format!("SnapshotChunk: chunk {chunk} of {index}/t{term}"))
        }
        PeerBody::LogNeeded { node, .. } => (Kind::Other, format!("LogNeeded: by node {node}")),
        PeerBody::HasSpareCopy => (Kind::Other, "HasSpareCopy".to_owned()),
        PeerBody::DiskFull => (Kind::Other, "DiskFull".to_owned()),
        PeerBody::ValueRequest { .. } => (Kind::Other, "ValueRequest".to_owned()),
        PeerBody::ValueReply(_) => (Kind::Other, "ValueReply".to_owned()),
    }
}

/// `target` is the node that the fault has chosen, if it chooses one.
pub(crate) fn fault(fault: &Fault, target: Option<NodeId>) -> String {
    let what = match fault {
        // Runs with a leaderless shard cut links themselves, and use this fault to heal them.
        Fault::Partition { side: 0 } => "random links are cut".into(),
        Fault::Partition { side } => {
            let nodes = (0..u64::BITS).filter(|bit| side >> bit & 1 == 1);
            let nodes: Vec<_> = nodes.map(|bit| (bit + 1).to_string()).collect();
            format!("partition with nodes {} on one side", nodes.join(", "))
        }
        Fault::Isolate { clients: Reach::Open, .. } => "isolated".into(),
        Fault::Isolate { clients: Reach::Closed, .. } => "isolated, also from clients".into(),
        Fault::OneWay { direction: Direction::Outgoing, .. } => "can't send".into(),
        Fault::OneWay { direction: Direction::Incoming, .. } => "can't receive".into(),
        Fault::Ring => "partition: a ring".into(),
        Fault::Bridge { middle } => format!("partition: only node {} reaches all", middle + 1),
        Fault::SlowLink { extra, .. } => format!("links slower by {extra:?}"),
        Fault::Storm => "messages are lost, repeated and reordered".into(),
        Fault::Crash { damage: Damage::None, .. } => "power loss".into(),
        Fault::Crash { damage, .. } => format!("power loss with {damage:?}"),
        Fault::Rot { .. } => "a bit of the log flips".into(),
        Fault::LostValues { passes: true, .. } => "reads of its large values fail".into(),
        Fault::LostValues { .. } => "its large values are damaged".into(),
        Fault::Blackout => "power loss of all nodes".into(),
        Fault::Pause { .. } => "paused".into(),
        Fault::WallJump { by_ms, .. } => format!("wall clock jumps by {by_ms}ms"),
        Fault::DiskStall { extra, .. } => format!("syncs slower by {extra:?}"),
        Fault::DiskHang { .. } => "disk hangs".into(),
        Fault::WrongMajority { by_ms, restarts: false } => {
            format!("most clocks wrong by {by_ms}ms")
        }
        Fault::WrongMajority { by_ms, .. } => {
            format!("restart with most clocks wrong by {by_ms}ms")
        }
        Fault::Sleep { ms } => format!("all nodes wake after {ms}ms"),
        Fault::WrongClock { by_ms, .. } => format!("clock wrong by {by_ms}ms"),
        Fault::DiskFull { .. } => "disk full".into(),
        Fault::SyncFails { .. } => "a sync fails".into(),
        Fault::Transfer { to, .. } => format!("leadership transfer to node {}", to + 1),
    };
    match target {
        Some(node) => format!("node {node}: {what}"),
        None => what,
    }
}

pub(crate) fn replica(status: &ReplicaStatus) -> String {
    let ReplicaStatus { shard, state, term, epoch, shape_epoch, revision, compacted, .. } = status;
    let ReplicaStatus { first_index, last_index, commit_index, applied_index, .. } = status;
    let leader = status.leader.map_or("no leader".to_owned(), |node| format!("leader n{node}"));
    let members = status.members.iter().map(|it| format!("n{} {:?}", it.node, it.role));
    let mut text = format!(
        "shard {shard}: {state} in term {term}, {leader}; log {first_index} to {last_index}, \
         committed {commit_index}, applied {applied_index}, persisted {}; revisions {compacted} \
         to {revision}; epoch {epoch}, range of epoch {shape_epoch}; {}",
        status.persisted_index,
        Vec::from_iter(members).join(", ").to_lowercase()
    );
    for follower in &status.progress {
        text += &format!("; n{} matches {} ({})", follower.node, follower.matched, follower.state);
    }
    if !status.waits_for.is_empty() {
        text += &format!("; waits for {}", status.waits_for);
    }
    text
}

/// Formats the beginning of a text, and stops there.
pub(super) fn shorten(text: fmt::Arguments<'_>) -> String {
    struct Bounded(String);
    impl Write for Bounded {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            let fits = text.floor_char_boundary(TEXT_BYTES_MAX - self.0.len());
            self.0.push_str(&text[..fits]);
            if fits == text.len() { Ok(()) } else { Err(fmt::Error) }
        }
    }
    let mut bounded = Bounded(String::new());
    if bounded.write_fmt(text).is_err() {
        bounded.0.push('…');
    }
    bounded.0
}

/// A JSON string. It has no `<`, so it can't end the element that holds it.
pub(crate) struct Quoted<'a>(pub(crate) &'a str);

impl fmt::Display for Quoted<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_char('"')?;
        for c in self.0.chars() {
            match c {
                '"' | '\\' => write!(f, "\\{c}")?,
                '<' | '\0'..' ' => write!(f, "\\u{:04x}", u32::from(c))?,
                _ => f.write_char(c)?,
            }
        }
        f.write_char('"')
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_cut_between_characters() {
        let short = shorten(format_args!("x{}", "é".repeat(TEXT_BYTES_MAX)));
        assert_eq!(short, format!("x{}…", "é".repeat(TEXT_BYTES_MAX / 2 - 1)));
    }
}
