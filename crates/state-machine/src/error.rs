//! Fatal errors of a state machine. An invalid command gets a reply instead.

use atoll_base::codec::DecodeError;
use atoll_base::{Code, Failure, LogIndex, Retry, ShardId};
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
    /// A value is needed that this replica has lost. Only that request fails.
    #[error("shard {shard}: {what} is damaged")]
    DamagedValue {
        /// The shard.
        shard: ShardId,
        /// The key or the message.
        what: String,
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

impl MachineError {
    pub(crate) fn damaged_value(shard: ShardId, key: &[u8]) -> Self {
        Self::DamagedValue { shard, what: format!("the value of key \"{}\"", key.escape_ascii()) }
    }

    /// Whether a read has met a damaged table.
    #[must_use]
    pub fn is_table_damage(&self) -> bool {
        matches!(self, Self::Engine { source: EngineError::Damaged { .. }, .. })
    }

    /// Whether a read has met a damaged table or a damaged value.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Engine { source, .. } if source.is_damage())
    }

    /// Whether a read has failed that may succeed later, or that only this replica can't make.
    /// Nothing was written, so the state machine can be opened again.
    #[must_use]
    pub fn is_failed_read(&self) -> bool {
        let Self::Engine { source, .. } = self else { return false };
        source.is_damage() || matches!(source, EngineError::Failed { .. })
    }
}

/// The failure returned to a reader when the replica can't read its own data.
pub(crate) fn damaged(error: &MachineError) -> Failure {
    use std::error::Error;
    let cause = error.source().map(|source| format!(": {source}")).unwrap_or_default();
    let failure = Failure::new(Code::Damaged, format!("{error}{cause}"));
    match error {
        // A node does not return this while it can fetch the value from another voter.
        MachineError::DamagedValue { .. } => failure.with_retry(Retry::Never),
        _ => failure,
    }
}
