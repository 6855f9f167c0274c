//! A job's output in an object store, which can't rename. Parts appear one by one, and [`SUCCESS`]
//! last. The object [`STARTED`] reserves the folder meanwhile, so that two jobs don't mix their parts.

use std::io::{self, Read};
use std::path::Path;

use atoll_storage::objects::{ObjectStore, join};

use super::output::{SUCCESS, part_name};
use super::progress::Progress;
use crate::JobError;

/// Names the job that writes to a folder.
const STARTED: &str = "_STARTED";

/// An output folder `s3://BUCKET/FOLDER`.
#[derive(Clone, Copy, Debug)]
pub struct ObjectOutput<'a> {
    store: &'a dyn ObjectStore,
    folder: &'a str,
}

impl<'a> ObjectOutput<'a> {
    /// The folder at this URL.
    #[must_use]
    pub fn new(store: &'a dyn ObjectStore, folder: &'a str) -> Self {
        Self { store, folder }
    }

    /// Checks that the folder has no objects.
    ///
    /// # Errors
    /// [`JobError::Refused`] if it has; [`JobError::Io`] if it can't be listed.
    pub fn check(&self) -> Result<(), JobError> {
        let first = self.store.list(self.folder).next().transpose();
        if first.map_err(JobError::io("list", Path::new(self.folder)))?.is_none() {
            return Ok(());
        }
        let owner = self.owner()?.map(|job| format!(": {job} has not finished writing to it"));
        Err(JobError::Refused(format!("{} is not empty{}", self.folder, owner.unwrap_or_default())))
    }

    /// Reserves the empty folder for `job`, a name that no other job has. Idempotent.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub fn reserve(&self, job: &str) -> Result<(), JobError> {
        let is_own = || self.owner().map(|owner| owner.is_some_and(|it| it == job));
        let mut checked = self.check();
        if checked.is_ok() {
            let url = join(self.folder, STARTED);
            let written = self.store.put_if_absent(&url, job.as_bytes());
            written.map_err(JobError::io("write", Path::new(&url)))?;
            checked = Err(JobError::Refused(format!("another job writes to {}", self.folder)));
        }
        if is_own()? { Ok(()) } else { checked }
    }

    /// Writes a part, in place of that of an earlier attempt.
    ///
    /// # Errors
    /// If writing fails; or the [`JobError`] that an error of `content` holds.
    pub fn upload(
        &self,
        part: usize,
        content: impl Read,
        progress: &Progress,
    ) -> Result<(), JobError> {
        self.put(&part_name(part), &mut Cancellable { content, progress })
    }

    /// Marks the output as complete; `success` is the content of [`SUCCESS`]. Idempotent.
    ///
    /// # Errors
    /// If writing fails.
    pub fn publish(&self, success: &str) -> Result<(), JobError> {
        self.put(SUCCESS, &mut success.as_bytes())?;
        // The output is complete also with it, so a key may lack the right to delete.
        let _ = self.store.delete(&join(self.folder, STARTED));
        Ok(())
    }

    fn owner(&self) -> Result<Option<String>, JobError> {
        let url = join(self.folder, STARTED);
        let found = self.store.get(&url).map_err(JobError::io("read", Path::new(&url)))?;
        Ok(found.map(|name| format!("{:.100}", String::from_utf8_lossy(&name))))
    }

    fn put(&self, name: &str, content: &mut dyn Read) -> Result<(), JobError> {
        let url = join(self.folder, name);
        let failed = JobError::io("write", Path::new(&url));
        self.store.put(&url, content).map_err(|error| error.downcast().unwrap_or_else(failed))
    }
}

struct Cancellable<'a, R> {
    content: R,
    progress: &'a Progress,
}

impl<R: Read> Read for Cancellable<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.progress.check().map_err(io::Error::other)?;
        self.content.read(buffer)
    }
}
