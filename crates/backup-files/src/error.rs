//! Why a backup or a restore failed.

use std::path::Path;

use atoll_base::{Failure, secret};

/// Why a backup or a restore failed. Repeating the call continues an interrupted one.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum BackupError {
    /// The cluster rejected a request or is unreachable.
    #[error(transparent)]
    Cluster(#[from] Failure),
    /// The folder or the cluster does not fit the request; the text says why.
    #[error("{0}")]
    Refused(String),
    /// A file can't be read or written, or is damaged.
    #[error("{0}")]
    Local(String),
}

impl BackupError {
    /// Returns the error for a local operation that has failed.
    #[doc(hidden)]
    pub fn local(what: &str, error: &dyn std::error::Error) -> Self {
        Self::Local(format!("{what} failed: {error}"))
    }
}

/// Call it before any error can name the path.
pub fn refuse_secret(path: &Path) -> Result<(), BackupError> {
    secret::check(&path.to_string_lossy()).map_err(|it| BackupError::Refused(it.message))
}
