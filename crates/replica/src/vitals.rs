//! What a node tells its peers about its own clock and disk.

use std::time::Duration;

use atoll_base::Timestamp;

/// A node's report on itself. It travels with the frames and keepalives of its links.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Vitals {
    /// The node's wall clock.
    pub wall: Timestamp,
    /// The time that it uses, if a majority of clocks has confirmed that since its start.
    pub confirmed_time: Option<Timestamp>,
    /// How long its disk has lately taken for a sync, or is taking for the current one.
    pub sync_time: Duration,
    /// How far its engine, or a replica that catches up from it, lags behind its writes, in percent.
    pub backlog: u8,
    /// What it has found wrong with itself.
    pub faults: NodeFaults,
}

/// The reasons for which a running node should not lead.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct NodeFaults {
    /// The state of its disk.
    pub disk: DiskState,
    /// Its clock is far from those of a majority.
    pub has_wrong_clock: bool,
    /// It can accept no further client.
    pub is_out_of_connections: bool,
}

/// How a node's disk takes writes.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub enum DiskState {
    /// About as quickly as the disks of its peers.
    #[default]
    Healthy,
    /// Far more slowly, or it has lately been hanging.
    Slow,
    /// A write is long overdue.
    Hanging,
}
