//! Expands input paths and patterns to files.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use glob::MatchOptions;

use crate::JobError;
use crate::job::KEYSPACE_INPUT;

/// Maximum input files of one job.
const FILES_MAX: usize = 1_000_000;

/// An input file, as it was when the job was submitted.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct InputFile {
    /// Its path, relative to the job's folder if the input was.
    pub name: String,
    /// Which of the job's inputs it belongs to, from 0.
    pub input: u32,
    /// Its length in bytes.
    pub len: u64,
    /// When it was last changed, in nanoseconds since 1970.
    pub modified: i64,
}

impl InputFile {
    fn new(name: &str, input: u32, metadata: &Metadata) -> Self {
        let name = name.to_owned();
        Self { name, input, len: metadata.len(), modified: modified(metadata) }
    }

    /// True if its lines can only be read from its start.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        super::compressed::is_compressed(&self.name)
    }

    /// True if this host has the file with the recorded length and modification time.
    #[must_use]
    pub fn is_here(&self, folder: &Path) -> bool {
        fs::metadata(folder.join(&self.name))
            .is_ok_and(|found| (found.len(), modified(&found)) == (self.len, self.modified))
    }
}

fn modified(metadata: &Metadata) -> i64 {
    metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec())
}

/// The files that `inputs` name, relative to `folder`, sorted by path within each input. An input
/// is a file, a folder (all files below it, without those whose names start with `.` or `_`), or a
/// pattern with `*`, `?`, `[...]` and `**`. Keyspaces are left out.
///
/// # Errors
/// [`JobError::Refused`] if an input names no file.
pub fn expand(folder: &Path, inputs: &[String]) -> Result<Vec<InputFile>, JobError> {
    let mut files = Vec::new();
    for (number, input) in (0..).zip(inputs) {
        if input.starts_with(KEYSPACE_INPUT) {
            continue;
        }
        let from = files.len();
        if folder.join(input).exists() {
            add(folder, input, number, &mut files)?;
        } else {
            for name in matches(folder, input)? {
                add(folder, &name, number, &mut files)?;
            }
        }
        if files.len() == from {
            return Err(JobError::Refused(format!("input {input} names no file")));
        }
        files[from..].sort_by(|a, b| a.name.cmp(&b.name));
    }
    Ok(files)
}

/// Paths that a pattern matches, relative to `folder` if the pattern is.
fn matches(folder: &Path, pattern: &str) -> Result<Vec<String>, JobError> {
    let base = glob::Pattern::escape(&text(folder)?);
    let whole = Path::new(&base).join(pattern);
    // Skip hidden files, such as staging folders and editor backups.
    let options = MatchOptions { require_literal_leading_dot: true, ..MatchOptions::default() };
    let paths = glob::glob_with(&text(&whole)?, options)
        .map_err(|error| JobError::Refused(format!("input {pattern}: {error}")))?;
    let mut names = Vec::new();
    for path in paths {
        let path = path.map_err(|error| JobError::Refused(format!("input {pattern}: {error}")))?;
        let is_relative = Path::new(pattern).is_relative();
        let name = path.strip_prefix(folder).ok().filter(|_| is_relative).unwrap_or(&path);
        names.push(text(name)?);
    }
    Ok(names)
}

fn add(folder: &Path, name: &str, input: u32, files: &mut Vec<InputFile>) -> Result<(), JobError> {
    let path = folder.join(name);
    let metadata = fs::metadata(&path).map_err(JobError::io("read", &path))?;
    if !metadata.is_dir() {
        if !metadata.is_file() {
            return Err(JobError::Refused(format!("input {name} is not a regular file")));
        }
        if files.len() == FILES_MAX {
            return Err(JobError::Refused(format!("the input has more than {FILES_MAX} files")));
        }
        files.push(InputFile::new(name, input, &metadata));
        return Ok(());
    }
    for entry in fs::read_dir(&path).map_err(JobError::io("read", &path))? {
        let entry = entry.map_err(JobError::io("read", &path))?;
        let below = text(Path::new(&entry.file_name()))?;
        if !below.starts_with(['.', '_']) {
            add(folder, &text(&Path::new(name).join(below))?, input, files)?;
        }
    }
    Ok(())
}

fn text(path: &Path) -> Result<String, JobError> {
    let refused = || JobError::Refused(format!("the path {} is not UTF-8", path.display()));
    path.to_str().map(str::to_owned).ok_or_else(refused)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inputs_are_files_folders_and_patterns() {
        let dir = tempfile::tempdir().unwrap();
        let folder = dir.path();
        fs::create_dir_all(folder.join("logs/day")).unwrap();
        for name in ["b.txt", "a.txt", "odd[1].txt", "logs/2", "logs/day/1", "logs/_SUCCESS"] {
            fs::write(folder.join(name), name).unwrap();
        }
        let names = |input: &str| {
            let files = expand(folder, &[input.to_owned()]).unwrap();
            files.into_iter().map(|file| file.name).collect::<Vec<_>>()
        };
        assert_eq!(names("?.txt"), ["a.txt", "b.txt"]);
        assert_eq!(names("odd[1].txt"), ["odd[1].txt"], "a name that exists is not a pattern");
        assert_eq!(names("logs"), ["logs/2", "logs/day/1"]);
        assert_eq!(names("**/1"), ["logs/day/1"]);
        let absolute = folder.join("a*").to_str().unwrap().to_owned();
        assert_eq!(names(&absolute), [folder.join("a.txt").to_str().unwrap()]);

        let error = expand(folder, &["none*".to_owned()]).unwrap_err().to_string();
        assert_eq!(error, "job refused: input none* names no file");
        let file = &expand(folder, &["a.txt".to_owned()]).unwrap()[0];
        assert!(file.is_here(folder));
        fs::write(folder.join("a.txt"), "longer than before").unwrap();
        assert!(!file.is_here(folder));
    }
}
