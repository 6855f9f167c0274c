//! Why an operation or a scan of an engine failed.

use bytes::Bytes;
use rustix::io::Errno;

use super::damage::DamagedValue;
use super::tree::{KEY_BYTES_MAX, Pair};

/// An iterator over pairs that ends after an error, except for [`EngineError::DamagedValue`].
pub type Scan<'a> = Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a>;

/// As [`Scan`], but it may also have tombstones, which are keys without a value.
pub(super) type Entries<'a> =
    Box<dyn Iterator<Item = Result<(bytes::Bytes, Option<bytes::Bytes>), EngineError>> + 'a>;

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
    /// One value can't be read, even in several attempts. The rest of the engine can be trusted.
    #[error("engine read failed: a value is damaged: {}", .0.reason)]
    DamagedValue(Box<DamagedValue>),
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

impl EngineError {
    /// Whether stored bytes are damaged, so that another attempt is unlikely to succeed.
    #[must_use]
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damaged { .. } | Self::DamagedValue(_))
    }

    /// Whether the device could not read a table. Such an error may pass.
    #[must_use]
    pub fn is_io_error(&self) -> bool {
        let Self::Failed { during: "get" | "scan", source } = self else { return false };
        source.downcast_ref().and_then(Errno::from_io_error) == Some(Errno::IO)
    }

    /// The key of a damaged value with its placeholder.
    ///
    /// # Errors
    /// This error, if it has another cause.
    pub fn into_placeholder(self) -> Result<(Bytes, Bytes), Self> {
        match self {
            Self::DamagedValue(damaged) => Ok((damaged.key.clone(), damaged.placeholder())),
            other => Err(other),
        }
    }
}
