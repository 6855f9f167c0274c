//! Expands input paths and patterns to files.

use std::collections::BTreeSet;
use std::fs::{self, File, Metadata};
use std::os::unix::fs::{FileExt as _, MetadataExt};
use std::path::{Path, PathBuf};

use atoll_base::checksum::crc32c_append;
use atoll_fs::objects::is_url;
use glob::{MatchOptions, Pattern};

use super::names::{FILES_MAX, alternatives, is_marker};
use super::objects;
use crate::JobError;
use crate::engine::options::InputOptions;
use crate::engine::output::SUCCESS;
use crate::job::KEYSPACE_INPUT;
use crate::split::InputFile;

/// Bytes at each end of a file that its checksum covers.
const CHECKED_BYTES: u64 = 4 << 10;

impl InputFile {
    fn new(name: &str, input: u32, metadata: &Metadata) -> Self {
        let name = name.to_owned();
        Self { name, input, len: metadata.len(), modified: modified(metadata) }
    }

    /// True if it is in an object store.
    #[must_use]
    pub fn is_object(&self) -> bool {
        is_url(&self.name)
    }

    /// Its path, or the URL of an object.
    pub(crate) fn path(&self, folder: &Path) -> PathBuf {
        if self.is_object() { PathBuf::from(&self.name) } else { folder.join(&self.name) }
    }

    /// True if its name says that it is compressed. Other files may be compressed too.
    #[must_use]
    pub fn is_compressed(&self) -> bool {
        let extension = self.name.rsplit_once('.').map_or("", |(_, extension)| extension);
        let known = ["gz", "zst", "bz2", "xz", "deflate"];
        known.iter().any(|known| known.eq_ignore_ascii_case(extension))
    }

    /// True if it is decompressed whatever the options of the job .
    pub(crate) fn is_always_decompressed(&self) -> bool {
        self.name.ends_with(".gz") || self.name.ends_with(".zst")
    }

    /// True if this host has the file with the recorded length and modification time.
    #[must_use]
    pub fn is_here(&self, folder: &Path) -> bool {
        fs::metadata(folder.join(&self.name))
            .is_ok_and(|found| (found.len(), modified(&found)) == (self.len, self.modified))
    }

    /// A checksum of both ends of the recorded length. It tells a file that was appended to from
    /// one that was replaced. `None` if they can't be read.
    #[must_use]
    pub fn checksum(&self, folder: &Path) -> Option<u32> {
        let file = File::open(folder.join(&self.name)).ok()?;
        let mut bytes = vec![0; self.len.min(CHECKED_BYTES) as usize];
        [0, self.len.saturating_sub(CHECKED_BYTES)].into_iter().try_fold(0, |crc, offset| {
            file.read_exact_at(&mut bytes, offset).ok()?;
            Some(crc32c_append(crc, &bytes))
        })
    }

    /// True if the file is longer than recorded, and still has the recorded `checksum`.
    #[must_use]
    pub fn has_grown(&self, folder: &Path, checksum: u32) -> bool {
        fs::metadata(folder.join(&self.name)).is_ok_and(|found| found.len() > self.len)
            && self.checksum(folder) == Some(checksum)
    }
}

fn modified(metadata: &Metadata) -> i64 {
    metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec())
}

/// The files that `inputs` name, relative to `folder`, sorted by path within each input. An input
/// is a file, a folder (all files below it), or a pattern with `*`, `?`, `[...]`, `**` and `{a,b}`.
/// Folders and wildcards leave out names that start with `.` or `_`, and `lost+found`. An input
/// has each file once, however many of its paths lead there. Keyspaces are left out.
///
/// # Errors
/// [`JobError::Refused`] if an input names no file.
pub fn expand(folder: &Path, inputs: &[String]) -> Result<Vec<InputFile>, JobError> {
    expand_with(folder, inputs, &InputOptions::default())
}

/// As [`expand`], also for inputs in the object store of `options`.
pub(crate) fn expand_with(
    folder: &Path,
    inputs: &[String],
    options: &InputOptions,
) -> Result<Vec<InputFile>, JobError> {
    let mut files = Vec::new();
    for (number, input) in (0..).zip(inputs) {
        // A shell expands `out/*` to the parts and the marker.
        let is_marker = inputs.len() > 1 && Path::new(input).ends_with(SUCCESS);
        if input.starts_with(KEYSPACE_INPUT) || is_marker {
            continue;
        }
        let (from, mut seen) = (files.len(), BTreeSet::new());
        if is_url(input) {
            files.extend(objects::expand(
                options.store(input)?,
                (number, input),
                FILES_MAX - from,
            )?);
        } else if folder.join(input).exists() {
            add(folder, input, number, &mut seen, &mut files)?;
        } else {
            let mut names = matches(folder, input)?;
            if names.is_empty() {
                for pattern in alternatives(input)?.iter().filter(|pattern| *pattern != input) {
                    names.extend(matches(folder, pattern)?);
                }
            }
            for name in names {
                add(folder, &name, number, &mut seen, &mut files)?;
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
    let base = Pattern::escape(&text(folder)?);
    let mut whole = Path::new(&base).join(pattern);
    if whole.ends_with("**") {
        // It would match only the folders below. Their parent stands for all files.
        whole.pop();
        whole.push("");
    }
    // Skip hidden files, such as staging folders and editor backups.
    let options = MatchOptions { require_literal_leading_dot: true, ..MatchOptions::default() };
    let paths = glob::glob_with(&text(&whole)?, options)
        .map_err(|error| JobError::Refused(format!("input {pattern}: {error}")))?;
    // A marker is read only if a part of the pattern spells out its first character.
    let is_named = |name: &str| {
        let mut parts = whole.iter().filter_map(|part| part.to_str());
        parts.any(|part| {
            part.chars().next() == name.chars().next()
                && Pattern::new(part).is_ok_and(|part| part.matches(name))
        })
    };
    let is_left_out = |path: &Path| {
        let mut names = path.iter().filter_map(|name| name.to_str());
        names.any(|name| is_marker(name) && !is_named(name))
    };
    let mut names = Vec::new();
    for path in paths {
        if is_left_out(path.as_deref().unwrap_or_else(|error| error.path())) {
            continue;
        }
        let path = path.map_err(|error| JobError::Refused(format!("input {pattern}: {error}")))?;
        let is_relative = Path::new(pattern).is_relative();
        let name = path.strip_prefix(folder).ok().filter(|_| is_relative).unwrap_or(&path);
        names.push(text(name)?);
    }
    Ok(names)
}

fn add(
    folder: &Path,
    name: &str,
    input: u32,
    seen: &mut BTreeSet<PathBuf>,
    files: &mut Vec<InputFile>,
) -> Result<(), JobError> {
    let path = folder.join(name);
    let metadata = fs::metadata(&path).map_err(JobError::io("read", &path))?;
    // A pipe has no such path, and is refused below.
    if fs::canonicalize(&path).is_ok_and(|real| !seen.insert(real)) {
        return Ok(());
    }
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
    let entries = fs::read_dir(&path).map_err(JobError::io("read", &path))?;
    let names: Result<BTreeSet<_>, _> = entries.map(|it| it.map(|it| it.file_name())).collect();
    for below in names.map_err(JobError::io("read", &path))? {
        let below = text(Path::new(&below))?;
        if !below.starts_with('.') && !is_marker(&below) {
            add(folder, &text(&Path::new(name).join(below))?, input, seen, files)?;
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
        let checksum = file.checksum(folder).unwrap();
        fs::write(folder.join("a.txt"), "a.txt and more").unwrap();
        assert!(file.has_grown(folder, checksum));
        fs::write(folder.join("a.txt"), "longer than before").unwrap();
        assert!(!file.is_here(folder));
        assert!(!file.has_grown(folder, checksum));
    }

    #[test]
    fn each_file_is_listed_once() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("logs/2030/01")).unwrap();
        let all = ["logs/2030/01/a", "logs/b"];
        all.iter().for_each(|name| fs::write(dir.path().join(name), "x").unwrap());
        std::os::unix::fs::symlink("2030", dir.path().join("logs/latest")).unwrap();
        for input in ["logs", "logs/*", "logs/**", "logs/**/", "logs/**/*", "l*/**", "**", "**/*"] {
            let files = expand(dir.path(), &[input.to_owned()]).unwrap();
            assert_eq!(files.iter().map(|file| &file.name).collect::<Vec<_>>(), all, "{input}");
        }
    }
}
