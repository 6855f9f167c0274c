//! Reads copies of the nodes' disks, as `atoll backup create --from-data` does.
//!
//! The result must be a state that the cluster has or gets, and the folders of all nodes must have
//! every acknowledged write (`docs/backup.md`, "After losing a majority"). Two shards of the result
//! are then backed up and restored. Nothing here changes the run.

use std::collections::BTreeSet;
use std::sync::Arc;

use atoll_base::{LogIndex, NodeId, Rng, ShardId, cov_mark};
use atoll_node::offline::{OfflineCluster, Stored};
use atoll_node::records;
use atoll_storage::Engine;

use super::log::SimLog;
use super::rescued_states::Rescues;
use super::{Phase, SimNode, World, index};
use crate::check::restores::{self, Checked, lasting_pairs, same};
use crate::check::{Violation, lookups};
use crate::client::trader::START_AMOUNT;
use crate::value::{TRADED_FROM, decode_value};

/// The mean number of inspections between two rescues.
const RESCUE_EVERY: u64 = 40;

/// What was read from the copies.
#[derive(Default)]
struct Rescue {
    cluster: OfflineCluster,
    /// The copy in which all large values were damaged.
    damaged: Option<Arc<dyn Engine>>,
    /// Whether every write of the cluster must be in the copies.
    is_complete: bool,
}

impl World {
    /// Now and then reads the disks of some nodes, and checks the result.
    pub(super) fn rescue(&mut self) -> Result<(), Violation> {
        let Some(mut rng) = self.rescues.rng.as_mut().map(Rng::fork) else { return Ok(()) };
        if matches!(self.phase, Phase::Closing) {
            // The next phases change replicas behind their logs.
            self.rescues = Rescues::default();
        }
        if self.rescues.rng.is_none() || !rng.chance(1, RESCUE_EVERY) {
            return Ok(());
        }
        let failed = |checker| move |error| Violation::new(checker, format!("{error}"));
        let mut rescue = self.read_copies(&mut rng).map_err(failed("rescue"))?;
        // A replica that has stored nothing yet is read with a server's limits, not with the run's.
        let limits = &self.shell.settings.1.state_machine;
        if rescue.cluster.strict.values().any(|it| it.state.limits() != limits) {
            return Ok(());
        }
        self.check_rescue(&mut rescue).map_err(failed("rescue"))?;
        self.nodes.iter().try_for_each(|node| self.rescues.compare(node))?;
        let shards = rescue.cluster.strict.into_values().filter(|it| !it.state.is_closed());
        let mut shards: Vec<_> =
            shards.filter(|it| it.state.state_hash(&*it.engine).is_ok()).collect();
        rng.shuffle(&mut shards);
        shards.sort_by_key(|it| it.state.stream_names().next().is_none());
        // An only copy keeps placeholders for the values that were damaged.
        let has_all_values =
            rescue.damaged.is_none() && self.nodes.iter().all(|it| it.lost_engine.is_none());
        for shard in shards.iter_mut().take(2).filter(|_| has_all_values) {
            let id = shard.state.shard();
            let failed =
                |checker| move |error| Violation::new(checker, format!("shard {id}: {error}"));
            lookups::check(shard, &mut rng).map_err(failed("lookups"))?;
            restores::check(shard, &mut rng).map_err(failed("restore"))?;
        }
        Ok(())
    }

    /// Compares the rescued states with the replicas of a node that has just had a turn.
    pub(super) fn compare_rescued(&mut self, node: NodeId) {
        let compared = self.rescues.compare(&self.nodes[index(node)]);
        self.record.note(compared);
    }

    /// Reads all nodes or some of them, as they would be after a loss of power.
    fn read_copies(&self, rng: &mut Rng) -> Checked<Rescue> {
        let mut nodes: Vec<_> = self.nodes.iter().collect();
        rng.shuffle(&mut nodes);
        if rng.chance(1, 4) {
            nodes.truncate(rng.range(1, 3) as usize);
        }
        let has_lost =
            |it: &SimNode| it.is_damaged || it.has_lost_write || it.lost_engine.is_some();
        let is_complete = nodes.len() == self.nodes.len() && !self.nodes.iter().any(has_lost);
        let mut rescue = Rescue { is_complete, ..Rescue::default() };
        let mut must_damage = rng.chance(1, 3);
        for node in nodes {
            let disk = node.disk.fork(0);
            disk.limit_capacity(u64::MAX);
            let (_, mut recovered, _) = SimLog::open(&disk, &self.shell.shape.log)?;
            if node.has_lost_log {
                recovered.unexplained = Some("the log is unreadable".to_owned());
            }
            let engine = Arc::new(node.engine.persisted_copy());
            // A server stores a user shard's descriptor before its log. A run's first shards have
            // theirs from the start, so they don't wait for that.
            let stored =
                BTreeSet::from_iter(records::descriptors(&*engine)?.iter().map(|it| it.shard));
            let is_unknown =
                |it: &ShardId| recovered.shards.contains_key(it) && !stored.contains(it);
            rescue.is_complete &= !self.shell.user_shards().iter().any(is_unknown);
            if must_damage && engine.damage_large_values() {
                must_damage = false;
                rescue.damaged = Some(engine.clone());
                rescue.is_complete = false;
            }
            rescue.cluster.add(node.id, engine, recovered)?;
        }
        // A backup leaves out the keyspaces that were dropped, whose keys may be gone already.
        rescue.cluster.strict.retain(|shard, it| {
            self.observer.catalog.keyspace_name(it.state.keyspace()).is_some()
                || self.shell.founding.iter().any(|it| it.shard == *shard)
        });
        Ok(rescue)
    }

    fn check_rescue(&mut self, rescue: &mut Rescue) -> Checked {
        let Rescue { cluster, damaged, is_complete } = rescue;
        let is_intact =
            |engine: &Arc<dyn Engine>| damaged.as_ref().is_none_or(|it| !Arc::ptr_eq(it, engine));
        self.rescues.hashes.clear();
        for (shard, Stored { state, engine }) in &cluster.strict {
            if is_intact(engine) {
                let last = (state.applied_term(), state.applied());
                self.rescues.hashes.insert(*shard, (last, state.state_hash(&**engine)?));
            } else if cluster.complete.get(shard).is_some_and(|nodes| nodes.len() > 1) {
                // An intact replica was read too, so the chosen one must have all its values.
                state.state_hash(&**engine)?;
            }
        }
        let mut lost = cluster.settle_transactions();
        lost.append(&mut cluster.lost_writes);
        lost.extend(cluster.merge_damaged_replicas());
        if damaged.is_none() {
            same("lost data", &Vec::new(), &lost)?;
        }
        let versions = &self.observer.leaderless.checker;
        for store in
            cluster.leaderless.values().filter(|it| lost.is_empty() && is_intact(&it.engine))
        {
            versions.check_rows(&store.state, &*store.engine)?;
            if *is_complete {
                versions.converged(&store.state.state().has).map_err(|it| it.what)?;
            }
        }
        if *is_complete {
            self.check_applied_writes(cluster)?;
            self.check_accounts(cluster)?;
            cov_mark!("the disks of all nodes had every acknowledged write");
        }
        Ok(())
    }

    /// Each key comes from a state that is at least as new as that of any running replica.
    fn check_applied_writes(&self, cluster: &OfflineCluster) -> Checked {
        let catalog = &self.observer.catalog;
        let lanes = self.nodes.iter().flat_map(SimNode::lanes);
        let replicas =
            lanes.flat_map(|lane| lane.ranges().filter_map(|it| lane.state_machine(it.0)));
        for replica in replicas.filter(|it| it.applied() > LogIndex::ZERO) {
            let (shard, keyspace) = (replica.shard(), replica.keyspace());
            if catalog.shard(shard).is_some() && catalog.live_shard(shard).is_none() {
                continue;
            }
            for (range, owner) in cluster.ranges(keyspace, catalog) {
                let found =
                    owner.map(|it| (it.state.shard(), it.state.applied(), it.state.revision()));
                let is_as_new = found.is_some_and(|(owner, applied, revision)| {
                    revision >= replica.revision()
                        && (owner != shard || applied >= replica.applied())
                });
                if !is_as_new && range.intersection(replica.key_range()).is_some() {
                    let expected = (shard, replica.applied(), replica.revision());
                    let warnings = &cluster.warnings;
                    let text = format!("{range:?} has {found:?}, a replica has {expected:?}");
                    return Err(format!("{text}; warnings: {warnings:?}").into());
                }
            }
        }
        Ok(())
    }

    /// A transfer between shards is rescued entirely or not at all.
    fn check_accounts(&self, cluster: &OfflineCluster) -> Checked {
        let names = [TRADED_FROM, TRADED_FROM + 1].map(|number| format!("/{number:05}"));
        let mut balances = Vec::new();
        for keyspace in cluster.descriptors.keys().filter(|_| self.agents.trader.is_some()) {
            for (range, owner) in cluster.ranges(*keyspace, &self.observer.catalog) {
                let Some(owner) = owner else { continue };
                let mut pairs = lasting_pairs(owner, &range)?;
                pairs.retain(|pair| names.iter().any(|it| pair.key.ends_with(it.as_bytes())));
                balances.extend(pairs.iter().filter_map(|it| Some(decode_value(&it.value)?.1)));
            }
        }
        let total = START_AMOUNT * balances.len() as u64;
        same(&format!("sums of {balances:?}"), &total, &balances.iter().sum())
    }
}
