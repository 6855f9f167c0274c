//! `atoll keyspace history` and `atoll compact`.

use std::time::{Duration, UNIX_EPOCH};

use atoll_client::erase::erase_deleted;
use atoll_client::{Failure, HistoryLimits, NodeId, ShardHistory, ShardId};
use atoll_text::quantity;
use clap::Args;
use serde_json::{Value, json};

use crate::cluster_status::size;
use crate::connect::{ConnectArgs, DataArgs, Intent, stay_in};
use crate::exit::{Ended, Problem};
use crate::expiry::show;
use crate::output::{Format, note, print_line, print_lines, table};

#[derive(Args)]
pub(crate) struct HistoryArgs {
    #[command(flatten)]
    connect: ConnectArgs,
    /// Keyspace name
    name: String,
    /// Keep history for this long, for example 30m, 24h or 7d
    #[arg(long, value_name = "TIME", value_parser = quantity::duration, group = "limits")]
    keep: Option<Duration>,
    /// Keep at most this much history per shard, for example 2GiB
    #[arg(long, value_name = "SIZE", value_parser = quantity::bytes, conflicts_with_all = OTHERS)]
    max_bytes: Option<u64>,
    /// Keep this many revisions per shard
    #[arg(long, value_name = "N", conflicts_with_all = OTHERS)]
    revisions: Option<u64>,
    /// Keep more than the limits for this long, so that a large mistake can be undone; 0s for never
    #[arg(long, value_name = "TIME", value_parser = quantity::duration, conflicts_with = "default")]
    undo_window: Option<Duration>,
    /// Keep all history until it is compacted, as etcd does
    #[arg(long, group = "limits")]
    unlimited: bool,
    /// Return to the limits and the undo window that the keyspace had at first
    #[arg(long, group = "limits")]
    default: bool,
}

/// The flags that exclude every limit.
const OTHERS: [&str; 2] = ["unlimited", "default"];

/// `atoll compact`.
#[derive(Args)]
pub struct CompactArgs {
    #[command(flatten)]
    data: DataArgs,
    /// Keep the last N revisions of each shard
    #[arg(long, value_name = "N", default_value_t = 0)]
    revisions: u64,
    /// Then have each node rewrite its files without the deleted data
    ///
    /// This erases deleted values from the files of the engine and the log. It needs the role root.
    #[arg(long)]
    defragment: bool,
}

impl HistoryArgs {
    pub(crate) async fn run(&self) -> Result<(), Problem> {
        let has_own_window = |(_, it): &(ShardId, ShardHistory)| !it.is_undo_window_default;
        let mut limits = HistoryLimits::default();
        (limits.age, limits.bytes, limits.revisions) = (self.keep, self.max_bytes, self.revisions);
        let sets_limits = self.default || self.unlimited || limits != HistoryLimits::default();
        let is_change = sets_limits || self.undo_window.is_some();
        let intent = if is_change { Intent::Change } else { Intent::Read };
        let keyspace = self.connect.keyspace(&self.name, intent).await?;
        // In this order, the shards have a window between the steps too.
        if self.undo_window.is_some() {
            keyspace.set_undo_window(self.undo_window).await?;
        }
        if sets_limits {
            keyspace.limit_history((!self.default).then_some(limits)).await?;
        }
        if self.default && keyspace.history().await?.iter().any(has_own_window) {
            keyspace.set_undo_window(None).await?;
        }
        let shards = keyspace.history().await?;
        if self.connect.output == Format::Json {
            return print_lines(shards.iter().map(history_json));
        }
        let mut rows = table([
            "shard",
            "oldest revision",
            "revision",
            "size",
            "limits",
            "undo window",
            "earliest time",
        ]);
        for (shard, history) in &shards {
            rows.add_row([
                shard.to_string(),
                history.oldest.to_string(),
                history.revision.to_string(),
                size(history.bytes),
                limits_text(history),
                if history.undo_window.is_zero() {
                    "none".to_owned()
                } else {
                    age_text(history.undo_window)
                },
                history.earliest_ms.map_or_else(|| "the beginning".to_owned(), time_text),
            ]);
        }
        print_line(rows)?;
        if let Some(earliest) = shards.iter().filter_map(|(_, it)| it.earliest_ms).max() {
            let is_shortened = shards.iter().any(|(_, it)| it.is_shortened);
            let why = if is_shortened {
                ", because steady writes have pushed earlier history out"
            } else {
                ""
            };
            note!(
                "the earliest time to which all keys can be rewound is {}{why}",
                time_text(earliest)
            );
        }
        Ok(())
    }
}

impl CompactArgs {
    pub(crate) async fn run(self) -> Result<Ended, Problem> {
        let client = self.data.connect.client().await?;
        let keyspace = stay_in(&client.keyspace(&self.data.keyspace)).await?;
        for (shard, oldest) in keyspace.compact(self.revisions).await? {
            let text = format!("shard {shard} is compacted to revision {oldest}");
            let object = json!({ "shard": shard.0, "oldest_revision": oldest.0 });
            self.data.format().print(object, text)?;
        }
        if self.defragment {
            let mut outcome = Ok(());
            let report = |id: NodeId, result: Result<(), Failure>| {
                let printed = match result {
                    Ok(()) => self
                        .data
                        .format()
                        .print(json!({ "node": id.0 }), format!("node {id} is defragmented")),
                    Err(failure) => {
                        note!("node {id} is not defragmented: {}", failure.message);
                        Err(failure.into())
                    }
                };
                outcome = printed.and(std::mem::replace(&mut outcome, Ok(())));
            };
            erase_deleted(&client, &[keyspace], &Default::default(), report).await?;
            outcome?;
        }
        Ok(Ended::Success)
    }
}

fn time_text(millis: u64) -> String {
    show(UNIX_EPOCH + Duration::from_millis(millis))
}

fn history_json((shard, history): &(ShardId, ShardHistory)) -> Value {
    json!({
        "shard": shard.0,
        "oldest_revision": history.oldest.0,
        "revision": history.revision.0,
        "bytes": history.bytes,
        "keep_seconds": history.limits.age.map(|age| age.as_secs_f64()),
        "max_bytes": history.limits.bytes,
        "max_revisions": history.limits.revisions,
        "is_default": history.is_default,
        "undo_window_seconds": history.undo_window.as_secs_f64(),
        "earliest_time": history.earliest_ms.map(time_text),
        "is_shortened": history.is_shortened,
    })
}

fn limits_text(ShardHistory { limits, is_default, .. }: &ShardHistory) -> String {
    let revisions = limits.revisions.map(|count| format!("{count} revisions"));
    let parts = [limits.age.map(age_text), limits.bytes.map(size), revisions];
    let text = parts.into_iter().flatten().collect::<Vec<_>>().join(", ");
    let text = if text.is_empty() { "none" } else { &text };
    format!("{text}{}", if *is_default { " (default)" } else { "" })
}

/// The age in the largest unit that divides it.
pub(crate) fn age_text(age: Duration) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1000, "s")];
    let millis = age.as_millis();
    let (factor, unit) =
        units.into_iter().find(|(factor, _)| millis.is_multiple_of(*factor)).unwrap_or((1, "ms"));
    format!("{}{unit}", millis / factor)
}
