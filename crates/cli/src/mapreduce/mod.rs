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
pub struct MapReduceArgs {
    #[command(subcommand)]
    command: MapReduceCommand,
}

#[derive(Subcommand)]
enum MapReduceCommand {
    /// Run a job on the cluster
    Run(run::RunArgs),
    /// Run a job in this process, without a cluster
    Local(local::LocalArgs),
    /// List jobs
    List(ConnectArgs),
    /// Show the status of a job
    Status(manage::RunRef),
    /// Print the standard error output of a job's tasks
    Logs {
        #[command(flatten)]
        job: manage::RunRef,
        /// Task, for example m3 or r0 [default: all tasks]
        #[arg(value_parser = manage::parse_task)]
        task: Option<Task>,
    },
    /// Cancel a job
    Cancel(manage::RunRef),
}

impl MapReduceArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        match self.command {
            MapReduceCommand::Run(args) => return args.run().await,
            MapReduceCommand::Local(args) => return args.run().await,
            MapReduceCommand::List(connect) => manage::list(connect).await?,
            MapReduceCommand::Status(job) => job.status().await?,
            MapReduceCommand::Logs { job, task } => job.logs(task).await?,
            MapReduceCommand::Cancel(job) => job.cancel().await?,
        }
        Ok(Ended::Success)
    }
}
