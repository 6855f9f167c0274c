//! The `atoll` binary.

mod allocator;
mod help;

use std::process::ExitCode;

use atoll_cli::output::note;
use atoll_service::{ConfigError, dev, doctor, serve};
use clap::{CommandFactory, FromArgMatches, Parser};

/// A distributed data store with transactions, watches, locks and leader election
#[derive(Parser)]
#[command(name = "atoll", version)]
#[allow(clippy::large_enum_variant, reason = "one value per process")]
enum Cli {
    /// Run one node of a cluster
    Serve(serve::ServeArgs),
    /// Run a three-node cluster in one process for local use
    Dev(dev::DevArgs),
    /// Check a cluster and this host for problems
    Doctor(atoll_cli::doctor::DoctorArgs),
    #[command(flatten)]
    Client(atoll_cli::Command),
}

fn main() -> ExitCode {
    let cli = Cli::from_arg_matches(&program().get_matches()).unwrap_or_else(|error| error.exit());
    // A job's next task allocates its sort buffer before a delayed purge would free the last one.
    let is_job = matches!(cli, Cli::Client(atoll_cli::Command::Job(_)));
    allocator::set_purge_delay(if is_job { 0 } else { allocator::SHORT_DELAY_MS });
    let done = match cli {
        Cli::Serve(args) => serve::run(&args),
        Cli::Dev(args) => dev::run(&args),
        Cli::Doctor(args) => return args.run(doctor::check_host),
        Cli::Client(command) => return atoll_cli::run(command, program),
    };
    match done {
        Ok(code) => code,
        Err(error) => {
            note!("atoll: {}", error_chain(&error));
            // Exit code 2 means invalid usage, as in the client commands.
            if error.is::<ConfigError>() { ExitCode::from(2) } else { ExitCode::FAILURE }
        }
    }
}

fn program() -> clap::Command {
    help::grouped(Cli::command())
}

/// Formats an error with its causes, skipping those that its text already contains.
fn error_chain(error: &anyhow::Error) -> String {
    let mut text = error.to_string();
    for cause in error.chain().skip(1).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
