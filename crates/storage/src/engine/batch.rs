//! The atomic write batch.

use std::sync::Arc;

use bytes::Bytes;

use super::memtable::Memtable;
use super::tree::Tree;

/// One change of a batch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EngineOp {
    /// Sets a key.
    Put {
        /// In this tree.
        tree: Tree,
        /// The key; 1 to [`KEY_BYTES_MAX`](super::tree::KEY_BYTES_MAX) bytes.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// Removes a key, if it is there.
    Delete {
        /// In this tree.
        tree: Tree,
        /// The key.
        key: Bytes,
    },
    /// Removes every key from `from` up to `to`, exclusive. Costs a read of the range and a
    /// tombstone per key on disk engines: for small ranges only.
    DeleteRange {
        /// In this tree.
        tree: Tree,
        /// The first key of the range.
        from: Bytes,
        /// The first key after the range; `None` means to the end of the tree.
        to: Option<Bytes>,
    },
}

/// Changes that are applied atomically, in order.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct WriteBatch {
    /// The changes before `ops`, after [`Engine::prepare`](super::Engine::prepare).
    prepared: Option<Prepared>,
    ops: Vec<EngineOp>,
    bytes: usize,
    ranges: usize,
}

/// Changes that are in a memtable of their own already.
#[derive(Clone)]
struct Prepared(Arc<Memtable>);

impl PartialEq for Prepared {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for Prepared {}

impl std::fmt::Debug for Prepared {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "a memtable of {} bytes", self.0.bytes())
    }
}

impl WriteBatch {
    /// Moves the changes, among which is no range delete, into a memtable.
    pub(super) fn prepare(&mut self) {
        let (bytes, memtable) = (self.bytes, self.take_prepared().unwrap_or_default());
        memtable.write(std::mem::take(self));
        memtable.sort_all();
        *self = Self { prepared: Some(Prepared(memtable)), bytes, ..Self::default() };
    }

    pub(super) fn take_prepared(&mut self) -> Option<Arc<Memtable>> {
        self.prepared.take().map(|it| it.0)
    }

    /// An empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty batch with capacity for `changes`.
    #[must_use]
    pub fn with_capacity(changes: usize) -> Self {
        Self { ops: Vec::with_capacity(changes), ..Self::default() }
    }

    /// Sets `key` to `value`.
    pub fn put(&mut self, tree: Tree, key: impl Into<Bytes>, value: impl Into<Bytes>) -> &mut Self {
        let (key, value) = (key.into(), value.into());
        self.bytes += key.len() + value.len();
        self.ops.push(EngineOp::Put { tree, key, value });
        self
    }

    /// Removes `key`.
    pub fn delete(&mut self, tree: Tree, key: impl Into<Bytes>) -> &mut Self {
        let key = key.into();
        self.bytes += key.len();
        self.ops.push(EngineOp::Delete { tree, key });
        self
    }

    /// Puts `value`, or deletes the key if there is none.
    pub fn set(&mut self, tree: Tree, key: impl Into<Bytes>, value: Option<Bytes>) -> &mut Self {
        match value {
            Some(value) => self.put(tree, key, value),
            None => self.delete(tree, key),
        }
    }

    /// Removes the keys from `from` up to `to` (exclusive; `None` means to the end). See
    /// [`EngineOp::DeleteRange`] for what it costs.
    pub fn delete_range(
        &mut self,
        tree: Tree,
        from: impl Into<Bytes>,
        to: Option<Bytes>,
    ) -> &mut Self {
        let from = from.into();
        self.bytes += from.len() + to.as_ref().map_or(0, Bytes::len);
        self.ranges += 1;
        self.ops.push(EngineOp::DeleteRange { tree, from, to });
        self
    }

    /// Adds the changes of `other` after this batch's own.
    ///
    /// # Panics
    /// If `other` is prepared, and this batch is not empty.
    pub fn append(&mut self, other: Self) -> &mut Self {
        if other.prepared.is_some() {
            assert!(self.is_empty(), "prepared changes come first in their batch");
            self.prepared = other.prepared;
        }
        self.bytes += other.bytes;
        self.ranges += other.ranges;
        if self.ops.is_empty() {
            self.ops = other.ops;
        } else {
            self.ops.extend(other.ops);
        }
        self
    }

    /// The changes, in order.
    #[must_use]
    pub fn ops(&self) -> &[EngineOp] {
        &self.ops
    }

    /// The changes, in order, taken out.
    #[must_use]
    pub fn into_ops(self) -> Vec<EngineOp> {
        self.ops
    }

    /// Bytes of all keys and values.
    #[must_use]
    pub fn byte_size(&self) -> usize {
        self.bytes
    }

    /// How many changes there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ops.len()
    }

    /// True when nothing would change.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ops.is_empty() && self.prepared.is_none()
    }

    /// True when some change is a range delete.
    #[must_use]
    pub fn has_ranges(&self) -> bool {
        self.ranges > 0
    }

    /// Removes all changes and keeps the capacity.
    pub fn clear(&mut self) {
        self.prepared = None;
        self.ops.clear();
        self.bytes = 0;
        self.ranges = 0;
    }
}
