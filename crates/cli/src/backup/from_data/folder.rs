//! The data folder of a stopped node. Opening its log and engine repairs and compacts them, so
//! that is done to a copy.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_backup_files::blocks::failed;
use atoll_client::{ClusterFormat, NodeId, ShardId};
use atoll_node::offline::OfflineCluster;
use atoll_storage::engine::repair_tables;
use atoll_storage::{EngineError, LogOptions, LogWriter, LsmEngine, LsmOptions, RealDisk};

use crate::exit::Problem;

/// A folder whose node can't start until this is dropped.
pub(super) struct StoppedNode {
    pub(super) path: PathBuf,
    pub(super) node: NodeId,
    pub(super) cluster: u64,
    /// Tells clusters with the same id apart. Zero before format 3; `None` in a new folder that
    /// has seen no catalog.
    pub(super) founding: Option<u64>,
    _lock: Option<File>,
}

impl StoppedNode {
    pub(super) fn open(path: &Path) -> Result<Self, Problem> {
        let refuse =
            |cause: &str| Problem::usage(format!("backup refused: {} {cause}", path.display()));
        let identity = fs::read_to_string(path.join("IDENTITY")).map_err(|error| {
            refuse(&format!("is not the data folder of a node: IDENTITY: {error}"))
        })?;
        let number = |name: &str, radix| {
            let text = identity.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
            let number = text.and_then(|text| u64::from_str_radix(text.trim(), radix).ok());
            number.ok_or_else(|| refuse(&format!("has no {name} in its file IDENTITY")))
        };
        let (format, newest) = (ClusterFormat(number("format", 10)?), ClusterFormat::NEWEST);
        if format > newest {
            return Err(refuse(&format!("has format {format}, this build knows up to {newest}")));
        }
        let lock = File::open(path.join("LOCK")).ok();
        if let Some(Err(fs::TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
            return Err(refuse("is in use: stop its node first"));
        }
        if path.join("engine/COPIED").exists() {
            return Err(refuse(
                "has a renamed engine.damaged, whose intact replicas were moved out",
            ));
        }
        let (node, cluster) = (NodeId(number("node", 10)?), number("cluster", 16)?);
        let founding = Some(number("founding", 16).unwrap_or(0)).filter(|id| *id != 1);
        Ok(Self { path: path.to_owned(), node, cluster, founding, _lock: lock })
    }

    /// Copies log and engine to `copy`, and adds their replicas to `cluster`.
    pub(super) fn read(&self, copy: &Path, cluster: &mut OfflineCluster) -> Result<(), Problem> {
        let log = copy.join("log");
        copy_tree(&self.path.join("log"), &log)?;
        let unreadable = |error: &dyn std::error::Error| {
            Problem::local(format!("read of {}", self.path.display()), error)
        };
        let open = |name: &str| {
            let engine = Arc::new(open_copy(&self.path.join(name), &copy.join(name))?);
            let opened = LogWriter::open(Arc::new(RealDisk), &log, LogOptions::default());
            Ok::<_, Problem>((engine, opened.map_err(|e| unreadable(&e))?))
        };
        let (engine, (writer, recovered)) = open("engine")?;
        cluster.add(self.node, engine, recovered).map_err(|e| unreadable(&e))?;
        drop(writer);
        for (name, shards) in self.set_aside()? {
            let added = open(&name).and_then(|(engine, (_writer, recovered))| {
                cluster
                    .add_set_aside(self.node, engine, recovered, &shards)
                    .map_err(|e| unreadable(&e))
            });
            if let Err(problem) = added {
                cluster.warnings.push(format!("{name} is left out: {problem}"));
            }
        }
        Ok(())
    }

    /// The engines in which a rebuild has left the last copies of shards, with those shards.
    fn set_aside(&self) -> Result<Vec<(String, Vec<ShardId>)>, Problem> {
        let mut engines = Vec::new();
        for entry in
            atoll_storage::disk::own_entries(&self.path).map_err(failed("read", &self.path))?
        {
            let name = entry.file_name().to_string_lossy().into_owned();
            let list = self.path.join(&name).join("LAST-COPY");
            if name.starts_with("engine.damaged") && list.exists() {
                let text = fs::read_to_string(&list).map_err(failed("read", &list))?;
                engines.push((name, text.lines().flat_map(str::parse).map(ShardId).collect()));
            }
        }
        Ok(engines)
    }
}

/// Copies an engine and opens the copy. Repairing its tables loses nothing, so that needs no warning.
fn open_copy(original: &Path, copy: &Path) -> Result<LsmEngine, Problem> {
    copy_tree(original, copy)?;
    let opened = repair_tables(copy).and_then(|_| LsmEngine::open(copy, LsmOptions::default()));
    opened.map_err(|error| {
        let advice = match error {
            EngineError::Damaged { .. } => "; use the folders of other nodes, or an earlier backup",
            _ => "",
        };
        Problem::Local(format!("read of {} failed: {error}{advice}", original.display()))
    })
}

/// The copies are writable even if the originals are not.
fn copy_tree(from: &Path, to: &Path) -> Result<(), Problem> {
    if !from.is_dir() {
        let mut original = File::open(from).map_err(failed("read", from))?;
        let copied = File::create(to).and_then(|mut copy| std::io::copy(&mut original, &mut copy));
        return Ok(copied.map(drop).map_err(failed("copy", from))?);
    }
    fs::create_dir_all(to).map_err(failed("creation", to))?;
    for entry in atoll_storage::disk::own_entries(from).map_err(failed("read", from))? {
        let name = entry.file_name();
        copy_tree(&from.join(&name), &to.join(&name))?;
    }
    Ok(())
}
