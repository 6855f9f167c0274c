//! Replaces a damaged engine at startup (DAMAGE-2 in [`guarded`](super::guarded)).
//!
//! The engine is renamed to `engine.damaged`, and its intact replicas are moved to `engine.new`,
//! which then becomes `engine`. The marker makes the next start continue after a crash. Once
//! `engine.damaged/COPIED` lists a shard, only `engine.new` has that replica.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::path::Path;

use atoll_base::ShardId;
use atoll_node::records::{self, LostReplica, RecordsError};
use atoll_storage::{Compression, EngineError, LsmEngine, LsmOptions};

use super::records_file::copy_of;

pub(crate) const ENGINE: &str = "engine";
pub(crate) const SUSPECT: &str = "ENGINE-SUSPECT";
pub(crate) const SET_ASIDE: &str = "engine.damaged";
pub(crate) const SALVAGED: &str = "engine.new";
/// Prefix of a marker for confirmed damage. Any other marker triggers a verification.
pub(crate) const PROVEN: &str = "damaged";
/// Files in `engine.damaged`, with one shard id per line.
const COPIED: &str = "COPIED";
const LAST_COPY: &str = "LAST-COPY";
/// The write buffer of the new engine. A flush needs twice its size, for the redo file.
const MEMTABLE_BYTES: u64 = 4 << 20;
/// What its compactions leave to the flushes. A buffer may grow to four times its size.
const FLUSH_SPACE_BYTES: u64 = 10 * MEMTABLE_BYTES;
/// A device may fail for a moment, which must not cost a replica.
const IO_ERROR_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);

/// Makes the next start replace the engine in `folder` (DAMAGE-5).
pub(crate) fn mark_damaged(folder: &Path, cause: &str) -> io::Result<()> {
    std::fs::write(folder.join(SUSPECT), format!("{PROVEN}: {cause}\n"))?;
    File::open(folder.join(SUSPECT))?.sync_all()
}

pub(crate) fn unless_missing(removed: io::Result<()>) -> io::Result<()> {
    removed
        .or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}

/// Sets the engine aside and puts its intact replicas in its place.
pub(crate) fn replace(folder: &Path, options: &LsmOptions, cause: &EngineError) -> io::Result<()> {
    let [engine, aside, new] = [ENGINE, SET_ASIDE, SALVAGED].map(|it| folder.join(it));
    if engine.try_exists()? {
        remove_earlier(&aside)?;
        mark_damaged(folder, &cause.to_string())?;
        fs::rename(&engine, &aside)?;
        File::open(folder)?.sync_all()?;
    }
    let refused = |why: &str| {
        io::Error::other(format!(
            "the intact replicas in {SET_ASIDE} can't be moved to {SALVAGED}: {why}; if all \
             replicas have copies on other nodes, delete {SET_ASIDE}"
        ))
    };
    let copied = read_shards(&aside.join(COPIED))?;
    if copied.is_empty() {
        unless_missing(fs::remove_dir_all(&new))?;
    } else if !new.try_exists()? {
        return Err(refused(&format!("{SALVAGED} is missing")));
    }
    match LsmEngine::open(&aside, options.clone()).and_then(|old| copy_of(&old).map(|_| old)) {
        Ok(old) => {
            let lost = move_replicas(&old, folder, options, copied).map_err(|error| {
                refused(&format!(
                    "{error:?}; that needs free space for the largest replica and 64 MiB more"
                ))
            })?;
            for LostReplica { shard, is_last_copy, .. } in &lost {
                tracing::error!(
                    shard = shard.0,
                    is_last_copy,
                    "replica is damaged; what is left of it is in {SET_ASIDE}"
                );
            }
            if lost.iter().any(|it| it.is_last_copy) {
                let last_copies = lost.iter().filter(|it| it.is_last_copy).map(|it| &it.shard);
                write_shards(&aside, LAST_COPY, last_copies)?;
            }
        }
        Err(error @ EngineError::Damaged { .. }) if copied.is_empty() => {
            tracing::error!(%error,
                "no replica can be read; of those without another copy, only {SET_ASIDE} is left");
            // Which shards it has is unknown.
            write_shards(&aside, LAST_COPY, [].iter())?;
        }
        Err(error) => return Err(refused(&format!("{error:?}"))),
    }
    fs::remove_file(folder.join(SUSPECT))?;
    File::open(folder)?.sync_all()?;
    adopt_new(folder)
}

/// Refuses an engine that was set aside and renamed back: it lacks keys of the moved replicas.
pub(crate) fn check_whole(engine: &Path) -> io::Result<()> {
    let text = format!("it was {SET_ASIDE}, and lacks the replicas that its file {COPIED} lists");
    if engine.join(COPIED).try_exists()? { Err(io::Error::other(text)) } else { Ok(()) }
}

/// Renames the new engine, if there is one. It is complete once the marker is gone.
pub(crate) fn adopt_new(folder: &Path) -> io::Result<()> {
    unless_missing(fs::rename(folder.join(SALVAGED), folder.join(ENGINE)))?;
    File::open(folder)?.sync_all()
}

/// Deletes the engine of an earlier damage, or gives it a number if it has a shard's last copy.
fn remove_earlier(aside: &Path) -> io::Result<()> {
    if !aside.join(LAST_COPY).try_exists()? {
        return unless_missing(fs::remove_dir_all(aside));
    }
    let mut names = (1..u32::MAX).map(|n| aside.with_added_extension(n.to_string()));
    fs::rename(aside, names.find(|name| !name.exists()).ok_or(io::ErrorKind::AlreadyExists)?)
}

fn move_replicas(
    old: &LsmEngine,
    folder: &Path,
    options: &LsmOptions,
    copied: BTreeSet<ShardId>,
) -> Result<Vec<LostReplica>, RecordsError> {
    // The new engine must take little more space than the old one frees.
    let options = LsmOptions {
        memtable_bytes: options.memtable_bytes.min(MEMTABLE_BYTES),
        compression: Compression::Lz4Everywhere,
        compaction_free_bytes_min: options.compaction_free_bytes_min.max(FLUSH_SPACE_BYTES),
        ..options.clone()
    };
    let new = LsmEngine::open(&folder.join(SALVAGED), options)?;
    let pause = || std::thread::sleep(IO_ERROR_PAUSE);
    records::salvage(old, &new, copied, &pause, &|copied, kept, moved| {
        let written = write_shards(&folder.join(SET_ASIDE), COPIED, copied.iter());
        written.map_err(|e| EngineError::Failed { during: "salvage", source: e.into() })?;
        // The copy may fit without that space.
        if let Err(error) = old.free_ranges(moved) {
            tracing::warn!(%error, "space of copied replicas can't be freed within their files");
        }
        if let Err(error) = old.drop_tables_outside(kept) {
            tracing::warn!(%error, "tables of copied replicas can't be deleted");
        }
        Ok(())
    })
}

fn read_shards(file: &Path) -> io::Result<BTreeSet<ShardId>> {
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read?,
    };
    text.lines().map(|line| line.parse().map(ShardId).map_err(io::Error::other)).collect()
}

fn write_shards<'a>(
    folder: &Path,
    name: &str,
    shards: impl Iterator<Item = &'a ShardId>,
) -> io::Result<()> {
    let text: String = shards.map(|shard| shard.0.to_string() + "\n").collect();
    super::identity::replace_file(folder, name, text.as_bytes())
}
