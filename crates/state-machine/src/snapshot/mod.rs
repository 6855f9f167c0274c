//! Snapshots: one shard's whole state, in chunks, for a replica that can't catch up from the log.
//!
//! A reader scans a read view taken at one applied index. Each chunk is bounded, numbered and
//! checksummed; the last one carries totals, so that a snapshot is installed completely or not at
//! all. Format: `docs/formats/commands.md`.
//!
//! ```text
//!   begin     marker written: the replica has no state that may be served
//!   clear     the old data is deleted, a bounded number of keys per step
//!   install   chunk 0 (head), 1, 2, ... n (end), each one engine batch
//!   finish    counters written and marker removed, in one engine batch
//! ```
//!
//! - **SNAP-1** From the marker to `finish` the state machine does not open
//!   ([`MachineError::SnapshotUnfinished`](crate::MachineError::SnapshotUnfinished)). Engine
//!   batches survive a crash as a prefix, so the marker exists whenever anything was cleared.
//! - **SNAP-2** An installed state is equal, byte for byte, to the one that was read, limits,
//!   sessions and change records included.
//! - **SNAP-3** A chunk can't write outside the shard.

mod chunk;
mod reader;
mod spans;
mod writer;

pub use chunk::{Chunk, SnapshotHead};
pub use reader::SnapshotReader;
pub use spans::{SpanReader, TreeSpan};
pub use writer::SnapshotWriter;
