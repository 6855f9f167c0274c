//! Connects the cores of primary-backup shards with their in-sync records in the catalog.

use atoll_base::{Code, Failure, LogIndex, ShardId, cov_mark};
use atoll_cluster::RequestBody;
use atoll_raft::{InSyncRecord, Input, Message};

use crate::lane::Lane;
use crate::strict::replica::Replica;
use crate::turn::TurnContext;

impl Lane {
    /// Passes records to their replicas, and keeps them for replicas that are created later.
    pub(crate) fn on_in_sync(&mut self, records: Vec<(ShardId, InSyncRecord)>) {
        for (shard, record) in records {
            let known = self.turn.in_sync.get(&shard);
            if self.owns(shard) && known.is_none_or(|known| known.revision < record.revision) {
                self.turn.in_sync.insert(shard, record);
                self.guarded(shard, Replica::load_in_sync);
            }
        }
    }
}

impl Replica {
    /// Passes the shard's newest record to the core.
    pub(crate) fn load_in_sync(&mut self, turn: &mut TurnContext) {
        let Some(record) = turn.in_sync.get(&self.shard()).cloned() else { return };
        let InSyncRecord { term, primary, nodes, .. } = &record;
        if *primary == Some(turn.config.node) {
            tracing::info!(shard = self.shard().0, term = term.0, ?nodes, "in-sync replicas");
        }
        self.step(Input::InSync(record), turn);
    }

    /// Passes on the core's request to change the record.
    pub(crate) fn request_in_sync(&mut self, turn: &mut TurnContext) {
        let Some(record) = self.group.output().in_sync.take() else { return };
        // The state of a new child is not in its own log. A replica that may still lose it must not
        // become the only one in sync. The core repeats its request.
        if self.descriptor.parent.is_none() || self.persisted > LogIndex::ZERO {
            turn.in_sync_requests.push((self.shard(), record));
        }
    }

    /// Discards this replica's data if `message` shows that the shard was recovered without it.
    pub(crate) fn discard_if_superseded(&mut self, message: &Message, turn: &mut TurnContext) {
        if self.group.core().is_superseded_by(message) {
            let reason = "the shard was recovered from another replica".to_owned();
            tracing::warn!(shard = self.shard().0, reason, "replica is rebuilt");
            self.watches.end_all(turn);
            self.start_rebuild(reason, turn);
        }
    }

    /// Refuses a request for the primary while too few replicas are in sync.
    pub(crate) fn check_in_sync(&self, body: &RequestBody) -> Result<(), Failure> {
        let (core, shard) = (self.group.core(), self.shard());
        // Membership changes are allowed, since they can end the shortage.
        let shortage = core.in_sync_shortage().filter(|_| !matches!(body, RequestBody::Members(_)));
        let text = if let Some((has, needs)) = shortage {
            cov_mark!("a request was refused below min-in-sync");
            format!("shard {shard} is unavailable: {has} of {needs} required replicas in sync")
        } else if let Some(node) = core.awaited_replica() {
            format!("shard {shard} waits for node {node}, its only in-sync replica")
        } else {
            return Ok(());
        };
        Err(Failure::new(Code::NoLeader, text))
    }
}
