//! Compares tables and value files with the checksums that were recorded when they were written.
//!
//! A scan would not do: it is served from the caches, and skips filters and indexes.

use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use lsm_tree::{AbstractTree, Cache, Table, UserKey};
use xxhash_rust::xxh3::Xxh3Default;

use super::error::EngineError;
use super::lsm_errors::is_damage;
use super::tree::{KeyRange, Tree, is_empty_range, with_short_bounds};
use super::tree_list::{StoredTree, Trees};
use super::value_files::READ_ATTEMPTS;

const STEP_BYTES: u64 = 1 << 20;

/// Verifies an engine's files, at most a mebibyte per item. Damage is no error.
pub type FileVerifier = Box<dyn Iterator<Item = Result<Verified, EngineError>> + Send>;

/// One step of a [`FileVerifier`].
#[derive(Debug)]
pub enum Verified {
    /// This many bytes were read.
    Read(u64),
    /// A file of the tree is damaged, as described.
    Damaged(Tree, String),
}

/// The path and checksum of a table or a value file.
type TableFile = (PathBuf, u128);

pub(super) struct TableVerifier {
    trees: Arc<Trees>,
    /// The current one is last.
    left: Vec<(Tree, TableFile)>,
    open: Option<(File, Xxh3Default)>,
    /// How often the verification of the current file has failed.
    failures: usize,
}

impl TableVerifier {
    pub(super) fn new(trees: Arc<Trees>) -> Self {
        let all = trees.iter().flat_map(|(tree, it)| files(it).into_iter().map(|f| (*tree, f)));
        Self { left: all.collect(), trees, open: None, failures: 0 }
    }

    /// Returns 0 at the end of an intact file.
    fn read(&mut self, (path, checksum): &TableFile) -> io::Result<u64> {
        let (file, mut hasher) = match self.open.take() {
            Some(open) => open,
            None => (File::open(path)?, Xxh3Default::new()),
        };
        let mut bytes = Vec::with_capacity(STEP_BYTES as usize);
        if (&file).take(STEP_BYTES).read_to_end(&mut bytes)? > 0 {
            hasher.update(&bytes);
            self.open = Some((file, hasher));
        } else if hasher.digest128() != *checksum {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "checksum mismatch"));
        }
        Ok(bytes.len() as u64)
    }
}

impl Iterator for TableVerifier {
    type Item = Result<Verified, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        let (tree, file) = self.left.pop()?;
        let read = self.read(&file);
        if read.is_err() && self.failures + 1 < READ_ATTEMPTS {
            // The error may pass, so the file is verified again from its start.
            self.failures += 1;
            self.left.push((tree, file));
            return Some(Ok(Verified::Read(0)));
        }
        if !matches!(read, Ok(1..)) {
            self.failures = 0;
        }
        Some(match read {
            Ok(bytes) => {
                self.left.extend((bytes > 0).then_some((tree, file)));
                Ok(Verified::Read(bytes))
            }
            // A compaction has replaced it.
            Err(_) if !files(&self.trees[&tree]).contains(&file) => Ok(Verified::Read(0)),
            Err(error) if is_damage(&error) => {
                // The next collection finds out which values are damaged.
                let values = self.trees[&tree].values.files();
                if let Some((_, damaged)) = values.in_use().find(|(_, it)| it.path == file.0) {
                    damaged.is_damaged.store(true, Relaxed);
                }
                Ok(Verified::Damaged(tree, format!("{}: {error}", file.0.display())))
            }
            Err(error) => Err(EngineError::Failed { during: "check", source: error.into() }),
        })
    }
}

/// The library can't empty or bypass its cache, so each table is opened again without one.
pub(super) fn verify_blocks(tree: &StoredTree, range: KeyRange<'_>) -> lsm_tree::Result<()> {
    let range = with_short_bounds(range);
    if is_empty_range(&range) {
        return Ok(());
    }
    let no_cache = Arc::new(Cache::with_capacity_bytes(0));
    let version = tree.lsm().current_version();
    for table in
        version.iter_tables().filter(|it| it.metadata.key_range.overlaps_with_bounds(&range))
    {
        let path = table.path.to_path_buf();
        let reopened =
            Table::recover(path, table.checksum(), 0, 0, no_cache.clone(), None, false, false)?;
        let mut entries = reopened.range((range.0.map(UserKey::from), range.1.map(UserKey::from)));
        entries.try_for_each(|entry| entry.map(drop))?;
    }
    Ok(())
}

fn files(tree: &StoredTree) -> Vec<TableFile> {
    let (version, values) = (tree.lsm().current_version(), tree.values.files());
    let tables = version.iter_tables().map(|it| (it.path.to_path_buf(), it.checksum().into_u128()));
    tables.chain(values.in_use().map(|(_, it)| (it.path.clone(), it.checksum))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Engine, LsmEngine, LsmOptions, WriteBatch};

    #[test]
    fn only_changed_files_are_damaged() {
        let dir = tempfile::tempdir().unwrap();
        let engine = LsmEngine::open(dir.path(), LsmOptions::default()).unwrap();
        let damaged = || {
            let steps = engine.verify_files().map(Result::unwrap);
            steps.filter(|step| matches!(step, Verified::Damaged(..))).count()
        };
        let flush = |tree, round: u8| {
            let mut batch = WriteBatch::new();
            batch.put(tree, vec![1], vec![round; 1_200_000]);
            engine.write(batch).and_then(|()| engine.persist()).unwrap();
        };
        flush(Tree::Meta, 0);
        let trees = std::fs::read_dir(dir.path().join("fjall/keyspaces")).unwrap().flatten();
        let tables = trees.flat_map(|it| it.path().join("tables").read_dir().unwrap().flatten());
        let table = tables.max_by_key(|it| it.metadata().unwrap().len()).unwrap().path();
        // Enough for compactions.
        for round in 0..10 {
            flush(Tree::Current(atoll_base::KeyspaceId(1)), round);
            assert_eq!(damaged(), 0);
        }
        let mut bytes = std::fs::read(&table).unwrap();
        bytes[1_100_000] ^= 1;
        std::fs::write(&table, bytes).unwrap();
        assert_eq!(damaged(), 1);
        std::fs::remove_file(table).unwrap();
        assert_eq!(damaged(), 1);
    }
}
