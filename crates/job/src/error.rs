//! Why a job or one of its tasks failed.

use std::io;
#[cfg(feature = "engine")]
use std::path::Path;
use std::path::PathBuf;

/// Why a job was refused or failed. Every text names the file and the cause.
#[derive(Debug, thiserror::Error)]
pub enum JobError {
    /// The job's specification is invalid, or its output cannot be written. Nothing was run.
    #[error("job refused: {0}")]
    Refused(String),
    /// The file system reported an error.
    #[error("{operation} {} failed: {source}", path.display())]
    Io {
        /// The operation, for example `read`.
        operation: &'static str,
        /// The file.
        path: PathBuf,
        /// The I/O error.
        source: io::Error,
    },
    /// A function cannot process an input record.
    #[error("bad record in {file} at byte {offset}: {cause}")]
    BadRecord {
        /// The input file.
        file: String,
        /// The byte offset of the record; for a compressed file, after decompression.
        offset: u64,
        /// The cause.
        cause: String,
    },
    /// The result of a task is missing or corrupt: the task must run again.
    #[error("result {} is damaged: {cause}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The cause.
        cause: String,
    },
    /// A function refused its input. Custom functions return this.
    #[error("{0}")]
    Function(String),
    /// A user's program failed.
    #[error("{command} {cause}")]
    Program {
        /// The command as it was given.
        command: String,
        /// How it ended, for example `exited with 1`.
        cause: String,
    },
    /// A task of a job in this process failed.
    #[error("{task} failed: {source}")]
    Task {
        /// The task, for example `m3`.
        task: String,
        /// The cause.
        source: Box<JobError>,
    },
    /// The job was cancelled, or another attempt of the task was faster.
    #[error("cancelled")]
    Cancelled,
}

#[cfg(feature = "engine")]
impl JobError {
    /// Adds the operation and the file to an I/O error.
    pub(crate) fn io(
        operation: &'static str,
        path: &Path,
    ) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { operation, path, source }
    }

    /// Names the input in the failure of a program.
    pub(crate) fn with_input(mut self, name: &str) -> Self {
        if let Self::Program { cause, .. } = &mut self {
            *cause += &format!(" (input {name})");
        }
        self
    }

    pub(crate) fn damaged(path: &Path, cause: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_owned(), cause: cause.into() }
    }
}
