//! Converts the errors of the library and of the engine's own files.

use rustix::io::Errno;

use super::error::EngineError;
use crate::disk::is_disk_full;

/// Converts an IO error from a file outside the library.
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
pub(super) fn error(during: &'static str, source: lsm_tree::Error) -> EngineError {
    use std::io::ErrorKind::{InvalidData, UnexpectedEof};
    match source {
        // Tables have known lengths, so an early end means truncation.
        lsm_tree::Error::Io(io) if !matches!(io.kind(), UnexpectedEof | InvalidData) => {
            io_error(during, io)
        }
        source => EngineError::Damaged { during, reason: source.to_string() },
    }
}

/// Whether the error of a read is one of the file's contents, and not of the process or its host.
pub(super) fn is_damage(error: &std::io::Error) -> bool {
    // File systems with checksums report a mismatch as `EBADMSG`.
    matches!(Errno::from_io_error(error), None | Some(Errno::IO | Errno::NOENT | Errno::BADMSG))
}
