//! `atoll keyspace rewind`.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use atoll_base::checksum::crc32c;
use atoll_client::{Code, Keys, Keyspace, RewindAction, RewindReport};
use clap::Args;
use serde_json::json;

use crate::confirm::{confirm, has_terminal};
use crate::connect::{ConnectArgs, Intent};
use crate::exit::Problem;
use crate::expiry::show;
use crate::message::rfc3339;
use crate::output::{Format, note, print_line, table};
use crate::past::PastTime;
use crate::text::TextArgs;

/// Later, the same command may be meant for another mistake.
const CONTINUED_WITHIN: Duration = Duration::from_secs(600);

#[derive(Args)]
pub(crate) struct RewindArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    text: TextArgs,
    /// Keyspace name
    name: String,
    /// The time to return to: an age like 10m, or a time like 2030-01-31T09:00:00Z
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    to: PastTime,
    /// Rewind only keys with this prefix
    #[arg(long, allow_negative_numbers = true)]
    prefix: Option<OsString>,
    /// Only show what would change
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Skip the confirmation prompt
    #[arg(long)]
    yes: bool,
}

impl RewindArgs {
    pub(crate) async fn run(&self) -> Result<(), Problem> {
        let keys = match &self.prefix {
            Some(prefix) if prefix.is_empty() => {
                return Err(Problem::usage("--prefix is empty: omit it to rewind every key"));
            }
            Some(prefix) => Keys::prefix(self.text.encoding().decode(prefix)?),
            None => Keys::all(),
        };
        let intent = if self.dry_run { Intent::Read } else { Intent::Change };
        let keyspace = self.connect.keyspace(&self.name, intent).await?;
        let saved = self.saved_time(&keyspace, &keys).await?;
        let forget = || saved.iter().for_each(|path| drop(fs::remove_file(path)));
        let begun = saved.as_deref().and_then(read_times);
        let time = match begun {
            Some([to, ..]) => to,
            None => self.to.time_in(&keyspace, &keys).await?,
        };
        if let Some([.., saved_at]) = begun {
            if saved_at.elapsed().is_ok_and(|age| age > CONTINUED_WITHIN) {
                return Err(Problem::usage(format!(
                    "this command did not finish at {}: use --to {} if that is still unfinished; \
                     delete {} to count the age from now",
                    show(saved_at),
                    show(time),
                    saved.as_deref().unwrap_or(Path::new("")).display()
                )));
            }
            note!("continuing the rewind to {} that this command has begun", show(time));
        }
        let planned = keyspace.rewind(keys, time).await;
        let rewind = planned.inspect_err(|it| {
            if it.code == Code::Compacted {
                forget()
            }
        })?;
        if !self.yes {
            let report = rewind.preview().await?;
            self.print(&report, time, None)?;
            if self.dry_run {
                return Ok(());
            }
            if report.changes() == 0 {
                forget();
                return Ok(());
            }
            if !has_terminal() {
                let to = show(time);
                return Err(Problem::usage(format!(
                    "nothing has changed: to rewind, use --to {to} --yes"
                )));
            }
            let question = format!("Rewind keyspace {} to {}", self.name, show(time));
            tokio::task::block_in_place(|| confirm(&question)).inspect_err(|_| forget())?;
        }
        let undo_time = begun.map_or(rewind.undo_time(), |[_, undo_time, _]| undo_time);
        if let Some(path) = &saved {
            // Without the file, the note below tells how to continue.
            let _ = path.parent().map(fs::create_dir_all);
            let _ = fs::write(path, [time, undo_time, SystemTime::now()].map(show).join(" "));
        }
        note!("rewinding with --to {}; --to {} undoes this", show(time), show(undo_time));
        let report = rewind.apply().await?;
        forget();
        if report.is_divided {
            note!("the rewind took several transactions, so readers may have seen a part of it");
        }
        self.print(&report, time, Some(undo_time))
    }

    /// The file that keeps the time while a rewind by an age is unfinished. When the command is
    /// repeated, its age would stand for a later time.
    async fn saved_time(
        &self,
        keyspace: &Keyspace,
        keys: &Keys,
    ) -> Result<Option<PathBuf>, Problem> {
        let PastTime::Ago(age) = self.to else { return Ok(None) };
        let cluster = keyspace.client().catalog().founding();
        let command = format!("{cluster:?} {} {keys:?} {age:?}", keyspace.id().await?);
        let name = format!("rewind-{:08x}", crc32c(command.as_bytes()));
        Ok(crate::context::path().map(|contexts| contexts.with_file_name(name)))
    }

    /// Prints a preview, or with `undo_time` the result.
    fn print(
        &self,
        report: &RewindReport,
        time: SystemTime,
        undo_time: Option<SystemTime>,
    ) -> Result<(), Problem> {
        let RewindReport { restored, reverted, deleted, leased, overwritten, .. } = *report;
        let encoding = self.text.encoding();
        if self.connect.output == Format::Json {
            return print_line(json!({
                "to": show(time),
                "is_applied": undo_time.is_some(),
                "undo_to": undo_time.map(show),
                "restored": restored,
                "reverted": reverted,
                "deleted": deleted,
                "leased": leased,
                "overwritten": overwritten,
            }));
        }
        let counts = format!("{restored} restored, {reverted} reverted, {deleted} deleted");
        if undo_time.is_some() {
            print_line(format!("keys rewound to {}: {counts}", show(time)))?;
        } else if report.changes() == 0 {
            print_line(format!("a rewind to {} would change no key", show(time)))?;
        } else {
            let mut rows = table(["key", "change"]);
            for (key, action) in &report.examples {
                let change = match action {
                    RewindAction::Restore => "restore the deleted key",
                    RewindAction::Delete => "delete the new key",
                    _ => "revert to the earlier value",
                };
                rows.add_row([encoding.show(key), change.to_owned()]);
            }
            let more = report.changes() - report.examples.len() as u64;
            if more > 0 {
                rows.add_row([format!("and {more} more"), String::new()]);
            }
            print_line(format!("{rows}\nkeys after a rewind to {}: {counts}", show(time)))?;
        }
        if leased > 0 {
            note!("keys left alone because they are or were on a lease: {leased}");
        }
        if overwritten > 0 {
            note!("keys left alone because they were written during the rewind: {overwritten}");
        }
        Ok(())
    }
}

/// The time of a rewind, the time that undoes it, and when its last run began.
fn read_times(path: &Path) -> Option<[SystemTime; 3]> {
    let text = fs::read_to_string(path).ok()?;
    text.split(' ').map(|time| rfc3339(time).ok()).collect::<Option<Vec<_>>>()?.try_into().ok()
}
