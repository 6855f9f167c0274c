//! One run of a schedule on this node: claims it, writes the backup, and removes old backups.
//!
//! A node that has lost its claim may still be writing. That does no harm: each run has its own
//! folder, and a backup is recorded as good only if the claim still holds after it is complete.
//! A run follows only the last good backup, and never removes that one or what it needs.

use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::{Result, anyhow, bail, ensure};
use atoll_backup_files::series::{Owner, Series, State};
use atoll_base::{Revision, Timestamp};
use atoll_client::Client;
use atoll_client::backup::{Backup, Contents, Interrupted, Missing};
use atoll_cluster::catalog::schedule::{HIDDEN_LOCATION, KEYSPACES_MAX, Run, Schedule};
use atoll_cluster::{Catalog, plan};
use atoll_fs::objects::is_url;
use atoll_runtime::config::NodeConfig;
use atoll_runtime::driver::{Fault, NodeContext};
use atoll_runtime::spawn::{Scope, spawn};
use tokio::runtime::{Builder, Runtime};
use tokio::task::block_in_place;

use super::backup_regions::{self, has_better_region, has_left_out_more};

const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(5);
/// A run is given up after this time without progress. Listings, removals and the upload of
/// streams report none, so it is long.
const STALL_MAX: Duration = Duration::from_hours(1);
const NOT_BEGUN: &str = "no node has begun the backup";
const ERROR_CHARS_MAX: usize = 500;
const CLAIM_LOST: &str = "the schedule was removed, or another node has taken it over";

/// How often a run rewrites the record of its schedule.
pub(super) fn heartbeat_interval(schedule: &Schedule) -> Duration {
    schedule.every.clamp(Duration::from_secs(1), HEARTBEAT_INTERVAL_MAX)
}

/// What the runs on this node share.
pub(super) struct Runner {
    pub(super) config: NodeConfig,
    pub(super) ctx: Arc<NodeContext>,
    pub(super) client: Client,
}

/// How much of a schedule's backup a node may make.
pub(super) enum Fitness {
    /// No node may save more keyspaces.
    Best,
    /// A node in another region may save more.
    Less,
    /// Nothing.
    None,
}

/// A run that this node has claimed.
#[derive(Clone)]
struct Task {
    schedule: Schedule,
    run: Run,
    /// The keyspaces that this node's region rules out.
    left_out: Missing,
    progress: Arc<AtomicBool>,
}

impl Task {
    /// The backup with this name, as the schedule's settings describe it.
    fn backup(&self, client: &Client, name: &str) -> Result<Backup> {
        let Schedule { location, recipients, keyspaces, excluded, .. } = &self.schedule;
        let progress = self.progress.clone();
        let mut backup = client
            .backup(Path::new(location).join(name))
            .on_progress(move |_| progress.store(true, Ordering::Relaxed));
        for recipient in recipients {
            backup = backup.encrypt_to(recipient.parse()?);
        }
        let backup = keyspaces.iter().fold(backup, |backup, name| backup.select(name));
        Ok(excluded.iter().fold(backup, |backup, name| backup.exclude(name)))
    }

    /// Lists the location again, and checks that the new backup can be restored. Blocks.
    fn check_new_backup(&self, series: Series, name: &str) -> Result<Series> {
        let series = series.read_again()?;
        match series.backups().find(|it| it.name == name).map(|it| &it.state) {
            Some(State::Complete) => {}
            Some(State::Damaged(why)) => bail!("backup {name} is damaged: {why}"),
            _ => bail!("backup {name} was removed"),
        }
        let progress = || self.progress.store(true, Ordering::Relaxed);
        if self.schedule.verifies
            && let Err(error) = series.verify_chain(name, progress)
        {
            let _ = series.read_again().and_then(|it| it.discard(name));
            bail!("verification failed: {error}");
        }
        Ok(series)
    }
}

/// The threads of one run. A backup blocks on files and compresses, which would stall the node's
/// connections. Dropping this cancels its tasks without waiting for them.
struct Threads(Option<Runtime>);

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl Runner {
    /// How much of the backup the settings and the region of this node allow.
    pub(super) fn fitness(&self, schedule: &Schedule) -> Fitness {
        let Ok(left_out) = self.check_allowed(schedule) else { return Fitness::None };
        match self.ctx.catalog.with(|it| has_better_region(it, schedule, left_out.len())) {
            true => Fitness::Less,
            false => Fitness::Best,
        }
    }

    /// Whether this node would save more than the one that stood in for it, and so should not wait.
    pub(super) fn would_save_more(&self, schedule: &Schedule) -> bool {
        let is_more = |left_out: Missing| {
            self.ctx.catalog.with(|it| has_left_out_more(it, schedule, left_out.len()))
        };
        !schedule.missing.is_empty() && self.check_allowed(schedule).is_ok_and(is_more)
    }

    /// Makes one backup, unless the schedule's record has changed since this revision. If that
    /// lacks a keyspace which serves again before the next one is due, it makes a second one.
    /// `progress` is set by the work, and cleared by the heartbeats.
    pub(super) async fn run(
        self: &Arc<Self>,
        schedule: Schedule,
        seen: Revision,
        progress: Arc<AtomicBool>,
    ) {
        let began = self.ctx.now();
        self.run_once(&schedule, seen, &progress).await;
        let rest = schedule.every.saturating_sub(self.ctx.now().since(began));
        let returned = tokio::time::timeout(rest, self.await_missing(&schedule.name, seen)).await;
        if let Ok(Some((schedule, seen))) = returned
            && !self.ctx.health.has(Fault::WrongClock)
        {
            self.run_once(&schedule, seen, &progress).await;
        }
    }

    /// Returns the newest record once a keyspace serves that the run with this number has missed.
    /// Returns `None` if there is nothing to wait for.
    async fn await_missing(&self, name: &str, number: Revision) -> Option<(Schedule, Revision)> {
        loop {
            let catalog = self.client.newest_catalog().await.ok()?;
            let (schedule, revision) =
                catalog.balance().schedules().find(|it| it.0.name == name)?;
            let run = schedule.run.filter(|it| it.number == number && it.node == self.ctx.node)?;
            let forbidden = self.check_allowed(schedule).ok()?;
            let mut names = schedule.missing.clone();
            names.retain(|it| !forbidden.contains_key(it) && catalog.keyspace(it).is_some());
            if names.is_empty() || !run.has_ended || schedule.has_failed() {
                return None;
            }
            if self.client.unavailable_keyspaces(&names).await.len() < names.len() {
                return Some((schedule.clone(), revision));
            }
            tokio::time::sleep(heartbeat_interval(schedule)).await;
        }
    }

    async fn run_once(
        self: &Arc<Self>,
        schedule: &Schedule,
        seen: Revision,
        progress: &Arc<AtomicBool>,
    ) {
        let (name, node) = (&schedule.name, self.ctx.node);
        let text = |error: &anyhow::Error| -> String {
            format!("node {node}: {error}").chars().take(ERROR_CHARS_MAX).collect()
        };
        let left_out = match self.check_allowed(schedule) {
            Ok(left_out) => left_out,
            Err(error) => return self.explain(schedule, seen, &text(&error)).await,
        };
        let Some(run) = self.claim(name, seen).await else { return };
        let task = Task { schedule: schedule.clone(), run, left_out, progress: progress.clone() };
        let made = tokio::select! {
            made = self.work_on_own_threads(task.clone()) => made,
            lost = self.send_heartbeats(&task) => Err(lost),
        };
        match &made {
            Ok(folder) => tracing::info!(schedule = name, folder, "backup finished"),
            Err(error) => tracing::warn!(schedule = name, %error, "backup ended with an error"),
        }
        let end = |it: &mut Schedule| {
            it.run = Some(Run { has_ended: true, ..run });
            it.error = made.as_ref().err().map(text);
        };
        // Without this record, the run counts as interrupted.
        let _ = self.update(name, run, end).await;
    }

    /// Records why this node can't make the backup, unless another node has done so.
    async fn explain(&self, schedule: &Schedule, seen: Revision, why: &str) {
        let earlier = match &schedule.error {
            Some(earlier) if earlier.starts_with(NOT_BEGUN) => return,
            Some(earlier) => format!("; before that, {earlier}"),
            None => String::new(),
        };
        let explain = |it: &Schedule, revision: Revision| {
            let error = Some(format!("{NOT_BEGUN}; {why}{earlier}"));
            (revision == seen).then(|| Schedule { error, ..it.clone() })
        };
        let _ = self.change(&schedule.name, explain).await;
    }

    async fn claim(&self, name: &str, seen: Revision) -> Option<Run> {
        // The record was written at `seen`, and only one change of it can follow.
        let (node, started_at) = (self.ctx.node, self.ctx.health.time());
        let run = Run { node, number: seen, started_at, has_ended: false };
        let claim = |it: &Schedule, revision: Revision| {
            let error = match it.run.filter(|last| !last.has_ended) {
                Some(last) => Some(format!("the backup on node {} was interrupted", last.node)),
                None => it.error.clone(),
            };
            (revision == seen).then(|| Schedule { run: Some(run), error, ..it.clone() })
        };
        self.change(name, claim).await.ok()?.then_some(run)
    }

    /// Returns when the run must stop.
    async fn send_heartbeats(&self, task: &Task) -> anyhow::Error {
        let Task { schedule, run, progress, .. } = task;
        let mut progress_at = self.ctx.now();
        loop {
            tokio::time::sleep(heartbeat_interval(schedule)).await;
            if progress.swap(false, Ordering::Relaxed) {
                progress_at = self.ctx.now();
            } else if self.ctx.now().since(progress_at) > STALL_MAX {
                return anyhow!("the backup made no progress for {STALL_MAX:?}");
            }
            if let Err(error) = self.ctx.catalog.with(|it| self.check_regions(it, task)) {
                return error;
            }
            // While the catalog is out of reach, no other node can take the run over either.
            if let Ok(false) = self.update(&schedule.name, *run, |_| {}).await {
                return anyhow!(CLAIM_LOST);
            }
        }
    }

    /// Changes the record of a schedule. Returns false if this run is no longer its current one.
    async fn update(&self, name: &str, run: Run, edit: impl Fn(&mut Schedule)) -> Result<bool> {
        let edited = |it: &Schedule, _| {
            let mut it = (it.run == Some(run)).then(|| it.clone())?;
            edit(&mut it);
            Some(it)
        };
        self.change(name, edited).await
    }

    /// Writes what `change` makes of the newest record and its revision. Returns whether it did.
    async fn change(
        &self,
        name: &str,
        change: impl Fn(&Schedule, Revision) -> Option<Schedule>,
    ) -> Result<bool> {
        let is_written = AtomicBool::new(false);
        let plan = |catalog: &Catalog| {
            let found = catalog.balance().schedules().find(|(it, _)| it.name == name);
            let changed = found.and_then(|(it, revision)| change(it, revision));
            is_written.store(changed.is_some(), Ordering::Relaxed);
            plan::schedule::replace(catalog, &changed?)
        };
        self.client.change_catalog(plan).await?;
        Ok(is_written.into_inner())
    }

    async fn work_on_own_threads(self: &Arc<Self>, task: Task) -> Result<String> {
        let mut builder = Builder::new_multi_thread();
        let threads =
            Threads(Some(builder.worker_threads(1).thread_name("backup").enable_all().build()?));
        let work = {
            let (_entered, this) = (threads.0.as_ref().map(Runtime::enter), self.clone());
            spawn(Scope::Isolated, async move { this.work(&task).await })
        };
        work.await?
    }

    /// Returns the name of the new backup.
    async fn work(self: Arc<Self>, task: &Task) -> Result<String> {
        let (schedule, run) = (&task.schedule, task.run);
        let (location, catalog) = (Path::new(&schedule.location), self.client.catalog());
        let addresses = Vec::from_iter(catalog.reachable_nodes().map(|it| &it.client_address));
        // The connections of this client end with the threads of the run.
        let client = self.ctx.client_builder(&self.config).addresses(addresses).connect().await?;
        let catalog = client.newest_catalog().await?;
        self.check_regions(&catalog, task)?;
        let owner = Owner { schedule, cluster: catalog.unique_id() };
        let series = block_in_place(|| -> Result<Series> {
            self.prepare_location(&schedule.location)?;
            let series = Series::read(location)?;
            // A full location needs room first. A removal that fails must not stop the backup;
            // it is repeated and reported below.
            let _ = self.remove_old(&series, &owner, run);
            Ok(series)
        })?;
        let name = owner.name(&time_text(run.started_at), run.number);
        let mut backup = task.backup(&client, &name)?;
        if let Some(base) = series.next_base(&owner) {
            backup = backup.after(location.join(base));
        }
        backup = backup.allow_missing(task.left_out.clone());
        let created = backup.create(Interrupted::Restart).await.map_err(anyhow::Error::from);
        // A keyspace may have got a region policy since the check above.
        let created =
            created.and_then(|it| self.check_regions(&client.catalog(), task).map(|()| it));
        let Contents { warnings, missing, .. } = match created {
            Ok(contents) => contents,
            Err(error) => {
                let _ = block_in_place(|| series.read_again()?.discard(&name));
                return Err(error);
            }
        };
        let missing = recorded_names(missing);

        let series = block_in_place(|| task.check_new_backup(series, &name))?;
        let record = |it: &mut Schedule| {
            (it.good_at, it.good_backup) = (Some(run.started_at), Some(name.clone()));
            (it.error, it.missing) = (None, missing.clone());
        };
        ensure!(self.update(&schedule.name, run, record).await?, CLAIM_LOST);
        let mut recorded = schedule.clone();
        record(&mut recorded);
        block_in_place(|| self.remove_old(&series, &Owner { schedule: &recorded, ..owner }, run))
            .map_err(|error| anyhow!("backup {name} is good, but old ones remain: {error}"))?;
        ensure!(warnings.is_empty(), "backup {name} is incomplete: {}", warnings.join("; "));
        Ok(name)
    }

    /// Returns the keyspaces that this node must leave out. Touches no file, since a folder may be
    /// on a network file system that hangs.
    fn check_allowed(&self, schedule: &Schedule) -> Result<Missing> {
        let location = &schedule.location;
        ensure!(
            location != HIDDEN_LOCATION,
            "the location contained a secret: change that key, and add the schedule again"
        );
        if is_url(location) {
            let is_allowed = self.config.backup_buckets.allows(location);
            ensure!(
                is_allowed,
                "{location} is in no bucket or folder of the setting backup_buckets"
            );
        } else {
            let is_allowed = self.allowed_folders(Path::new(location)).next().is_some();
            ensure!(is_allowed, "{location} is in no folder of the setting backup_folders");
        }
        let region = self.config.region.as_ref();
        self.ctx.catalog.with(|catalog| backup_regions::left_out(catalog, schedule, region))
    }

    fn allowed_folders(&self, location: &Path) -> impl Iterator<Item = &PathBuf> {
        self.config.backup_folders.iter().filter(move |folder| location.starts_with(folder))
    }

    fn check_regions(&self, catalog: &Catalog, task: &Task) -> Result<()> {
        backup_regions::check(catalog, &task.schedule, self.config.region.as_ref(), &task.left_out)
    }

    /// Creates a local location, unless a link or `..` leads out of the allowed folders. Those must
    /// exist: one below a mount point is missing while its file system is not mounted.
    fn prepare_location(&self, location: &str) -> Result<()> {
        if is_url(location) {
            return Ok(());
        }
        let path = Path::new(location);
        let existing = path.ancestors().find_map(|it| it.canonicalize().ok()).unwrap_or_default();
        let holds =
            |folder: &PathBuf| folder.canonicalize().is_ok_and(|it| existing.starts_with(it));
        let leads_up = path.components().any(|it| it == Component::ParentDir);
        ensure!(
            !leads_up && self.allowed_folders(path).any(holds),
            "{location} is in no existing folder of the setting backup_folders"
        );
        std::fs::create_dir_all(path)
            .map_err(|error| anyhow!("creation of {location} failed: {error}"))
    }

    /// Prunes only by a time that can be trusted. A later run catches up.
    fn remove_old(&self, series: &Series, owner: &Owner<'_>, run: Run) -> Result<()> {
        let unfinished = series.remove_unfinished(owner, run.number);
        if self.ctx.health.is_time_trusted() {
            series.prune(owner, system_time(self.ctx.health.time()))?;
        }
        Ok(unfinished?)
    }
}

fn system_time(time: Timestamp) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_millis(time.0)
}

/// A time in the basic format of ISO 8601, which has no colons.
fn time_text(time: Timestamp) -> String {
    let time = jiff::Timestamp::try_from(system_time(time)).unwrap_or(jiff::Timestamp::MAX);
    time.strftime("%Y%m%dT%H%M%SZ").to_string()
}

/// Returns those names of missing keyspaces for which the record of a schedule has room.
fn recorded_names(mut missing: Vec<String>) -> Vec<String> {
    missing.truncate(KEYSPACES_MAX);
    missing
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schedule_records_only_the_first_missing_keyspaces() {
        let names: Vec<_> = (0..257).map(|number| format!("k{number}")).collect();
        assert_eq!(recorded_names(names.clone()), names[..256]);
    }
}
