//! HEALTH-2 and HEALTH-5: beside harmless slow disks, no healthy disk gets a verdict, and no shard
//! loses its last backup. HEALTH-3: beside small steps of clocks, no node doubts the time.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_base::{NodeId, ShardId};

/// The harmless condition, and the service that the cluster gave before it.
#[derive(Clone, Debug)]
pub(crate) struct FalseAlarm {
    /// The only node with a slow disk. Without one, all disks are equally slow.
    pub(crate) node: Option<NodeId>,
    pub(crate) sync_time: Duration,
    /// The nodes that reported no fault of their disk.
    pub(crate) healthy: BTreeSet<NodeId>,
    /// The primary-backup shards that had a backup in sync.
    pub(crate) with_backup: BTreeSet<ShardId>,
    /// Whether all nodes were sure of the time, so that nothing waited for it.
    pub(crate) was_time_settled: bool,
}
