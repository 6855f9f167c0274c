//! Where a backup is written: a local folder, or a folder of an object store.
//!
//! Objects can't be appended to or locked. So the files of streams, which grow side by side, are
//! first written to a temporary folder; an interrupted file starts over; and the newest process
//! takes a folder over by writing its id to `WRITER`, which the others check before each object.
//! One may still complete an object after that, so the names of the large ones are never reused.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, RandomState};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

use atoll_fs::objects::ObjectStore;
use tempfile::TempDir;

use super::error::BackupError;
use crate::blocks::{BlockReader, BlockWriter, Recovered, Summary, failed};
use crate::folder::Folder;
use crate::local::{clear, lock};
use crate::manifest::{COMPLETE, IN_PROGRESS, Manifest, VERSION};
use crate::names::is_data_file;

/// The object with the id of the process that writes the backup.
pub(crate) const WRITER: &str = "writer";

/// A folder that this process may write. All calls block.
pub enum Destination {
    /// A local folder.
    Local {
        /// The folder.
        folder: Folder,
        /// Keeps other processes out.
        _lock: File,
    },
    /// A folder of an object store.
    Objects(Objects),
}

/// A folder of an object store that this process has taken over.
pub struct Objects {
    folder: Folder,
    store: Arc<dyn ObjectStore>,
    id: String,
    temporary: TempDir,
}

impl Destination {
    /// Accepts a folder that is new, empty, or holds an interrupted backup.
    pub fn open(folder: &Folder) -> Result<Self, BackupError> {
        let Some(store) = folder.store().cloned() else {
            return Ok(Self::Local { folder: folder.clone(), _lock: lock(folder)? });
        };
        let temporary = tempfile::Builder::new().prefix("atoll-backup-").tempdir();
        let temporary = temporary.map_err(failed("creation", &std::env::temp_dir()))?;
        let id = format!("{:016x}", RandomState::new().hash_one(std::process::id()));
        let objects = Objects { folder: folder.clone(), store, id, temporary };
        objects.take_over().map(|()| Self::Objects(objects))
    }

    /// Removes what an interrupted backup left, and returns the manifest of a new one.
    pub fn clear(&self) -> Result<Manifest, BackupError> {
        match self {
            Self::Local { folder, .. } => clear(folder),
            Self::Objects(objects) => objects.clear(),
        }
    }

    /// The local folder for files that are written before [`Self::save_progress`].
    pub fn local_folder(&self) -> Folder {
        match self {
            Self::Local { folder, .. } => folder.clone(),
            Self::Objects(objects) => objects.folder.at(objects.temporary.path()),
        }
    }

    /// Makes those files and the manifest durable.
    pub fn save_progress(&self, manifest: &Manifest) -> Result<(), BackupError> {
        match self {
            Self::Local { folder, .. } => manifest.save_progress(folder),
            Self::Objects(objects) => {
                objects.upload_local_files()?;
                objects.put(IN_PROGRESS, &mut manifest.to_text().as_bytes())
            }
        }
    }

    /// Gives the files of ranges their final names: objects end with the time of the snapshot and
    /// the id of their writer.
    pub fn name_files(&self, manifest: &mut Manifest) -> Result<(), BackupError> {
        let Self::Objects(objects) = self else { return Ok(()) };
        let (complete, taken_at) = (objects.data_files()?, manifest.taken_at);
        for range in manifest.ranges_mut() {
            let prefix = format!("{}.{taken_at:x}.", range.file.name);
            let found =
                complete.range(prefix.clone()..).next().filter(|it| it.starts_with(&prefix));
            range.file.name = found.cloned().unwrap_or_else(|| prefix + &objects.id);
        }
        Ok(())
    }

    /// Continues a data file, which may be missing.
    pub fn recover(&self, name: &str) -> Result<Recovered, BackupError> {
        match self {
            Self::Local { folder, .. } => BlockWriter::recover(folder, name),
            Self::Objects(objects) => objects.recover(name),
        }
    }

    /// Makes a data file complete and durable.
    pub fn finish(&self, writer: BlockWriter) -> Result<Summary, BackupError> {
        if let Self::Objects(objects) = self {
            objects.check_writer()?;
        }
        writer.finish()
    }

    /// Marks the backup as complete.
    pub fn save_complete(&self, manifest: &Manifest) -> Result<(), BackupError> {
        match self {
            Self::Local { folder, .. } => manifest.save_complete(folder),
            Self::Objects(objects) => {
                objects.put(COMPLETE, &mut manifest.completed().to_text().as_bytes())?;
                // The backup is complete also with these, so a key may lack the right to delete.
                let _ = [IN_PROGRESS, WRITER].map(|name| objects.delete(name));
                Ok(())
            }
        }
    }
}

impl Objects {
    fn take_over(&self) -> Result<(), BackupError> {
        let first = self.store.list(&self.folder.url("")).next().transpose();
        let is_empty = first.map_err(failed("listing", &self.folder))?.is_none();
        if !is_empty && (self.exists(COMPLETE)? || !self.exists(WRITER)?) {
            return Err(self.refused("is not empty"));
        }
        let url = self.folder.url(WRITER);
        self.store.put(&url, &mut self.id.as_bytes()).map_err(failed("write", Path::new(&url)))
    }

    fn check_writer(&self) -> Result<(), BackupError> {
        let url = self.folder.url(WRITER);
        match self.store.get(&url).map_err(failed("read", Path::new(&url)))? {
            Some(id) if id == self.id.as_bytes() => Ok(()),
            _ => Err(self.refused("was taken over by another process")),
        }
    }

    fn clear(&self) -> Result<Manifest, BackupError> {
        let manifest = Manifest { version: VERSION, ..Manifest::default() };
        self.put(IN_PROGRESS, &mut manifest.to_text().as_bytes())?;
        for name in self.data_files()? {
            self.check_writer()?;
            self.delete(&name)?;
        }
        let folder = self.temporary.path();
        for entry in fs::read_dir(folder).map_err(failed("read", folder))?.flatten() {
            fs::remove_file(entry.path()).map_err(failed("removal", &entry.path()))?;
        }
        Ok(manifest)
    }

    fn data_files(&self) -> Result<BTreeSet<String>, BackupError> {
        let (prefix, mut names) = (self.folder.url(""), BTreeSet::new());
        for object in self.store.list(&prefix) {
            let url = object.map_err(failed("listing", &self.folder))?.url;
            let name = url.strip_prefix(&prefix).filter(|it| is_data_file(it) && !it.contains('/'));
            names.extend(name.map(str::to_owned));
        }
        Ok(names)
    }

    fn upload_local_files(&self) -> Result<(), BackupError> {
        let folder = self.temporary.path();
        for entry in fs::read_dir(folder).map_err(failed("read", folder))? {
            let entry = entry.map_err(failed("read", folder))?;
            let path = entry.path();
            let mut file = File::open(&path).map_err(failed("read", &path))?;
            fs::remove_file(&path).map_err(failed("removal", &path))?;
            self.put(&entry.file_name().to_string_lossy(), &mut file)?;
        }
        Ok(())
    }

    fn recover(&self, name: &str) -> Result<Recovered, BackupError> {
        if self.exists(name)? {
            return BlockReader::open(&self.folder, name, None)?.summary().map(Recovered::Complete);
        }
        let url = self.folder.url(name);
        let upload = self.store.upload(&url).map_err(failed("creation", Path::new(&url)))?;
        Ok(Recovered::Partial(BlockWriter::upload(&self.folder, name, upload), None))
    }

    fn exists(&self, name: &str) -> Result<bool, BackupError> {
        let url = self.folder.url(name);
        Ok(self.store.find(&url).map_err(failed("read", Path::new(&url)))?.is_some())
    }

    fn put(&self, name: &str, content: &mut dyn Read) -> Result<(), BackupError> {
        let url = self.folder.url(name);
        let failed = failed("write", Path::new(&url));
        let mut upload = self.store.upload(&url).map_err(&failed)?;
        std::io::copy(content, &mut upload).map_err(&failed)?;
        self.check_writer()?;
        upload.finish().map_err(failed)
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        let url = self.folder.url(name);
        self.store.delete(&url).map_err(failed("removal", Path::new(&url)))
    }

    fn refused(&self, cause: &str) -> BackupError {
        BackupError::Refused(format!("backup refused: {} {cause}", self.folder.display()))
    }
}
