//! The input of the [`Monitor`](super::Monitor).

use atoll_base::Timestamp;

use super::disk::LogProgress;

/// What a node observes of itself.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    /// Its wall clock.
    pub wall: Timestamp,
    /// The state of its log's writer.
    pub log: LogProgress,
    /// Whether it would refuse the next client.
    pub is_out_of_connections: bool,
    /// The backlog of its engine, in percent.
    pub backlog: u8,
    /// Whether its cluster has other nodes.
    pub has_peers: bool,
}
