//! `atoll job`: MapReduce jobs.

mod local;
pub(crate) mod manage;
mod run;
mod work;

use atoll_client::Task;
use clap::{Args, Subcommand};

use super::exit::{Ended, Problem};
use crate::connect::ConnectArgs;

/// Run and manage MapReduce jobs
#[derive(Args)]
pub struct JobArgs {
    #[command(subcommand)]
    command: JobCommand,
}

#[derive(Subcommand)]
enum JobCommand {
    /// Run a job on the cluster
    Run(run::RunArgs),
    /// Run a job in this process, without a cluster
    Local(local::LocalArgs),
    /// List jobs
    List(ConnectArgs),
    /// Show the status of a job
    Status(manage::JobRef),
    /// Print the standard error output of a job's tasks
    Logs {
        #[command(flatten)]
        job: manage::JobRef,
        /// Task, for example m3 or r0 [default: all tasks]
        #[arg(value_parser = manage::parse_task)]
        task: Option<Task>,
    },
    /// Cancel a job
    Cancel(manage::JobRef),
}

impl JobArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        match self.command {
            JobCommand::Run(args) => return args.run().await,
            JobCommand::Local(args) => return args.run().await,
            JobCommand::List(connect) => manage::list(connect).await?,
            JobCommand::Status(job) => job.status().await?,
            JobCommand::Logs { job, task } => job.logs(task).await?,
            JobCommand::Cancel(job) => job.cancel().await?,
        }
        Ok(Ended::Success)
    }
}
