//! Removes the leftovers of finished jobs. It scans the disk and the catalog, so it also covers
//! jobs that ended while this node was down.

use std::collections::BTreeSet;
use std::fs::{self, DirEntry};
use std::path::{Path, PathBuf};
use std::time::Duration;

use atoll_client::{Client, Failure, Keys, Keyspace, Previous};
use atoll_cluster::mapreduce::{KEYSPACE, MapReduceId, MapReduceView, Phase, Task, plan};

/// Finished jobs that are kept.
const FINISHED_MAX: usize = 100;
/// How long printed output is kept after it was written or last read.
const OUTPUT_KEPT_FOR: Duration = Duration::from_secs(600);

/// Skips the jobs `in_use`. Failed removals are retried by the next call.
pub(super) async fn sweep(
    client: &Client,
    results: PathBuf,
    jobs: &MapReduceView,
    in_use: BTreeSet<MapReduceId>,
) {
    for info in client.known_keyspaces() {
        let name = &info.keyspace.name;
        let Some(id) = MapReduceId::of_hidden_keyspace(name) else { continue };
        if jobs.phase(id).is_some_and(Phase::is_final)
            && let Err(failure) = client.drop_keyspace(name).await
        {
            tracing::debug!(%failure, name, "the keyspace of an attempt was not dropped");
        }
    }
    // Every node does this, but only once there is something to remove.
    if !jobs.outdated(FINISHED_MAX).is_empty()
        && let Err(failure) = remove_outdated(&client.keyspace(KEYSPACE), jobs).await
    {
        tracing::debug!(%failure, "old jobs were not removed");
    }
    let _ = tokio::task::spawn_blocking(move || remove_results(&results, &in_use)).await;
}

/// Deletes the oldest finished jobs, and input pages left by interrupted submissions.
async fn remove_outdated(keyspace: &Keyspace, jobs: &MapReduceView) -> Result<(), Failure> {
    for id in jobs.outdated(FINISHED_MAX) {
        if let Some(job) = jobs.get(id) {
            keyspace.transact(plan::remove((id, job))).await?;
        }
    }
    let newest = jobs.iter().map(|(id, _)| id.0).max().unwrap_or(0);
    let mut pages = keyspace.scan(Keys::prefix("input/")).keys_only();
    while let Some(page) = pages.next().await? {
        let key = String::from_utf8_lossy(&page.key).into_owned();
        let id = key.split('/').nth(1).and_then(|id| id.parse().ok()).map(MapReduceId);
        let is_old = |id: &MapReduceId| id.0 < newest.saturating_sub(FINISHED_MAX as u64);
        if let Some(id) = id.filter(|id| is_old(id) && jobs.get(*id).is_none()) {
            keyspace.delete_range(Keys::prefix(format!("input/{id}/")), Previous::Drop).await?;
        }
    }
    Ok(())
}

fn remove_results(results: &Path, in_use: &BTreeSet<MapReduceId>) {
    let entries = |folder: &Path| fs::read_dir(folder).into_iter().flatten().flatten();
    for folder in entries(results) {
        let id = folder.file_name().to_string_lossy().parse().map(MapReduceId);
        if id.is_ok_and(|id| !in_use.contains(&id)) {
            for file in entries(&folder.path()).filter(|file| !is_recent_output(file)) {
                let _ = fs::remove_file(file.path());
            }
            let _ = fs::remove_dir(folder.path());
        }
    }
}

fn is_recent_output(file: &DirEntry) -> bool {
    let modified = file.metadata().and_then(|metadata| metadata.modified());
    file.file_name().to_string_lossy().starts_with(&Task::Collect.to_string())
        && modified.is_ok_and(|at| at.elapsed().unwrap_or_default() < OUTPUT_KEPT_FOR)
}
