//! Reads the replicas of stopped nodes, for a backup of a cluster that has lost its majority.
//!
//! Each log is applied to its end, beyond the commit index: a follower learns of a commit after the
//! client does. So the result may contain writes that were never acknowledged. Everything here
//! writes to the engine, which must be a copy.
//!
//! `strict` replays Raft and primary-backup replicas, `leaderless` replays and merges the others,
//! and `newest` chooses among the replicas of several nodes.

mod leaderless;
mod newest;
mod strict;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_base::{Entry, KeyspaceId, LogIndex, NodeId, ShardId};
use atoll_cluster::{Catalog, Descriptor, Protocol};
use atoll_state_machine::{StateMachine, VersionStore};
use atoll_storage::{Engine, Recovered, ShardLog};

use crate::knobs;
use crate::records::{self, RecordsError};

/// Why one replica can't be read further.
type Cause = Box<dyn std::error::Error>;

/// The state of a replica, in the engine of its node.
pub struct Stored<T> {
    /// The state.
    pub state: T,
    /// The engine that it is read from.
    pub engine: Arc<dyn Engine>,
}

/// The newest state of each shard in the nodes that were added.
#[derive(Default)]
pub struct OfflineCluster {
    /// Raft and primary-backup shards. Those of different nodes may overlap.
    pub strict: BTreeMap<ShardId, Stored<StateMachine>>,
    /// Leaderless shards, each merged from all its replicas.
    pub leaderless: BTreeMap<ShardId, Stored<VersionStore>>,
    /// The nodes whose replica of a shard was read to the end of an undamaged log.
    pub complete: BTreeMap<ShardId, Vec<NodeId>>,
    /// The descriptors that the nodes have stored, by keyspace.
    pub descriptors: BTreeMap<KeyspaceId, BTreeMap<ShardId, Descriptor>>,
    /// What could not be read or decided.
    pub warnings: Vec<String>,
    /// The leaderless shards of which a replica was read that was neither joining nor rebuilding.
    pub caught_up: BTreeSet<ShardId>,
    /// The commands in logs that need a damaged table or value.
    pub lost_writes: Vec<String>,
    /// Damaged leaderless replicas, which are merged after the intact ones.
    damaged: Vec<(Descriptor, Stored<VersionStore>)>,
}

/// The storage of one node.
struct NodeData {
    node: NodeId,
    engine: Arc<dyn Engine>,
    log: Recovered,
}

impl OfflineCluster {
    /// Adds the replicas of a node. A damaged one becomes a warning.
    ///
    /// # Errors
    /// When the list of the node's replicas can't be read.
    pub fn add(
        &mut self,
        node: NodeId,
        engine: Arc<dyn Engine>,
        log: Recovered,
    ) -> Result<(), RecordsError> {
        let mut descriptors = records::descriptors(&*engine)?;
        self.note_descriptors(&descriptors);
        // The catalog's log may be durable before its descriptor is.
        if descriptors.iter().all(|descriptor| descriptor.shard != ShardId::SYSTEM) {
            descriptors.push(Catalog::system_descriptor(&[]));
        }
        self.add_replicas(descriptors, &NodeData { node, engine, log });
        Ok(())
    }

    /// Adds the `shards` that a rebuild has left behind in a damaged engine. Its other replicas were
    /// moved out, and lack keys.
    ///
    /// # Errors
    /// As [`Self::add`].
    pub fn add_set_aside(
        &mut self,
        node: NodeId,
        engine: Arc<dyn Engine>,
        log: Recovered,
        shards: &[ShardId],
    ) -> Result<(), RecordsError> {
        let mut descriptors = records::descriptors(&*engine)?;
        descriptors.retain(|it| shards.contains(&it.shard));
        self.add_replicas(descriptors, &NodeData { node, engine, log });
        Ok(())
    }

    fn note_descriptors(&mut self, descriptors: &[Descriptor]) {
        for it in descriptors {
            self.descriptors.entry(it.keyspace).or_default().insert(it.shard, it.clone());
        }
    }

    fn add_replicas(&mut self, descriptors: Vec<Descriptor>, data: &NodeData) {
        let mut strict = Vec::new();
        for descriptor in descriptors {
            let shard = descriptor.shard;
            if descriptor.protocol != Protocol::Leaderless {
                strict.push(descriptor);
            } else if let Err(cause) = self.add_leaderless(&descriptor, data) {
                self.warn(shard, data.node, &cause);
            }
        }
        self.add_strict(strict, data);
    }

    fn warn(&mut self, shard: ShardId, node: NodeId, cause: &Cause) {
        let cause = crate::error_text::text_of(cause.as_ref());
        self.warnings.push(format!("shard {shard} on node {node} was not read in full: {cause}"));
    }
}

impl NodeData {
    fn log_of(&self, shard: ShardId) -> Option<&ShardLog> {
        self.log.shards.get(&shard).map(|recovered| &recovered.log)
    }

    /// The next entries after `applied`; none at the end of an undamaged log.
    fn entries_after(&self, shard: ShardId, applied: LogIndex) -> Result<Vec<Entry>, Cause> {
        let mut entries = Vec::new();
        if let Some(log) = self.log_of(shard) {
            let first = log.first_index();
            if applied.next() < first {
                return Err(format!(
                    "its engine ends at entry {applied}, its log begins at {first}"
                )
                .into());
            }
            log.entries(
                applied.next(),
                log.last_index().next(),
                knobs::offline_batch_bytes(),
                &mut entries,
            )?;
        }
        match self.log.shards.get(&shard).map_or(&self.log.unexplained, |it| &it.damaged) {
            Some(damage) if entries.is_empty() => Err(damage.as_str().into()),
            _ => Ok(entries),
        }
    }
}
