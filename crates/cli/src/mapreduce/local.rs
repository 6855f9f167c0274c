//! `atoll job local`: a job in this process.

use std::io;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use atoll_job::{LocalOptions, Progress, run_local};
use clap::Args;
use indicatif::ProgressBar;

use crate::exit::{Ended, Problem};

use super::work::{Summary, WorkArgs, functions, print_log, print_warnings, problem};
use crate::output::style;

const REDRAW_INTERVAL: Duration = Duration::from_millis(200);

/// Run a job in this process, without a cluster
#[derive(Args)]
pub(super) struct LocalArgs {
    #[command(flatten)]
    work: WorkArgs,
    /// Number of concurrent tasks [default: one per core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1024))]
    slots: Option<u32>,
    /// Memory per task for sorting and combining
    #[arg(long, value_name = "BYTES", default_value = "128MiB", value_parser = memory)]
    job_memory: usize,
    /// Use the sequential reference implementation, which keeps all pairs in memory
    #[arg(long)]
    plain: bool,
}

impl LocalArgs {
    pub(super) async fn run(self) -> Result<Ended, Problem> {
        let progress = Arc::new(Progress::default());
        let shared = progress.clone();
        let job = tokio::task::spawn_blocking(move || self.run_blocking(&shared));
        tokio::pin!(job);
        let ended = tokio::select! {
            ended = &mut job => ended,
            _ = tokio::signal::ctrl_c() => {
                // The job removes its files.
                progress.cancel();
                job.await
            }
        };
        ended.map_err(|error| Problem::local("the job", &error))?
    }

    fn run_blocking(self, progress: &Arc<Progress>) -> Result<Ended, Problem> {
        let since = Instant::now();
        let mut options =
            LocalOptions { plain: self.plain, memory: self.job_memory, ..LocalOptions::default() };
        options.slots = self.slots.unwrap_or(options.slots);
        let (job, printed) = self.work.job()?;
        let functions = functions(&job).map_err(problem)?;
        let (ended, is_ended) = mpsc::sync_channel::<()>(0);
        let done = std::thread::scope(|scope| {
            scope.spawn(move || show(progress, &is_ended));
            let done = run_local(&job, &functions, &options, progress, &mut io::stdout().lock());
            drop(ended);
            done
        });
        let log = progress.report().log;
        print_log(log.iter().map(String::as_str));
        print_warnings(log.iter().map(String::as_str), &printed);
        let done = done.map_err(problem)?;
        let summary = Summary {
            maps: done.maps,
            reduces: done.reduces,
            input_bytes: done.input_bytes,
            output: job.output,
            parts: done.parts,
            counters: progress.report().counters,
            skipped: progress.report().skipped,
        };
        summary.print(since);
        Ok(Ended::Success)
    }
}

fn memory(text: &str) -> Result<usize, String> {
    let bytes = atoll_text::quantity::bytes(text)?;
    let is_allowed = (16 << 20..=16 << 30).contains(&bytes);
    is_allowed.then_some(bytes as usize).ok_or_else(|| "must be between 16MiB and 16GiB".to_owned())
}

/// Shows the bytes read until the job ends.
fn show(progress: &Progress, is_ended: &mpsc::Receiver<()>) {
    let bar =
        ProgressBar::new_spinner().with_style(style("{spinner} {bytes} read, {bytes_per_sec}"));
    while is_ended.recv_timeout(REDRAW_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        bar.set_position(progress.bytes());
    }
    bar.finish_and_clear();
}
