//! Runs a job in this process, without a cluster.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use atoll_fs::RealDisk;
use bytes::Bytes;

use super::function::Functions;
use super::input::{Split, SplitSize, regroup};
use super::object_output::ObjectOutput;
use super::options::Options;
use super::output::{Staging, success};
use super::plain;
use super::progress::Progress;
use super::run::RunSummary;
use super::task::{Attempt, MapResult, TaskId};
use crate::JobError;
use crate::cuts::{cuts, parts};
use crate::job::{Job, TASKS_MAX};
use crate::split::PartSummary;

/// Memory of a slot, for sorting and combining.
pub const SLOT_MEMORY: usize = 128 << 20;

/// How a job runs in this process.
#[derive(Clone, Debug)]
pub struct LocalOptions {
    /// The number of concurrent tasks.
    pub slots: u32,
    /// Bytes for sorting and combining, per slot.
    pub memory: usize,
    /// The split size; by default derived from the number of slots.
    pub split: Option<SplitSize>,
    /// Runs the sequential reference implementation, which holds all pairs in memory.
    pub plain: bool,
}

impl Default for LocalOptions {
    fn default() -> Self {
        let slots = std::thread::available_parallelism().map_or(1, |cores| cores.get() as u32);
        Self { slots, memory: SLOT_MEMORY, split: None, plain: false }
    }
}

/// The summary of a finished job.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Done {
    /// Map tasks.
    pub maps: usize,
    /// Reduce tasks.
    pub reduces: usize,
    /// Bytes of input.
    pub input_bytes: u64,
    /// The parts of the output, in order.
    pub parts: Vec<PartSummary>,
}

/// Runs a job in this process with custom functions, and writes its output folder.
///
/// # Errors
/// If the job is invalid, or I/O or a function fails. The output folder is then unchanged.
pub fn local(
    job: &Job,
    map: impl Fn(&crate::Record<'_>, &mut crate::Emit<'_>) -> Result<(), JobError>
    + Send
    + Sync
    + 'static,
    reduce: impl Fn(&[u8], &mut crate::Values<'_, '_>, &mut crate::Output) -> Result<(), JobError>
    + Send
    + Sync
    + 'static,
) -> Result<Done, JobError> {
    let functions = Functions::custom(Arc::new(map), Arc::new(reduce));
    run_local(job, &functions, &LocalOptions::default(), &Arc::default(), &mut io::sink())
}

/// Runs a job in this process. Without an output folder the parts are written to `out`.
///
/// # Errors
/// If the job is invalid, or I/O or a function fails. The output folder is then unchanged.
pub fn run_local(
    job: &Job,
    functions: &Functions,
    options: &LocalOptions,
    progress: &Arc<Progress>,
    out: &mut dyn io::Write,
) -> Result<Done, JobError> {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let id = format!("{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    let temporary = std::env::temp_dir().join("atoll-output");
    let staging = Staging::new(&job.output_path().unwrap_or(temporary), &id)?;
    let input = job.keyspace_inputs().next().map(|(_, name)| name);
    if let Some(keyspace) = input.or(job.output_keyspace()) {
        let refused = format!("the keyspace {keyspace} needs a cluster: use `job run`");
        return Err(JobError::Refused(refused));
    }
    let objects = job
        .output_url()
        .map(|url| functions.input.store(url).map(|store| ObjectOutput::new(store, url)))
        .transpose()?;
    match objects {
        Some(objects) => objects.check()?,
        None if job.output.is_some() => staging.check()?,
        None => {}
    }
    let functions = &functions.clone().with_options(Options::of(&job.files)?);
    let files = functions.input_files(job)?;
    // Remove the leftovers of a killed process with the same pid.
    staging.remove()?;
    staging.create()?;
    let size = options.split.unwrap_or_else(|| job.split_size(options.slots));
    let run = LocalRun { job, functions, options, progress, id: &id, folder: staging.folder() };
    let mut splits = functions.splits(job, &files, size);
    // Each task sorts and writes all keys of its table, so few tasks are cheaper. Small ones pay off
    // only where tasks are repeated.
    let may_regroup = matches!(size, SplitSize::Slots(_)) && job.skip_bad == 0 && !options.plain;
    if may_regroup && functions.only_adds_up() {
        splits = regroup(splits, options.slots);
    }
    let result = run.tasks(&splits).and_then(|(done, paths)| {
        let success = success(&format!("job {id}"), &progress.report().skipped);
        match objects {
            Some(objects) => {
                upload(objects, &paths, progress).and_then(|()| objects.publish(&success))?
            }
            None if job.output.is_some() => staging.publish(&paths, &success)?,
            None => paths.iter().try_for_each(|path| copy(path, out))?,
        }
        Ok(done)
    });
    let removed = staging.remove();
    let done = result?;
    removed?;
    Ok(done)
}

fn upload(
    output: ObjectOutput<'_>,
    parts: &[PathBuf],
    progress: &Progress,
) -> Result<(), JobError> {
    let now = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let job = format!("the local job {}-{now}", std::process::id());
    output.reserve(&job)?;
    let uploaded = output.remove_parts_from(parts.len()).and_then(|()| {
        parts.iter().enumerate().try_for_each(|(number, path)| {
            let file = File::open(path).map_err(JobError::io("open", path))?;
            output.upload(number, file, progress)
        })
    });
    // If the store refuses this too, the next job names the remedy.
    uploaded.inspect_err(|_| drop(output.give_up(&job)))
}

fn copy(path: &Path, out: &mut dyn io::Write) -> Result<(), JobError> {
    let mut file = File::open(path).map_err(JobError::io("open", path))?;
    let copied = io::copy(&mut file, out).and_then(|_| out.flush());
    copied.map_err(JobError::io("print", path))
}

struct LocalRun<'a> {
    job: &'a Job,
    functions: &'a Functions,
    options: &'a LocalOptions,
    progress: &'a Arc<Progress>,
    id: &'a str,
    folder: &'a Path,
}

impl LocalRun<'_> {
    /// Runs all tasks. Returns the paths of the parts, too.
    fn tasks(&self, splits: &[Split]) -> Result<(Done, Vec<PathBuf>), JobError> {
        if splits.len() > TASKS_MAX {
            let refused = format!("{} map tasks; at most {TASKS_MAX} are allowed", splits.len());
            return Err(JobError::Refused(refused));
        }
        let mut done = Done {
            maps: splits.len(),
            input_bytes: splits.iter().map(Split::len).sum(),
            ..Done::default()
        };
        let part = |number: usize| self.folder.join(format!("part-{number}"));
        if self.options.plain {
            done.parts = vec![plain::run(
                (self.job, &self.functions.input),
                splits,
                &part(0),
                self.progress,
            )?];
        } else if self.functions.is_map_only() {
            done.parts = self.for_each("m", splits.len(), |number, attempt| {
                attempt.map_only(&splits[number], &self.job.folder, &part(number))
            })?;
        } else {
            let result = |number| self.folder.join(format!("map-{number}"));
            let summaries = self.for_each("m", splits.len(), |number, attempt| {
                attempt.map(&splits[number], &self.job.folder, &result(number))
            })?;
            let cuts = self.cuts(&summaries);
            let results: Vec<MapResult> = (0..splits.len())
                .map(|number| MapResult {
                    path: result(number),
                    attempt: number as u64,
                    remote: None,
                })
                .collect();
            done.reduces = cuts.len() + 1;
            done.parts = self.for_each("r", done.reduces, |number, attempt| {
                let from = number.checked_sub(1).map(|before| &cuts[before]);
                attempt.reduce(&results, (from, cuts.get(number)), &part(number))
            })?;
            for result in results {
                fs::remove_file(&result.path).map_err(JobError::io("remove", &result.path))?;
            }
        }
        let paths = (0..done.parts.len()).map(part).collect();
        Ok((done, paths))
    }

    fn cuts(&self, summaries: &[RunSummary]) -> Vec<Bytes> {
        let bytes = summaries.iter().map(|summary| summary.bytes).sum();
        let parts = match self.job.parts {
            Some(parts) => parts,
            None if self.functions.needs_one_part() => 1,
            None => parts(bytes, self.options.slots),
        };
        cuts(
            summaries.iter().flat_map(|summary| summary.keys.clone()).collect(),
            parts,
            self.job.part_fields,
        )
    }

    fn attempt<'p>(
        &'p self,
        phase: &'static str,
        number: usize,
        progress: &'p Progress,
    ) -> Attempt<'p> {
        Attempt {
            task: TaskId { job: self.id.to_owned(), phase, number: number as u32 },
            functions: self.functions,
            number: number as u64,
            memory: self.options.memory,
            skip_max: self.job.skip_bad,
            disk: &RealDisk,
            keyspaces: None,
            progress,
        }
    }

    /// Runs tasks `0..count` on all slots. The first error cancels the others.
    fn for_each<T: Send>(
        &self,
        phase: &'static str,
        count: usize,
        task: impl Fn(usize, &Attempt<'_>) -> Result<T, JobError> + Sync,
    ) -> Result<Vec<T>, JobError> {
        let next = AtomicUsize::new(0);
        let results = Mutex::new(Ok(Vec::with_capacity(count)));
        let slot = || {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= count {
                    return;
                }
                let progress = Progress::of_task(self.progress);
                let result = task(number, &self.attempt(phase, number, &progress));
                let result = result.map_err(|error| match error {
                    JobError::Cancelled => error,
                    _ => JobError::Task { task: format!("{phase}{number}"), source: error.into() },
                });
                // Its log would displace that of the task that has failed.
                if !matches!(result, Err(JobError::Cancelled)) {
                    progress.finish_task();
                }
                let mut results = results.lock().expect("no slot panics while it holds the lock");
                match result {
                    Ok(result) => {
                        if let Ok(results) = results.as_mut() {
                            results.push((number, result));
                        }
                    }
                    // Keep only the first error; later ones result from the cancellation.
                    Err(error) if results.is_ok() => {
                        next.store(count, Ordering::Relaxed);
                        self.progress.cancel();
                        *results = Err(error);
                    }
                    Err(_) => {}
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..count.min(self.options.slots.max(1) as usize) {
                scope.spawn(slot);
            }
        });
        let mut results = results.into_inner().expect("no slot panics while it holds the lock")?;
        results.sort_by_key(|(number, _)| *number);
        Ok(results.into_iter().map(|(_, result)| result).collect())
    }
}
