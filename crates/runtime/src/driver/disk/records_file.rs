//! The file `REPLICAS`: a [`RecordsCopy`] beside the engine.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use atoll_node::records::{RecordsCopy, RecordsError};
use atoll_storage::{Engine, EngineError};

use super::identity::replace_file;
use crate::mutex::lock;

const FILE: &str = "REPLICAS";

pub(crate) struct RecordsFile {
    folder: PathBuf,
    is_outdated: AtomicBool,
    /// The file's contents, if known. Locked during a persist, so that copies are written in order.
    written: Mutex<Option<RecordsCopy>>,
}

impl RecordsFile {
    pub(crate) fn new(folder: &Path) -> Self {
        Self { folder: folder.to_owned(), is_outdated: true.into(), written: Mutex::default() }
    }

    /// Reads the file. A missing one is empty.
    pub(crate) fn read(&self) -> io::Result<RecordsCopy> {
        match std::fs::read(self.folder.join(FILE)) {
            Ok(bytes) => RecordsCopy::decode(&bytes.into()).map_err(|error| {
                io::Error::other(format!(
                    "the engine is lost and the file {FILE} is damaged ({error}): replace this \
                     node by one with a new id"
                ))
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(RecordsCopy::default()),
            Err(error) => Err(error),
        }
    }

    /// Deletes the file, durably.
    pub(crate) fn remove(&self) -> io::Result<()> {
        super::damaged_engine::unless_missing(std::fs::remove_file(self.folder.join(FILE)))?;
        std::fs::File::open(&self.folder)?.sync_all()
    }

    /// Call it after the write that changed the records.
    pub(crate) fn outdate(&self) {
        self.is_outdated.store(true, SeqCst);
    }

    /// Persists the engine, then the copy (RECORDS-1). Returns [`RecordsCopy::has_peers`].
    pub(crate) fn persist(&self, engine: &dyn Engine) -> Result<bool, EngineError> {
        let mut written = lock(&self.written);
        if self.is_outdated.swap(false, SeqCst) {
            *written = written.take().or_else(|| self.read().ok());
            let copy = self.replace(engine, written.as_ref());
            *written = Some(copy.inspect_err(|_| self.outdate())?);
        } else {
            engine.persist()?;
        }
        Ok(written.as_ref().is_some_and(RecordsCopy::has_peers))
    }

    fn replace(
        &self,
        engine: &dyn Engine,
        old: Option<&RecordsCopy>,
    ) -> Result<RecordsCopy, EngineError> {
        let copy = copy_of(engine)?;
        engine.persist()?;
        if old != Some(&copy) {
            let during = "copy of the replica records";
            replace_file(&self.folder, FILE, &copy.encode()).map_err(|error| {
                match error.kind() {
                    io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                        EngineError::DiskFull { during }
                    }
                    _ => EngineError::Failed { during, source: error.into() },
                }
            })?;
        }
        Ok(copy)
    }
}

/// Copies the records that `engine` has now.
pub(crate) fn copy_of(engine: &dyn Engine) -> Result<RecordsCopy, EngineError> {
    RecordsCopy::of(engine.view().as_ref()).map_err(|error| match error {
        RecordsError::Engine(error) => error,
        other => EngineError::Failed { during: "read of replica records", source: other.into() },
    })
}
