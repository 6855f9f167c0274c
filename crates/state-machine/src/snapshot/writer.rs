//! Installs a snapshot, replacing the replica's state.

use std::ops::Bound;

use atoll_api::KeyRange;
use atoll_base::{KeyspaceId, LogIndex, ShardId, Term};
use atoll_storage::{Direction, Engine, Tree, WriteBatch};
use bytes::Bytes;

use super::chunk::{Body, Chunk, Part, SnapshotHead};
use super::reader::checksum_pair;
use crate::error::MachineError;
use crate::keys::{self, Scope, Span, borrowed};
use crate::knobs;
use crate::state::State;
use crate::state_machine::StateMachine;

/// Installs the chunks of one snapshot, in order. Every returned batch must be written before the
/// next call. An aborted install restarts with a new writer.
pub struct SnapshotWriter {
    scope: Scope,
    has_begun: bool,
    /// The spans left to clear, the current one last.
    to_clear: Vec<(Tree, Span)>,
    head: Option<(SnapshotHead, State)>,
    next_chunk: u64,
    pairs: u64,
    checksum: u32,
    is_complete: bool,
}

impl SnapshotWriter {
    /// Prepares to replace the state of `shard`, which holds the keys `range` of `keyspace`.
    #[must_use]
    pub fn new(shard: ShardId, keyspace: KeyspaceId, range: KeyRange) -> Self {
        let to_clear = StateMachine::spans(shard, keyspace, range.clone());
        let scope = Scope { shard, keyspace, range };
        Self {
            scope,
            has_begun: false,
            to_clear,
            head: None,
            next_chunk: 0,
            pairs: 0,
            checksum: 0,
            is_complete: false,
        }
    }

    /// Returns the batch that writes the install marker. Until [`SnapshotWriter::finish`] the state
    /// machine does not open (SNAP-1).
    #[must_use]
    pub fn begin(&mut self) -> WriteBatch {
        self.has_begun = true;
        let mut batch = WriteBatch::new();
        batch.put(Tree::Meta, self.scope.meta_key(keys::INSTALLING), Bytes::from_static(&[1]));
        batch
    }

    /// Returns the next batch of deletes of old data; `None` when all is cleared.
    ///
    /// # Errors
    /// When the engine fails.
    ///
    /// # Panics
    /// Before [`SnapshotWriter::begin`].
    pub fn clear(&mut self, engine: &dyn Engine) -> Result<Option<WriteBatch>, MachineError> {
        assert!(self.has_begun, "shard {}: cleared before the marker", self.scope.shard);
        let view = engine.view();
        let mut batch = WriteBatch::new();
        while let Some((tree, span)) = self.to_clear.last_mut() {
            let mut last = None;
            let space = knobs::cleared_keys_per_step() - batch.len();
            for pair in view.scan_heads(*tree, borrowed(span), Direction::Forward).take(space) {
                let (key, _) = pair.map_err(|e| self.scope.engine(e))?;
                batch.delete(*tree, key.clone());
                last = Some(key);
            }
            if batch.len() >= knobs::cleared_keys_per_step() {
                // Resume after the last key, to avoid scanning the keys just deleted.
                if let Some(last) = last {
                    span.0 = Bound::Excluded(last);
                }
                return Ok(Some(batch));
            }
            self.to_clear.pop();
        }
        Ok((!batch.is_empty()).then_some(batch))
    }

    /// The key range being installed; after chunk 0, that of the snapshot.
    #[must_use]
    pub fn range(&self) -> &KeyRange {
        &self.scope.range
    }

    /// The number of the chunk that comes next.
    #[must_use]
    pub fn next_chunk(&self) -> u64 {
        self.next_chunk
    }

    /// Whether all chunks are installed.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// The snapshot's last entry; `None` before chunk 0.
    #[must_use]
    pub fn applied(&self) -> Option<(LogIndex, Term)> {
        self.head.as_ref().map(|(_, state)| (state.applied, state.term))
    }

    /// Installs the next chunk. Duplicates are ignored.
    ///
    /// # Errors
    /// [`MachineError::Chunk`] for an invalid or unexpected chunk: fetch the snapshot again.
    ///
    /// # Panics
    /// Before everything is cleared.
    pub fn install(&mut self, chunk: &Chunk) -> Result<WriteBatch, MachineError> {
        assert!(
            self.has_begun && self.to_clear.is_empty(),
            "shard {}: installed before it was cleared",
            self.scope.shard
        );
        let (shard, number) = (self.scope.shard, chunk.number);
        let refused = |what: String| Err(MachineError::Chunk { shard, number, what });
        if chunk.shard != shard {
            return refused(format!("it belongs to shard {}", chunk.shard));
        }
        if number < self.next_chunk {
            return Ok(WriteBatch::new());
        }
        if number > self.next_chunk || self.is_complete {
            return refused(format!("chunk {} is next", self.next_chunk));
        }
        let mut batch = WriteBatch::new();
        match (&chunk.body, self.next_chunk) {
            (Body::Head(head), 0) => self.take_head(head)?,
            (Body::Pairs(pairs), 1..) => self.take_pairs(number, pairs, &mut batch)?,
            (Body::End { pairs, checksum }, 1..) => {
                if (*pairs, *checksum) != (self.pairs, self.checksum) {
                    let (got, sum) = (self.pairs, self.checksum);
                    return refused(format!(
                        "expected {pairs} pairs with checksum {checksum}, got {got} with {sum}"
                    ));
                }
                self.is_complete = true;
            }
            _ => return refused("head and pairs are out of order".into()),
        }
        self.next_chunk += 1;
        Ok(batch)
    }

    fn take_head(&mut self, head: &SnapshotHead) -> Result<(), MachineError> {
        let (shard, number) = (self.scope.shard, 0);
        let (keyspace, range) = (self.scope.keyspace, &self.scope.range);
        // A snapshot may hold fewer keys, after a split that this replica has not seen.
        if head.keyspace != keyspace || !range.includes(&head.range) {
            let what = format!(
                "it has {:?} of keyspace {}, expected {range:?} of keyspace {keyspace}",
                head.range, head.keyspace
            );
            return Err(MachineError::Chunk { shard, number, what });
        }
        let state = State::decode(head.state.clone()).map_err(|e| self.scope.record("state", e))?;
        self.scope.range = head.range.clone();
        self.head = Some((head.clone(), state));
        Ok(())
    }

    fn take_pairs(
        &mut self,
        number: u64,
        pairs: &[(Part, Bytes, Bytes)],
        batch: &mut WriteBatch,
    ) -> Result<(), MachineError> {
        let parts = self.scope.parts();
        for (part, key, value) in pairs {
            let (_, tree, span) = &parts[*part as usize];
            let span = borrowed(span);
            if !std::ops::RangeBounds::<[u8]>::contains(&span, &key[..]) {
                let what = format!("a key of {part:?} is not the shard's");
                return Err(MachineError::Chunk { shard: self.scope.shard, number, what });
            }
            self.checksum = checksum_pair(self.checksum, *part, key, value);
            batch.put(*tree, key.clone(), value.clone());
        }
        self.pairs += pairs.len() as u64;
        Ok(())
    }

    /// Returns the batch that writes the state record and deletes the marker. Once it is written,
    /// the state machine can be opened.
    ///
    /// # Errors
    /// [`MachineError::SnapshotUnfinished`] when chunks are missing.
    pub fn finish(self) -> Result<WriteBatch, MachineError> {
        let shard = self.scope.shard;
        let head = self.head.filter(|_| self.is_complete);
        let (head, state) = head.ok_or(MachineError::SnapshotUnfinished { shard })?;
        let mut batch = WriteBatch::new();
        // A shard stores no counters before its first entry (SNAP-2).
        if state.applied > LogIndex::ZERO {
            batch.put(Tree::Meta, self.scope.meta_key(keys::STATE), head.state);
        }
        batch.delete(Tree::Meta, self.scope.meta_key(keys::INSTALLING));
        Ok(batch)
    }

    /// Finishes without installing anything, which deletes a replica that the catalog removed.
    ///
    /// # Panics
    /// Before everything is cleared.
    #[must_use]
    pub fn finish_empty(self) -> WriteBatch {
        assert!(
            self.has_begun && self.to_clear.is_empty() && self.next_chunk == 0,
            "shard {}: removed before it was cleared",
            self.scope.shard
        );
        let mut batch = WriteBatch::new();
        batch.delete(Tree::Meta, self.scope.meta_key(keys::INSTALLING));
        batch
    }
}
