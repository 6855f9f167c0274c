//! Primary-backup shards: every in-sync replica has every committed entry (PRIMARY-1), a term has
//! one primary in one run of its process (PRIMARY-2), and the set keeps its minimum size.
//!
//! Source: PacificA (MSR-TR-2008-25), the commit and reconfiguration invariants. Records are taken
//! from what the catalog's replicas apply, logs from [`Logs`]. A primary that serves after it was
//! replaced (PRIMARY-3) is found by the linearizability checker.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{NodeId, ShardId, Term, cov_mark};
use atoll_raft::InSyncRecord;

use super::Violation;
use super::logs::Logs;

/// The records and primaries seen so far.
#[derive(Default, Debug)]
pub struct InSyncSets {
    newest: BTreeMap<ShardId, InSyncRecord>,
    appointed: BTreeMap<(ShardId, Term), NodeId>,
    /// Terms in which the primary has sent messages, and has not crashed since.
    active: BTreeSet<(NodeId, ShardId, Term)>,
    /// Replicas that lost entries to damage, until they leave the set. Leader completeness checks
    /// their takeovers.
    damaged: BTreeSet<(ShardId, NodeId)>,
}

impl InSyncSets {
    /// The catalog holds `record` for `shard`.
    ///
    /// # Errors
    /// When it cannot follow the record before it.
    pub fn recorded(&mut self, shard: ShardId, record: InSyncRecord) -> Result<(), Violation> {
        let old = self.newest.entry(shard).or_insert_with(|| record.clone());
        if record.revision <= old.revision {
            return Ok(());
        }
        let is_takeover = record.term > old.term;
        let stays = |node: &NodeId| old.nodes.contains(node) && record.nodes.contains(node);
        self.damaged.retain(|(of, node)| *of != shard || !old.nodes.contains(node) || stays(node));
        let minimum = record.min_in_sync as usize;
        let is_eviction = is_takeover
            && record.primary.is_none()
            && old.nodes.len() <= minimum
            && record.nodes.len() + 1 == old.nodes.len()
            && record.nodes.iter().all(stays)
            && old.primary.as_ref().is_some_and(stays);
        // Allowed by docs/design/balancing.md: "takes the node out of the in-sync set, in a new term.
        // The change ends; requests are refused until a replacement is in sync"
        if is_eviction {
            cov_mark!("exempt: a leaving node was taken out of a minimal in-sync set");
            *old = record;
            return Ok(());
        }
        // Only an eviction leaves a set below its minimum, and such a set loses no further member.
        let is_large_enough = record.nodes.len() >= minimum || old.nodes.iter().all(stays);
        let is_valid = is_large_enough
            && (is_takeover || (record.term, record.primary) == (old.term, old.primary));
        let Some(primary) = record.primary.filter(|node| is_valid && stays(node)) else {
            return Err(violation(format!("shard {shard}: {record:?} follows {old:?}")));
        };
        if is_takeover {
            self.appointed.insert((shard, record.term), primary);
        }
        *old = record;
        Ok(())
    }

    /// `node` acts as the leader of `shard` in `term`.
    ///
    /// # Errors
    /// When no record appointed it, or it used this term before a restart.
    pub fn led(&mut self, shard: ShardId, term: Term, node: NodeId) -> Result<(), Violation> {
        if !self.newest.contains_key(&shard) || !self.active.insert((node, shard, term)) {
            return Ok(());
        }
        if self.appointed.remove(&(shard, term)) == Some(node) {
            return Ok(());
        }
        Err(violation(format!("shard {shard}: this run of node {node} was not given term {term}")))
    }

    /// `node` lost power.
    pub fn crashed(&mut self, node: NodeId) {
        self.active.retain(|(active, ..)| *active != node);
    }

    /// `node` knows that it lost entries of `shard`.
    pub fn damaged(&mut self, shard: ShardId, node: NodeId) {
        self.damaged.insert((shard, node));
    }

    /// Compares the in-sync set of `shard` with the logs.
    ///
    /// # Errors
    /// When a replica in the set lacks the last committed entry.
    pub fn check(&self, shard: ShardId, logs: &Logs) -> Result<(), Violation> {
        let Some(record) = self.newest.get(&shard) else { return Ok(()) };
        for node in &record.nodes {
            let Some(index) = logs.missing_commit(*node, shard) else { continue };
            // Allowed by docs/design/primary-backup.md: "A replica that lost log entries does not
            // take over until it has them again."
            if self.damaged.contains(&(shard, *node)) {
                cov_mark!("exempt: a damaged replica stayed in the in-sync set");
                continue;
            }
            let what = format!("shard {shard}: node {node} lacks entry {index}, {record:?}");
            return Err(violation(what));
        }
        Ok(())
    }
}

fn violation(what: String) -> Violation {
    Violation::new("in-sync set", what)
}
