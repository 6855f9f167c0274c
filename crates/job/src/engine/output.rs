//! A job's output: parts are written to a staging folder and published by one rename.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use atoll_fs::disk::{is_system_entry, own_entries};

use crate::JobError;
use crate::split::PartSummary;

const BUFFER_BYTES: usize = 1 << 18;
/// The marker file of a complete output folder.
pub const SUCCESS: &str = "_SUCCESS";

/// One output file of a job while it is written.
pub struct Output {
    file: File,
    path: PathBuf,
    buffer: Vec<u8>,
    written: PartSummary,
}

impl Output {
    pub(crate) fn create(path: &Path) -> Result<Self, JobError> {
        let file = File::create_new(path).map_err(JobError::io("create", path))?;
        let buffer = Vec::with_capacity(BUFFER_BYTES + (BUFFER_BYTES >> 2));
        Ok(Self { file, path: path.to_owned(), buffer, written: PartSummary::default() })
    }

    /// Writes `fields` as one tab-separated line.
    ///
    /// # Errors
    /// If the file system returns an error.
    pub fn line(&mut self, fields: &[&[u8]]) -> Result<(), JobError> {
        for (at, field) in fields.iter().enumerate() {
            if at > 0 {
                self.buffer.push(b'\t');
            }
            self.buffer.extend_from_slice(field);
        }
        self.buffer.push(b'\n');
        self.written.lines += 1;
        self.write_full_buffer()
    }

    /// Writes `key TAB value`, or the key alone if the value is empty.
    pub(crate) fn pair(&mut self, key: &[u8], value: &[u8]) -> Result<(), JobError> {
        if value.is_empty() { self.line(&[key]) } else { self.line(&[key, value]) }
    }

    /// Writes preformatted lines unchanged.
    pub(crate) fn text(&mut self, text: &[u8]) -> Result<(), JobError> {
        self.buffer.extend_from_slice(text);
        self.written.lines += memchr::memchr_iter(b'\n', text).count() as u64;
        self.write_full_buffer()
    }

    fn write_full_buffer(&mut self) -> Result<(), JobError> {
        if self.buffer.len() >= BUFFER_BYTES { self.write_buffer() } else { Ok(()) }
    }

    fn write_buffer(&mut self) -> Result<(), JobError> {
        self.file.write_all(&self.buffer).map_err(JobError::io("write", &self.path))?;
        self.written.bytes += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    /// Makes the file durable.
    pub(crate) fn finish(mut self) -> Result<PartSummary, JobError> {
        self.write_buffer()?;
        self.file.sync_all().map_err(JobError::io("sync", &self.path))?;
        Ok(self.written)
    }
}

/// The folder for a running job's files. It is next to the output, so that a rename publishes them.
/// An output that is a volume can't be replaced: the folder is then inside it.
#[derive(Clone, Debug)]
pub struct Staging {
    folder: PathBuf,
    output: PathBuf,
}

impl Staging {
    /// The staging folder `.NAME.job-ID` of an output folder.
    ///
    /// # Errors
    /// [`JobError::Refused`] if the path cannot name a new folder.
    pub fn new(output: &Path, id: &str) -> Result<Self, JobError> {
        let Some(name) = output.file_name() else {
            let shown = output.display();
            return Err(JobError::Refused(format!("the output {shown} is not a folder name")));
        };
        let folder = format!(".{}.job-{id}", name.to_string_lossy());
        let folder =
            if is_volume(output) { output.join(folder) } else { output.with_file_name(folder) };
        Ok(Self { folder, output: output.to_owned() })
    }

    /// Uses a staging folder that a client created.
    #[must_use]
    pub fn at(folder: &Path, output: &Path) -> Self {
        Self { folder: folder.to_owned(), output: output.to_owned() }
    }

    /// Returns the path of the staging folder.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Checks that the output does not exist, or is an empty folder or a new volume.
    ///
    /// # Errors
    /// [`JobError::Refused`] otherwise.
    pub fn check(&self) -> Result<(), JobError> {
        self.check_only(|_| false)
    }

    /// Checks that the output has nothing but the staging folder and allowed names.
    fn check_only(&self, is_allowed: impl Fn(&str) -> bool) -> Result<(), JobError> {
        match own_entries(&self.output) {
            Ok(entries) => {
                let others = entries.iter().filter(|entry| entry.path() != self.folder);
                let names = others.map(|entry| entry.file_name().to_string_lossy().into_owned());
                let (shown, last) =
                    (self.output.display(), names.filter(|it| !is_allowed(it)).max());
                match last {
                    None => Ok(()),
                    // A listing hides it.
                    Some(name) if name.starts_with('.') => {
                        Err(JobError::Refused(format!("{shown} is not empty: it has {name}")))
                    }
                    Some(_) => Err(JobError::Refused(format!("{shown} is not empty"))),
                }
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            Err(error) => Err(JobError::io("read", &self.output)(error)),
        }
    }

    /// Creates the folder.
    ///
    /// # Errors
    /// If the file system returns an error.
    pub fn create(&self) -> Result<(), JobError> {
        fs::create_dir_all(&self.folder).map_err(JobError::io("create", &self.folder))
    }

    /// Moves finished parts to the output folder, which appears with all of them or not at all.
    /// On a volume they appear one by one, and [`SUCCESS`] last.
    /// Idempotent: parts that were moved before stay. `success` becomes the content of [`SUCCESS`].
    ///
    /// # Errors
    /// If the file system returns an error. The output then has no [`SUCCESS`].
    pub fn publish(&self, parts: &[PathBuf], success: &str) -> Result<(), JobError> {
        let marker = self.output.join(SUCCESS);
        if fs::read(&marker).is_ok_and(|text| text == success.as_bytes()) {
            return self.remove();
        }
        let is_inside = self.folder.parent() == Some(&self.output);
        if is_inside {
            self.check_only(|name| name.starts_with("part-"))?;
        }
        let complete = if is_inside { self.output.clone() } else { self.folder.join("final") };
        if !complete.is_dir() {
            fs::create_dir(&complete).map_err(JobError::io("create", &complete))?;
        }
        for (at, part) in parts.iter().enumerate() {
            let target = complete.join(part_name(at));
            match fs::rename(part, &target) {
                Err(error) if error.kind() == io::ErrorKind::NotFound && target.exists() => {}
                result => result.map_err(JobError::io("rename", part))?,
            }
        }
        let marker = if is_inside { &self.folder } else { &complete }.join(SUCCESS);
        let mut file = File::create(&marker).map_err(JobError::io("create", &marker))?;
        let written = file.write_all(success.as_bytes()).and_then(|()| file.sync_all());
        written.map_err(JobError::io("write", &marker))?;
        sync_folder(&complete)?;
        let (from, to) = match is_inside {
            true => (marker, self.output.join(SUCCESS)),
            false => (complete, self.output.clone()),
        };
        fs::rename(&from, &to).map_err(JobError::io("rename", &from))?;
        if let Some(parent) = to.parent() {
            sync_folder(parent)?;
        }
        self.remove()
    }

    /// Removes the staging folder and its contents.
    ///
    /// # Errors
    /// If the file system returns an error.
    pub fn remove(&self) -> Result<(), JobError> {
        match fs::remove_dir_all(&self.folder) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(JobError::io("remove", &self.folder)(error))
            }
            _ => Ok(()),
        }
    }
}

/// The content of [`SUCCESS`]: the job, and the records that it skipped.
#[must_use]
pub fn success(job: &str, skipped: &[String]) -> String {
    [job].into_iter().chain(skipped.iter().map(String::as_str)).flat_map(|l| [l, "\n"]).collect()
}

/// The name of a part in the output folder.
#[must_use]
pub fn part_name(part: usize) -> String {
    format!("part-{part:05}")
}

/// Whether a folder is a mount point, or has entries like `lost+found`.
fn is_volume(folder: &Path) -> bool {
    let Ok(entries) = fs::read_dir(folder) else { return false };
    let device = |path: &Path| fs::metadata(path).ok().map(|metadata| metadata.dev());
    device(folder) != device(&folder.join(".."))
        || entries.flatten().any(|entry| is_system_entry(&entry.file_name()))
}

fn sync_folder(path: &Path) -> Result<(), JobError> {
    let path = if path.is_empty() { Path::new(".") } else { path };
    let synced = File::open(path).and_then(|folder| folder.sync_all());
    synced.map_err(JobError::io("sync", path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn output_appears_once_with_all_its_parts() {
        let dir = tempfile::tempdir().unwrap();
        let staging = Staging::new(&dir.path().join("out"), "7").unwrap();
        staging.create().unwrap();
        let part = |text: &str| {
            let path = staging.folder().join(text);
            let mut output = Output::create(&path).unwrap();
            output.line(&[text.as_bytes(), b"1"]).unwrap();
            output.finish().unwrap();
            path
        };
        let parts = [part("a"), part("b")];
        staging.publish(&parts, "job 7").unwrap();
        // A second node repeats the step.
        staging.publish(&parts, "job 7").unwrap();
        let read = |name: &str| fs::read_to_string(dir.path().join("out").join(name)).unwrap();
        assert_eq!((read("part-00000"), read("part-00001")), ("a\t1\n".into(), "b\t1\n".into()));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "the staging folder is removed");
        let error = staging.check().unwrap_err().to_string();
        assert!(error.ends_with("out is not empty"), "{error}");
    }
}
