//! Checks and prepares the input of a job's tasks on this node.

use std::fs;
use std::path::{Path, PathBuf};

use atoll_base::KeyspaceId;
use atoll_client::{
    Client, Code, Failure, KeyRange, Keyspace, NodeId, Revision, Role, ShardId, Snapshot,
    SnapshotPart,
};
use atoll_cluster::catalog::Catalog;
use atoll_cluster::mapreduce::{
    Fit, MapReduceId, MapReduceInput, MapReduceRecord, MapReduceRegions, Task, plan,
};
use atoll_job::{Functions, Job, ObjectOutput, SUCCESS, ShardRange, Split, SplitRange};
use bytes::BytesMut;

use super::limits::MapReduceLimits;

/// A job, ready to run its tasks here.
pub(super) struct PreparedRun {
    pub(super) id: MapReduceId,
    pub(super) record: MapReduceRecord,
    pub(super) splits: Vec<Split>,
    /// For each range of each split, or none.
    checksums: Vec<u32>,
    keyspaces: Vec<(String, KeyspaceId)>,
    pub(super) functions: Functions,
    pub(super) limits: MapReduceLimits,
    pub(super) regions: MapReduceRegions,
    /// Why its regions are unknown, so that its tasks must fail.
    pub(super) refusal: Option<String>,
    /// Why this node cannot run one of the map tasks.
    pub(super) obstacle: Option<String>,
    /// How well this node suits each map task.
    fits: Vec<Fit>,
    /// Keeps the history of input keyspaces, also after the client has left.
    _snapshot: Option<Snapshot>,
}

impl PreparedRun {
    /// Reads the input pages of a job. `Err(text)` is why this node cannot run any of its tasks.
    pub(super) async fn load(
        keyspace: &Keyspace,
        (id, record): (MapReduceId, MapReduceRecord),
        node: NodeId,
        limits: MapReduceLimits,
    ) -> Result<Result<Self, String>, Failure> {
        let mut input = BytesMut::new();
        for page in 0..record.pages {
            let Some(page) = keyspace.get(plan::page_key(id, page)).await? else {
                return Ok(Err(format!("input page {page} is missing")));
            };
            input.extend_from_slice(&page.value);
        }
        let MapReduceInput { splits, files, checksums, regions, keyspaces } =
            match MapReduceInput::decode(input.freeze()) {
                Ok(input) => input,
                Err(error) => return Ok(Err(error.to_string())),
            };
        let _snapshot = hold_history(keyspace.client(), &splits).await?;
        let mut catalog = keyspace.client().catalog();
        if regions.policy.is_empty() && catalog.balance().regions().next().is_some() {
            // The policy of an input may be new.
            catalog = keyspace.client().newest_catalog().await?;
        }
        let prepare = move || {
            let job = Job { files, ..record.job.clone() };
            let functions = job.functions().map_err(|error| error.to_string())?;
            let functions =
                functions.inherit_only(&limits.variables).with_object_store(limits.store.clone());
            let regions = regions.or_of(&catalog, job.keyspace_inputs().map(|(_, name)| name));
            let refusal = regions.as_ref().err().map(|failure| failure.message.clone());
            let (obstacle, fits) = (None, Vec::new());
            let job = Self {
                id,
                record,
                splits,
                checksums,
                keyspaces,
                functions,
                limits,
                regions: regions.unwrap_or_default(),
                refusal,
                obstacle,
                fits,
                _snapshot,
            };
            job.checked(&catalog, node)
        };
        let prepared = tokio::task::spawn_blocking(prepare).await;
        prepared.map_err(|error| Failure::new(Code::Internal, error.to_string()))
    }

    fn checked(mut self, catalog: &Catalog, node: NodeId) -> Result<Self, String> {
        let system = catalog.shard(ShardId::SYSTEM).map(|shard| &shard.record.descriptor);
        if system.and_then(|shard| shard.role_of(node)) == Some(Role::Witness) {
            return Err("it is a witness".to_owned());
        }
        if let Some(obstacle) = self.regions.obstacle(self.limits.region.as_ref()) {
            return Err(obstacle);
        }
        if self.functions.runs_commands() && !self.limits.allows_programs {
            return Err("it runs no programs of jobs (setting job_programs)".to_owned());
        }
        self.record.job.output_url().map_or(Ok(()), |url| self.limits.buckets.check(url))?;
        if self.record.has_shared_folder() || self.output().is_some() {
            self.check_staging()?;
        }
        for (map, split) in (0..).zip(&self.splits) {
            let is_local = |range| self.local_shard(catalog, node, range).is_some();
            let fit = match self.check_files(map) {
                Ok(()) if split.shards.iter().all(is_local) => Fit::Local,
                Ok(()) => Fit::Remote,
                Err(obstacle) => {
                    self.obstacle.get_or_insert(obstacle);
                    Fit::Unable
                }
            };
            self.fits.push(fit);
        }
        Ok(self)
    }

    /// The keyspace of a range, if the input of the job has its id.
    pub(super) fn keyspace_id(&self, range: &ShardRange) -> Option<KeyspaceId> {
        self.keyspaces.iter().find(|(name, _)| *name == range.keyspace).map(|(_, id)| *id)
    }

    /// The shard in which a range starts, if `node` has its data.
    pub(super) fn local_shard(
        &self,
        catalog: &Catalog,
        node: NodeId,
        range: &ShardRange,
    ) -> Option<ShardId> {
        let by_name = || Some(catalog.keyspace(&range.keyspace)?.record.id);
        let shard = catalog.shard_of(self.keyspace_id(range).or_else(by_name)?, &range.start)?;
        (shard.role_of(node)? != Role::Witness).then_some(shard.shard)
    }

    pub(super) fn fit(&self, task: Task) -> Fit {
        let Task::Map(map) = task else { return Fit::Local };
        self.fits.get(map as usize).copied().unwrap_or(Fit::Local)
    }

    /// Where this node writes the results of tasks.
    pub(super) fn folder(&self) -> PathBuf {
        match self.record.has_shared_folder() {
            true => PathBuf::from(&self.record.staging),
            false => self.limits.results.join(self.id.to_string()),
        }
    }

    /// The output folder, if the job has one.
    pub(super) fn output(&self) -> Option<PathBuf> {
        self.record.job.output_path()
    }

    /// The output, if it is in an object store.
    pub(super) fn object_output(&self) -> Option<ObjectOutput<'_>> {
        self.record.job.output_url().map(|url| ObjectOutput::new(&*self.limits.store, url))
    }

    /// The first line of the output's `_SUCCESS`.
    pub(super) fn marker(&self) -> String {
        self.folder().file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn check_staging(&self) -> Result<(), String> {
        let staging = Path::new(&self.record.staging);
        // Published beside or around the staging folder, and nowhere else.
        let output = self.output().filter(|it| [it.parent(), Some(it)].contains(&staging.parent()));
        let output = output.ok_or("the output is not beside the staging folder")?;
        if staging.is_dir() {
            // The parent gets the output. It must be allowed too if the staging folder is a link.
            let is_inside = staging.parent() == Some(&output);
            return self.check_allowed(staging).and(if is_inside {
                self.check_allowed(&output)
            } else {
                Ok(())
            });
        }
        // A node may have died between publishing the output and recording that.
        let is_own = |text: String| text.lines().next() == Some(&self.marker());
        let success = output.join(SUCCESS);
        if self.check_allowed(&success).is_ok() && fs::read_to_string(success).is_ok_and(is_own) {
            return Ok(());
        }
        Err(format!("it does not see the folder {}", staging.display()))
    }

    /// Checks that this node sees the files of a map task, and may read them.
    pub(super) fn check_files(&self, map: u32) -> Result<(), String> {
        let ranges = self.splits.get(map as usize).map(|split| &split.ranges);
        for range in ranges.into_iter().flatten() {
            if range.file.is_object() {
                self.limits.buckets.check(&range.file.name)?;
                continue;
            }
            let path = self.record.job.folder.join(&range.file.name);
            if !path.exists() {
                let bytes = range.file.len;
                return Err(format!("it does not see {} with {bytes} bytes", path.display()));
            }
            self.check_allowed(&path)?;
        }
        Ok(())
    }

    /// Checks that the files of a map task are as they were submitted, or only appended to.
    pub(super) fn check_unchanged(&self, map: u32) -> Result<(), String> {
        let (folder, mut splits) = (&self.record.job.folder, self.splits.iter());
        let before: usize = splits.by_ref().take(map as usize).map(|it| it.ranges.len()).sum();
        let ranges = splits.next().into_iter().flat_map(|split| &split.ranges);
        for (at, SplitRange { file, .. }) in (before..).zip(ranges) {
            if file.is_object() {
                // Each read checks its version.
                continue;
            }
            let checksum = self.checksums.get(at);
            if !file.is_here(folder) && !checksum.is_some_and(|it| file.has_grown(folder, *it)) {
                return Err(format!("{} was changed after the job was submitted", file.name));
            }
        }
        Ok(())
    }

    /// Links are followed first, so that none leads out of the allowed folders.
    fn check_allowed(&self, path: &Path) -> Result<(), String> {
        let real =
            fs::canonicalize(path).map_err(|error| format!("{}: {error}", path.display()))?;
        let is_within = |folder: &PathBuf| {
            fs::canonicalize(folder).is_ok_and(|folder| real.starts_with(folder))
        };
        if self.limits.folders.iter().any(is_within) {
            return Ok(());
        }
        Err(format!("{} is in no folder of the setting job_folders", real.display()))
    }
}

async fn hold_history(client: &Client, splits: &[Split]) -> Result<Option<Snapshot>, Failure> {
    let part = |ShardRange { keyspace, start, end, revision, .. }| SnapshotPart {
        keyspace,
        // History is held by range.
        shard: ShardId::default(),
        range: KeyRange { start, end },
        revision: Revision(revision),
    };
    let parts = splits.iter().flat_map(|split| split.shards.clone()).map(part).collect();
    match client.resume_snapshot(parts).await {
        // The keyspace was dropped or renamed. A map task that can't read it reports that.
        Err(failure) if failure.code == Code::NotFound => Ok(None),
        snapshot => snapshot.map(Some),
    }
}

/// The tail of a log, truncated to fit in a record.
pub(super) fn log_text(lines: impl IntoIterator<Item = String>) -> String {
    const BYTES_MAX: usize = 16 << 10;
    let mut text: String = lines.into_iter().flat_map(|line| [line, "\n".to_owned()]).collect();
    if text.len() > BYTES_MAX {
        let from = text.ceil_char_boundary(text.len() - BYTES_MAX);
        text.drain(..from);
    }
    text
}
