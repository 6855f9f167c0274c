//! Map and reduce tasks. Their output files are unreferenced until the caller records them, so an
//! attempt can be dropped at any point.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use atoll_fs::Disk;
use bytes::Bytes;

use super::collector::Collector;
use super::function::{Functions, Program, Source};
use super::input::{Content, LineReader, ShardRange, Split, SplitRange};
use super::merge::Merge;
use super::output::Output;
use super::progress::Progress;
use super::run::{ResultFile, RunCursor, RunFile, RunSummary, RunWriter};
use crate::JobError;
use crate::split::PartSummary;

/// Merging may use this much memory even in a smaller slot.
const MERGE_BYTES_MIN: usize = 16 << 20;

/// Identifies a task in a job.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TaskId {
    /// The job.
    pub job: String,
    /// `m` or `r`, as in `m3`.
    pub phase: &'static str,
    /// From 0.
    pub number: u32,
}

/// Opens keys of a shard as lines `key TAB value`.
pub type OpenKeyspace<'a> =
    dyn Fn(&ShardRange) -> Result<Box<dyn Read + Send>, JobError> + Send + Sync + 'a;

/// Offsets of records to leave out, by file.
type Skipped = BTreeMap<String, Vec<u64>>;

/// The context of one attempt of a task.
pub struct Attempt<'a> {
    /// The task.
    pub task: TaskId,
    /// The job's functions.
    pub functions: &'a Functions,
    /// Identifies the attempt within the cluster; map results carry it.
    pub number: u64,
    /// Bytes for sorting and combining.
    pub memory: usize,
    /// Maximum number of failing records that a map task may skip.
    pub skip_max: u32,
    /// The disk for map results.
    pub disk: &'a dyn Disk,
    /// Reads keyspaces, if the job runs on a cluster.
    pub keyspaces: Option<&'a OpenKeyspace<'a>>,
    /// Counts the bytes read and signals cancellation.
    pub progress: &'a Progress,
}

/// A map result that a reduce task reads.
#[derive(Clone)]
pub struct MapResult {
    /// The file.
    pub path: PathBuf,
    /// The attempt that wrote it.
    pub attempt: u64,
    /// The reader for a file on another node.
    pub remote: Option<Arc<dyn ResultFile>>,
}

impl Attempt<'_> {
    /// Maps a split whose files are relative to `folder`, and writes the sorted pairs to `result`.
    ///
    /// # Errors
    /// If reading the input, a function or writing the result fails.
    pub fn map(&self, split: &Split, folder: &Path, result: &Path) -> Result<RunSummary, JobError> {
        let summary = self.without_bad_records(split, folder, |skipped| {
            // Remove the output of an earlier try.
            let _ = self.disk.remove(result);
            self.try_map(split, folder, result, skipped)
        })?;
        match &self.functions.combiner {
            Some(combiner) => self.combine(combiner, result),
            None => Ok(summary),
        }
    }

    /// Replaces a map result with the combiner's output for it.
    fn combine(&self, combiner: &Program, path: &Path) -> Result<RunSummary, JobError> {
        let own = MapResult { path: path.to_owned(), attempt: self.number, remote: None };
        let mut pairs = self.merge(&[own], (None, None))?;
        // The open file stays readable.
        self.disk.remove(path).map_err(JobError::io("remove", path))?;
        let runs = RunWriter::create(self.disk, path, self.number)?;
        let mut out = Collector::new(self.functions.combine(), self.memory, self.number, runs);
        self.source_named("the map result", 0).combine(combiner, &mut pairs, &mut out)?;
        out.finish()
    }

    fn try_map(
        &self,
        split: &Split,
        folder: &Path,
        result: &Path,
        skipped: &Skipped,
    ) -> Result<RunSummary, JobError> {
        let runs = RunWriter::create(self.disk, result, self.number)?;
        let combine = self.functions.combine();
        let mut collector = Collector::new(combine, self.memory, self.number, runs);
        self.for_each_input(split, folder, skipped, |source, reader| {
            self.functions.map.run(source, reader, &mut collector)
        })?;
        collector.finish()
    }

    /// Maps a split of a job without a reduce function, and writes the output to `part`.
    ///
    /// # Errors
    /// As [`Attempt::map`].
    pub fn map_only(
        &self,
        split: &Split,
        folder: &Path,
        part: &Path,
    ) -> Result<PartSummary, JobError> {
        self.without_bad_records(split, folder, |skipped| {
            let _ = fs::remove_file(part);
            let mut output = Output::create(part)?;
            self.for_each_input(split, folder, skipped, |source, reader| {
                self.functions.map.run_only(source, reader, &mut output)
            })?;
            output.finish()
        })
    }

    fn open(
        &self,
        range: &SplitRange,
        folder: &Path,
        skipped: &Skipped,
    ) -> Result<LineReader<'_>, JobError> {
        let skipped = skipped.get(&range.file.name).cloned().unwrap_or_default();
        let how = (&self.functions.input, &skipped[..]);
        Ok(LineReader::open(folder, range, how, self.progress)?.without(skipped))
    }

    /// Opens the files and then the keyspaces of `split`, one at a time, and passes them to `map`.
    fn for_each_input(
        &self,
        split: &Split,
        folder: &Path,
        skipped: &Skipped,
        mut map: impl FnMut(&Source<'_>, &mut LineReader<'_>) -> Result<(), JobError>,
    ) -> Result<(), JobError> {
        for range in &split.ranges {
            let mut reader = self.open(range, folder, skipped)?;
            if range.bytes.contains(&0) && !self.functions.input.has_records() {
                let start = reader.peek()?;
                self.functions.check_lines(&range.file, start)?;
            }
            map(&self.source(range, folder), &mut reader)?;
        }
        for shard in &split.shards {
            let name = &shard.keyspace;
            let open = self.keyspaces.ok_or_else(|| {
                JobError::Refused(format!("the keyspace {name} can only be read on a cluster"))
            })?;
            let reader = LineReader::new(open(shard)?, name, 0..u64::MAX, self.progress);
            let skipped = skipped.get(name).cloned().unwrap_or_default();
            map(&self.source_named(name, shard.input), &mut reader.without(skipped))?;
        }
        Ok(())
    }

    /// Repeats `run` without the records that fail, up to `skip_max` of them.
    fn without_bad_records<T>(
        &self,
        split: &Split,
        folder: &Path,
        mut run: impl FnMut(&Skipped) -> Result<T, JobError>,
    ) -> Result<T, JobError> {
        let (mut skipped, mut reasons) = (Skipped::new(), Vec::new());
        loop {
            let error = match run(&skipped) {
                Err(error) if reasons.len() < self.skip_max as usize => error,
                Err(JobError::BadRecord { file, offset, cause }) if self.skip_max == 0 => {
                    let cause = format!("{cause}; --skip-bad N leaves out up to N bad records");
                    let error = JobError::BadRecord { file, offset, cause };
                    return Err(self.in_file(error, split, folder));
                }
                result => return result.map_err(|error| self.in_file(error, split, folder)),
            };
            let found = match &error {
                JobError::BadRecord { file, offset, .. } => Some((file.clone(), *offset)),
                JobError::Program { .. } => self.find_bad_record(split, folder, &skipped)?,
                _ => None,
            };
            let Some((file, offset)) = found else { return Err(error) };
            reasons.push(match &error {
                JobError::BadRecord { .. } => self.in_file(error, split, folder).to_string(),
                _ => format!("bad record in {file} at byte {offset}: {error}"),
            });
            skipped.entry(file).or_default().push(offset);
            self.progress.restart(reasons.clone());
        }
    }

    /// Gives a bad record of a table its position in the file, instead of that of its line.
    fn in_file(&self, mut error: JobError, split: &Split, folder: &Path) -> JobError {
        if let JobError::BadRecord { file, offset, cause } = &mut error
            && let Some(range) = split.ranges.iter().find(|range| range.file.name == *file)
            && let Ok(Content::Records(lines)) =
                Content::open(folder, &range.file, &self.functions.input)
            && let Some((start, line)) = lines.origin(*offset)
        {
            *offset = start;
            if let Some(line) = line {
                *cause = format!("line {line}: {cause}");
            }
        }
        error
    }

    /// Bisects the input to find a line on which the map program fails; `None` if no single line is
    /// the cause.
    fn find_bad_record(
        &self,
        split: &Split,
        folder: &Path,
        skipped: &Skipped,
    ) -> Result<Option<(String, u64)>, JobError> {
        let fails = |range: &SplitRange, bytes: Range<u64>| {
            let range = SplitRange { file: range.file.clone(), bytes };
            let mut reader = self.open(&range, folder, skipped)?;
            match self.functions.map.probe(&self.source(&range, folder), &mut reader) {
                Err(JobError::Program { .. }) => Ok(true),
                result => result.map(|()| false),
            }
        };
        let is_whole =
            |range: &SplitRange| Content::is_whole(folder, &range.file, &self.functions.input);
        for range in split.ranges.iter().filter(|range| !is_whole(range)) {
            let Range { mut start, mut end } = range.bytes;
            if !fails(range, start..end)? || fails(range, start..start)? {
                continue;
            }
            while end - start > 1 {
                let middle = start + (end - start) / 2;
                if fails(range, start..middle)? {
                    end = middle;
                } else if fails(range, middle..end)? {
                    start = middle;
                } else {
                    return Ok(None);
                }
            }
            return Ok(Some((range.file.name.clone(), start)));
        }
        Ok(None)
    }

    /// Reduces the pairs with keys in the half-open range `keys`, and writes the output to `part`.
    /// Map results are given in the order of their splits.
    ///
    /// # Errors
    /// [`JobError::Damaged`] if a map has to run again, else as [`Attempt::map`].
    pub fn reduce(
        &self,
        results: &[MapResult],
        keys: (Option<&Bytes>, Option<&Bytes>),
        part: &Path,
    ) -> Result<PartSummary, JobError> {
        let mut pairs = self.merge(results, keys)?;
        let mut output = Output::create(part)?;
        if let Some(reduce) = &self.functions.reduce {
            let environment = self.environment();
            reduce.run(
                &mut pairs,
                &mut output,
                (&environment, &self.functions.input),
                self.progress,
            )?;
        }
        output.finish()
    }

    fn merge(
        &self,
        results: &[MapResult],
        (from, to): (Option<&Bytes>, Option<&Bytes>),
    ) -> Result<Merge<'_>, JobError> {
        let (mut cursors, mut bytes, limit) = (Vec::new(), 0, self.memory.max(MERGE_BYTES_MIN));
        for MapResult { path, attempt, remote } in results {
            self.progress.check()?;
            let file = Arc::new(match remote {
                Some(remote) => RunFile::new(remote.clone(), path, *attempt)?,
                None => RunFile::open(self.disk, path, *attempt)?,
            });
            bytes += file.buffer_bytes();
            if bytes > limit {
                let runs = cursors.len() + file.runs();
                let text = format!("merging {runs} runs needs over {limit} bytes (job_memory)");
                return Err(JobError::Function(text));
            }
            for run in 0..file.runs() {
                cursors.push(RunCursor::new(file.clone(), run, from, to.cloned())?);
            }
        }
        Merge::new(cursors, self.progress)
    }

    fn source<'r>(&'r self, range: &'r SplitRange, folder: &Path) -> Source<'r> {
        let mut source = self.source_named(&range.file.name, range.file.input);
        let path = range.file.path(folder).to_string_lossy().into_owned();
        source.environment.push(("mapreduce_map_input_file", path));
        source.environment.push(("mapreduce_map_input_start", range.bytes.start.to_string()));
        source
    }

    fn source_named<'r>(&'r self, name: &'r str, input: u32) -> Source<'r> {
        let (environment, key_fields) = (self.environment(), self.functions.key_fields);
        let is_raw = self.functions.input.is_raw();
        Source { name, input, environment, key_fields, is_raw, progress: self.progress }
    }

    /// The environment variables for programs, named as in Hadoop Streaming.
    fn environment(&self) -> Vec<(&'static str, String)> {
        let TaskId { job, phase, number } = &self.task;
        let task = format!("task_{job}_{phase}_{number:06}");
        vec![
            ("mapreduce_job_id", format!("job_{job}")),
            ("mapreduce_task_attempt_id", format!("attempt_{}_{}", &task[5..], self.number)),
            ("mapreduce_task_id", task),
            ("mapreduce_task_partition", number.to_string()),
        ]
    }
}
