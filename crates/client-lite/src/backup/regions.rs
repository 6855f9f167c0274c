//! The region policies in a backup, and the policy that a restored keyspace gets.

use atoll_backup_files::error::BackupError;
use atoll_backup_files::manifest::{SavedKeyspace, SavedRegions};
use atoll_cluster::{Catalog, plan};

use super::transfer::Backup;
use crate::{Failure, KeyspaceSpec, Protocol, RegionPolicy};

impl Backup {
    /// Restores without the region policies in the backup, so that its data may be stored in any
    /// region. A keyspace that is replaced passes on its own policy.
    pub fn ignore_regions(mut self) -> Self {
        self.ignores_regions = true;
        self
    }
}

pub(super) fn save(policy: &RegionPolicy) -> SavedRegions {
    SavedRegions {
        home: policy.home.as_ref().map(ToString::to_string),
        only: policy.only.iter().map(ToString::to_string).collect(),
        survives_region: policy.survives_region,
        read_in: policy.read_in.iter().map(ToString::to_string).collect(),
    }
}

fn load(saved: &SavedRegions) -> Result<RegionPolicy, Failure> {
    let mut policy = RegionPolicy::default();
    policy.home = saved.home.as_deref().map(str::parse).transpose()?;
    policy.only = saved.only.iter().map(|name| name.parse()).collect::<Result<_, _>>()?;
    policy.survives_region = saved.survives_region;
    policy.read_in = saved.read_in.iter().map(|name| name.parse()).collect::<Result<_, _>>()?;
    Ok(policy)
}

/// The minimum of in-sync replicas with which a keyspace is restored.
pub(super) fn min_in_sync(saved: &SavedKeyspace, spec: &KeyspaceSpec) -> Option<u32> {
    saved.min_in_sync.min(spec.replicas).filter(|_| spec.protocol == Protocol::PrimaryBackup)
}

/// The policy of the backup, or else that of the keyspace which it replaces or is a copy of: the
/// first that keeps to the allowed regions of all. Refuses a policy that the cluster can't satisfy.
pub(super) fn policy(
    transfer: &Backup,
    catalog: &Catalog,
    saved: &SavedKeyspace,
    spec: &mut KeyspaceSpec,
) -> Result<RegionPolicy, BackupError> {
    let refuse = |why: String| {
        let remedy = "--ignore-regions restores without the backup's region policies";
        BackupError::Refused(format!("restore refused: {why}; {remedy}"))
    };
    let own = saved.regions.as_ref().filter(|_| !transfer.ignores_regions).map(load).transpose()?;
    let original = transfer.original_of(&saved.name).filter(|_| !transfer.ignores_regions);
    let of = |name: &str| catalog.region_policy(catalog.keyspace(name)?.record.id);
    let sources = [
        (own.as_ref(), "in the backup"),
        (of(&saved.name), "here"),
        (original.and_then(of), "in its original"),
    ];
    let all: Vec<_> = sources.into_iter().filter_map(|(it, source)| Some((it?, source))).collect();
    if all.is_empty() {
        return Ok(RegionPolicy::default());
    }
    let fits_all = |it: &&RegionPolicy| all.iter().all(|(other, _)| it.is_within(other));
    let Some(policy) = all.iter().map(|(it, _)| *it).find(fits_all) else {
        let all: Vec<_> = all.iter().map(|(it, source)| format!("\"{it}\" {source}")).collect();
        return Err(refuse(format!("{} is {}", saved.name, all.join(", and "))));
    };
    // The record of `default` keeps the number that the cluster began with.
    if policy.survives_region {
        spec.replicas = spec.replicas.max(Some(3));
    }
    let min = min_in_sync(saved, spec);
    let checked = plan::region::check_new(catalog, (&saved.name, spec), min, policy);
    checked.map_err(|failure| refuse(failure.message))?;
    Ok(policy.clone())
}
