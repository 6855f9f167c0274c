//! The `atoll` binary.

mod allocator;
mod arguments;
mod backtrace;
mod help;

use std::process::ExitCode;

use atoll_cli::output::note;
use atoll_service::{ConfigError, dev, doctor, serve};
use clap::{CommandFactory, FromArgMatches, Parser};

// These are dependencies only for their features, as `Cargo.toml` explains.
#[cfg(test)]
use {criterion as _, fjall as _, proptest as _};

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
    backtrace::print_on_panic();
    let matches = match arguments::parse(program()) {
        Ok(matches) => matches,
        Err(refusal) => {
            note!("atoll: {refusal}");
            return ExitCode::from(2);
        }
    };
    let cli = Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit());
    // A job's next task allocates its sort buffer before a delayed purge would free the last one.
    let is_job = matches!(cli, Cli::Client(atoll_cli::Command::Job(_)));
    allocator::set_purge_delay(if is_job { 0 } else { allocator::SHORT_DELAY_MS });
    let done = match cli {
        Cli::Serve(args) => serve::run(&args),
        Cli::Dev(args) => dev::run(&args, atoll_cli::default_context()),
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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use clap::{Arg, Command};

    /// In these commands or flags, a number that was meant as days would remove data or replicas.
    const NEED_A_UNIT: &[&str] =
        &["create", "update", "history", "balance", "add every", "add keep"];

    /// Whether a flag seems to take a time, by its type, its names or its help.
    fn takes_time(arg: &Arg) -> bool {
        const WORDS: &str =
            "ttl wait timeout delay age grace interval duration hold after seconds milliseconds";
        let names = arg.get_value_names().unwrap_or_default().join(" ");
        let mut text = format!("{} {names}", arg.get_id()).to_lowercase();
        if arg.get_help().is_some_and(|help| help.to_string().starts_with("Seconds")) {
            text += " seconds";
        }
        let has_word =
            text.split(['_', '-', ' ']).any(|it| WORDS.split(' ').any(|word| word == it));
        let is_duration = arg.get_value_parser().type_id() == std::any::TypeId::of::<Duration>();
        arg.get_action().takes_values() && (has_word || is_duration)
    }

    /// Returns the number of flags that take a time.
    fn check_times(command: &Command) -> usize {
        let flags: Vec<&Arg> = command.get_arguments().filter(|arg| takes_time(arg)).collect();
        for flag in &flags {
            let place = format!("{} {}", command.get_name(), flag.get_id());
            let parse = |text| {
                let alone = Arg::new("time").value_parser(flag.get_value_parser().clone());
                let parsed = Command::new("atoll").arg(alone).try_get_matches_from(["", text]);
                let needs_unit =
                    [command.get_name(), &place].iter().any(|it| NEED_A_UNIT.contains(it));
                if text == "90" && parsed.is_err() && needs_unit {
                    return None;
                }
                let parsed = parsed.unwrap_or_else(|error| panic!("{place}: {error}"));
                parsed.try_get_one::<Duration>("time").ok().flatten().copied()
            };
            for text in ["90", "90s", "1.5m", "1m30s", "90000ms"] {
                assert!(parse(text).is_none_or(|time| time.as_secs() == 90), "{place} {text}");
            }
        }
        flags.len() + command.get_subcommands().map(check_times).sum::<usize>()
    }

    #[test]
    fn every_flag_reads_a_time_in_the_same_way() {
        let flags = check_times(&super::program());
        assert!(flags > 100, "only {flags} flags were found");
    }
}
