//! The storage of a node: the write-ahead log of all its shards, and the engine with their state.
//!
//! Modules:
//!
//! - [`disk`]: the file system interface, from `atoll-fs`.
//! - [`log`]: one log for all shards of a node, with group commit: one fsync for all writes of a
//!   turn. The format is `docs/formats/log.md`.
//! - [`engine`]: ordered keys with atomic batches and read views. [`LsmEngine`] is on disk;
//!   [`MemEngine`] is in memory and can simulate the loss of unpersisted batches.
//!
//! Only the log is fsynced per commit. The engine is persisted in the background, and the log is
//! compacted only up to the persisted index, so no acknowledged write is lost.
//!
//! This crate does not depend on consensus: the log stores [`Entry`](atoll_base::Entry) and
//! [`LogHardState`] records and reports those that it could not read.
//!
//! Reading order: `disk`, `log` (module docs), `log::record`, `log::writer`, `log::recover`,
//! `log::shard`, then `engine`.

pub mod engine;
pub mod log;

pub use atoll_base::Direction;
pub use atoll_fs::{Disk, DiskFile, MemDisk, OpenMode, RealDisk, disk};
pub use engine::EngineError;
pub use engine::Tree;
pub use engine::{
    Compression, Digest, Engine, EngineOp, LsmEngine, LsmOptions, MemEngine, ReadView, WriteBatch,
};
pub use log::{
    Location, LogBatch, LogError, LogHardState, LogOptions, LogReaderHandle, LogRecord, LogWriter,
    Recovered, RecoveredShard, ShardLog, StartReason, StoredLogLoss, WrittenAt, WrittenEntry,
};
