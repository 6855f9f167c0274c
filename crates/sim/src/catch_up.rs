//! A node that returns under writes that never pause, while leaders change.
//!
//! Three nodes hold a few shards, and the third has slow links. The checker `catch-up` requires that
//! it catches up, gets each shard once (CATCH-UP-1) and few at a time (CATCH-UP-2), and that it slows
//! nobody down while it is dead (CATCH-UP-3).

use std::time::Duration;

use atoll_cluster::Protocol;

use crate::check::Violation;
use crate::errors;
use crate::world::large::LargeCluster;

/// The shards and the load.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ReturnOptions {
    /// The seed.
    pub seed: u64,
    /// Raft or primary-backup.
    pub protocol: Protocol,
    /// Whether the others have room for the log that the node misses. It must then get no snapshot.
    pub keeps_log: bool,
    /// Whether the writers are faster than the node's links, unless they are slowed down.
    pub is_overloaded: bool,
}

/// What the return has cost.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct ReturnCost {
    /// The virtual time until all replicas had caught up.
    pub duration: Duration,
    /// The bytes of all messages to and from the node.
    pub bytes: u64,
    /// The part of them that was snapshots.
    pub chunk_bytes: u64,
    /// The puts that were acknowledged meanwhile.
    pub puts: u64,
}

impl ReturnOptions {
    /// Eight consecutive seeds cover all combinations.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let protocol = if seed & 1 == 0 { Protocol::Raft } else { Protocol::PrimaryBackup };
        Self { seed, protocol, keeps_log: seed & 2 != 0, is_overloaded: seed & 4 != 0 }
    }
}

/// Stops the node, starts it again, and waits until it has caught up.
///
/// # Errors
/// The first violation.
pub fn run(options: &ReturnOptions) -> Result<ReturnCost, Violation> {
    errors::kept_during(|| LargeCluster::return_node(options))
}
