//! Connects the replication protocols to a shard's log and to the network.
//!
//! A *replica* is one copy of a shard; its replicas form a *group*. In a [`raft_group`] they agree
//! on one order of entries; in a [`leaderless`] group every replica accepts writes. Each step adds
//! its messages and log records to a [`Sink`] that all replicas of a lane share. So a turn costs
//! one log write and one message batch per peer, regardless of the number of shards.
//!
//! Payloads are opaque here; `atoll-state-machine` interprets them.

pub mod exchange;
pub mod knobs;
pub mod leaderless;
pub mod peer;
pub mod raft_group;
pub mod sink;
pub mod vitals;

pub use exchange::{ExchangeBody, ExchangeMessage, SnapshotChunk, SyncState};
pub use leaderless::LeaderlessGroup;
pub use peer::{ChunkEnd, PeerBody, PeerMessage};
pub use raft_group::RaftGroup;
pub use sink::{CoreWrite, Sink};
pub use vitals::{DiskState, NodeFaults, Vitals};
