//! Finds damaged files and replicas that differ, for `atoll cluster check` and the scrub.
//!
//! Replicas are comparable only after the same writes, and writes must not wait for a check:
//!
//! ```text
//!   Begin   each replica takes a read view and returns its position
//!           equal positions: compare there
//!   Mark    else, with a leader: it logs an empty batch, and each takes a new view right after it
//!           leaderless: compare at the union of the vectors; each adds the missing updates to its view
//!   Read    each hashes its view, a page per request, so that the caller sets the pace
//! ```
//!
//! - SCRUB-1 Hashes are compared only at equal positions.
//! - SCRUB-2 A replica is rebuilt only if it differs from a majority, or from the operator's choice.
//! - SCRUB-3 A rebuild discards no vote, no log entry, and no update that another voter lacks.
//!
//! The marker is that of CockroachDB's and TiKV's consistency checks.

mod report;
pub(crate) mod usage;

use std::collections::BTreeMap;

use atoll_api::KeyRange;
use atoll_base::{KeyspaceId, LogIndex, NodeId, VersionVector};

pub use report::{CheckFinding, CheckOutcome, CheckReport, REPORT_KEY};
use usage::LaneUsage;

/// The writes that a replica has applied.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ScrubPosition {
    /// In a shard with a leader; else zero.
    pub index: LogIndex,
    /// In a leaderless shard; else empty.
    pub updates: VersionVector,
}

/// A step of a check, or a measurement. The number is the caller's random id for the check.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScrubRequest {
    /// Takes a read view of the replica.
    Begin(u64),
    /// Makes the leader log the marker.
    Mark,
    /// Hashes the next page at this position.
    Read(u64, ScrubPosition),
    /// Replaces the replica's state by that of the others, if it still has this range.
    Rebuild(KeyRange),
    /// Verifies the next part of the node's files. The shard need not exist.
    VerifyFiles(u64),
    /// Restarts the node with a new engine, if this lane has found a damaged file.
    ReplaceEngine,
    /// Measures the replicas of the lane that the shard id maps to. The shard need not exist.
    Usage,
    /// The same, with the lane's requests of the last minutes.
    UsageAndTraffic,
    /// As `Usage`, with the names in the problems of queues, which not every user may see.
    UsageAndQueueNames,
    /// Names the node's damaged value with this number, from 0. The shard need not exist.
    DamagedValue(u32),
}

/// The result of a step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ScrubResponse {
    /// The position of the view or of the marker.
    At(ScrubPosition),
    /// This many bytes were read; repeat the request. Zero while the replica catches up.
    Pending(u64),
    /// The hash of the replica's state, and its range.
    Hash(u64, KeyRange),
    /// The description of a damaged file or value, and its keyspace unless it serves all. Repeat the request.
    Damaged(String, Option<KeyspaceId>),
    /// All files are verified, or the repair has begun.
    Done,
    /// The bytes and the load of a lane's replicas.
    Usage(Box<LaneUsage>),
}

/// The hash that is right (SCRUB-2): that of `trusted`, or of most of the shard's `copies`.
#[must_use]
pub fn right_hash(
    hashes: &BTreeMap<NodeId, u64>,
    copies: usize,
    trusted: Option<NodeId>,
) -> Option<u64> {
    let count = |hash: &u64| hashes.values().filter(|other| *other == hash).count();
    let agreed = hashes.values().find(|it| count(it) * 2 > copies || count(it) == hashes.len());
    agreed.or_else(|| hashes.get(&trusted?)).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_or_the_operator_decides() {
        let right = |hashes: &[u64], copies, trusted: Option<u64>| {
            let hashes = (1..).map(NodeId).zip(hashes.iter().copied()).collect();
            right_hash(&hashes, copies, trusted.map(NodeId))
        };
        assert_eq!(right(&[7, 8, 8], 3, Some(1)), Some(8));
        assert_eq!(right(&[7, 8, 8], 5, None), None);
        assert_eq!(right(&[7, 8], 2, None), None);
        assert_eq!(right(&[7, 8], 2, Some(1)), Some(7));
        assert_eq!(right(&[7], 3, None), Some(7));
    }
}
