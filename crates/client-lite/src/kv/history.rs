//! The size and the limits of a keyspace's history.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::{HistoryLimits, HistoryOp, Op, ShardHistory};
use atoll_base::{Code, Failure, ShardId};
use atoll_cluster::{RequestBody, ResponseBody};
use futures_util::future::join_all;
use tokio::time::Instant;

use super::fan_out::fan_out;
use super::keyspace::Keyspace;
use crate::client::Client;
use crate::rpc::call::{Where, unexpected};
use crate::rpc::keys::Keys;

/// With less history, watches and transactions would fail all the time.
const BYTES_MIN: u64 = 1 << 20;
const AGE_MIN: Duration = Duration::from_secs(1);
/// How long the shards of a keyspace that is replaced have to report their settings.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(5);

impl Client {
    /// Gives the keyspace `new` the settings of history of the keyspace `replaced`, whose name it
    /// is about to get. If no shard of that one answers, `new` keeps its own.
    pub(crate) async fn pass_on_history(&self, new: &str, replaced: &str) -> Result<(), Failure> {
        let catalog = self.newest_catalog().await?;
        let has_history = |name: &str| {
            name != "system"
                && catalog.keyspace(name).is_some_and(|it| !it.record.protocol.is_hashed())
        };
        if !has_history(new) || !has_history(replaced) {
            return Ok(());
        }
        let id = catalog.require_keyspace(replaced)?.record.id;
        let shards: Vec<ShardId> = catalog.shards_in(id, b"", None).map(|it| it.shard).collect();
        let deadline = self.default_deadline().min(Instant::now() + SETTINGS_TIMEOUT);
        let ask =
            |shard: ShardId| self.inner().read(Where::Shard(shard), RequestBody::History, deadline);
        let answers = join_all(shards.into_iter().map(ask)).await;
        // The shards differ only if a change of the settings was interrupted.
        let settings = answers
            .into_iter()
            .filter_map(|answer| match answer {
                Ok((_, ResponseBody::History(history))) => Some(history.settings()),
                _ => None,
            })
            .max_by_key(Vec::len);
        if settings.is_none() {
            tracing::warn!(
                keyspace = replaced,
                "no shard of the replaced keyspace answered, so its limits of history and its undo \
                 window are not passed on"
            );
        }
        for op in settings.unwrap_or_default() {
            self.keyspace(new).apply_to_each_shard(op).await?;
        }
        Ok(())
    }
}

impl Keyspace {
    /// The history that each shard has, and its limits, in key order.
    ///
    /// # Errors
    /// As [`Keyspace::get`]; `Unsupported` in a leaderless keyspace.
    pub async fn history(&self) -> Result<Vec<(ShardId, ShardHistory)>, Failure> {
        let ask = async |shard| {
            let asked =
                self.inner().read(Where::Shard(shard), RequestBody::History, self.deadline());
            match asked.await? {
                (_, ResponseBody::History(history)) => Ok(*history),
                (_, other) => Err(unexpected("a request for the history", &other)),
            }
        };
        self.on_each_shard(ask).await
    }

    /// Sets how much history each shard keeps; `None` returns to the defaults. Shards that are split
    /// off later inherit the limits. The undo window stays. With access control, it needs the role `root`.
    ///
    /// # Errors
    /// As [`Keyspace::put`]. Some shards may then have the new limits: repeat the call.
    /// `InvalidArgument` for less than a revision, a second or a mebibyte; `Unsupported` in a
    /// leaderless keyspace.
    pub async fn limit_history(&self, limits: Option<HistoryLimits>) -> Result<(), Failure> {
        limits.map_or(Ok(()), check_limits)?;
        if limits.is_some() {
            // A shard with limits of its own has no undo window unless one is set.
            let shards = self.history().await?.into_iter().map(|(_, it)| it);
            let by_default = shards.filter(|it| it.is_undo_window_default).map(|it| it.undo_window);
            if let Some(window) = by_default.max().filter(|it| !it.is_zero()) {
                self.set_undo_window(Some(window)).await?;
            }
        }
        self.set_history_limits(limits).await
    }

    pub(crate) async fn set_history_limits(
        &self,
        limits: Option<HistoryLimits>,
    ) -> Result<(), Failure> {
        self.apply_to_each_shard(HistoryOp::Limit(limits)).await
    }

    /// Sets for how long each shard keeps history beyond its limits, so that one mistake of any size
    /// can be undone. `None` returns to the default: an hour, or no window if limits were set. Needs
    /// cluster format 5 and, with access control, role `root`.
    ///
    /// # Errors
    /// As [`Keyspace::limit_history`].
    pub async fn set_undo_window(&self, window: Option<Duration>) -> Result<(), Failure> {
        self.apply_to_each_shard(HistoryOp::SetUndoWindow(window)).await
    }

    async fn apply_to_each_shard(&self, op: HistoryOp) -> Result<(), Failure> {
        self.confirm_guards().await?;
        let apply = async |shard| {
            let op = Op::History(op.clone());
            self.inner().command(Where::Shard(shard), op, self.deadline()).await.map(drop)
        };
        self.on_each_shard(apply).await.map(drop)
    }

    /// Refuses a call that needs history in a leaderless keyspace.
    pub(super) async fn require_history(&self) -> Result<(), Failure> {
        if self.protocol().await?.is_hashed() {
            let text = format!("keyspace {} is leaderless, and has no history", self.name);
            return Err(Failure::new(Code::Unsupported, text));
        }
        Ok(())
    }

    /// Calls `call` for each shard, also for those that are split off meanwhile.
    async fn on_each_shard<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        call: impl Fn(ShardId) -> F,
    ) -> Result<Vec<(ShardId, T)>, Failure> {
        self.require_history().await?;
        let mut done = BTreeMap::new();
        loop {
            let shards = self.shards(&Keys::all(), self.deadline()).await?;
            let shards = shards.iter().map(|it| it.shard);
            let open: Vec<_> = shards.clone().filter(|it| !done.contains_key(it)).collect();
            if open.is_empty() {
                return Ok(shards.filter_map(|it| done.remove_entry(&it)).collect());
            }
            let results = fan_out(open.iter().copied().map(&call).collect()).await;
            for (shard, result) in open.into_iter().zip(results) {
                match result {
                    Ok(value) => drop(done.insert(shard, value)),
                    // The shard was merged meanwhile.
                    Err(_) if self.client.catalog().live_shard(shard).is_none() => {}
                    Err(failure) => return Err(failure),
                }
            }
        }
    }
}

fn check_limits(limits: HistoryLimits) -> Result<(), Failure> {
    let text = match (limits.revisions, limits.bytes, limits.age) {
        (Some(0), _, _) => "0 revisions is below the minimum of 1".to_owned(),
        (_, Some(bytes @ ..BYTES_MIN), _) => format!("{bytes} bytes is below the minimum of 1MiB"),
        (_, _, Some(age)) if age < AGE_MIN => format!("{age:?} is below the minimum of 1s"),
        _ => return Ok(()),
    };
    Err(Failure::new(Code::InvalidArgument, format!("limit of history refused: {text}")))
}
