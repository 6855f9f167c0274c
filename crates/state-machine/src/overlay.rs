//! The uncommitted writes of a batch, layered over the engine.

use std::cell::Cell;
use std::cell::OnceCell;

use atoll_base::{Failure, Feature, KeyspaceId};
use atoll_storage::engine::{ChangeSet, DamagedValue, KeyRange, Scan};
use atoll_storage::{Direction, Engine, EngineError, ReadView, Tree, WriteBatch};
use bytes::{Bytes, BytesMut};

use crate::counters::FormatRules;
use crate::knobs;

/// What a step of a loop in memory costs. It takes about a thirtieth of the time of a row.
pub(crate) const STEP_BYTES: u64 = 16;
/// The same for a step that changes an index in memory.
pub(crate) const INDEX_STEP_BYTES: u64 = 128;

type Change = (Bytes, Option<Bytes>);

/// The writes to one tree. They are sorted only on the first read, since most are never read within
/// the batch.
#[derive(Default)]
struct Changes {
    unread: Vec<Change>,
    /// Whether the keys of `unread` do not ascend.
    is_unordered: bool,
    /// All writes, sorted by key on the first read.
    sorted: OnceCell<ChangeSet>,
}

impl Changes {
    fn set(&mut self, key: Bytes, value: Option<Bytes>) {
        match self.sorted.get_mut() {
            Some(sorted) => drop(sorted.insert(key, value)),
            None => {
                self.is_unordered = self.is_unordered || !self.is_after_all(&key);
                self.unread.push((key, value));
            }
        }
    }

    /// Whether `key` is known to be above all changed keys. So writes in key order need no sorting.
    fn is_after_all(&self, key: &[u8]) -> bool {
        !self.is_unordered
            && self.sorted.get().is_none()
            && self.unread.last().is_none_or(|(last, _)| **last < *key)
    }

    fn sorted(&self) -> &ChangeSet {
        // The last change of a key wins.
        self.sorted.get_or_init(|| self.unread.iter().cloned().collect())
    }

    fn is_empty(&self) -> bool {
        self.unread.is_empty() && self.sorted.get().is_none_or(|it| it.as_map().is_empty())
    }

    /// An upper bound on the number of changed keys.
    fn len(&self) -> usize {
        self.sorted.get().map_or(self.unread.len(), |it| it.as_map().len())
    }

    /// Returns the changes; those of one key stay in write order.
    fn into_changes(self) -> impl Iterator<Item = Change> {
        let (sorted, unread) = match self.sorted.into_inner() {
            Some(sorted) => (sorted, Vec::new()),
            None => (ChangeSet::default(), self.unread),
        };
        unread.into_iter().chain(sorted.into_map())
    }
}

/// Block sizes double from the minimum to the maximum.
const BLOCK_BYTES_MIN: usize = 1 << 10;
const BLOCK_BYTES_MAX: usize = 32 << 10;

/// An arena for the short-lived keys and values that a batch encodes.
#[derive(Default)]
struct Blocks {
    free: BytesMut,
    next_bytes: usize,
}

impl Blocks {
    fn keep(&mut self, bytes: &[u8]) -> Bytes {
        if self.free.capacity() < bytes.len() {
            let size = self.next_bytes.max(BLOCK_BYTES_MIN).max(bytes.len());
            self.free = BytesMut::with_capacity(size);
            self.next_bytes = (2 * size).min(BLOCK_BYTES_MAX);
        }
        self.free.extend_from_slice(bytes);
        self.free.split().freeze()
    }
}

/// A source for reads: an engine's view, or a view with a batch's own writes over it.
pub(crate) trait Reads {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError>;
    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a>;

    /// Fails once the request has visited more than it may.
    fn check_budget(&self) -> Result<(), Failure> {
        Ok(())
    }
}

/// The result of a lookup, with a placeholder for a damaged value.
pub(crate) fn or_placeholder(
    found: Result<Option<Bytes>, EngineError>,
) -> Result<Option<Bytes>, EngineError> {
    found.or_else(|error| error.into_placeholder().map(|(_, placeholder)| Some(placeholder)))
}

/// A scan with placeholders for damaged values.
pub(crate) fn with_placeholders(scan: Scan<'_>) -> Scan<'_> {
    Box::new(scan.map(|pair| pair.or_else(EngineError::into_placeholder)))
}

/// A query gets placeholders, so that it fails only if it returns a damaged value.
impl Reads for &dyn ReadView {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        or_placeholder((**self).get(tree, key))
    }

    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a> {
        with_placeholders((**self).scan(tree, range, direction))
    }
}

/// A view that returns the error of a damaged value.
pub(crate) struct IntactReads<'v>(pub(crate) &'v dyn ReadView);

impl Reads for IntactReads<'_> {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.0.get(tree, key)
    }

    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a> {
        self.0.scan(tree, range, direction)
    }
}

/// A view whose scans may cut values short after their header, for reads that return no value.
/// Replicas differ in what they cut, so no command may read it.
pub(crate) struct HeadReads<'v>(pub(crate) &'v dyn ReadView);

impl Reads for HeadReads<'_> {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        or_placeholder(self.0.get(tree, key))
    }

    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a> {
        let heads = self.0.scan_heads(tree, range, direction);
        Box::new(heads.map(|pair| pair.map(|(key, head)| (key, head.bytes))))
    }
}

/// A batch's writes over an engine.
pub(crate) struct Overlay<'e> {
    engine: &'e dyn Engine,
    /// Taken at the first scan: many batches scan nothing.
    view: OnceCell<Box<dyn ReadView>>,
    /// By [`slot`].
    changes: [Changes; 4],
    blocks: Blocks,
    /// Scratch space for encoding keys and values.
    buffer: Vec<u8>,
    /// Bytes that the batch has visited, replaced and returned (BUDGET-2).
    cost: Cell<u64>,
    /// A damaged value is read as its placeholder. Otherwise it is an error.
    pub(crate) gives_up_damaged_values: bool,
    /// The last damaged value that was read as its placeholder.
    pub(crate) given_up: Cell<Option<Box<DamagedValue>>>,
    /// An event lacks its previous version, because that value is lost.
    pub(crate) has_replaced_lost_value: bool,
}

impl<'e> Overlay<'e> {
    pub(crate) fn new(engine: &'e dyn Engine) -> Self {
        Self {
            engine,
            view: OnceCell::new(),
            changes: Default::default(),
            blocks: Blocks::default(),
            buffer: Vec::new(),
            cost: Cell::new(0),
            gives_up_damaged_values: false,
            given_up: Cell::new(None),
            has_replaced_lost_value: false,
        }
    }

    /// The key of a damaged value with its placeholder. Other errors are returned.
    fn give_up(&self, error: EngineError) -> Result<(Bytes, Bytes), EngineError> {
        if let EngineError::DamagedValue(value) = &error {
            self.given_up.set(Some(value.clone()));
        }
        error.into_placeholder()
    }

    /// Adds to the batch's cost. That decides replies, so only reads may count that every replica
    /// makes, whatever it has in memory.
    pub(crate) fn charge(&self, bytes: u64) {
        self.cost.set(self.cost.get() + bytes);
    }

    /// As [`Overlay::charge`], if the rules have [`Feature::WorkBudgets`].
    pub(crate) fn charge_work(&self, bytes: u64, rules: FormatRules) {
        if rules.has(Feature::WorkBudgets) {
            self.charge(bytes);
        }
    }

    pub(crate) fn cost(&self) -> u64 {
        self.cost.get()
    }

    /// The engine, without the batch's writes.
    pub(crate) fn engine(&self) -> &'e dyn Engine {
        self.engine
    }

    /// Builds a key or value of roughly `about` bytes for [`Overlay::put`], in the batch's arena
    /// unless it is large.
    pub(crate) fn made(&mut self, about: usize, make: impl FnOnce(Vec<u8>) -> Vec<u8>) -> Bytes {
        if about > knobs::shared_value_bytes_max() {
            return Bytes::from(make(Vec::with_capacity(about)));
        }
        self.buffer.clear();
        self.buffer.reserve(about);
        self.buffer = make(std::mem::take(&mut self.buffer));
        self.blocks.keep(&self.buffer)
    }

    pub(crate) fn put(&mut self, tree: Tree, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.changes[slot(tree)].set(key.into(), Some(value.into()));
    }

    pub(crate) fn delete(&mut self, tree: Tree, key: impl Into<Bytes>) {
        self.changes[slot(tree)].set(key.into(), None);
    }

    /// Puts `value`, or deletes the key if there is none.
    pub(crate) fn set(&mut self, tree: Tree, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.changes[slot(tree)].set(key.into(), value.map(Bytes::from));
    }

    /// The writes as one engine batch; those to user data go to the trees of `keyspace`.
    pub(crate) fn into_batch(mut self, keyspace: KeyspaceId) -> WriteBatch {
        let mut batch = WriteBatch::with_capacity(self.changes.iter().map(Changes::len).sum());
        for tree in Tree::of_keyspace(keyspace).into_iter().chain([Tree::Meta]) {
            for (key, value) in std::mem::take(&mut self.changes[slot(tree)]).into_changes() {
                batch.set(tree, key, value);
            }
        }
        batch
    }
}

/// The index of a tree's changes in an overlay.
fn slot(tree: Tree) -> usize {
    match tree {
        Tree::Current(_) => 0,
        Tree::History(_) => 1,
        Tree::Messages(_) => 2,
        Tree::Meta => 3,
    }
}

impl Reads for Overlay<'_> {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        let changes = &self.changes[slot(tree)];
        let change =
            if changes.is_after_all(key) { None } else { changes.sorted().as_map().get(key) };
        match change {
            Some(value) => Ok(value.clone()),
            None if self.gives_up_damaged_values => {
                self.engine.get(tree, key).or_else(|error| Ok(Some(self.give_up(error)?.1)))
            }
            None => self.engine.get(tree, key),
        }
    }

    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a> {
        let view = self.view.get_or_init(|| self.engine.view());
        let below = move |range: KeyRange<'_>| -> Scan<'a> {
            let pairs = view.scan(tree, range, direction);
            match self.gives_up_damaged_values {
                true => Box::new(pairs.map(|pair| pair.or_else(|error| self.give_up(error)))),
                false => pairs,
            }
        };
        let changes = &self.changes[slot(tree)];
        if changes.is_empty() {
            below(range)
        } else {
            changes.sorted().scan_over(below, range, direction)
        }
    }
}

/// Changes of one tree that will not be written, over a batch's writes. Reads that tree only.
pub(crate) struct Scratch<'o, 'e> {
    pub(crate) below: &'o Overlay<'e>,
    pub(crate) changes: ChangeSet,
}

impl Reads for Scratch<'_, '_> {
    fn get(&self, tree: Tree, key: &[u8]) -> Result<Option<Bytes>, EngineError> {
        self.changes
            .as_map()
            .get(key)
            .map_or_else(|| self.below.get(tree, key), |value| Ok(value.clone()))
    }

    fn scan<'a>(&'a self, tree: Tree, range: KeyRange<'_>, direction: Direction) -> Scan<'a> {
        self.changes.scan_over(
            move |range| self.below.scan(tree, range, direction),
            range,
            direction,
        )
    }
}
