//! The identity and the exclusive lock of a data folder.
//!
//! `IDENTITY` records the node, the cluster and the format. It is written first. Later only the
//! founding id is added, and the format is raised before any data of that format is written. The
//! running process holds `LOCK`. `REMOVED` marks a node that the cluster removed, which must not
//! restart with this data.

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use atoll_base::{ClusterFormat, Feature, NodeId, Revision};
use atoll_cluster::catalog::Founding;
use atoll_cluster::catalog::region::Region;
use atoll_storage::{Disk, RealDisk};

use super::records_file::RecordsFile;

/// The contents of `IDENTITY`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Identity {
    pub(crate) node: NodeId,
    pub(crate) cluster: u64,
    pub(crate) founding: Founding,
    pub(crate) origin: Origin,
    /// Tells this folder from others with the same node id (FOUND-4).
    pub(crate) join_revision: Revision,
    /// The newest format that the folder may contain.
    pub(crate) format: ClusterFormat,
}

impl Identity {
    /// Whether the node has yet to read a catalog, so that its log may still be empty. A joined
    /// folder begins with the first format, whose real data has no founding id.
    pub(crate) fn is_new(self) -> bool {
        self.founding == Founding::PENDING
            || self.format == ClusterFormat::FIRST && self.founding.is_id()
    }

    fn needs_upgrade(self) -> bool {
        !self.is_new() && self.format < ClusterFormat::OLDEST
    }
}

/// How the node entered its cluster. A joined node never bootstraps, whatever its later settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Origin {
    /// An initial member.
    Bootstrapped,
    /// Joined an existing cluster.
    Joined,
}

/// A data folder that this process owns until it is dropped.
#[derive(Debug)]
pub(crate) struct DataFolder {
    path: PathBuf,
    _lock: File,
}

/// Why a data folder can't be used, and what to do about it.
#[derive(Debug, thiserror::Error)]
pub enum FolderError {
    #[error(
        "node {node} has replicas in region {old} and can't change to {new}: start it with --region \
         {old}, or drain it first (atoll cluster drain {node})"
    )]
    OtherRegion { node: NodeId, old: String, new: String },
    #[error(
        "data folder {path} is in use by another process: stop it, or give this node a folder of \
        its own"
    )]
    InUse { path: PathBuf },
    #[error(
        "data folder {path} is an older copy: another node has seen a later state of it, so it \
         lacks writes and votes that this node has acknowledged. Put the original folder back, or \
         join with a new folder and an id that was never used, then drain and remove this id"
    )]
    OlderCopy { path: PathBuf },
    #[error(
        "data folder {path} belongs to node {found}, this is node {wanted}: give the right \
        --node-id or --data; never copy a node's folder to make another node"
    )]
    OtherNode { path: PathBuf, found: NodeId, wanted: NodeId },
    #[error(
        "data folder {path} has format {found}, this build knows up to {newest}: use the version \
        of atoll that wrote it, or a newer one",
        newest = ClusterFormat::NEWEST
    )]
    OtherFormat { path: PathBuf, found: ClusterFormat },
    #[error(
        "data folder {path} has format {found}, and this build links only to nodes of format \
         {oldest} or later. Either upgrade the running cluster to 0.5.0 first, and run atoll \
         cluster upgrade. Or stop all nodes, and start each with --upgrade-data; earlier versions \
         can then no longer open its folder. If the other nodes are upgraded already, only this \
         one needs the flag",
        oldest = ClusterFormat::OLDEST
    )]
    OldFormat { path: PathBuf, found: ClusterFormat },
    #[error(
        "data folder {path} has an IDENTITY file that can't be read: {why}; restore the file, or \
        remove this node from the cluster and join with a new folder under a new id"
    )]
    Unreadable { path: PathBuf, why: String },
    #[error(
        "node {node} was removed from its cluster: its data folder {path} can be deleted once \
        atoll doctor misses no replica. To come back it joins with a new folder and an id that was \
        never used (atoll serve --node-id NEW --join HOST:PORT)"
    )]
    Removed { path: PathBuf, node: NodeId },
    #[error("data folder {path}: {during} failed: {source}")]
    Io { path: PathBuf, during: &'static str, source: io::Error },
}

impl DataFolder {
    /// Creates the folder if needed and locks it.
    pub(crate) fn open(path: &Path) -> Result<Self, FolderError> {
        let failed =
            |during| move |source| FolderError::Io { path: path.to_owned(), during, source };
        RealDisk.create_dir_all(path).map_err(failed("creating it"))?;
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path.join("LOCK"))
            .map_err(failed("opening LOCK"))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self { path: path.to_owned(), _lock: lock }),
            Err(TryLockError::WouldBlock) => Err(FolderError::InUse { path: path.to_owned() }),
            Err(TryLockError::Error(source)) => Err(failed("locking it")(source)),
        }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Reads the identity; `None` for a new folder.
    pub(crate) fn identity(&self) -> Result<Option<Identity>, FolderError> {
        match std::fs::read_to_string(self.path.join("IDENTITY")) {
            Ok(text) => self.parse(&text).map(Some),
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(self.failed("reading IDENTITY", source)),
        }
    }

    /// Reads the identity and checks that it belongs to `node`; `None` for a new folder.
    pub(crate) fn identity_of(&self, node: NodeId) -> Result<Option<Identity>, FolderError> {
        let found = self.identity()?;
        if let Some(found) = found.filter(|found| found.node != node) {
            return Err(FolderError::OtherNode {
                path: self.path.clone(),
                found: found.node,
                wanted: node,
            });
        }
        match self.path.join("REMOVED").try_exists() {
            Ok(true) => Err(FolderError::Removed { path: self.path.clone(), node }),
            Ok(false) => Ok(found),
            Err(source) => Err(self.failed("looking for REMOVED", source)),
        }
    }

    /// Durably marks the node as removed. Returns the error to report, which later starts also get.
    pub(crate) fn mark_removed(&self, node: NodeId) -> Result<FolderError, FolderError> {
        let written = replace_file(&self.path, "REMOVED", b"");
        written.map_err(|source| self.failed("writing REMOVED", source))?;
        Ok(FolderError::Removed { path: self.path.clone(), node })
    }

    /// Returns the stored identity, which must belong to this node. Stores `new` in a new folder.
    pub(crate) fn claim(&self, new: Identity) -> Result<Identity, FolderError> {
        if let Some(found) = self.identity_of(new.node)? {
            return Ok(found);
        }
        self.write(new).map(|()| new)
    }

    /// Records the region of the node, unless the folder has replicas of another one (REGION-1).
    pub(crate) fn claim_region(
        &self,
        node: NodeId,
        region: Option<&Region>,
        has_replicas: impl FnOnce() -> bool,
    ) -> Result<(), FolderError> {
        let old = match std::fs::read_to_string(self.path.join("REGION")) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|source| self.failed("reading REGION", source))?,
        };
        let new = region.map_or("", Region::as_str);
        if old == new {
            return Ok(());
        }
        if !old.is_empty() && has_replicas() {
            let new = region.map_or("no region".to_owned(), |new| format!("region {new}"));
            return Err(FolderError::OtherRegion { node, old, new });
        }
        let written = replace_file(&self.path, "REGION", new.as_bytes());
        written.map_err(|source| self.failed("writing REGION", source))
    }

    /// Refuses a folder that needs [`Self::upgrade`], unless the user has allowed that.
    pub(crate) fn check_format(
        &self,
        identity: Identity,
        may_upgrade: bool,
    ) -> Result<(), FolderError> {
        match identity.needs_upgrade() && !may_upgrade {
            true => Err(FolderError::OldFormat { path: self.path.clone(), found: identity.format }),
            false => Ok(()),
        }
    }

    /// Records the oldest format in which this build runs, before it opens data of an earlier one.
    /// That data stays as it is, and the format is a single write, so a crash loses nothing.
    pub(crate) fn upgrade(&self, old: Identity) -> Result<Identity, FolderError> {
        if !old.needs_upgrade() {
            return Ok(old);
        }
        if !old.format.has(Feature::RecordsFile) {
            // A build that does not update the file may have run since it was written.
            let removed = RecordsFile::new(&self.path).remove();
            removed.map_err(|source| self.failed("removing REPLICAS", source))?;
        }
        let new = Identity { format: ClusterFormat::OLDEST, ..old };
        self.write(new)?;
        tracing::info!("the data folder was upgraded from format {} to {}", old.format, new.format);
        Ok(new)
    }

    /// Raises the recorded format to at least `format`, and records the founding id.
    pub(crate) fn raise_format(
        &self,
        format: ClusterFormat,
        founding: Founding,
    ) -> Result<(), FolderError> {
        match self.identity()? {
            Some(known) if known.format < format || known.founding != founding => {
                self.write(Identity { format: format.max(known.format), founding, ..known })
            }
            _ => Ok(()),
        }
    }

    fn write(&self, identity: Identity) -> Result<(), FolderError> {
        let origin = match identity.origin {
            Origin::Bootstrapped => "founded",
            Origin::Joined => "joined",
        };
        let mut text = format!(
            "atoll data folder\nformat {}\nnode {}\ncluster {:016x}\norigin {origin}\n\
             founding {:016x}\n",
            identity.format, identity.node, identity.cluster, identity.founding.0
        );
        if identity.join_revision > Revision::ZERO {
            text = format!("{text}join-revision {}\n", identity.join_revision.0);
        }
        let written = replace_file(&self.path, "IDENTITY", text.as_bytes());
        written.map_err(|source| self.failed("writing IDENTITY", source))
    }

    fn parse(&self, text: &str) -> Result<Identity, FolderError> {
        let unreadable =
            |why: &str| FolderError::Unreadable { path: self.path.clone(), why: why.to_owned() };
        let field =
            |name: &str| text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let number =
            |name: &str, radix| field(name).and_then(|v| u64::from_str_radix(v.trim(), radix).ok());
        let format = number("format", 10).ok_or_else(|| unreadable("it has no format"))?;
        let format = ClusterFormat(format);
        if format > ClusterFormat::NEWEST {
            return Err(FolderError::OtherFormat { path: self.path.clone(), found: format });
        }
        Ok(Identity {
            format,
            node: NodeId(number("node", 10).ok_or_else(|| unreadable("it has no node"))?),
            cluster: number("cluster", 16).ok_or_else(|| unreadable("it has no cluster"))?,
            founding: match (field("founding"), number("founding", 16)) {
                (Some(_), None) => return Err(unreadable("its founding id is not a number")),
                (_, id) => id.map_or(Founding::NONE, Founding),
            },
            join_revision: match (field("join-revision"), number("join-revision", 10)) {
                (Some(_), None) => return Err(unreadable("its join revision is not a number")),
                (_, revision) => revision.map_or(Revision::ZERO, Revision),
            },
            origin: match field("origin").map(str::trim) {
                None | Some("founded") => Origin::Bootstrapped,
                Some("joined") => Origin::Joined,
                Some(_) => return Err(unreadable("its origin is neither founded nor joined")),
            },
        })
    }

    fn failed(&self, during: &'static str, source: io::Error) -> FolderError {
        FolderError::Io { path: self.path.clone(), during, source }
    }
}

/// Replaces a file atomically and durably.
pub fn replace_file(folder: &Path, name: &str, bytes: &[u8]) -> std::io::Result<()> {
    let new = folder.join(name).with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(new, folder.join(name))?;
    File::open(folder)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_belongs_to_one_node_and_one_process() {
        let dir = tempfile::tempdir().unwrap();
        let folder = DataFolder::open(dir.path()).unwrap();
        let error = DataFolder::open(dir.path()).unwrap_err();
        assert!(error.to_string().contains("in use by another process"), "{error}");
        assert_eq!(folder.identity().unwrap(), None);
        let identity = Identity {
            node: NodeId(2),
            cluster: 0xabc,
            founding: Founding::PENDING,
            origin: Origin::Joined,
            join_revision: Revision(12),
            format: ClusterFormat::FIRST,
        };
        assert_eq!(folder.claim(identity).unwrap(), identity);
        drop(folder);
        let folder = DataFolder::open(dir.path()).unwrap();
        let other = Identity { cluster: 7, origin: Origin::Bootstrapped, ..identity };
        assert_eq!(folder.claim(other).unwrap(), identity, "the first cluster id stays");
        let error = folder.claim(Identity { node: NodeId(3), ..other }).unwrap_err();
        assert!(error.to_string().contains("belongs to node 2, this is node 3"), "{error}");
        let founding = Founding(0xdef);
        folder.raise_format(ClusterFormat::NEWEST, founding).unwrap();
        folder.raise_format(ClusterFormat::FIRST, founding).unwrap();
        let raised = Identity { format: ClusterFormat::NEWEST, founding, ..identity };
        assert_eq!(folder.identity().unwrap(), Some(raised), "it never goes down");
        let removed = folder.mark_removed(NodeId(2)).unwrap().to_string();
        assert_eq!(folder.identity_of(NodeId(2)).unwrap_err().to_string(), removed);
        std::fs::write(dir.path().join("IDENTITY"), "format 99\n").unwrap();
        let error = folder.identity().unwrap_err().to_string();
        let expected = format!("has format 99, this build knows up to {}", ClusterFormat::NEWEST);
        assert!(error.contains(&expected), "{error}");
        std::fs::write(dir.path().join("IDENTITY"), "what").unwrap();
        assert!(matches!(folder.identity(), Err(FolderError::Unreadable { .. })));
    }

    #[test]
    fn fuzz_identity_file() {
        let folder = tempfile::tempdir().unwrap();
        let folder = DataFolder::open(folder.path()).unwrap();
        let sample =
            "atoll data folder\nformat 3\nnode 1\ncluster 1f\norigin joined\nfounding 2a\n";
        atoll_fuzz::check_text(&[sample], |text| folder.parse(text));
    }
}
