//! The local files that are shipped with a job, for its commands.

use std::fs;
use std::path::{Component, Path};

use atoll_fs::disk::own_entries;

use crate::{Job, JobError, Work};

/// Maximum bytes of files shipped with a job; they are replicated with it.
const FILES_BYTES_MAX: u64 = 8 << 20;
/// May touch a file's name in a command.
const SEPARATORS: [char; 11] = ['=', '<', '|', '&', ';', ',', '(', ')', '"', '\'', '`'];

impl Job {
    /// Reads the local files that the programs' commands name, to ship them to other nodes.
    ///
    /// # Errors
    /// I/O errors; [`JobError::Refused`] if the files are too large.
    pub fn with_named_files(mut self) -> Result<Self, JobError> {
        let Work::Programs { map, reduce } = self.work.clone() else { return Ok(self) };
        let commands = [Some(map), reduce, self.combine.clone()];
        let words = || commands.iter().flatten().flat_map(|it| it.split_ascii_whitespace());
        let folder = self.folder.clone();
        let is_file = |name: &&str| is_below(name) && folder.join(name).is_file();
        for name in words().map(|it| it.trim_matches(['"', '\'', ';', '(', ')'])).filter(is_file) {
            self.ship(name, name)?;
        }
        let quoted = commands.iter().flatten().flat_map(|it| it.split(['"', '\'']));
        for name in words().flat_map(|word| word.split(SEPARATORS)).chain(quoted).filter(is_file) {
            // A part of a word may only happen to be the name of a file, such as a large input.
            let _ = self.ship(name, name);
        }
        Ok(self)
    }

    /// Ships a file, or a folder with all that is not hidden. It keeps a path that is below the
    /// job's folder; otherwise it gets the last part of it.
    ///
    /// # Errors
    /// I/O errors; [`JobError::Refused`] if the files are too large.
    pub fn with_file(mut self, path: &str) -> Result<Self, JobError> {
        let last = Path::new(path).file_name().and_then(|name| name.to_str());
        let name = last.filter(|_| !is_below(path)).unwrap_or(path);
        for below in files_below(&self.folder.join(path))? {
            self.ship(&format!("{path}{below}"), &format!("{name}{below}"))?;
        }
        Ok(self)
    }

    fn ship(&mut self, path: &str, name: &str) -> Result<(), JobError> {
        let path = self.folder.join(path);
        self.files.retain(|(known, _)| known != name);
        let before: u64 = self.files.iter().map(|(_, content)| content.len() as u64).sum();
        let len = fs::metadata(&path).map_err(JobError::io("read", &path))?.len();
        if before + len > FILES_BYTES_MAX {
            let refused = format!("{name}: the programs' files have over {FILES_BYTES_MAX} bytes");
            return Err(JobError::Refused(refused));
        }
        let content = fs::read(&path).map_err(JobError::io("read", &path))?;
        self.files.push((name.to_owned(), content.into()));
        Ok(())
    }
}

/// Whether a path stays within the folder that it starts from.
pub(crate) fn is_below(path: &str) -> bool {
    Path::new(path).components().all(|c| matches!(c, Component::Normal(_) | Component::CurDir))
}

/// What to append to a path to get each of its files.
fn files_below(path: &Path) -> Result<Vec<String>, JobError> {
    if fs::metadata(path).map_err(JobError::io("read", path))?.is_file() {
        return Ok(vec![String::new()]);
    }
    let mut found = Vec::new();
    for entry in own_entries(path).map_err(JobError::io("read", path))? {
        let name = entry.file_name().to_string_lossy().into_owned();
        // A link to a folder may lead in a circle.
        let is_folder = entry.file_type().is_ok_and(|kind| kind.is_dir());
        if !name.starts_with('.') && name != "__pycache__" && (is_folder || entry.path().is_file())
        {
            found.extend(files_below(&entry.path())?.iter().map(|it| format!("/{name}{it}")));
        }
    }
    Ok(found)
}
