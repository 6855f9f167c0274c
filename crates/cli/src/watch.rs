//! `watch`.

use std::ffi::OsString;
use std::pin::pin;
use std::str::FromStr;

use atoll_client::{
    Event, EventKind, Failure, Keys, Revision, Watch, WatchPosition, WatchResponse,
};
use clap::Args;
use serde_json::{Value, json};

use super::connect::{DataArgs, Intent};
use super::data::RangeArgs;
use super::exit::{Ended, Problem};
use super::output::{Format, Printer, note};
use super::supervised_command::interrupted;
use super::text::{Encoding, TextArgs};

/// The starting point of a watch.
#[derive(Clone, PartialEq, Debug)]
enum Since {
    /// At this revision of the only shard.
    Revision(Revision),
    /// At the position of an earlier watch.
    Position(WatchPosition),
}

impl FromStr for Since {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(revision) = text.trim().parse() {
            return Ok(Self::Revision(Revision(revision)));
        }
        text.parse().map(Self::Position).map_err(|failure: Failure| failure.message.to_string())
    }
}

/// `atoll watch`.
#[derive(Args)]
pub struct WatchArgs {
    #[command(flatten)]
    data: DataArgs,
    #[command(flatten)]
    text: TextArgs,
    #[command(flatten)]
    range: RangeArgs,
    /// Key to watch [default: all keys]
    #[arg(conflicts_with_all = ["prefix", "from", "to"], allow_negative_numbers = true)]
    key: Option<OsString>,
    /// Start at a position printed by an earlier watch, or at a revision if the keys are in one
    /// shard
    #[arg(long, value_name = "POSITION")]
    since: Option<Since>,
    /// Also print previous values
    #[arg(long)]
    previous: bool,
    /// Exit after this many changes
    #[arg(long, value_name = "CHANGES")]
    count: Option<u64>,
}

impl WatchArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let keys = match &self.key {
            Some(key) => Keys::one(self.text.encoding().decode(key)?),
            None => self.range.keys(self.text)?,
        };
        let mut watch = self.data.keyspace_to(Intent::Read).await?.watch(keys).with_progress();
        match &self.since {
            None => {}
            Some(Since::Revision(since)) => watch = watch.from(*since),
            Some(Since::Position(position)) => watch = watch.resume(position.clone()),
        }
        if self.previous {
            watch = watch.with_previous();
        }
        let mut watch = watch.start().await?;
        self.check_revision(&watch)?;
        note!("watching; press Ctrl-C to stop");
        let mut position = watch.position().clone();
        let mut left = self.count.unwrap_or(u64::MAX);
        let mut stop = pin!(interrupted());
        while left > 0 {
            let next = tokio::select! {
                next = watch.next() => next,
                () = &mut stop => break,
            };
            let Some(changes) = next else { break };
            let changes = changes.map_err(|failure| stopped(failure, &position))?;
            let mut printer = Printer::new();
            for (i, event) in changes.events.iter().enumerate() {
                if left == 0 {
                    break;
                }
                left -= 1;
                position = position.with(changes.shard, next_revision(&changes, i));
                printer.line(self.show(changes.shard.0, event, &position))?;
            }
            if left > 0 {
                position = watch.position().clone();
            }
            printer.flush()?;
        }
        note!("--since {position} resumes this watch");
        Ok(Ended::Success)
    }

    /// Rejects a single revision for a watch over several shards, since revisions are per shard.
    fn check_revision(&self, watch: &Watch) -> Result<(), Problem> {
        let shards = watch.from().len();
        match self.since {
            // Revisions 0 and 1 mean the same in every shard.
            Some(Since::Revision(Revision(0 | 1))) | Some(Since::Position(_)) | None => Ok(()),
            Some(Since::Revision(_)) if shards <= 1 => Ok(()),
            Some(Since::Revision(since)) => Err(Problem::usage(format!(
                "--since {since} is a revision of one shard, but the keys span {shards} shards: \
                 pass the position printed by the earlier watch (SHARD:REVISION for each, as in \
                 2:17,5:4), or 1 for all retained history"
            ))),
        }
    }

    fn show(&self, shard: u64, event: &Event, position: &WatchPosition) -> String {
        let encoding = self.text.encoding();
        match self.data.format() {
            Format::Json => {
                let mut object = event_json(shard, event, encoding);
                object["position"] = json!(position.to_string());
                object.to_string()
            }
            Format::Table => {
                let key = encoding.show(&event.key);
                let before = event.previous.as_ref();
                let before = before
                    .map_or(String::new(), |b| format!("  (before: {})", encoding.show(&b.value)));
                let what = match &event.kind {
                    EventKind::Put(new) => format!("put     {key} = {}", encoding.show(&new.value)),
                    EventKind::Delete => format!("delete  {key}"),
                };
                format!("{:>8}  {what}{before}", event.revision.0)
            }
        }
    }
}

/// The revision to resume at after the given event. A partly printed revision is repeated in full.
fn next_revision(changes: &WatchResponse, index: usize) -> Revision {
    let revision = changes.events[index].revision;
    match changes.events.get(index + 1) {
        Some(next) if next.revision == revision => revision,
        Some(_) => revision.next(),
        None => changes.through.next(),
    }
}

/// Adds the resume position to a watch error.
fn stopped(failure: Failure, position: &WatchPosition) -> Problem {
    Problem::Failure(failure).with(&format!("; the watch stopped at --since {position}"))
}

fn event_json(shard: u64, event: &Event, encoding: Encoding) -> Value {
    let kind = if matches!(event.kind, EventKind::Delete) { "delete" } else { "put" };
    let mut object = json!({ "shard": shard, "revision": event.revision.0, "kind": kind });
    encoding.put_json(&mut object, "key", &event.key);
    if let EventKind::Put(new) = &event.kind {
        encoding.put_json(&mut object, "value", &new.value);
        object["version"] = json!(new.version);
    }
    if let Some(before) = &event.previous {
        encoding.put_json(&mut object, "previous", &before.value);
    }
    object
}

#[cfg(test)]
mod tests {
    use atoll_client::{Bytes, ShardId};

    use super::*;

    #[test]
    fn watch_resumes_after_the_last_printed_event() {
        let event = |revision| Event {
            revision: Revision(revision),
            key: Bytes::new(),
            kind: EventKind::Delete,
            previous: None,
        };
        let events = vec![event(3), event(4), event(4), event(6)];
        let changes = WatchResponse { shard: ShardId(2), events, through: Revision(9) };
        let next: Vec<u64> = (0..4).map(|index| next_revision(&changes, index).0).collect();
        assert_eq!(next, [4, 4, 5, 10]);
        assert_eq!("17".parse(), Ok(Since::Revision(Revision(17))));
        assert!(matches!("2:17,5:4".parse(), Ok(Since::Position(_))));
        assert!("x".parse::<Since>().is_err());
    }
}
