//! Frees the space of a key range by punching holes into the files that have it.
//!
//! The files of a tree mix the keys of all its shards. So an engine that is being replaced could
//! delete hardly any file before its last replica is moved. But each file is in key order, and the
//! part with the keys of one range can be freed without any free space.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::ops::{Range, RangeBounds};
use std::path::Path;

use atoll_base::Direction;
use lsm_tree::table::{Block, BlockHandle, IndexBlock};
use lsm_tree::{AbstractTree, Table, UserKey};

use super::error::EngineError;
use super::lsm_errors::{error, io_error};
use super::reference::Reference;
use super::tables_view::TablesView;
use super::tree::{KeyRange, Tree};

const DURING: &str = "drop";

/// Frees `range` in the value files and the tables of a tree. Its keys can't be read afterwards.
pub(super) fn free_range(
    view: &TablesView,
    tree: Tree,
    range: KeyRange<'_>,
) -> Result<(), EngineError> {
    let Some((handle, _)) = view.tree(tree) else { return Ok(()) };
    // Only the tables say where the values are, so they go last.
    let files = handle.values.files();
    let mut extents: BTreeMap<u64, Range<u64>> = BTreeMap::new();
    for pair in view.scan_stored(tree, range, Direction::Forward).into_iter().flatten() {
        let (key, stored) = pair?;
        // A later file with other keys may have the number of a missing one.
        let intact = Reference::of(&stored)?.filter(|it| files.read(&key, it).is_ok());
        if let Some(Reference { file, offset, stored_len, .. }) = intact {
            extents.entry(file).or_insert(offset..offset).end = offset + u64::from(stored_len);
        }
    }
    for (number, file) in files.in_use() {
        if let Some(extent) = extents.remove(&number) {
            punch_hole(&file.path, extent).map_err(|e| io_error(DURING, e))?;
        }
    }
    let version = handle.lsm().current_version();
    let tables = version.iter_tables();
    let mut result = Ok(());
    for table in tables.filter(|it| it.metadata.key_range.overlaps_with_bounds(&range)) {
        result = result.and(free_in_table(table, range).map_err(|e| error(DURING, e)));
    }
    result
}

/// Frees the data blocks within `range`. A scan beside the range may read the first and the last
/// block that end in it, so these stay.
fn free_in_table(table: &Table, range: KeyRange<'_>) -> lsm_tree::Result<()> {
    let mut blocks = data_blocks(table)?;
    blocks.retain(|(last_key, _)| RangeBounds::<[u8]>::contains(&range, &last_key[..]));
    if let [_, (_, first), .., (_, end)] = &blocks[..] {
        punch_hole(&table.path, first.offset().0..end.offset().0)?;
    }
    Ok(())
}

/// The last key and the place of each data block of a table, in order.
fn data_blocks(table: &Table) -> lsm_tree::Result<Vec<(UserKey, BlockHandle)>> {
    let file = File::open(&*table.path)?;
    let entries_of = |handle| -> lsm_tree::Result<Vec<_>> {
        let block = Block::from_file(&file, handle, table.metadata.index_block_compression)?;
        let index = IndexBlock::new(block);
        // The library stores the keys of an index in full.
        let entries = index.iter().map(|entry| {
            let last_key = index.as_slice().slice(entry.end_key.0..entry.end_key.1);
            (last_key, BlockHandle::new(entry.offset, entry.size))
        });
        Ok(entries.collect())
    };
    let top_level = entries_of(table.regions.tli)?;
    if table.regions.index.is_none() {
        return Ok(top_level);
    }
    let mut blocks = Vec::new();
    for (_, partition) in top_level {
        blocks.extend(entries_of(partition)?);
    }
    Ok(blocks)
}

#[cfg(target_os = "linux")]
fn punch_hole(path: &Path, extent: Range<u64>) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};
    let file = File::options().write(true).open(path)?;
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    Ok(fallocate(file, flags, extent.start, extent.end.saturating_sub(extent.start))?)
}

#[cfg(not(target_os = "linux"))]
fn punch_hole(_: &Path, _: Range<u64>) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
