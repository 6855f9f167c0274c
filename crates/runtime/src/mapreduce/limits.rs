//! This node's settings for jobs.

use std::path::PathBuf;
use std::sync::Arc;

use atoll_client::Region;
use atoll_fs::objects::ObjectStore;

use crate::config::buckets::Buckets;

/// This node's settings for jobs.
#[derive(Clone, Debug)]
pub(crate) struct MapReduceLimits {
    pub(crate) slots: usize,
    /// From the settings: the catalog may still have an earlier one.
    pub(crate) region: Option<Region>,
    /// Bytes per slot.
    pub(crate) memory: usize,
    /// The local folder for results of jobs without a shared folder.
    pub(crate) results: PathBuf,
    /// Folders that jobs may read and write.
    pub(crate) folders: Vec<PathBuf>,
    /// The same in `store`.
    pub(crate) buckets: Buckets,
    pub(crate) store: Arc<dyn ObjectStore>,
    /// Whether jobs may run commands.
    pub(crate) allows_programs: bool,
    /// The environment variables that commands inherit.
    pub(crate) variables: Vec<String>,
}
