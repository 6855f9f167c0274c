//! Follows an incremental backup to the earlier backups that hold the rest of its data.
//!
//! The links of a chain are folders beside each other, and each names the one before it. Only the
//! links that hold data of the last one are read.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use atoll_fs::objects::is_url;

use super::blocks::{damaged, failed};
use super::folder::Folder;
use super::manifest::{Base, COMPLETE, DataFile, Manifest, SavedKeyspace, SavedMessages};
use crate::error::BackupError;

/// The most backups in a chain. A restore has one file of each open for a range of keys.
pub const LINKS_MAX: u32 = 64;

/// The earlier link that has a file.
#[derive(Clone, Debug)]
pub struct Origin {
    /// The folder of that backup.
    pub folder: Folder,
    /// How long before the last link it was taken.
    pub age: Duration,
}

struct Link {
    manifest: Manifest,
    origin: Origin,
    /// The files of messages, by the digest of their stream.
    messages: BTreeMap<String, DataFile>,
}

/// The links that were read so far, the newest first.
struct Chain(Vec<Link>);

/// Adds to the keyspaces of a manifest the files of earlier links that they need.
pub fn follow(manifest: &mut Manifest, folder: &Folder) -> Result<(), BackupError> {
    let origin = Origin { folder: folder.clone(), age: Duration::ZERO };
    let mut chain = Chain(vec![Link::new(manifest.clone(), origin)]);
    for saved in &mut manifest.keyspaces {
        chain.add_ranges(saved)?;
        chain.add_messages(&mut saved.streams)?;
        for partitions in &mut saved.partitioned {
            chain.add_messages(&mut partitions.streams)?;
        }
    }
    Ok(())
}

/// Reads the manifest of the backup before `manifest`, which is in `folder`.
pub fn read_base(manifest: &Manifest, folder: &Folder) -> Result<(Folder, Manifest), BackupError> {
    let Some(Base { folder: name, taken_at }) = &manifest.base else {
        return Err(damaged(&folder.join(COMPLETE), "it is incremental, but has no base"));
    };
    let sibling = folder.at(locate(folder)?.0.join(name));
    let broken = |cause| {
        let (folder, sibling) = (folder.display(), sibling.display());
        BackupError::Local(format!("{folder} needs the earlier backup {sibling}, {cause}"))
    };
    let base = Manifest::read(&sibling, COMPLETE)?.ok_or_else(|| broken("which is missing"))?;
    // The lengths also rule out a cycle.
    let expected = (manifest.cluster, *taken_at, manifest.chain_length.checked_sub(1));
    if (base.cluster, base.taken_at, Some(base.chain_length)) != expected {
        return Err(broken("but another backup is in that folder"));
    }
    Ok((sibling, base))
}

/// The parent of a folder and its name there, after symbolic links. The folder need not exist.
pub fn locate(folder: &Folder) -> Result<(PathBuf, String), BackupError> {
    let path = match folder.store() {
        Some(_) => folder.to_path_buf(),
        None => resolve(folder).map_err(failed("read", folder))?,
    };
    let name = path.file_name().and_then(|name| name.to_str());
    // A whole bucket has no parent.
    let is_scheme = |parent: &Path| folder.store().is_some() && !is_url(&parent.to_string_lossy());
    let parent = path.parent().filter(|parent| !is_scheme(parent));
    parent.zip(name).map(|(parent, name)| (parent.into(), name.into())).ok_or_else(|| {
        let folder = folder.display();
        BackupError::Refused(format!(
            "{folder} can't be part of a chain: it must be a folder with a name in UTF-8"
        ))
    })
}

fn resolve(path: &Path) -> std::io::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    path.canonicalize().or_else(|error| {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(error)?;
        Ok(resolve(parent)?.join(name))
    })
}

impl Chain {
    fn add_ranges(&mut self, saved: &mut SavedKeyspace) -> Result<(), BackupError> {
        let mut needs_more = saved.is_incremental;
        while needs_more {
            let link = self.link(saved.earlier.len() + 1)?;
            let found = link.manifest.keyspaces.iter().find(|it| it.id == saved.id);
            let found = found.ok_or_else(|| link.lacks(&format!("keyspace {}", saved.name)))?;
            let mut ranges = found.ranges.clone();
            ranges.iter_mut().for_each(|range| range.file.origin = Some(link.origin.clone()));
            saved.earlier.push(ranges);
            needs_more = found.is_incremental;
        }
        Ok(())
    }

    /// Puts the earlier files of each stream before its newest one.
    fn add_messages(&mut self, files: &mut Vec<DataFile>) -> Result<(), BackupError> {
        for newest in std::mem::take(files) {
            let (mut later, mut all) = (newest.messages.clone(), Vec::new());
            let first = later.as_ref().map_or(0, |messages| messages.first);
            while let Some(messages) = later.filter(|it| it.from > first) {
                let link = self.link(all.len() + 1)?;
                let file = link.messages.get(&messages.stream).cloned();
                let file = file.ok_or_else(|| link.lacks("the earlier messages of a stream"))?;
                later = file.messages.clone().filter(SavedMessages::needs_base);
                all.push(DataFile { origin: Some(link.origin.clone()), ..file });
            }
            files.extend(all.into_iter().rev().chain([newest]));
        }
        Ok(())
    }

    /// The link that is this many steps before the last one.
    fn link(&mut self, steps: usize) -> Result<&Link, BackupError> {
        while self.0.len() <= steps {
            let later = &self.0[self.0.len() - 1];
            let (folder, mut manifest) = read_base(&later.manifest, &later.origin.folder)?;
            if !folder.identities.is_empty() {
                manifest.decrypt(&folder)?;
            }
            let age = self.0[0].manifest.taken_at.saturating_sub(manifest.taken_at);
            self.0.push(Link::new(manifest, Origin { folder, age: Duration::from_micros(age) }));
        }
        Ok(&self.0[steps])
    }
}

impl Link {
    fn new(manifest: Manifest, origin: Origin) -> Self {
        Self { messages: manifest.message_files(), manifest, origin }
    }

    fn lacks(&self, what: &str) -> BackupError {
        damaged(&self.origin.folder, format!("it lacks {what}, which a later backup needs"))
    }
}
