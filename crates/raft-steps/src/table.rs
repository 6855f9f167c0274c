//! The nodes of the group as a table, with one column for each index of the log.

use std::collections::BTreeMap;

use atoll_base::{LogIndex, NodeId};
use atoll_raft::{CoreRole, LogReader, RaftCore};

use super::replica::Replica;

pub(super) fn lines(replicas: &BTreeMap<NodeId, Replica>) -> Vec<String> {
    let last = replicas.values().map(|it| it.disk.last_index().0).max().unwrap_or(0);
    let leaders = replicas.values().flat_map(|it| &it.core).filter(|core| core.is_leader());
    let leader = leaders.max_by_key(|core| core.term());
    let titles = ["node", "role", "term", "vote", "commit", "match", "|"].map(String::from);
    let mut rows = vec![Vec::from(titles)];
    rows[0].extend((1..=last).map(|index| index.to_string()));
    rows[0].extend(["|", "state"].map(String::from));
    for (id, it) in replicas {
        let mut row = vec![
            id.to_string(),
            role(it).to_owned(),
            it.disk.hard_state.term.to_string(),
            or_dash(it.disk.hard_state.vote),
            or_dash(it.core.as_ref().map(RaftCore::commit)),
            or_dash(leader.and_then(|leader| match_index(leader, *id))),
            "|".to_owned(),
        ];
        row.extend((1..=last).map(|index| entry(it, LogIndex(index))));
        let state: Vec<_> = it.state.iter().map(|(key, value)| format!("{key}={value}")).collect();
        row.extend(["|".to_owned(), state.join(" ")]);
        rows.push(row);
    }
    let width = |at: usize| rows.iter().map(|row| row[at].chars().count()).max().unwrap_or(0);
    let line = |row: &Vec<String>| {
        // A width in `format!` panics above 65,535.
        let pad = |(at, cell): (usize, &String)| {
            cell.clone() + &" ".repeat(width(at) - cell.chars().count())
        };
        let cells = row.iter().enumerate().map(pad);
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect()
}

fn role(replica: &Replica) -> &'static str {
    match replica.core.as_ref().map(RaftCore::role) {
        None => "stopped",
        Some(CoreRole::Follower) => "follower",
        Some(CoreRole::PreCandidate | CoreRole::Candidate) => "candidate",
        Some(CoreRole::Leader) => "leader",
    }
}

/// How far the leader knows that the node's log equals its own.
fn match_index(leader: &RaftCore, id: NodeId) -> Option<LogIndex> {
    let follower = leader.progress().iter().find(|(node, _)| *node == id);
    follower.map(|(_, it)| it.matched).or((leader.id() == id).then(|| leader.durable()))
}

fn entry(replica: &Replica, index: LogIndex) -> String {
    match replica.disk.range(index, index.next()).next() {
        Some(entry) if entry.payload.is_empty() => format!("t{}", entry.term),
        Some(entry) => format!("t{}:{}", entry.term, String::from_utf8_lossy(&entry.payload)),
        None if index <= replica.disk.snapshot.index => "snap".to_owned(),
        None => String::new(),
    }
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or("-".to_owned(), |value| value.to_string())
}
