//! What a keyspace passes on to the one that replaces it: each setting that differs from the
//! default. The new keyspace keeps its own value of the others.
//!
//! [`Settings::of`] names every field of the catalog that can describe a keyspace. So a new setting
//! does not compile until it is passed on, or listed there as something else.

use atoll_api::TxnOp;
use atoll_base::KeyspaceId;

use super::{KeyspaceSpec, can_split, set};
use crate::catalog::balance::{BalanceRecords, KeyspacePolicy};
use crate::catalog::quota::Quota;
use crate::catalog::region::RegionPolicy;
use crate::catalog::replica_goal::{BUILT_IN_REPLICAS, ReplicaGoal};
use crate::catalog::{Catalog, KeyspaceRecord};
use crate::descriptor::{Protocol, ShardOptions, votes};

impl Catalog {
    /// The replicas that a backup or a replacement of a keyspace keeps: its goal, or what its
    /// shards have if an operator has added members to them all.
    #[must_use]
    pub fn replicas_to_keep(&self, keyspace: KeyspaceId) -> Option<u32> {
        let count = match self.replica_goal(keyspace)? {
            ReplicaGoal::Exactly(count) => Some(count),
            ReplicaGoal::AtLeast(_) | ReplicaGoal::BuiltIn(_) => {
                let fewest = self.shards_in(keyspace, b"", None).map(votes).min();
                self.replicas_wanted(keyspace).max(fewest)
            }
        };
        count.map(|count| count as u32)
    }
}

/// The settings of a keyspace in the catalog; `None` for one that has its default. The limits of
/// history are in the shards: see [`atoll_api::ShardHistory::settings`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Settings {
    /// The replication protocol.
    pub protocol: Option<Protocol>,
    /// The number of replicas.
    pub replicas: Option<u32>,
    /// The minimum of in-sync replicas. With primary-backup it is always set, as `replicas` is.
    pub min_in_sync: Option<u32>,
    /// Whether reads use a leader lease.
    pub lease_reads: Option<bool>,
    /// The revisions of history that it was created with.
    pub history_revisions: Option<u64>,
    /// Where it is stored.
    pub regions: Option<RegionPolicy>,
    /// How it splits.
    pub splits: Option<KeyspacePolicy>,
    /// Its quota.
    pub quota: Option<Quota>,
    /// Whether the last writer wins among concurrent values.
    pub last_writer_wins: Option<bool>,
}

impl Settings {
    /// The settings of the keyspace `name`; none if it does not exist.
    #[must_use]
    pub fn of(catalog: &Catalog, name: &str) -> Self {
        let Some(at) = catalog.keyspace(name) else { return Self::default() };
        let KeyspaceRecord { name: _, id, protocol, replicas, options, unknown: _ } = at.record;
        let ShardOptions { lease_reads, history_revisions } = options;
        let BalanceRecords {
            keyspaces,
            placements,
            quotas,
            // These describe the cluster, its nodes or single shards. A schedule names keyspaces.
            settings: _,
            nodes: _,
            shards: _,
            moves: _,
            operations: _,
            limits: _,
            copysets: _,
            steps: _,
            regions: _,
            cleaned: _,
            schedules: _,
            admissions: _,
        } = catalog.balance();
        // Added members can make a number that no new keyspace may have.
        let kept = catalog.replicas_to_keep(id).unwrap_or(replicas).min(protocol.replicas_max());
        let is_even = protocol == Protocol::Raft && kept.is_multiple_of(2);
        let kept = kept.saturating_sub(u32::from(is_even));
        let is_goal_chosen = match catalog.replica_goal(id) {
            Some(ReplicaGoal::Exactly(_)) => true,
            Some(ReplicaGoal::AtLeast(count)) => count != BUILT_IN_REPLICAS,
            Some(ReplicaGoal::BuiltIn(_)) | None => false,
        };
        // The minimum of in-sync replicas depends on their number, so both go with primary-backup.
        let has_chosen_replicas = is_goal_chosen
            || kept as usize > BUILT_IN_REPLICAS
            || protocol == Protocol::PrimaryBackup;
        let in_sync = catalog.shards_in(id, b"", None).filter_map(|it| catalog.in_sync(it.shard));
        let splits = keyspaces.get(id.0.into()).copied();
        Self {
            protocol: Some(protocol).filter(|it| *it != Protocol::Raft),
            replicas: has_chosen_replicas.then_some(kept),
            min_in_sync: in_sync.map(|it| it.min_in_sync).max(),
            lease_reads: lease_reads.then_some(true),
            history_revisions: Some(history_revisions).filter(|it| *it != 0),
            regions: placements.get(id.0.into()).filter(|it| !it.is_empty()).cloned(),
            splits: splits.filter(|it| !it.auto_split || it.target_shards != 0),
            quota: quotas.get(id.0.into()).copied().filter(|it| *it != Quota::default()),
            last_writer_wins: at.record.last_writer_wins().then_some(true),
        }
    }

    /// The settings that the keyspace `name` passes on to a leaderless or a strict keyspace. Data
    /// and programs of one kind don't fit the other, so the other kind keeps its own protocol,
    /// replicas and shard options.
    #[must_use]
    pub fn passed_on(catalog: &Catalog, name: &str, to_leaderless: bool) -> Self {
        let all = Self::of(catalog, name);
        if all.protocol.is_some_and(Protocol::is_hashed) == to_leaderless {
            return all;
        }
        Self { regions: all.regions, splits: all.splits, quota: all.quota, ..Self::default() }
    }

    /// Puts the settings with which a keyspace is created into its specification. Returns its
    /// minimum of in-sync replicas and its region policy.
    #[must_use]
    pub fn apply_to(self, spec: &mut KeyspaceSpec) -> (Option<u32>, Option<RegionPolicy>) {
        let Self {
            protocol,
            replicas,
            min_in_sync,
            lease_reads,
            history_revisions,
            regions,
            // The rename passes these on.
            splits: _,
            quota: _,
            last_writer_wins: _,
        } = self;
        spec.protocol = protocol.unwrap_or(spec.protocol);
        spec.replicas = replicas.or(spec.replicas);
        spec.options.lease_reads = lease_reads.unwrap_or(spec.options.lease_reads);
        spec.options.history_revisions =
            history_revisions.unwrap_or(spec.options.history_revisions);
        (min_in_sync, regions)
    }
}

/// Passes on the settings of the keyspace `name` that can change at any time. The caller writes
/// the record `new`.
pub(super) fn pass_on(catalog: &Catalog, name: &str, new: &mut KeyspaceRecord, txn: &mut TxnOp) {
    // Unless the number is marked as the operator's, `default` would grow to three replicas.
    let goal = catalog.keyspace(name).and_then(|at| catalog.replica_goal(at.record.id));
    if goal == Some(ReplicaGoal::Exactly(new.replicas as usize)) {
        *new = new.with_exact_replicas(new.replicas);
    }
    let Settings { splits, quota, last_writer_wins, .. } = Settings::of(catalog, name);
    if let Some(wins) = last_writer_wins.filter(|_| new.protocol.is_hashed()) {
        *new = new.with_last_writer_wins(wins);
    }
    if let Some(quota) = quota {
        // An equal quota is written too, since it may be removed meanwhile.
        set(txn, &catalog.balance().quotas, new.id.0.into(), Some(&quota));
    }
    if let Some(splits) = splits.filter(|_| can_split(name, new.protocol)) {
        set(txn, &catalog.balance().keyspaces, new.id.0.into(), Some(&splits));
    }
}
