//! Sorts more pairs than fit in memory, outside a job.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_fs::{Disk, DiskFile, OpenMode, RealDisk};

use super::merge::Merge;
use super::progress::Progress;
use super::run::{RunCursor, RunFile, RunWriter};
use super::sorter::Sorter;
use crate::JobError;

/// Sorts pairs by key through a temporary file. Equal keys keep their order.
pub struct ExternalSort {
    sorter: Sorter,
    runs: RunWriter,
    file: Box<dyn DiskFile>,
    path: PathBuf,
}

/// The pairs of an [`ExternalSort`].
pub struct SortedPairs(Arc<RunFile>);

impl ExternalSort {
    /// Sorts in `memory` bytes. The file at `path` is created and unlinked at once, so that nothing
    /// is left of it however the process ends.
    ///
    /// # Errors
    /// If the file exists or can't be created.
    pub fn new(path: &Path, memory: usize) -> Result<Self, JobError> {
        let runs = RunWriter::create(&RealDisk, path, 0)?;
        let file = RealDisk.open(path, OpenMode::Read).map_err(JobError::io("open", path));
        RealDisk.remove(path).map_err(JobError::io("remove", path))?;
        Ok(Self { sorter: Sorter::new(memory), runs, file: file?, path: path.to_owned() })
    }

    /// Adds a pair.
    ///
    /// # Errors
    /// If the file can't be written.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> Result<(), JobError> {
        self.sorter.push(key, Some(value), &mut self.runs)
    }

    /// Writes the last pairs, and frees the memory.
    ///
    /// # Errors
    /// If the file can't be written or read.
    pub fn finish(mut self) -> Result<SortedPairs, JobError> {
        self.sorter.write_run(&mut self.runs)?;
        self.runs.finish()?;
        Ok(SortedPairs(Arc::new(RunFile::of_file(self.file, &self.path, 0)?)))
    }
}

impl SortedPairs {
    /// Calls `each` with the pairs in order, as long as it returns true.
    ///
    /// # Errors
    /// If the file can't be read.
    pub fn for_each(&self, mut each: impl FnMut(&[u8], &[u8]) -> bool) -> Result<(), JobError> {
        let runs = (0..self.0.runs()).map(|run| RunCursor::new(self.0.clone(), run, None, None));
        let progress = Progress::default();
        let mut pairs = Merge::new(runs.collect::<Result<_, _>>()?, &progress)?;
        while pairs.next_pair()?.is_some_and(|(key, value)| each(key, value.unwrap_or_default())) {}
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pairs_of_many_runs_equal_those_of_a_stable_sort() {
        let folder = tempfile::tempdir().unwrap();
        let mut sort = ExternalSort::new(&folder.path().join("runs"), 4096).unwrap();
        assert_eq!(folder.path().read_dir().unwrap().count(), 0);
        let pair = |n: usize| (format!("same start {}", n * 7919 % 100), n.to_string().repeat(n));
        // The last values are larger than the memory.
        let mut pairs: Vec<_> = (0..1100).map(pair).collect();
        pairs.iter().for_each(|(key, value)| sort.push(key.as_bytes(), value.as_bytes()).unwrap());
        pairs.sort_by(|a, b| a.0.cmp(&b.0));
        let mut expected = pairs.iter().map(|(key, value)| (key.as_bytes(), value.as_bytes()));
        let sorted = sort.finish().unwrap();
        sorted.for_each(|key, value| expected.next() == Some((key, value))).unwrap();
        assert_eq!(expected.next(), None);
    }
}
