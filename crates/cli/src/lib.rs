//! The client commands of the `atoll` binary. `docs/cli.md` describes them.
//!
//! All commands take the same connection flags, print tables or JSON, and return a documented exit
//! code. Data goes to standard output, messages to standard error.

mod auth;
mod backup;
mod balance;
mod bench;
mod certs;
mod cluster;
mod cluster_status;
mod collections;
mod confirm;
mod connect;
mod consume;
mod context;
mod copies;
mod data;
mod descendants;
mod diagnostics;
pub mod doctor;
mod elect;
mod exit;
mod expiry;
mod export;
mod guard;
mod history;
mod import;
mod increment;
mod input_lines;
mod keyspace;
mod lease;
mod left_out;
mod lock;
mod mapreduce;
mod message;
pub mod output;
mod password;
mod past;
mod place;
mod publish;
mod quota;
mod rewind;
mod semaphore;
mod set_replicas;
mod sim;
mod stderr_tail;
mod stream;
mod stream_controls;
mod stream_jobs;
mod stream_publish;
mod subscribe;
mod supervised_command;
mod text;
mod txn;
mod txn_options;
mod txn_text;
mod watch;
mod watchdog;

use std::process::ExitCode;

pub use atoll_client::json::{self as cluster_json, job_json};
pub use atoll_text::{note, quantity, show};
use clap::Subcommand;

pub use self::context::default_context;
use self::exit::{Ended, Problem};
use self::output::Printer;

/// Commands that are clients of a cluster.
#[derive(Subcommand)]
pub enum Command {
    /// Set a key
    Put(data::PutArgs),
    /// Read a key
    Get(data::GetArgs),
    /// Delete a key or a range of keys
    #[command(visible_alias = "del")]
    Delete(data::DeleteArgs),
    /// Read a range of keys in order, as they are at one moment
    Scan(data::ScanArgs),
    /// List the versions of a key with their times, the newest first
    History(past::HistoryArgs),
    /// Watch a key or a range of keys for changes
    Watch(watch::WatchArgs),
    /// Run a transaction: compare keys, then change them atomically
    Txn(txn::TxnArgs),
    /// Add to the number that is a key's value, and print the sum
    Increment(increment::IncrementArgs),
    /// Change and read counters of a leaderless keyspace
    Counter(collections::CounterArgs),
    /// Change and read sets of a leaderless keyspace
    Set(collections::SetArgs),
    /// Hold a lock while a command runs
    Lock(lock::LockArgs),
    /// Hold permits of a semaphore while a command runs
    Semaphore(semaphore::SemaphoreArgs),
    /// Publish a message
    Pub(publish::PublishArgs),
    /// Subscribe to messages and print them
    Sub(subscribe::SubscribeArgs),
    /// Publish a message and print the first response
    Request(publish::RequestArgs),
    /// Campaign in an election or show its leader
    Elect(elect::ElectArgs),
    /// Manage leases
    Lease(lease::LeaseArgs),
    /// Manage durable streams, and publish and consume their messages
    Stream(stream::StreamArgs),
    /// Import records from a file
    Import(import::ImportArgs),
    /// Export records to a file
    Export(export::ExportArgs),
    /// Delete the history of a keyspace, and free its disk space
    ///
    /// Reads and watches at the deleted revisions fail afterwards.
    Compact(history::CompactArgs),
    /// Run and manage MapReduce jobs
    Job(mapreduce::MapReduceArgs),
    /// Manage keyspaces
    Keyspace(keyspace::KeyspaceArgs),
    /// Show cluster status and manage its members
    Cluster(cluster::ClusterArgs),
    /// List the connections of clients, or close one
    Clients(diagnostics::ClientsArgs),
    /// Create, verify and restore backups
    Backup(backup::BackupArgs),
    /// Enable or disable access control
    Auth(auth::AuthArgs),
    /// Manage users
    User(auth::user::UserArgs),
    /// Manage roles and their permissions
    Role(auth::role::RoleArgs),
    /// Manage named connection settings
    Context(context::ContextArgs),
    /// Create or renew TLS certificates
    Certs(certs::CertsArgs),
    /// Benchmark a cluster
    Bench(bench::BenchArgs),
    /// Run deterministic cluster simulations with fault injection
    Sim(sim::SimArgs),
    /// Print a shell completion script
    Completions {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
}

/// Runs a command and returns its exit code. `program` describes all commands, for completions.
// Not generic: that would compile every command in the calling crate, the last of the build.
pub fn run(command: Command, program: fn() -> clap::Command) -> ExitCode {
    let ended = match command {
        Command::Completions { shell } => completions(shell, program()),
        Command::Sim(args) => args.run(),
        Command::Certs(args) => args.run(),
        other => tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .build()
            .map_err(|error| Problem::local("start of the runtime", &error))
            .and_then(|runtime| {
                let may_block = matches!(other, Command::Backup(_) | Command::Stream(_));
                let ended = runtime.block_on(dispatch(other));
                if may_block {
                    // After a signal, a request to S3 may block a task for minutes. So may a
                    // write to a standard error that nobody reads.
                    runtime.shutdown_timeout(std::time::Duration::from_secs(5));
                }
                ended
            }),
    };
    match ended {
        Ok(ended) => ended.code(),
        Err(problem) => {
            if !matches!(problem, Problem::BrokenPipe) {
                note!("atoll: {problem}");
            }
            problem.code()
        }
    }
}

async fn dispatch(command: Command) -> Result<Ended, Problem> {
    match command {
        Command::Put(args) => args.run().await,
        Command::Get(args) => args.run().await,
        Command::Delete(args) => args.run().await,
        Command::Scan(args) => args.run().await,
        Command::History(args) => args.run().await,
        Command::Watch(args) => args.run().await,
        Command::Txn(args) => args.run().await,
        Command::Increment(args) => args.run().await,
        Command::Counter(args) => args.run().await,
        Command::Set(args) => args.run().await,
        Command::Lock(args) => args.run().await,
        Command::Semaphore(args) => args.run().await,
        Command::Elect(args) => args.run().await,
        Command::Pub(args) => args.run().await,
        Command::Sub(args) => args.run().await,
        Command::Request(args) => args.run().await,
        Command::Lease(args) => args.run().await,
        Command::Stream(args) => args.run().await,
        Command::Import(args) => atoll_client::wait_for_rate_quotas(args.run()).await,
        Command::Export(args) => atoll_client::wait_for_rate_quotas(args.run()).await,
        Command::Compact(args) => args.run().await,
        Command::Job(args) => args.run().await,
        Command::Keyspace(args) => args.run().await,
        Command::Cluster(args) => args.run().await,
        Command::Clients(args) => args.run().await,
        Command::Auth(args) => args.run().await,
        Command::User(args) => args.run().await,
        Command::Role(args) => args.run().await,
        Command::Context(args) => args.run(),
        Command::Backup(args) => args.run().await,
        Command::Bench(args) => args.run().await,
        Command::Sim(_) | Command::Certs(_) | Command::Completions { .. } => Ok(Ended::Success),
    }
}

fn completions(shell: clap_complete::Shell, mut program: clap::Command) -> Result<Ended, Problem> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut program, "atoll", &mut script);
    let mut printer = Printer::new();
    printer.bytes(&script)?;
    printer.flush()?;
    Ok(Ended::Success)
}
