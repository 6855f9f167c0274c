//! What a restore refuses or leaves out in a cluster of an older format. Whatever is left out gets
//! a note. Each check can go once every supported format has its feature.

use std::time::Duration;

use atoll_api::HistoryLimits;
use atoll_backup_files::manifest::{DataFile, ERROR_FILES, Manifest, SavedKeyspace};
use atoll_base::Feature;

use crate::backup::transfer::Backup;
use crate::{ClusterFormat, Failure, LoadData, Protocol};

/// The saved limits of a keyspace's history that the cluster can store.
pub(super) struct Limits {
    pub(super) history: Option<HistoryLimits>,
    pub(super) undo_window: Option<Duration>,
}

/// Refuses a backup with data that the format can't store.
///
/// Without [`Feature::ExpiryTimes`] only strict keyspaces can let keys expire, by leases.
pub(super) fn check_format(format: ClusterFormat, manifest: &Manifest) -> Result<(), Failure> {
    let mut expiring = manifest.keyspaces.iter().filter(|saved| saved.expiring() > 0);
    if expiring.any(|saved| saved.protocol == Protocol::Leaderless.name()) {
        format.require_feature(Feature::ExpiryTimes)?;
    }
    if manifest.keyspaces.iter().any(|saved| !saved.leases.is_empty()) {
        format.require_feature(Feature::LeaseRestores)?;
    }
    if manifest.has_jetstream() {
        format.require_feature(Feature::JetStream)?;
    }
    if manifest.has_stored_schedules() {
        format.require_feature(Feature::StoredSchedules)?;
    }
    if manifest.has_postponed_jobs() {
        format.require_feature(Feature::PostponedJobs)?;
    }
    if manifest.has_controls() {
        format.require_feature(Feature::StreamControls)?;
    }
    if manifest.has_partitions() {
        format.require_feature(Feature::PartitionedStreams)?;
    }
    format.require_feature(Feature::Restores)
}

pub(super) fn limits(transfer: &Backup, saved: &SavedKeyspace) -> Limits {
    let keeps = |feature, note| allows(transfer, feature, &saved.name, note);
    let history = saved.history.filter(|_| keeps(Feature::HistoryLimits, "limits of history need"));
    let window =
        saved.undo_window_ms.filter(|_| keeps(Feature::UndoWindows, "an undo window needs"));
    if saved.quota_bytes.or(saved.quota_rate).is_some() {
        // The plan that gives the keyspace its name sets or omits the quotas.
        keeps(Feature::Quotas, "quotas need");
    }
    Limits { history: history.map(Into::into), undo_window: window.map(Duration::from_millis) }
}

/// Whether the cluster can store nothing of this file of a stream.
pub(super) fn leaves_out(transfer: &Backup, file: &DataFile) -> bool {
    file.name.starts_with(ERROR_FILES)
        && !allows(transfer, Feature::JobErrors, &file.name, "the last errors of jobs need")
}

/// Whether the jobs in this block lose their names.
pub(super) fn loses_names(transfer: &Backup, file: &DataFile, block: &LoadData) -> bool {
    let LoadData::Messages { messages, .. } = block else { return false };
    messages.iter().any(|it| it.job_name().is_some())
        && !allows(transfer, Feature::NamedJobs, &file.name, "the names of jobs need")
}

/// Returns whether the cluster has the feature. If not, it notes what the keyspace or file lacks.
fn allows(transfer: &Backup, feature: Feature, name: &str, what_needs: &str) -> bool {
    let is_allowed = transfer.client.catalog().format().has(feature);
    if !is_allowed {
        transfer.note(format!("{name}: {what_needs} format {}", feature.format()));
    }
    is_allowed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_format_refuses_a_backup_with_stored_schedules() {
        let file = DataFile { name: "schedules-1".into(), ..DataFile::default() };
        let saved = SavedKeyspace { streams: vec![file], ..SavedKeyspace::default() };
        let mut manifest = Manifest::default();
        manifest.keyspaces.push(saved);
        assert!(check_format(Feature::StoredSchedules.format_before(), &manifest).is_err());
        assert!(check_format(Feature::StoredSchedules.format(), &manifest).is_ok());
    }
}
