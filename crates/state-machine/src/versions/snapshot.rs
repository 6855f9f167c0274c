//! Snapshots of a leaderless shard. A snapshot is merged into the receiver's rows; it never
//! replaces them, because each side may have updates that the other lacks.
//!
//! The receiver first stages all of it, so that a merge that has begun can be completed after a
//! crash without the sender.

use std::collections::BTreeMap;

use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::ordkey::successor;
use atoll_base::{Timestamp, VersionVector};
use atoll_storage::engine::is_placeholder;
use atoll_storage::{Direction, ReadView, Tree, WriteBatch};
use bytes::Bytes;

use super::row::Row;
use super::{SHARD_BYTES, VersionStore, bounds};
use crate::error::MachineError;
use crate::overlay::with_placeholders;

/// The location of rows in the engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Area {
    /// The replica's own rows.
    Current,
    /// Rows of a snapshot that is not merged yet.
    Staged,
}

/// Consecutive rows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RowChunk {
    /// Names and encoded rows.
    rows: Vec<(Bytes, Bytes)>,
    has_more: bool,
}

impl RowChunk {
    /// The name after which the next chunk begins; `None` for the last chunk.
    #[must_use]
    pub fn cursor(&self) -> Option<Bytes> {
        self.rows.last().filter(|_| self.has_more).map(|(name, _)| name.clone())
    }

    /// Encodes the chunk for sending.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let size: usize = self.rows.iter().map(|(name, row)| name.len() + row.len() + 8).sum();
        let mut w = Writer::with_capacity(size + 1);
        w.u8(u8::from(self.has_more));
        for (name, row) in &self.rows {
            w.bytes(name).bytes(row);
        }
        Bytes::from(w.finish())
    }

    /// Reads a chunk.
    ///
    /// # Errors
    /// [`DecodeError`] if the encoding is malformed.
    pub fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let mut chunk = Self { rows: Vec::new(), has_more: r.u8("end of a chunk")? != 0 };
        while r.remaining() > 0 {
            let (name, row) = (r.bytes("name of a row")?, r.bytes("row")?);
            Row::decode(row.clone())?;
            chunk.rows.push((name, row));
        }
        Ok(chunk)
    }
}

impl VersionStore {
    /// About `bytes_max` of the rows after the name `after`, which is empty at the start.
    ///
    /// # Errors
    /// [`MachineError`] when the engine or one of the rows can't be read.
    pub fn chunk(
        &self,
        view: &dyn ReadView,
        area: Area,
        after: &[u8],
        bytes_max: usize,
    ) -> Result<RowChunk, MachineError> {
        let chunk = self.chunk_to_discard(view, area, after, bytes_max)?;
        match chunk.rows.iter().find(|(_, row)| is_placeholder(row)) {
            Some((name, _)) => Err(self.damaged_value(&name[1..])),
            None => Ok(chunk),
        }
    }

    /// As [`Self::chunk`], with placeholders for damaged rows.
    ///
    /// # Errors
    /// [`MachineError`] when the engine can't be read.
    pub fn chunk_to_discard(
        &self,
        view: &dyn ReadView,
        area: Area,
        after: &[u8],
        bytes_max: usize,
    ) -> Result<RowChunk, MachineError> {
        let (from, to) = (successor(&self.engine_key(after)), self.engine_key(&[u8::MAX]));
        let (mut chunk, mut bytes) = (RowChunk::default(), 0);
        let pairs = view.scan(self.tree_of(area), bounds(&from, &to), Direction::Forward);
        for pair in with_placeholders(pairs) {
            let (key, row) = pair.map_err(|e| self.engine(e))?;
            if bytes > bytes_max {
                chunk.has_more = true;
                break;
            }
            bytes += key.len() + row.len();
            chunk.rows.push((key.slice(SHARD_BYTES..), row));
        }
        Ok(chunk)
    }

    /// Stores a chunk of another replica's snapshot.
    pub fn stage(&self, chunk: RowChunk, batch: &mut WriteBatch) {
        for (name, row) in chunk.rows {
            batch.put(self.tree_of(Area::Staged), self.engine_key(&name), row);
        }
    }

    /// Deletes the rows of a chunk.
    pub fn discard(&self, area: Area, chunk: &RowChunk, batch: &mut WriteBatch) {
        for (name, _) in &chunk.rows {
            batch.delete(self.tree_of(area), self.engine_key(name));
        }
    }

    /// Begins to merge the staged snapshot, which has this vector and largest stamp. Until the
    /// merge is complete, no update may be applied and no row may be read.
    pub fn begin_merge(&mut self, vector: VersionVector, stamp: u64, batch: &mut WriteBatch) {
        self.save(batch, |state| {
            state.stamp = state.stamp.max(stamp);
            state.merge = Some((vector, Bytes::new()));
        });
    }

    /// Merges about `bytes_max` of rows. Returns whether the merge is complete.
    ///
    /// # Errors
    /// [`MachineError`] when the engine can't be read.
    pub fn merge_some(
        &mut self,
        view: &dyn ReadView,
        bytes_max: usize,
        batch: &mut WriteBatch,
    ) -> Result<bool, MachineError> {
        let Some((vector, after)) = self.state.merge.clone() else { return Ok(true) };
        let mut own = self.chunk(view, Area::Current, &after, bytes_max)?;
        let mut other = self.chunk(view, Area::Staged, &after, bytes_max)?;
        // Both sides are complete up to the smaller cursor.
        let cursor = own.cursor().into_iter().chain(other.cursor()).min();
        for chunk in [&mut own, &mut other] {
            chunk.rows.retain(|(name, _)| cursor.as_ref().is_none_or(|cursor| name <= cursor));
        }
        self.discard(Area::Staged, &other, batch);
        let mut pairs: BTreeMap<Bytes, (Option<Bytes>, Option<Bytes>)> =
            own.rows.into_iter().map(|(name, row)| (name, (Some(row), None))).collect();
        for (name, row) in other.rows {
            pairs.entry(name).or_default().1 = Some(row);
        }
        for (name, (own, other)) in pairs.into_iter().filter(|(_, (own, other))| own != other) {
            let mut row = self.decode_row(own)?;
            row.merge(&self.state.has, self.decode_row(other)?, &vector);
            batch.set(self.tree(), self.engine_key(&name), row.encode());
        }
        self.save(batch, |state| {
            if cursor.is_none() {
                state.has.merge(&vector);
            }
            state.merge = cursor.map(|cursor| (vector, cursor));
        });
        self.note_expiry(Timestamp(0), &[]);
        Ok(self.state.merge.is_none())
    }

    fn tree_of(&self, area: Area) -> Tree {
        match area {
            Area::Current => self.tree(),
            // A leaderless keyspace has no history.
            Area::Staged => Tree::History(self.keyspace),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_row_chunk() {
        atoll_fuzz::check(RowChunk::decode);
    }
}
