//! Produces a shard's snapshot from a read view.

use std::ops::Bound;

use atoll_api::KeyRange;
use atoll_base::checksum::crc32c_append;
use atoll_base::{KeyspaceId, LogIndex, Revision, ShardId, Term, injected_bug};
use atoll_storage::engine::DamagedValue;
use atoll_storage::{Direction, EngineError, ReadView, Tree};
use bytes::Bytes;

use super::chunk::{Body, Chunk, Part, SnapshotHead};
use super::spans::TreeSpan;
use crate::error::MachineError;
use crate::keys::{self, Scope, Span, borrowed};
use crate::kinds;
use crate::state::State;
use crate::state_machine::StateMachine;

/// Returns a shard's state chunk by chunk; holds one view until dropped.
pub struct SnapshotReader {
    scope: Scope,
    view: Box<dyn ReadView>,
    state: State,
    state_bytes: Bytes,
    chunk_bytes_max: usize,
    number: u64,
    /// The remaining span of each part, the current one last.
    left: Vec<(Part, Tree, Span)>,
    pairs: u64,
    checksum: u32,
    is_done: bool,
    /// The damaged values in whose place the chunks have placeholders.
    replaced: Vec<DamagedValue>,
}

impl StateMachine {
    /// Where the engine stores the replicated state of a shard.
    #[must_use]
    pub fn spans(shard: ShardId, keyspace: KeyspaceId, range: KeyRange) -> Vec<TreeSpan> {
        let scope = Scope { shard, keyspace, range };
        let parts = scope.parts().into_iter().map(|(_, tree, span)| (tree, span));
        parts.chain([(Tree::Meta, scope.meta_span(keys::STATE..keys::LIMITS))]).collect()
    }

    /// Reads the whole state as `view` has it, in chunks of about `chunk_bytes_max`; one pair may
    /// be larger. A shard that has applied nothing has an empty snapshot at index 0.
    ///
    /// # Errors
    /// When the view can't be read.
    pub fn snapshot_chunks(
        &self,
        view: Box<dyn ReadView>,
        chunk_bytes_max: usize,
    ) -> Result<SnapshotReader, MachineError> {
        let scope = self.scope.clone();
        let state = view.get(Tree::Meta, &scope.meta_key(keys::STATE));
        let state_bytes =
            state.map_err(|e| scope.engine(e))?.unwrap_or_else(|| State::default().encode().into());
        let state = State::decode(state_bytes.clone()).map_err(|e| scope.record("state", e))?;
        let left = scope.parts().into_iter().rev().collect();
        Ok(SnapshotReader {
            scope,
            view,
            state,
            state_bytes,
            chunk_bytes_max,
            number: 0,
            left,
            pairs: 0,
            checksum: 0,
            is_done: false,
            replaced: Vec::new(),
        })
    }
}

impl Scope {
    /// The spans that a snapshot contains besides the state record, in send order.
    pub(super) fn parts(&self) -> [(Part, Tree, Span); 5] {
        let (start, end) = (&self.range.start, self.range.key_end());
        [
            (Part::Meta, Tree::Meta, self.meta_span(keys::LIMITS..keys::INSTALLING)),
            (Part::Current, self.current(), Self::current_span(start, &end)),
            (Part::History, self.history(), Self::history_span(start, &end)),
            (Part::Coordination, Tree::Meta, self.meta_span(keys::COUNTERS..keys::FOREIGN)),
            (Part::Messages, self.messages(), self.messages_span()),
        ]
    }
}

/// Continues the checksum over all pairs of a snapshot.
pub(super) fn checksum_pair(checksum: u32, part: Part, key: &[u8], value: &[u8]) -> u32 {
    let head = [&[part as u8][..], &(key.len() as u64).to_le_bytes()].concat();
    crc32c_append(crc32c_append(crc32c_append(checksum, &head), key), value)
}

impl SnapshotReader {
    /// The last entry that the snapshot holds.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.state.applied
    }

    /// The term of that entry.
    #[must_use]
    pub fn applied_term(&self) -> Term {
        self.state.term
    }

    /// The shard's revision in the snapshot.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.state.revision
    }

    /// Takes the damaged values for which the chunks since the last call have placeholders. These
    /// chunks may be sent only if the sender gives up the values too (DAMAGE-6).
    pub fn take_damaged_values(&mut self) -> Vec<DamagedValue> {
        std::mem::take(&mut self.replaced)
    }

    fn next_body(&mut self) -> Result<Body, MachineError> {
        if self.number == 0 {
            return Ok(Body::Head(SnapshotHead {
                keyspace: self.scope.keyspace,
                range: self.scope.range.clone(),
                state: self.state_bytes.clone(),
            }));
        }
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        while let Some((part, tree, span)) = self.left.last_mut() {
            let mut is_full = false;
            for pair in self.view.scan(*tree, borrowed(span), Direction::Forward) {
                if let Err(EngineError::DamagedValue(damaged)) = &pair {
                    self.replaced.push(DamagedValue::clone(damaged));
                }
                let pair = pair.or_else(EngineError::into_placeholder);
                let (key, value) = pair.map_err(|e| self.scope.engine(e))?;
                if injected_bug!(SessionsNotInSnapshot)
                    && *part == Part::Meta
                    && key.get(8) == Some(&keys::SESSION)
                {
                    continue;
                }
                let tag = (*part == Part::Coordination).then(|| key.get(8)).flatten();
                if (injected_bug!(OpenNotInSnapshot) && tag == Some(&keys::OPEN))
                    || (injected_bug!(IdsNotInSnapshot) && tag == Some(&keys::MESSAGE_ID))
                    || (injected_bug!(IdsNotInSnapshot)
                        && *part == Part::Messages
                        && kinds::is_any(&key, &[kinds::ID_INDEX, kinds::ID_QUEUE]))
                {
                    continue;
                }
                if bytes > 0 && bytes + key.len() + value.len() > self.chunk_bytes_max {
                    is_full = true;
                    break;
                }
                bytes += key.len() + value.len();
                self.checksum = checksum_pair(self.checksum, *part, &key, &value);
                self.pairs += 1;
                pairs.push((*part, key, value));
            }
            if is_full {
                // Resume after this chunk's last pair, if it belongs to this part.
                if let Some((_, key, _)) = pairs.last().filter(|(last, _, _)| last == part) {
                    span.0 = Bound::Excluded(key.clone());
                }
                break;
            }
            self.left.pop();
        }
        if pairs.is_empty() {
            self.is_done = true;
            return Ok(Body::End { pairs: self.pairs, checksum: self.checksum });
        }
        Ok(Body::Pairs(pairs))
    }
}

impl Iterator for SnapshotReader {
    type Item = Result<Chunk, MachineError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done {
            return None;
        }
        let (number, body) = (self.number, self.next_body());
        self.is_done |= body.is_err();
        self.number += 1;
        Some(body.map(|body| Chunk { shard: self.scope.shard, number, body }))
    }
}
