//! The storage of a node: the write-ahead log of all its shards, and the engine with their state.
//!
//! Modules:
//!
//! - [`disk`]: the file system interface. [`RealDisk`] is the host's; [`MemDisk`] is the
//!   simulator's, with lost writes, torn writes and bit flips.
//! - [`log`]: one log for all shards of a node, with group commit: one fsync for all writes of a
//!   turn. The format is `docs/formats/log.md`.
//! - [`engine`]: ordered keys with atomic batches and read views. [`LsmEngine`] is on disk;
//!   [`MemEngine`] is in memory and can simulate the loss of unpersisted batches.
//! - [`objects`]: the interface of an object store, which nodes use only for jobs.
//!
//! Only the log is fsynced per commit. The engine is persisted in the background, and the log is
//! compacted only up to the persisted index, so no acknowledged write is lost.
//!
//! This crate does not depend on consensus: the log stores [`Entry`](atoll_base::Entry) and
//! [`LogHardState`] records and reports those that it could not read.
//!
//! Reading order: `disk`, `log` (module docs), `log::record`, `log::writer`, `log::recover`,
//! `log::shard`, then `engine`.

pub mod disk;
pub mod engine;
pub mod log;
pub mod objects;

pub use atoll_base::Direction;
pub use disk::{Disk, DiskFile, MemDisk, OpenMode, RealDisk};
pub use engine::EngineError;
pub use engine::Tree;
pub use engine::{
    Compression, Digest, Engine, EngineOp, LsmEngine, LsmOptions, MemEngine, ReadView, WriteBatch,
};
pub use log::{
    Location, LogBatch, LogError, LogHardState, LogOptions, LogReaderHandle, LogRecord, LogWriter,
    Recovered, RecoveredShard, ShardLog, StartReason, StoredLogLoss, WrittenAt, WrittenEntry,
};
