//! `atoll job run`: a job on the cluster's nodes.

use std::time::{Duration, Instant};

use atoll_client::{MapReduceHandle, MapReduceState, Options, Task};
use clap::Args;
use indicatif::ProgressBar;

use crate::connect::EndpointArgs;
use crate::exit::{Ended, Problem};
use crate::output::{Printer, note, print_line, style};

use super::work::{Summary, WorkArgs, print_warnings};

/// Time without a running task after which the reason is printed.
const WAITING: Duration = Duration::from_secs(2);

/// Run a job on the cluster
#[derive(Args)]
pub(super) struct RunArgs {
    #[command(flatten)]
    endpoints: EndpointArgs,
    #[command(flatten)]
    work: WorkArgs,
    /// Fail the job after this many failures of one task
    #[arg(long, value_name = "N", default_value_t = atoll_client::ATTEMPTS_MAX,
        value_parser = clap::value_parser!(u32).range(1..=100))]
    attempts: u32,
    /// Print the job id and exit without waiting
    #[arg(long, requires = "output")]
    detach: bool,
}

impl RunArgs {
    pub(super) async fn run(self) -> Result<Ended, Problem> {
        let since = Instant::now();
        let (job, printed) = self.work.job()?;
        let client = self.endpoints.client_with(Options::default()).await?;
        let handle = client.jobs().run_with(job, self.attempts).await?;
        if self.detach {
            print_line(handle.id())?;
            return Ok(Ended::Success);
        }
        let job = tokio::select! {
            done = follow(&handle) => done?,
            _ = tokio::signal::ctrl_c() => {
                handle.cancel().await?;
                let id = handle.id();
                return Err(Problem::Local(format!("interrupted; job {id} is cancelled")));
            }
        };
        let mut outcome = handle.outcome(&job).map(drop).map_err(Problem::from);
        if outcome.is_ok() && job.record.job.output.is_none() {
            outcome = print_output(&handle, &job).await;
        }
        let done = job.done.values().map(|(done, _)| &done.log);
        let logs = done.chain(job.fails.values().map(|fail| &fail.log));
        print_warnings(logs.flat_map(|log| log.lines()), &printed);
        outcome?;
        summary(&job).print(since);
        Ok(Ended::Success)
    }
}

/// Shows the progress of a job until it is finished.
async fn follow(handle: &MapReduceHandle) -> Result<MapReduceState, Problem> {
    let bar = ProgressBar::new(0).with_style(style("{bar:30} {msg}  {elapsed}"));
    let mut feed = handle.feed();
    let mut last_printed = String::new();
    loop {
        // Nothing changes while all nodes wait.
        let changed = tokio::time::timeout(WAITING, feed.changed()).await;
        let job = feed.jobs().get(handle.id());
        if changed.is_err()
            && let Some(why) = job.and_then(MapReduceState::wait_reason)
            && why != last_printed
        {
            bar.suspend(|| note!("job {} waits: {why}", handle.id()));
            last_printed = why;
        }
        changed.unwrap_or(Ok(()))?;
        let Some(job) = job else { continue };
        if job.record.phase.is_final() {
            bar.finish_and_clear();
            return Ok(job.clone());
        }
        let (maps, reduces) = (job.map_progress(), job.reduce_progress());
        bar.set_length(u64::from(maps.1 + reduces.1));
        bar.set_position(u64::from(maps.0 + reduces.0));
        bar.set_message(format!("map {}/{}  reduce {}/{}", maps.0, maps.1, reduces.0, reduces.1));
    }
}

/// Prints the output, which one of the nodes has gathered.
async fn print_output(handle: &MapReduceHandle, job: &MapReduceState) -> Result<(), Problem> {
    let missing = || Problem::Local(format!("job {} has no output to print", handle.id()));
    let output = job.result(Task::Collect).ok_or_else(missing)?;
    let (results, mut out, mut offset) = (handle.results(), Printer::new(), 0);
    loop {
        let block = results.fetch(output, offset, usize::MAX).await?;
        if block.is_empty() {
            return out.flush();
        }
        out.bytes(&block)?;
        offset += block.len() as u64;
    }
}

pub(super) fn summary(job: &MapReduceState) -> Summary {
    let part = |task: Task| Some(job.done.get(&task)?.0.part);
    Summary {
        maps: job.record.maps as usize,
        reduces: job.record.reduces() as usize,
        input_bytes: job.record.input_bytes,
        output: job.record.job.output.clone(),
        parts: job.record.writers().filter_map(part).collect(),
        counters: job.counters(),
        skipped: job.done.values().flat_map(|(done, _)| done.skipped.clone()).collect(),
    }
}
