//! Finds and rewrites the tables that the library can't open.
//!
//! A table starts with its data blocks, each with its length and checksum. Index, filter and metadata
//! follow, and can be computed from those blocks. A table is rewritten only with all of its entries:
//! without one, an older table would supply an outdated value.

use std::fs::{self, File};
use std::io::{BufReader, Seek as _, SeekFrom};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lsm_tree::coding::Decode as _;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::table::{Block, Scanner, Writer};
use lsm_tree::{Cache, Checksum, CompressionType, Error, Result, Table};

use super::error::EngineError;
use super::lsm_errors::{error, io_error};
use crate::disk::own_entries;

/// Rewrites the tables of the closed engine in `dir` that are damaged only behind their data, and
/// returns their paths within `dir`. The engine's lists keep the checksums of the original files, so
/// this is only for a copy that is read and then deleted.
///
/// # Errors
/// When a file can't be read or written. A table with other damage is left as it is.
pub fn repair_tables(dir: &Path) -> std::result::Result<Vec<PathBuf>, EngineError> {
    let scratch = dir.join("table.new");
    let mut repaired = Vec::new();
    for table in unopenable_tables(dir) {
        if scratch.exists() {
            fs::remove_file(&scratch).map_err(|e| io_error("repair", e))?;
        }
        match rewrite(&dir.join(&table), &scratch).map_err(|e| error("repair", e)) {
            Ok(()) => repaired.push(table),
            Err(EngineError::Damaged { .. }) => {}
            Err(other) => return Err(other),
        }
    }
    Ok(repaired)
}

/// Adds the damaged files to an error of opening the engine. The library's errors name none.
pub(super) fn with_table_names(dir: &Path, mut cause: EngineError) -> EngineError {
    if let EngineError::Damaged { reason, .. } = &mut cause {
        for table in unopenable_tables(dir) {
            *reason = format!("{reason}; the table {} can't be opened", table.display());
        }
    }
    cause
}

/// The paths are relative to `dir`. A folder that can't be listed is left to the engine to report.
fn unopenable_tables(dir: &Path) -> Vec<PathBuf> {
    let paths_in = |folder: PathBuf| {
        let entries = own_entries(&dir.join(&folder)).unwrap_or_default();
        entries.into_iter().map(move |entry| folder.join(entry.file_name()))
    };
    let trees = paths_in("fjall/keyspaces".into());
    let tables = trees.flat_map(|tree| paths_in(tree.join("tables")));
    tables.filter(|table| read_all_but_data(&dir.join(table)).is_err()).collect()
}

/// Opens a table, and reads each block of its index and its filter.
fn read_all_but_data(path: &Path) -> Result<()> {
    let regions = open(path)?.regions;
    let mut file = BufReader::new(File::open(path)?);
    for region in [Some(regions.tli), regions.index, regions.filter].into_iter().flatten() {
        let end = file.seek(SeekFrom::Start(region.offset().0))? + u64::from(region.size());
        while file.stream_position()? < end {
            Block::from_reader(&mut file, CompressionType::None)?;
        }
    }
    Ok(())
}

fn open(path: &Path) -> Result<Table> {
    // Some kinds of corruption make the library panic.
    let opened = std::panic::catch_unwind(|| {
        let no_cache = Arc::new(Cache::with_capacity_bytes(0));
        Table::recover(path.to_owned(), Checksum::from_raw(0), 0, 0, no_cache, None, false, false)
    });
    opened.unwrap_or(Err(Error::Unrecoverable))
}

fn rewrite(path: &Path, scratch: &Path) -> Result<()> {
    let id = path.file_name().and_then(|name| name.to_str()?.parse().ok());
    let blocks = match open(path) {
        Ok(table) => table.metadata.data_block_count as usize,
        Err(_) => count_data_blocks(path)?,
    };
    let compression = compression_of(path)?;
    let mut writer = Writer::new(scratch.to_owned(), id.ok_or(Error::Unrecoverable)?, 0)?
        .use_data_block_compression(compression);
    // The tree's list has the offset of the sequence numbers, so they are copied unchanged.
    for entry in Scanner::new(path, blocks, compression, 0)? {
        writer.write(entry?)?;
    }
    writer.finish()?;
    Ok(fs::rename(scratch, path)?)
}

/// Only the intact header of another kind of block proves that no more data follows.
fn count_data_blocks(path: &Path) -> Result<usize> {
    let mut file = BufReader::new(File::open(path)?);
    let mut count = 0;
    loop {
        let header = Header::decode_from(&mut file)?;
        if header.block_type != BlockType::Data {
            return Ok(count);
        }
        file.seek_relative(header.data_length.into())?;
        count += 1;
    }
}

/// An uncompressed block starts with the type of a value, a byte under 16. To LZ4 that is a reference
/// to earlier bytes, with which no compressed block can start.
fn compression_of(path: &Path) -> Result<CompressionType> {
    match Block::from_reader(&mut File::open(path)?, CompressionType::Lz4) {
        Ok(_) => Ok(CompressionType::Lz4),
        Err(Error::Decompress(_)) => Ok(CompressionType::None),
        Err(other) => Err(other),
    }
}
