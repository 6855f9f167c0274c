//! The progress file of an import, stored next to its input.

use std::fs::{self, File};
use std::io::ErrorKind::{PermissionDenied, ReadOnlyFilesystem};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use atoll_base::checksum::crc32c;
use serde::{Deserialize, Serialize};

use crate::exit::Problem;
use crate::output::note;

/// The format of the progress file.
const VERSION: u32 = 2;
/// The format for a sorted import. Older programs would take its offsets for places in the input.
const VERSION_SORTED: u32 = 3;
/// Length of the input prefix that is checksummed to detect a different file.
const SAMPLE_BYTES: u64 = 64 << 10;

const OTHER_FILE: &str = "of another file, or the file has changed since";

/// The progress of an import. Offsets count bytes of decoded text.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Progress {
    /// All records before this offset are acknowledged.
    pub(super) done: u64,
    /// Line number at `done`.
    pub(super) line: u64,
    /// No record after this offset was ever sent.
    pub(super) claimed: u64,
    /// Number of acknowledged records, for display.
    pub(super) records: u64,
}

/// The target cluster and keyspace. Stored by id, because names can be reused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Destination {
    pub(super) cluster: u64,
    pub(super) keyspace: u64,
}

/// A stored record that identifies the target keyspace. Ids are not enough: a cluster that is
/// bootstrapped again has the same ids as before.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Witness {
    pub(super) key: Vec<u8>,
    /// The revision of its shard when it was stored.
    pub(super) revision: u64,
}

#[derive(Serialize, Deserialize)]
struct Contents {
    version: u32,
    /// The options of the import.
    settings: String,
    destination: Destination,
    input_bytes: u64,
    /// CRC32C of the input's first 64 KiB.
    input_sample: u32,
    progress: Progress,
    witness: Option<Witness>,
    /// In a sorted import, the checksum of all records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    sorted_digest: Option<u64>,
}

/// The progress of one import, persisted if possible.
pub(super) struct ProgressFile {
    /// `None` if the input is not seekable or its folder is not writable.
    path: Option<PathBuf>,
    contents: Contents,
}

impl ProgressFile {
    /// Progress without a file: any record may have been sent by an earlier run.
    pub(super) fn none(destination: Destination) -> Self {
        let progress = Progress { claimed: u64::MAX, ..Progress::default() };
        let contents = Contents {
            version: VERSION,
            settings: String::new(),
            destination,
            input_bytes: 0,
            input_sample: 0,
            progress,
            witness: None,
            sorted_digest: None,
        };
        Self { path: None, contents }
    }

    /// The error message for an interrupted import.
    pub(super) fn interrupted(&self) -> &'static str {
        match self.path {
            Some(_) => "interrupted; run the same command to resume",
            None => "interrupted; import the same input again to write the missing records",
        }
    }

    /// Opens or creates the progress file of `input`.
    pub(super) fn open(
        input: &Path,
        settings: &str,
        destination: Destination,
        restart: bool,
    ) -> Result<Self, Problem> {
        let mut path = input.as_os_str().to_owned();
        path.push(".atoll-import");
        let path = PathBuf::from(path);
        let (input_bytes, input_sample) = sample(input).map_err(Problem::file("read of", input))?;
        let (settings, progress) = (settings.to_owned(), Progress::default());
        let new = Contents {
            version: VERSION,
            settings,
            destination,
            input_bytes,
            input_sample,
            progress,
            witness: None,
            sorted_digest: None,
        };
        let old = match (restart, fs::read(&path)) {
            (false, Ok(bytes)) => Some(bytes),
            _ => None,
        };
        let Some(bytes) = old else { return Self::begin(path, new) };
        let refuse = |why: &str| Err(refusal(&path, why));
        let version = serde_json::from_slice::<Version>(&bytes).map(|old| old.version);
        if version.is_ok_and(|version| ![VERSION, VERSION_SORTED].contains(&version)) {
            return refuse("by another version of this program");
        }
        let Ok(old) = serde_json::from_slice::<Contents>(&bytes) else {
            return refuse("but cannot be read");
        };
        if (old.input_bytes, old.input_sample) != (new.input_bytes, new.input_sample) {
            return refuse(OTHER_FILE);
        }
        if old.settings != new.settings {
            return refuse("with other settings (keyspace, format, key, value or prefix)");
        }
        if old.destination != new.destination {
            return refuse("into another cluster or an earlier keyspace of this name");
        }
        Ok(Self { path: Some(path), contents: old })
    }

    /// Creates the progress file, or continues without one if the folder is not writable.
    fn begin(path: PathBuf, contents: Contents) -> Result<Self, Problem> {
        let this = Self { path: Some(path.clone()), contents };
        match this.write(&path) {
            Ok(()) => Ok(this),
            Err(e) if matches!(e.kind(), PermissionDenied | ReadOnlyFilesystem) => {
                note!(
                    "{} can't be written ({e}): after an interruption the import starts over and \
                     writes only missing records",
                    path.display()
                );
                Ok(Self::none(this.contents.destination))
            }
            Err(e) => Err(Problem::local(format!("write of {}", path.display()), &e)),
        }
    }

    pub(super) fn progress(&self) -> Progress {
        self.contents.progress
    }

    /// Whether the records were sent in key order, and must be again.
    pub(super) fn is_sorted(&self) -> bool {
        self.contents.sorted_digest.is_some()
    }

    /// Whether a file of at least `bytes_min` is imported, of which nothing was sent yet.
    pub(super) fn is_new(&self, bytes_min: u64) -> bool {
        self.contents.progress.claimed == 0 && self.contents.input_bytes >= bytes_min
    }

    /// Records that offsets refer to the key order of the records with this checksum.
    pub(super) fn set_sorted(&mut self, digest: u64) -> Result<(), Problem> {
        self.contents.version = VERSION_SORTED;
        match *self.contents.sorted_digest.get_or_insert(digest) == digest {
            true => Ok(()),
            false => Err(self.refuse_changed()),
        }
    }

    pub(super) fn refuse_changed(&self) -> Problem {
        self.refuse(OTHER_FILE)
    }

    /// A record that must exist for the import to resume.
    pub(super) fn witness(&self) -> Option<&Witness> {
        self.contents.witness.as_ref()
    }

    /// Remembers the first stored record; later calls have no effect.
    pub(super) fn set_witness(&mut self, witness: impl FnOnce() -> Witness) {
        self.contents.witness.get_or_insert_with(witness);
    }

    /// The error for an import that cannot resume.
    pub(super) fn refuse(&self, why: &str) -> Problem {
        refusal(self.path.as_deref().unwrap_or(Path::new("the progress file")), why)
    }

    /// Saves the progress atomically and durably.
    pub(super) fn save(&mut self, progress: Progress) -> Result<(), Problem> {
        self.contents.progress = progress;
        let Some(path) = &self.path else { return Ok(()) };
        let saved = self.write(path);
        saved.map_err(Problem::file("write of", path))
    }

    fn write(&self, path: &Path) -> std::io::Result<()> {
        let temporary = path.with_extension("atoll-import-new");
        let mut file = File::create(&temporary)?;
        file.write_all(&serde_json::to_vec(&self.contents)?)?;
        file.sync_data()?;
        fs::rename(&temporary, path)?;
        let folder = path.parent().filter(|p| !p.is_empty());
        File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
    }

    /// Deletes the progress file.
    pub(super) fn remove(self) -> Result<(), Problem> {
        let Some(path) = &self.path else { return Ok(()) };
        match fs::remove_file(path) {
            Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
                Err(Problem::local(format!("removal of {}", path.display()), &e))
            }
            _ => Ok(()),
        }
    }
}

/// The field common to all format versions.
#[derive(Deserialize)]
struct Version {
    version: u32,
}

fn refusal(path: &Path, why: &str) -> Problem {
    let path = path.display();
    Problem::usage(format!(
        "{path} belongs to an interrupted import {why}; use --restart to start over"
    ))
}

fn sample(input: &Path) -> std::io::Result<(u64, u32)> {
    let file = File::open(input)?;
    let length = file.metadata()?.len();
    let mut bytes = Vec::new();
    file.take(SAMPLE_BYTES).read_to_end(&mut bytes)?;
    Ok((length, crc32c(&bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_import_resumes() {
        let folder = tempfile::tempdir().unwrap();
        let input = folder.path().join("in.csv");
        fs::write(&input, "key,value\na,1\n").unwrap();
        let here = Destination { cluster: 7, keyspace: 2 };
        let open = |settings, to, restart| ProgressFile::open(&input, settings, to, restart);
        let mut file = open("x", here, false).unwrap();
        assert_eq!(file.progress(), Progress::default());
        let progress = Progress { done: 10, line: 2, claimed: 12, records: 1 };
        file.set_witness(|| Witness { key: vec![1], revision: 3 });
        file.save(progress).unwrap();
        let again = open("x", here, false).unwrap();
        assert_eq!((again.progress(), again.witness().unwrap().revision), (progress, 3));
        let refused = |settings, to| open(settings, to, false).err().unwrap().to_string();
        assert!(refused("y", here).contains("other settings"));
        for other in [Destination { cluster: 8, ..here }, Destination { keyspace: 3, ..here }] {
            let why = refused("x", other);
            assert!(why.contains("another cluster") && why.contains("--restart"), "{why}");
        }
        assert_eq!(open("y", here, true).unwrap().progress(), Progress::default());
        fs::write(&input, "key,value\na,2\n").unwrap();
        assert!(refused("y", here).contains("changed"));
        fs::write(folder.path().join("in.csv.atoll-import"), "{\"version\":1}").unwrap();
        assert!(refused("y", here).contains("another version"));
        file.remove().unwrap();
        assert_eq!(open("x", here, false).unwrap().progress(), Progress::default());
    }
}
