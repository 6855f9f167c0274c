//! Fatal errors of a state machine. An invalid command gets a reply instead.

use atoll_base::codec::DecodeError;
use atoll_base::{LogIndex, ShardId};
use atoll_storage::EngineError;

/// A fatal error. The replica must be quarantined, unless the variant documents another remedy.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// The engine failed.
    #[error("shard {shard}: engine failed")]
    Engine {
        /// The shard.
        shard: ShardId,
        /// The engine's error.
        #[source]
        source: EngineError,
    },
    /// An entry's payload can't be read by this build.
    #[error("shard {shard}: entry {index} can't be read")]
    Entry {
        /// The shard.
        shard: ShardId,
        /// The index of the entry.
        index: LogIndex,
        /// The decoder's error.
        #[source]
        source: DecodeError,
    },
    /// An entry came out of order.
    #[error("shard {shard}: entry {index} does not follow applied index {applied}")]
    OutOfOrder {
        /// The shard.
        shard: ShardId,
        /// The last entry applied.
        applied: LogIndex,
        /// The index of the unexpected entry.
        index: LogIndex,
    },
    /// A record in the engine can't be read.
    #[error("shard {shard}: {what} record is damaged")]
    Record {
        /// The shard.
        shard: ShardId,
        /// The kind of record.
        what: &'static str,
        /// The decoder's error.
        #[source]
        source: DecodeError,
    },
    /// A check of the state machine's invariants failed.
    #[error("shard {shard}: {what}")]
    Inconsistent {
        /// The shard.
        shard: ShardId,
        /// The violation, with the expected and the actual value.
        what: String,
    },
    /// The node stopped while installing a snapshot: restart the install.
    #[error("shard {shard}: snapshot install was not finished")]
    SnapshotUnfinished {
        /// The shard.
        shard: ShardId,
    },
    /// A snapshot chunk is invalid: fetch the snapshot again.
    #[error("shard {shard}: snapshot chunk {number} refused: {what}")]
    Chunk {
        /// The shard.
        shard: ShardId,
        /// The chunk number.
        number: u64,
        /// The reason, with the expected and the actual value.
        what: String,
    },
}
