//! All coverage marks of the crates under test, so that a summary can list the unreached ones.
//!
//! A test compares the list with the sources.

/// All marks, sorted.
pub const ALL: &[&str] = &[
    "a backup joined the in-sync set",
    "a backup requested to replace its primary",
    "a change of members was refused",
    "a change waited for a learner to catch up",
    "a change waited for silent members",
    "a command met the lock of a transaction",
    "a command waited for the lock of a transaction",
    "a commit notice was deferred",
    "a coordinator of a transaction stopped",
    "a data replica received entries for a witness",
    "a dead-letter stream was full",
    "a descriptor changed during bootstrap",
    "a failed assertion quarantined a replica",
    "a failed backup left the in-sync set",
    "a follower did not quiesce under an unmonitored leader",
    "a follower left the snapshot state by an acknowledgement",
    "a follower lost the snapshot it was pulling",
    "a follower needs entries that the log has cut",
    "a follower needs what came before the log",
    "a follower replaced its log's end",
    "a follower reported lost entries",
    "a follower without contact woke its quiesced leader",
    "a follower's read index request timed out",
    "a forgotten client came back",
    "a group moved as a whole",
    "a group quiesced",
    "a group quiesced in place of a commit notice",
    "a hard state was written again to let a segment go",
    "a holder asked again and got its token",
    "a joint configuration was left",
    "a keep-alive came after the expiry was proposed",
    "a key expired",
    "a lagging follower refused to quiesce",
    "a leader backtracked after a rejected append",
    "a leader gave up being preferred before it left",
    "a leader met damage in its own log",
    "a leader read the whole catalog to validate a change",
    "a leader reported an abandoned transaction",
    "a leader that is no voter any more resigned",
    "a leader transferred leadership before its removal",
    "a leader trimmed history",
    "a leader without an active quorum stepped down",
    "a leader's descriptor was older than its configuration",
    "a leaderless replica retired",
    "a lease expired",
    "a lock's delay ended",
    "a log that nothing described was dropped",
    "a lost log section may have held all of a shard",
    "a member left the in-sync set before its removal",
    "a merge found no state to absorb",
    "a merge waited for a replica to stop",
    "a merge was cancelled",
    "a merged shard was deleted without being absorbed",
    "a message was published twice and appended once",
    "a new leader started a deadline in full",
    "a new primary waited for the old one's read lease",
    "a new replica waits for its first snapshot",
    "a node aborted because its disk failed",
    "a node could not start because its disk failed",
    "a pre-vote was refused to a log that is behind",
    "a pre-vote was refused to protect the leader or a vote",
    "a proposal was refused",
    "a proposed entry was replaced by another leader's",
    "a quiesced follower refused a vote to protect its leader",
    "a quiesced follower woke its leader on demand",
    "a quiesced leader stepped down and woke its followers",
    "a read index request needed no round",
    "a read waited for its index to be applied",
    "a read waited for the first commit of the term",
    "a read waited for the lock of a transaction",
    "a read was refused because too many wait",
    "a read's deadline passed while it waited",
    "a record was stored again by an import",
    "a replica asked for updates that did not come",
    "a replica found its log damaged",
    "a replica lost its log generation",
    "a replica recovered from log loss",
    "a replica restarted in the middle of a snapshot",
    "a replica retired",
    "a replica switched between witness and data replica",
    "a replica waited for its keys",
    "a replica was added again before its deletion",
    "a replica was described again while it retired",
    "a replica went with its keyspace",
    "a replica without state voted",
    "a request below the session's floor was refused",
    "a request was refused below min-in-sync",
    "a retire request came before its descriptor",
    "a retire request found a later configuration",
    "a retire request reached a member",
    "a retire request was older than the tombstone",
    "a retry got the first answer",
    "a segment could not be prepared",
    "a segment was recycled",
    "a session was forgotten",
    "a shard was merged",
    "a shard was split",
    "a snapshot chunk was asked for again",
    "a snapshot chunk was sent again",
    "a snapshot could not be made",
    "a snapshot of several shards was read",
    "a snapshot waited for its keys",
    "a snapshot was announced again",
    "a snapshot was given up because its sender is silent",
    "a snapshot was installed",
    "a snapshot was offered that is here already",
    "a snapshot widened a replica",
    "a snapshot's sender no longer had it",
    "a snapshot's sending was given up",
    "a staged snapshot is installed after a restart",
    "a stale read was too old and asked for a confirmation",
    "a takeover was refused to protect the primary",
    "a tombstone blocked a bootstrap descriptor",
    "a tombstone blocked an old descriptor",
    "a torn tail was cut",
    "a transaction had to wait for those before it",
    "a transaction met another one and is tried again",
    "a transaction was aborted before its commit came",
    "a transfer of leadership took too long",
    "a transfer target campaigned",
    "a turn's commands took several entries",
    "a vote was refused",
    "a vote was refused to protect the leader",
    "a wait for a lock ended without it",
    "a waiter asked again and kept its place",
    "a watch ended because its history is gone",
    "a watch waited for its reader",
    "a watch was served from history",
    "a watch went on behind an installed snapshot",
    "a watcher fell behind the history",
    "a witness began",
    "a witness followed a split",
    "a worker had a message for too long",
    "a worker's lease ended while it had messages",
    "a write completed for another suffix",
    "a write under an old token was refused",
    "a write's deadline passed while it waited",
    "an acknowledgement with an old token was refused",
    "an append did not follow the log",
    "an append held only what is committed here",
    "an append lost the race for a list",
    "an append or its answer was lost",
    "an election was lost by its votes",
    "an engine ended before its log began",
    "an engine was ahead of its log",
    "an expiry had no effect and its timer restarted",
    "an expiry of an earlier term was refused",
    "an import found a record where it belongs",
    "an import was killed",
    "an operation failed or was cancelled",
    "an operation succeeded",
    "an update overtook another that it needs",
    "commands were gathered behind an entry in flight",
    "damage in the log could be anybody's",
    "damage in the log was laid to whose records it hit",
    "expiries could not be proposed",
    "history was collected",
    "keys without a replica were deleted",
    "leadership ended during a lease query",
    "leadership ended under proposed writes",
    "leadership went to the preferred leader",
    "messages of a stream were removed",
    "power was lost between a snapshot and the start of its log",
    "the balancer merged two shards",
    "the balancer moved a replica off a draining node",
    "the balancer relieved a busy node",
    "the balancer relieved a full node",
    "the balancer replaced a replica of a lost node",
    "the balancer split a shard",
    "the first write of a segment was torn",
    "the log found no room",
    "the log overtook a snapshot while it was fetched",
    "the log overtook a snapshot while it was installed",
    "the log was cut beyond a snapshot while it was installed",
    "the planners were replaced",
    "what a failed write left was scrubbed",
];

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use super::*;

    /// Adds the marks of all sources below `dir`.
    fn collect(dir: &Path, marks: &mut BTreeSet<String>) {
        for entry in std::fs::read_dir(dir).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                collect(&path, marks);
            } else if path.extension().is_some_and(|e| e == "rs") && !path.ends_with("marks.rs") {
                let text = std::fs::read_to_string(&path).unwrap();
                for piece in text.split("cov_mark!(").skip(1) {
                    let name = piece.trim_start().strip_prefix('"').and_then(|p| p.split_once('"'));
                    marks.extend(name.map(|(name, _)| name.to_owned()));
                }
            }
        }
    }

    #[test]
    fn the_list_is_that_of_the_sources() {
        let crates = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let mut marks = BTreeSet::new();
        for name in ["raft", "storage", "replica", "state-machine", "cluster", "node", "sim"] {
            collect(&crates.join(name).join("src"), &mut marks);
        }
        let listed: BTreeSet<String> = ALL.iter().map(|&mark| mark.to_owned()).collect();
        assert_eq!(listed, marks);
        assert!(ALL.is_sorted());
    }
}
