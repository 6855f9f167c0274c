//! This node's settings for jobs.

use std::path::PathBuf;

/// This node's settings for jobs.
#[derive(Clone, Debug)]
pub(crate) struct JobLimits {
    pub(crate) slots: usize,
    /// Bytes per slot.
    pub(crate) memory: usize,
    /// The local folder for results of jobs without a shared folder.
    pub(crate) results: PathBuf,
    /// Folders that jobs may read and write.
    pub(crate) folders: Vec<PathBuf>,
    /// Whether jobs may run commands.
    pub(crate) allows_programs: bool,
    /// The environment variables that commands inherit.
    pub(crate) variables: Vec<String>,
}
