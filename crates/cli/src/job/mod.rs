//! `atoll job`: MapReduce jobs.

mod local;
pub(crate) mod manage;
mod run;
mod work;

use clap::{Args, Subcommand};

use super::exit::{Ended, Problem};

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
    List(manage::ListArgs),
    /// Show the status of a job
    Status(manage::StatusArgs),
    /// Print the standard error output of a job's tasks
    Logs(manage::LogsArgs),
    /// Cancel a job
    Cancel(manage::CancelArgs),
}

impl JobArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        match self.command {
            JobCommand::Run(args) => args.run().await,
            JobCommand::Local(args) => args.run().await,
            JobCommand::List(args) => args.run().await,
            JobCommand::Status(args) => args.run().await,
            JobCommand::Logs(args) => args.run().await,
            JobCommand::Cancel(args) => args.run().await,
        }
    }
}
