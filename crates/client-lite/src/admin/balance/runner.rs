//! Runs the planner: collects reports and executes actions. Also runs the cluster's operations.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_base::{Failure, Time};
use atoll_client_connection::observer::inherited;
use atoll_cluster::plan::operation::unfinished;
use atoll_controller::balance::{Action, Planner};
use atoll_controller::operation::OperationPlanner;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::admin::operation::Runner;
use crate::client::Client;

/// The pause between rounds doubles from the first value to the second while nothing changes.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A round reads all shards. After one without work, changes of the catalog start the next no
/// sooner than this for each shard.
const IDLE_PAUSE_PER_SHARD: Duration = Duration::from_micros(500);
/// Usage is measured at most this often, however short rounds are.
const USAGE_PAUSE: Duration = Duration::from_millis(1500);

/// The balancer of a cluster. The node that leads the catalog runs it; applications do not.
#[doc(hidden)]
pub struct Balancer {
    client: Client,
    planner: Planner,
    started: Instant,
    measure_at: Instant,
    /// Splits and merges, which may take longer than a round.
    resizes: JoinSet<(Action, Result<(), Failure>)>,
}

impl Balancer {
    /// Creates a balancer that resumes the operations recorded in the catalog.
    #[must_use]
    pub fn new(client: Client, etcd_keyspace: &str) -> Self {
        let planner = Planner::new(etcd_keyspace);
        let started = Instant::now();
        Self { client, planner, started, measure_at: started, resizes: JoinSet::new() }
    }

    /// Runs until it is dropped. Cancel safe: yes.
    pub async fn run(self) {
        tokio::join!(run_operations(self.client.clone()), self.run_rounds());
    }

    async fn run_rounds(mut self) {
        let mut pause = PAUSE_MIN;
        loop {
            let revision = self.client.inner().map.load().catalog.revision();
            let least = self.round().await.clamp(PAUSE_MIN, PAUSE_MAX);
            tokio::time::sleep(least).await;
            self.client.catalog_change(revision, pause.saturating_sub(least)).await;
            let has_changed = self.client.inner().map.load().catalog.revision() > revision;
            pause = if has_changed { PAUSE_MIN } else { PAUSE_MAX.min(2 * pause) };
        }
    }

    /// Returns the least time until the next round.
    async fn round(&mut self) -> Duration {
        // The watched catalog may lag, which compare-and-set detects. A read would wake its group.
        let map = self.client.inner().map.load_full();
        let is_due = Instant::now() >= self.measure_at;
        let usage = async { if is_due { Some(self.client.usage().await) } else { None } };
        let (reports, usage) = tokio::join!(self.client.reports(), usage);
        if let Some(usage) = usage {
            self.measure_at = Instant::now() + USAGE_PAUSE;
            self.planner.on_usage(usage.unwrap_or_default());
        }
        let now = Time::ZERO.after(self.started.elapsed());
        let mut steps = JoinSet::new();
        let actions = self.planner.plan(now, &map.catalog, &reports);
        let is_idle = actions.is_empty()
            && self.resizes.is_empty()
            && map.catalog.balance().moves().next().is_none();
        for action in actions {
            let is_resize = matches!(action, Action::Split { .. } | Action::Merge { .. });
            let tasks = if is_resize { &mut self.resizes } else { &mut steps };
            let client = self.client.clone();
            tasks.spawn(inherited(async move {
                let result = client.execute_action(&action).await;
                (action, result)
            }));
        }
        while let Some(step) = steps.join_next().await {
            if let Ok((_, Err(failure))) = step {
                tracing::debug!(%failure, "balancer step will be retried");
            }
        }
        while let Some(Ok((action, result))) = self.resizes.try_join_next() {
            if let Err(failure) = &result {
                tracing::info!(%failure, "automatic split or merge will be retried");
            }
            self.planner.on_resized(now, &action, &result);
        }
        let newest = self.client.inner().map.load();
        for (shard, it) in newest.catalog.balance().moves() {
            if map.catalog.balance().move_of(shard) != Some(it) {
                let (from, to) = (it.from.map(|id| id.0), it.to.map(|id| id.0));
                tracing::info!(
                    shard = shard.0,
                    from,
                    to,
                    reason = it.reason.name(),
                    "move started"
                );
            }
        }
        let shards = if is_idle { map.catalog.descriptors().count() as u32 } else { 0 };
        IDLE_PAUSE_PER_SHARD * shards
    }
}

/// Each operation has its own task, so that it waits neither for a round nor for another one.
async fn run_operations(client: Client) {
    let (mut tasks, mut running) = (JoinSet::new(), BTreeSet::new());
    loop {
        let map = client.inner().map.load_full();
        for it in unfinished(&map.catalog) {
            let (client, key) = (client.clone(), (it.id, it.goal.to_string()));
            if running.insert(key.clone()) {
                tasks.spawn(inherited(async move {
                    let (planner, tell) = (OperationPlanner::new(it), &mut |_, _| ());
                    let result =
                        client.drive(planner, Runner::ThisClient, Duration::MAX, tell).await;
                    let failure = result.err().map(|it| it.message);
                    tracing::info!(id = key.0, goal = key.1, failure, "operation stopped");
                    tokio::time::sleep(PAUSE_MIN).await;
                    key
                }));
            }
        }
        tokio::select! {
            () = client.catalog_change(map.catalog.revision(), PAUSE_MAX) => {}
            Some(ended) = tasks.join_next() => match ended.map_err(|it| it.try_into_panic()) {
                Ok(key) => drop(running.remove(&key)),
                Err(Ok(panic)) => std::panic::resume_unwind(panic),
                Err(Err(_)) => return,
            }
        }
    }
}
