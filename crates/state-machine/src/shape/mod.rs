//! Commands that change which keys a shard holds.
//!
//! Pairs, their versions and messages are stored by key alone and stay in place. A split or merge
//! moves the shard's own records, in one engine batch:
//!
//! | state | split | merge |
//! |---|---|---|
//! | revision, log time, fencing tokens | both continue | the larger one |
//! | change records | by key, mostly in advance (`kv::segments`) | combined; each key keeps its revisions |
//! | limits of history | copied | those of the left shard |
//! | partitions of the expiry index | by key; one is divided | combined |
//! | sessions | copied | combined |
//! | leases | copied, each copy with its keys | combined |
//! | locks, streams | by name | combined |
//! | guards | are checked by the half that has the lock | by the merged shard |
//! | decisions of transactions | by anchor key | combined |
//! | intents | none: the split waits | the right shard has none |
//!
//! Every command carries the epoch of the descriptor that requests it and takes effect only after
//! those of earlier epochs, so a leader with an old descriptor changes nothing.

mod compat;
mod merge;
mod record;
mod split;

use std::ops::Range;

use atoll_api::{KeyEnd, KeyRange, Reply};
use atoll_base::{Code, Epoch, Failure, KeyspaceId, LogIndex, ShardId};
use atoll_storage::engine::Pair;
use atoll_storage::{Engine, Tree};

pub use record::AppliedSplit;
pub(crate) use record::{Shape, closed};

use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::expiry::ExpiryIndex;
use crate::keys::{self, Scope};
use crate::kv::check_covers;
use crate::state_machine::{StateMachine, load_tables};

impl Shape {
    /// The shape of a shard whose complete state is in the engine.
    fn stored(shard: ShardId, engine: &dyn Engine) -> Option<Self> {
        let scope = Scope { shard, keyspace: KeyspaceId::SYSTEM, range: KeyRange::ALL };
        let view = engine.view();
        let installing = view.get(Tree::Meta, &scope.meta_key(keys::INSTALLING)).ok()?;
        Self::load(&scope, &&*view).ok().filter(|_| installing.is_none())
    }
}

impl StateMachine {
    /// As [`StateMachine::shape_epoch`], for a shard that is not open. `None` if it can't be read.
    #[must_use]
    pub fn stored_shape_epoch(shard: ShardId, engine: &dyn Engine) -> Option<Epoch> {
        Shape::stored(shard, engine).map(|shape| shape.epoch)
    }

    /// The keys that the shard holds.
    #[must_use]
    pub fn key_range(&self) -> &KeyRange {
        &self.scope.range
    }

    /// The epoch that requested the last split or step of a merge; zero if there was none.
    #[must_use]
    pub fn shape_epoch(&self) -> Epoch {
        self.shape.epoch
    }

    /// The entry of that split or step.
    #[must_use]
    pub fn shape_index(&self) -> LogIndex {
        self.shape.index
    }

    /// Whether the shard is closed for a merge.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.shape.is_closed
    }

    /// Checks that the shard serves requests.
    ///
    /// # Errors
    /// `StaleEpoch` while it is closed for a merge.
    pub fn check_open(&self) -> Result<(), Failure> {
        if self.shape.is_closed { Err(closed(self.scope.shard)) } else { Ok(()) }
    }

    /// Checks that the shard serves `start..end`.
    ///
    /// # Errors
    /// `StaleEpoch` if it is closed or does not hold all of these keys.
    pub fn check_serves(&self, start: &[u8], end: &KeyEnd) -> Result<(), Failure> {
        self.check_open()?;
        check_covers(&self.scope, start, end)
    }

    /// Whether transactions over several shards are prepared here: splits and merges wait for them.
    #[must_use]
    pub fn has_open_transactions(&self) -> bool {
        self.intents.has_intents()
    }
}

impl ApplyBatch<'_> {
    fn check_newer(&self, epoch: Epoch) -> Result<(), Failure> {
        let (shard, last) = (self.kv.scope.shard, self.kv.shape.epoch);
        if epoch > last {
            return Ok(());
        }
        let text = format!("shard {shard} has applied epoch {last}, the command has {epoch}");
        Err(Failure::new(Code::StaleEpoch, text))
    }

    fn check_no_intents(&self) -> Result<(), Failure> {
        if !self.intents.has_intents() {
            return Ok(());
        }
        let text = format!("shard {} has open transactions", self.kv.scope.shard);
        Err(Failure::new(Code::Overloaded, text))
    }

    /// Records that the current entry applied the change requested by `epoch`.
    fn finish_reshape(&mut self, epoch: Epoch) -> Reply {
        let kv = &mut self.kv;
        (kv.shape.epoch, kv.shape.index) = (epoch, kv.state.applied.next());
        kv.overlay.put(Tree::Meta, kv.scope.meta_key(keys::SHAPE), kv.shape.encode());
        Reply::Reshaped { revision: kv.state.revision }
    }

    /// Writes the tables and pending changes to the overlay, where their records can be moved.
    fn flush_tables(&mut self) {
        let kv = &mut self.kv;
        kv.flush_changes();
        kv.leases.flush(&kv.scope, &mut kv.overlay);
        self.streams.flush(&kv.scope, &mut kv.overlay);
    }

    /// Reloads the tables after their records were moved.
    fn reload_tables(&mut self) -> Result<(), MachineError> {
        (self.kv.leases, self.locks, self.intents, self.streams) =
            load_tables(&self.kv.scope, &self.kv.overlay)?;
        self.kv.expiry = ExpiryIndex::load(&self.kv.scope, &self.kv.overlay)?;
        Ok(())
    }

    fn records(&self, scope: &Scope, tags: Range<u8>) -> Result<Vec<Pair>, MachineError> {
        scope.records(&self.kv.overlay, tags).collect()
    }
}

/// The key that a record of another shard has in the shard of `scope`.
fn key_in(scope: &Scope, key: &[u8]) -> Vec<u8> {
    [&scope.shard.0.to_be_bytes(), &key[8..]].concat()
}
