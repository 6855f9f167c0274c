//! Converts the errors of fjall and of the engine's own files.

use super::error::EngineError;
use crate::disk::is_disk_full;

/// Converts an IO error from a file outside fjall.
pub(super) fn io_error(during: &'static str, source: std::io::Error) -> EngineError {
    if is_disk_full(&source) { EngineError::DiskFull { during } } else { failed(during, source) }
}

pub(super) fn failed(
    during: &'static str,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> EngineError {
    EngineError::Failed { during, source: source.into() }
}

/// Sorts the library's errors into damage, full disks and the rest.
pub(super) fn error(during: &'static str, source: fjall::Error) -> EngineError {
    use fjall::{Error, LsmError};
    match &source {
        Error::Io(io) | Error::Storage(LsmError::Io(io)) => match io.kind() {
            _ if is_disk_full(io) => EngineError::DiskFull { during },
            // Tables and journals have known lengths, so an early end means truncation.
            std::io::ErrorKind::UnexpectedEof | std::io::ErrorKind::InvalidData => {
                EngineError::Damaged { during, reason: source.to_string() }
            }
            _ => failed(during, source),
        },
        Error::Poisoned => EngineError::Poisoned { during },
        Error::KeyspaceDeleted | Error::Locked => failed(during, source),
        _ => EngineError::Damaged { during, reason: source.to_string() },
    }
}
