//! Why an operation or a scan of an engine failed.

use super::tree::{KEY_BYTES_MAX, Pair};

/// An iterator over pairs that ends after an error.
pub type Scan<'a> = Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a>;

/// An error of the engine.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// Stored bytes fail their checks. What the engine holds can't be trusted: quarantine and
    /// rebuild from peers.
    #[error("engine {during} failed: stored data is damaged: {reason}")]
    Damaged {
        /// The operation that failed.
        during: &'static str,
        /// The details.
        reason: String,
    },
    /// The disk is full and the batch was not applied. A caller that needs it must reopen the
    /// engine once there is space; recovery determines what was kept.
    #[error("engine {during} failed: disk is full")]
    DiskFull {
        /// The operation that failed.
        during: &'static str,
    },
    /// A key is empty or too long; nothing was changed.
    #[error("engine write refused: a key has {bytes} bytes, 1 to {KEY_BYTES_MAX} are allowed")]
    BadKey {
        /// The key's length.
        bytes: usize,
    },
    /// An earlier write or sync failed; the engine must be reopened.
    #[error("engine {during} refused: an earlier write or sync failed")]
    Poisoned {
        /// The operation that failed.
        during: &'static str,
    },
    /// The operating system or the library failed in another way.
    #[error("engine {during} failed: {source}")]
    Failed {
        /// The operation that failed.
        during: &'static str,
        /// The underlying error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
}
