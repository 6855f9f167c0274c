//! `atoll job list`, `status`, `logs`, `cancel`.

use atoll_client::json::job_json;
use atoll_client::{MapReduceId, MapReduceState, Task};
use clap::Args;
use serde_json::json;

use crate::connect::ConnectArgs;
use crate::exit::Problem;
use crate::output::{Format, Printer, note, print_line, printable, table};

/// Selects a job.
#[derive(Args)]
pub(super) struct RunRef {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Job id
    job: u64,
}

pub(super) fn parse_task(text: &str) -> Result<Task, String> {
    text.parse().map_err(|()| "expected a task such as m3 or r0".to_owned())
}

pub(super) async fn list(connect: ConnectArgs) -> Result<(), Problem> {
    show(&connect.client_for_reads().await?.jobs().list().await?, connect.output)
}

impl RunRef {
    pub(super) async fn status(self) -> Result<(), Problem> {
        let id = MapReduceId(self.job);
        let job = self.connect.client_for_reads().await?.jobs().get(id).state().await?;
        if self.connect.output == Format::Table {
            if let Some(why) = job.wait_reason() {
                note!("waiting: {why}");
            }
            for (name, total) in job.counters() {
                print_line(format_args!("{}\t{total}", printable(&name)))?;
            }
            if !job.record.error.is_empty() {
                note!("{}", job.record.error);
            }
        }
        show(&[(id, job)], self.connect.output)
    }

    pub(super) async fn logs(self, only: Option<Task>) -> Result<(), Problem> {
        let job = self
            .connect
            .client_for_reads()
            .await?
            .jobs()
            .get(MapReduceId(self.job))
            .state()
            .await?;
        let mut printer = Printer::new();
        let is_selected = |task: Task| only.is_none_or(|selected| selected == task);
        if self.connect.output == Format::Json {
            let fails = job.fails.iter().map(|((task, _), it)| {
                (task, json!({ "node": it.node.0, "error": it.error, "log": it.log }))
            });
            let done = job.done.iter().map(|(task, (it, _))| {
                (task, json!({ "node": it.node.0, "skipped": it.skipped, "log": it.log }))
            });
            for (task, mut object) in fails.chain(done).filter(|(task, _)| is_selected(**task)) {
                object["task"] = task.to_string().into();
                printer.line(object)?;
            }
            return printer.flush();
        }
        for ((task, number), fail) in job.fails.iter().filter(|((task, _), _)| is_selected(*task)) {
            let (node, error) = (fail.node, printable(&fail.error));
            printer.line(format_args!("{task}, failure {} on node {node}: {error}", number + 1))?;
            printer.bytes(printable(&fail.log).as_bytes())?;
        }
        for (task, (done, _)) in job.done.iter().filter(|(task, _)| is_selected(**task)) {
            for record in &done.skipped {
                printer.line(format_args!("{task} skipped a {}", printable(record)))?;
            }
            if !done.log.is_empty() {
                printer.line(format_args!("{task} on node {}:", done.node))?;
                printer.bytes(printable(&done.log).as_bytes())?;
            }
        }
        printer.flush()
    }

    pub(super) async fn cancel(self) -> Result<(), Problem> {
        let was_running =
            self.connect.client().await?.jobs().get(MapReduceId(self.job)).cancel().await?;
        let state = if was_running { "is cancelled" } else { "was finished before" };
        let object = json!({ "job": self.job, "cancelled": was_running });
        self.connect.output.print(object, format_args!("job {} {state}", self.job))
    }
}

fn show(jobs: &[(MapReduceId, MapReduceState)], format: Format) -> Result<(), Problem> {
    if format == Format::Json {
        return jobs.iter().try_for_each(|(id, job)| print_line(job_json(*id, job)));
    }
    let mut rows = table(["job", "what", "phase", "map", "reduce", "running on", "output"]);
    for (id, job) in jobs {
        let (maps, reduces) = (job.map_progress(), job.reduce_progress());
        let mut nodes: Vec<u64> = job.claims.values().map(|claim| claim.record.node.0).collect();
        nodes.sort_unstable();
        nodes.dedup();
        rows.add_row([
            id.to_string(),
            printable(&job.record.job.to_string()),
            job.record.phase.to_string(),
            format!("{}/{}", maps.0, maps.1),
            format!("{}/{}", reduces.0, reduces.1),
            nodes.iter().map(u64::to_string).collect::<Vec<_>>().join(" "),
            printable(job.record.job.output.as_deref().unwrap_or_default()),
        ]);
    }
    print_line(rows)
}
