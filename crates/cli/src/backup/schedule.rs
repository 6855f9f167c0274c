//! `atoll backup schedule` and `atoll backup list`.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, SystemTime};

use atoll_backup_files::series::{Listed, Series, State};
use atoll_base::Timestamp;
use atoll_client::backup::Recipient;
use atoll_cluster::catalog::schedule::Schedule;
use atoll_text::quantity;
use clap::Subcommand;
use serde_json::{Value, json};

use super::KeyspaceArgs;
use crate::cluster_status::size;
use crate::connect::ConnectArgs;
use crate::exit::Problem;
use crate::expiry::{from_millis, millis, show};
use crate::history::age_text;
use crate::output::{Format, print_line, print_lines, printable, table};

#[derive(Subcommand)]
pub(super) enum ScheduleCommand {
    /// Add a schedule; the first backup begins at once
    Add {
        #[command(flatten)]
        connect: ConnectArgs,
        /// Schedule name
        name: String,
        /// s3://BUCKET/FOLDER or an absolute path; the nodes' backup_buckets or backup_folders must allow it
        location: String,
        /// Time between two backups, for example 1h
        #[arg(long, value_name = "TIME", value_parser = quantity::duration)]
        every: Duration,
        /// Remove backups after this time, for example 14d
        #[arg(long, value_name = "TIME", value_parser = quantity::duration)]
        keep: Duration,
        /// Encrypt the backups to this public key (age1...), or to those in this file; may be repeated
        #[arg(long, value_name = "KEY|FILE")]
        encrypt_to: Vec<String>,
        #[command(flatten)]
        keyspaces: KeyspaceArgs,
        /// After each backup, read it and the backups that it needs, to find damage
        #[arg(long)]
        verify: bool,
    },
    /// List the schedules, with their last good backups and errors
    List {
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Remove a schedule; its backups stay
    Remove {
        #[command(flatten)]
        connect: ConnectArgs,
        /// Schedule name
        name: String,
    },
}

impl ScheduleCommand {
    pub(super) async fn run(self) -> Result<(), Problem> {
        match self {
            Self::Add { connect, name, location, every, keep, encrypt_to, keyspaces, verify } => {
                let recipients = super::recipients(&encrypt_to)?;
                Recipient::check_together(&recipients)?;
                let recipients = recipients.iter().map(ToString::to_string).collect();
                let location = location.trim_end_matches('/').to_owned();
                let added_at = Timestamp(millis(SystemTime::now()));
                let schedule = Schedule {
                    name,
                    location,
                    every,
                    keep,
                    recipients,
                    added_at,
                    keyspaces: sorted(keyspaces.keyspace),
                    excluded: sorted(keyspaces.exclude),
                    verifies: verify,
                    ..Schedule::default()
                };
                connect.client().await?.add_schedule(&schedule).await?;
                let name = schedule.name;
                let text =
                    format!("added schedule {name}; atoll backup schedule list shows how it goes");
                connect.output.print_or_note(json!({ "added": name }), text)
            }
            Self::List { connect } => {
                let catalog = connect.client_for_reads().await?.newest_catalog().await?;
                let mut all: Vec<_> = catalog.balance().schedules().map(|(it, _)| it).collect();
                all.sort_by_key(|it| &it.name);
                print_schedules(&all, connect.output)
            }
            Self::Remove { connect, name } => {
                connect.client().await?.remove_schedule(&name).await?;
                let text = format!("removed schedule {name}; its backups stay");
                connect.output.print_or_note(json!({ "removed": name }), text)
            }
        }
    }
}

/// The order of the flags does not make another schedule.
fn sorted(names: Vec<String>) -> Vec<String> {
    BTreeSet::from_iter(names).into_iter().collect()
}

fn print_schedules(all: &[&Schedule], format: Format) -> Result<(), Problem> {
    if format == Format::Json {
        return print_lines(all.iter().copied().map(schedule_json));
    }
    let mut rows = table(["name", "location", "every", "keep", "encrypted", "last good", "state"]);
    for it in all {
        let state = match (&it.error, it.run.filter(|run| !run.has_ended)) {
            (Some(error), _) => printable(error),
            (None, Some(run)) => format!("running on node {}", run.node),
            (None, None) => "waiting".to_owned(),
        };
        rows.add_row([
            it.name.clone(),
            printable(&it.location),
            age_text(it.every),
            age_text(it.keep),
            if it.recipients.is_empty() { "no" } else { "yes" }.to_owned(),
            it.good_at.map_or("none".to_owned(), |at| show(from_millis(at.0))),
            state,
        ]);
    }
    print_line(rows)?;
    for it in all {
        let lists = [("saves only", &it.keyspaces), ("excludes", &it.excluded)];
        for (what, names) in lists.into_iter().filter(|(_, names)| !names.is_empty()) {
            print_line(format!("{} {what} {}", it.name, printable(&names.join(", "))))?;
        }
        if it.verifies {
            print_line(format!("{} verifies its backups", it.name))?;
        }
    }
    Ok(())
}

fn schedule_json(it: &Schedule) -> Value {
    json!({
        "name": it.name,
        "location": it.location,
        "every_seconds": it.every.as_secs_f64(),
        "keep_seconds": it.keep.as_secs_f64(),
        "encrypt_to": it.recipients,
        "last_good_at": it.good_at.map(|at| show(from_millis(at.0))),
        "running_on": it.run.filter(|run| !run.has_ended).map(|run| run.node.0),
        "error": it.error,
        "keyspaces": it.keyspaces,
        "exclude": it.excluded,
        "verify": it.verifies,
        "missing": it.missing,
    })
}

/// Prints the backups in a location, the oldest first. Blocks while it reads.
pub(super) fn list(location: &Path, format: Format) -> Result<(), Problem> {
    let series = Series::read(location)?;
    let mut all: Vec<_> = series.backups().collect();
    all.sort_by_key(|it| (it.taken_at.is_none(), it.taken_at));
    if format == Format::Json {
        return print_lines(all.into_iter().map(backup_json));
    }
    let mut rows = table(["backup", "time", "kind", "size", "state"]);
    for it in all {
        let state = match state(it) {
            (state, Some(why)) => format!("{state}: {}", printable(why)),
            (state, None) if !it.missing.is_empty() => {
                format!("{state}: it lacks {}", printable(&it.missing.join(", ")))
            }
            (state, None) => state.to_owned(),
        };
        let (time, kind) = (it.taken_at.map(show), kind(it).map(str::to_owned));
        let [time, kind] = [time, kind].map(Option::unwrap_or_default);
        rows.add_row([printable(&it.name), time, kind, size(it.bytes), state]);
    }
    print_line(rows)
}

fn backup_json(it: &Listed) -> Value {
    let (state, damage) = state(it);
    json!({
        "name": it.name,
        "taken_at": it.taken_at.map(show),
        "kind": kind(it),
        "base": it.base,
        "bytes": it.bytes,
        "state": state,
        "damage": damage,
        "missing": it.missing,
        "excluded": it.excluded,
    })
}

fn kind(backup: &Listed) -> Option<&'static str> {
    backup.taken_at.map(|_| if backup.base.is_some() { "incremental" } else { "full" })
}

fn state(backup: &Listed) -> (&'static str, Option<&str>) {
    match &backup.state {
        State::Complete if backup.missing.is_empty() => ("complete", None),
        State::Complete => ("incomplete", None),
        State::Damaged(why) => ("damaged", Some(why)),
        _ => ("unfinished", None),
    }
}
