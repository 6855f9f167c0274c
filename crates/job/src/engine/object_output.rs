//! A job's output in an object store, which can't rename. Parts appear one by one, and [`SUCCESS`]
//! last. The object [`STARTED`] reserves the folder meanwhile, so that two jobs don't mix their parts.
//!
//! A job may take the folder over from one that has failed. The store can only create an object
//! conditionally, not replace it. So the job first creates a claim that is named after the failed
//! job, which only one job can do, and then replaces [`STARTED`].

use std::io::{self, Read};
use std::path::Path;

use atoll_base::checksum::crc32c;
use atoll_fs::objects::{ObjectStore, join};

use super::output::{SUCCESS, part_name};
use super::progress::Progress;
use crate::JobError;

/// Names the job that writes to a folder.
const STARTED: &str = "_STARTED";
/// Follows the name in [`STARTED`] once the job has given up.
const FAILED: &str = " (failed)";

/// An output folder `s3://BUCKET/FOLDER`.
#[derive(Clone, Copy, Debug)]
pub struct ObjectOutput<'a> {
    store: &'a dyn ObjectStore,
    folder: &'a str,
    failed_jobs: &'a [String],
}

impl<'a> ObjectOutput<'a> {
    /// The folder at this URL.
    #[must_use]
    pub fn new(store: &'a dyn ObjectStore, folder: &'a str) -> Self {
        Self { store, folder, failed_jobs: &[] }
    }

    /// Names jobs that have failed. Their unfinished output counts as an empty folder.
    #[must_use]
    pub fn with_failed_jobs(self, failed_jobs: &'a [String]) -> Self {
        Self { failed_jobs, ..self }
    }

    /// Checks that the folder has no objects, or only those of a job that has failed.
    ///
    /// # Errors
    /// [`JobError::Refused`] if it has; [`JobError::Io`] if it can't be listed.
    pub fn check(&self) -> Result<(), JobError> {
        self.failed_owner().map(drop)
    }

    /// As [`Self::check`]. Returns the name of the failed job, or `None` for an empty folder.
    fn failed_owner(&self) -> Result<Option<String>, JobError> {
        let mut names = self.names();
        let Some(first) = names.next().transpose()? else { return Ok(None) };
        let refuse = |why| Err(JobError::Refused(format!("{} is not empty{why}", self.folder)));
        let Some(owner) = self.read(STARTED)? else { return refuse(String::new()) };
        if !owner.ends_with(FAILED) && !self.failed_jobs.contains(&owner) {
            return refuse(format!(
                ": {owner} has not finished writing to it; if it has ended, delete the objects"
            ));
        }
        for name in std::iter::once(Ok(first)).chain(names) {
            let name = name?;
            if !name.starts_with(STARTED) && part_number(&name).is_none() {
                return refuse(format!(": it has {name}"));
            }
        }
        Ok(Some(owner))
    }

    /// Reserves the folder for `job`, a name that no other job has. Idempotent.
    ///
    /// # Errors
    /// As [`Self::check`].
    pub fn reserve(&self, job: &str) -> Result<(), JobError> {
        let checked = self.failed_owner();
        match &checked {
            Ok(None) => self.create(STARTED, job)?,
            Ok(Some(failed)) => self.take_over(failed, job)?,
            Err(_) => {}
        }
        if self.read(STARTED)?.is_some_and(|owner| owner == job) {
            return Ok(());
        }
        checked?;
        Err(JobError::Refused(format!("another job writes to {}", self.folder)))
    }

    fn take_over(&self, failed: &str, job: &str) -> Result<(), JobError> {
        let claim = format!("{STARTED}-after-{:08x}", crc32c(failed.as_bytes()));
        self.create(&claim, job)?;
        if self.read(&claim)?.is_some_and(|first| first != job) {
            return Err(JobError::Refused(format!(
                "another job writes to {}; if none runs, delete the object {claim} there",
                self.folder
            )));
        }
        // Another job may have taken the folder over, and removed its claim.
        if self.read(STARTED)?.is_some_and(|owner| owner == failed) {
            self.put(STARTED, &mut job.as_bytes())?;
        }
        // A claim that stays does no harm.
        let _ = self.store.delete(&join(self.folder, &claim));
        Ok(())
    }

    /// Deletes the parts of a failed job that this job, with its number of parts, does not replace.
    /// The folder must be reserved.
    ///
    /// # Errors
    /// If listing or deleting fails.
    pub fn remove_parts_from(&self, parts: usize) -> Result<(), JobError> {
        for name in self.names() {
            let name = name?;
            if part_number(&name).is_some_and(|number| number >= parts) {
                let url = join(self.folder, &name);
                self.store.delete(&url).map_err(JobError::io("delete", Path::new(&url)))?;
            }
        }
        Ok(())
    }

    /// Lets any other job take the folder over from `job`, its owner, which writes no more.
    pub(crate) fn give_up(&self, job: &str) -> Result<(), JobError> {
        self.put(STARTED, &mut format!("{job}{FAILED}").as_bytes())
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

    /// As [`Self::upload`], for an attempt that may have been replaced by a later one. The part is
    /// written only if it has not changed since `confirm` has found this attempt to be the newest.
    /// So a request that is delayed for any time can't replace the part of a later attempt.
    ///
    /// # Errors
    /// As [`Self::upload`], and that of `confirm`.
    pub fn upload_if_newest(
        &self,
        part: usize,
        content: impl Read,
        progress: &Progress,
        confirm: impl FnOnce() -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        let url = join(self.folder, &part_name(part));
        let failed = |error: io::Error| {
            error.downcast().unwrap_or_else(JobError::io("write", Path::new(&url)))
        };
        let mut upload = self.store.upload_unless_changed(&url).map_err(failed)?;
        confirm()?;
        io::copy(&mut Cancellable { content, progress }, &mut upload).map_err(failed)?;
        upload.finish().map_err(failed)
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

    /// The names of all objects, relative to the folder.
    fn names(&self) -> impl Iterator<Item = Result<String, JobError>> {
        let start = join(self.folder, "").len();
        self.store.list(self.folder).map(move |object| {
            let object = object.map_err(JobError::io("list", Path::new(self.folder)))?;
            Ok(object.url.get(start..).unwrap_or_default().to_owned())
        })
    }

    /// Writes the name of a job to an object, unless that exists.
    fn create(&self, name: &str, job: &str) -> Result<(), JobError> {
        let url = join(self.folder, name);
        let written = self.store.put_if_absent(&url, job.as_bytes());
        written.map_err(JobError::io("write", Path::new(&url)))
    }

    /// The name of the job in an object.
    fn read(&self, name: &str) -> Result<Option<String>, JobError> {
        let url = join(self.folder, name);
        let found = self.store.get(&url).map_err(JobError::io("read", Path::new(&url)))?;
        Ok(found.map(|name| format!("{:.100}", String::from_utf8_lossy(&name))))
    }

    fn put(&self, name: &str, content: &mut dyn Read) -> Result<(), JobError> {
        let url = join(self.folder, name);
        let failed = JobError::io("write", Path::new(&url));
        self.store.put(&url, content).map_err(|error| error.downcast().unwrap_or_else(failed))
    }
}

fn part_number(name: &str) -> Option<usize> {
    name.strip_prefix("part-")?.parse().ok().filter(|number| part_name(*number) == name)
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

#[cfg(test)]
mod tests;
