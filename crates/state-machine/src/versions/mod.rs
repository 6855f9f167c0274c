//! The storage of a leaderless shard: rows of versions, updated in causal order.
//!
//! A put replaces the versions that its origin had (or those that the writer had read), and so does
//! a delete. Concurrent versions stay beside it, ordered by their
//! [stamps](VersionStore::next_stamp).
//!
//! Counters and sets are rows of versions, too. A counter has one version per origin, and one for
//! its last delete (`counter`). A set has one row per element, so an insert survives a concurrent
//! remove or delete as a put survives a concurrent delete.
//!
//! An update is applied after all updates that its origin had applied before it. So no version
//! arrives after its deletion, and only a deleted counter leaves a row.
//!
//! Invariants:
//! - **LEADERLESS-5** The rows are a function of the set of updates applied, whatever their order,
//!   and whether they came from a log or in a snapshot.
//! - **LEADERLESS-6** The applied index and the vector are in the same engine batch as the rows.

mod batch;
mod counter;
mod delete;
mod expiry;
mod row;
mod snapshot;
mod state;
mod visits;

use std::ops::Bound;

use atoll_api::{Expiries, KeyEnd, RangePage, RangeQuery, Record};
use atoll_base::codec::{DecodeError, unknown};
use atoll_base::ordkey::{KeyReader, KeyWriter, successor};
use atoll_base::{KeyspaceId, Revision, ShardId, Timestamp};
use atoll_storage::engine::is_placeholder;
use atoll_storage::{Direction, Engine, EngineError, ReadView, Tree, WriteBatch};
use bytes::Bytes;

pub use atoll_api::write::{DeletedCollections, LoggedWrite, read_writes};
pub use atoll_api::{ListPage, ListQuery, Replaces, Version, VersionId, Write, WritesWriter};
pub use batch::{DeleteSteps, UpdatePlace, VersionBatch};
pub use delete::PreparedWrite;
pub use row::Row;
pub use snapshot::{Area, RowChunk};
pub use state::{Lifecycle, VersionState};
pub use visits::Visits;

use crate::error::MachineError;
use crate::knobs;
use crate::kv::read::PageBuilder;
use crate::limits::MachineLimits;
use crate::metered::Meter;
use crate::overlay::{or_placeholder, with_placeholders};
use counter::Counter;
use state::{state_key, unfinished_key};

/// Stamps count parts of a millisecond, so that updates in one millisecond differ.
const STAMPS_PER_MS_BITS: u32 = 16;
/// Bytes of an engine key before the row's name: its kind, then the user's key.
const SHARD_BYTES: usize = 8;

/// The namespaces of a shard. The numbers are persisted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Value = 0,
    Counter = 1,
    Set = 2,
    /// The index of values by expiry time. Since format 3.
    Expiry = 3,
}

/// The state of one replica of a leaderless shard.
#[derive(Debug)]
pub struct VersionStore {
    shard: ShardId,
    keyspace: KeyspaceId,
    limits: MachineLimits,
    state: VersionState,
    /// The largest stamp issued.
    stamp: u64,
    /// No row of the expiry index is before this time and key; `None` if it has no rows.
    first_expiry: Option<(Timestamp, Vec<u8>)>,
}

impl VersionStore {
    /// A store with this state.
    #[must_use]
    pub fn new(
        shard: ShardId,
        keyspace: KeyspaceId,
        limits: MachineLimits,
        state: VersionState,
    ) -> Self {
        Self { shard, keyspace, limits, state, stamp: 0, first_expiry: Some(Default::default()) }
    }

    /// Loads the state from the engine; `None` if there is none.
    ///
    /// # Errors
    /// [`MachineError`] when it can't be read.
    pub fn load(shard: ShardId, engine: &dyn Engine) -> Result<Option<VersionState>, MachineError> {
        let bytes = engine
            .get(Tree::Meta, &state_key(shard))
            .map_err(|source| MachineError::Engine { shard, source })?;
        let damaged = |source| MachineError::Record { shard, what: "version vector", source };
        bytes.map(VersionState::decode).transpose().map_err(damaged)
    }

    /// Returns the applied state.
    #[must_use]
    pub fn state(&self) -> &VersionState {
        &self.state
    }

    /// Changes the state and adds its record to `batch`.
    pub fn save(&mut self, batch: &mut WriteBatch, change: impl FnOnce(&mut VersionState)) {
        change(&mut self.state);
        batch.put(Tree::Meta, state_key(self.shard), self.state.encode());
    }

    /// The payload of the entry after the applied one, if it was stored with its [steps](DeleteSteps).
    ///
    /// # Errors
    /// [`MachineError`] when the engine can't be read.
    pub fn unfinished_update(&self, engine: &dyn Engine) -> Result<Option<Bytes>, MachineError> {
        engine.get(Tree::Meta, &unfinished_key(self.shard)).map_err(|e| self.engine(e))
    }

    /// Stores that payload in the batch of a step, or removes it in the batch of the update.
    pub fn set_unfinished_update(&self, batch: &mut WriteBatch, payload: Option<Bytes>) {
        batch.set(Tree::Meta, unfinished_key(self.shard), payload);
    }

    /// Returns the stamp for a new update: the wall clock, raised above all stamps seen. So clocks
    /// decide only between concurrent writes, and a clock that is ahead can't hide later writes.
    pub fn next_stamp(&mut self, wall: Timestamp) -> u64 {
        let clock = wall.0.saturating_mul(1 << STAMPS_PER_MS_BITS);
        self.stamp = clock.max(self.stamp.max(self.state.stamp).saturating_add(1));
        self.stamp
    }

    /// The versions of a key.
    ///
    /// # Errors
    /// [`MachineError`] when the engine can't be read.
    pub fn get(&self, engine: &dyn Engine, key: &[u8]) -> Result<Row, MachineError> {
        let found = or_placeholder(engine.get(self.tree(), &self.row_key(Kind::Value, key)));
        match found.map_err(|e| self.engine(e))? {
            Some(row) if is_placeholder(&row) => Err(self.damaged_value(key)),
            row => self.decode_row(row),
        }
    }

    /// Reads one page of a range at the time `now`, with the value of each key that has the largest
    /// stamp. Also returns the first key that has another value too. Adds the bytes that it visits to
    /// `visited_bytes`.
    ///
    /// # Errors
    /// [`MachineError`] when the engine can't be read.
    pub fn range(
        &self,
        view: &dyn ReadView,
        query: &RangeQuery,
        now: Timestamp,
        visited_bytes: &mut u64,
    ) -> Result<(RangePage, Expiries, Option<Bytes>), MachineError> {
        let (mut visited, meter) = (0, Meter::new(knobs::page_visited_bytes_max()));
        let mut page = PageBuilder::new(query, &self.limits, Revision::ZERO);
        let mut conflict = None;
        let (from, to) = self.span(Kind::Value, &query.start, &query.end);
        for pair in with_placeholders(view.scan(self.tree(), bounds(&from, &to), query.direction)) {
            let (name, bytes) = pair.map_err(|e| self.engine(e))?;
            let key = name.slice(SHARD_BYTES + 1..);
            if visited > self.limits.page_visits_max || meter.check().is_err() {
                page.stop(key);
                break;
            }
            visited += 1;
            meter.add(&key, &bytes);
            let (value, expires_at) = if !is_placeholder(&bytes) {
                let row = self.decode_row(Some(bytes))?.visible_at(now);
                let Some(version) = row.first() else { continue };
                if conflict.is_none() && page.needs_value() && Version::differ(row.versions()) {
                    conflict = Some(key.clone());
                }
                (version.value.clone(), row.expires_at(&version.id))
            } else if page.needs_value() {
                return Err(self.damaged_value(&key));
            } else {
                (Bytes::new(), None)
            };
            let record = Record {
                mod_revision: Revision::ZERO,
                create_revision: Revision::ZERO,
                version: 0,
                lease: None,
                value,
            };
            if !page.take(key, (record, expires_at)) {
                break;
            }
        }
        *visited_bytes += meter.bytes();
        let (page, expiries) = page.finish();
        Ok((page, expiries, conflict))
    }

    /// One page of the counters that are not zero.
    ///
    /// # Errors
    /// [`MachineError`] when the engine can't be read.
    pub fn counters(
        &self,
        view: &dyn ReadView,
        query: &ListQuery,
    ) -> Result<ListPage<i128>, MachineError> {
        self.metered_counters(view, query, &mut 0)
    }

    /// As [`VersionStore::counters`]. Adds the rows that it visits to `visited_rows`.
    ///
    /// # Errors
    /// [`MachineError`] when the engine can't be read.
    pub fn metered_counters(
        &self,
        view: &dyn ReadView,
        query: &ListQuery,
        visited_rows: &mut u64,
    ) -> Result<ListPage<i128>, MachineError> {
        let item = |key, row| Ok((key, Counter::of(&Row::decode(row)?)?.value()));
        let mut page = self.list(view, Kind::Counter, query, item)?;
        *visited_rows += page.items.len() as u64;
        page.items.retain(|(_, sum)| *sum != 0);
        Ok(page)
    }

    /// One page of the elements of sets.
    ///
    /// # Errors
    /// [`MachineError`] when the engine can't be read.
    pub fn elements(
        &self,
        view: &dyn ReadView,
        query: &ListQuery,
    ) -> Result<ListPage<Bytes>, MachineError> {
        self.list(view, Kind::Set, query, |name, _| {
            let (key, element) = split_element(&name)?;
            Ok((key, Bytes::copy_from_slice(element)))
        })
    }

    fn list<T>(
        &self,
        view: &dyn ReadView,
        kind: Kind,
        query: &ListQuery,
        item: impl Fn(Bytes, Bytes) -> Result<(Bytes, T), DecodeError>,
    ) -> Result<ListPage<T>, MachineError> {
        let (from, to) = self.span(kind, &query.start, &query.end);
        let from = from.max(self.engine_key(&query.cursor));
        let (mut page, mut bytes) = (ListPage { items: Vec::new(), next: None }, 0);
        for pair in view.scan(self.tree(), bounds(&from, &to), Direction::Forward) {
            let (key, row) = pair.map_err(|e| self.engine(e))?;
            if page.items.len() >= knobs::items_per_page() || bytes >= knobs::item_bytes_per_page()
            {
                page.next = Some(key.slice(SHARD_BYTES..));
                break;
            }
            bytes += key.len();
            page.items.push(item(key.slice(SHARD_BYTES + 1..), row).map_err(|e| self.damaged(e))?);
        }
        Ok(page)
    }

    /// The engine keys of the counters and elements whose rows are damaged. Reads all of them.
    #[must_use]
    pub fn damaged_collection_rows(&self, view: &dyn ReadView) -> Vec<Bytes> {
        let [from, to] = [Kind::Counter, Kind::Expiry].map(|it| self.engine_key(&[it as u8]));
        let pairs = view.scan(self.tree(), bounds(&from, &to), Direction::Forward);
        let rows = with_placeholders(pairs).map_while(Result::ok);
        rows.filter(|(_, row)| is_placeholder(row)).map(|(key, _)| key).collect()
    }

    /// A hash over all rows: equal where replicas have applied the same updates (LEADERLESS-1).
    /// Reads everything that the shard holds.
    ///
    /// # Errors
    /// [`MachineError`] when the engine can't be read.
    pub fn digest(&self, engine: &dyn Engine) -> Result<u64, MachineError> {
        let (from, to) = (self.engine_key(&[]), self.engine_key(&[u8::MAX]));
        engine.view().digest(self.tree(), bounds(&from, &to)).map_err(|e| self.engine(e))
    }

    /// Tells an operator what a shard stores under this key of the engine.
    #[must_use]
    pub fn name_of_row(engine_key: &[u8]) -> String {
        match engine_key.get(SHARD_BYTES..) {
            Some([kind, key @ ..]) if *kind == Kind::Value as u8 => {
                format!("key \"{}\"", key.escape_ascii())
            }
            _ => format!("the internal record \"{}\"", engine_key.escape_ascii()),
        }
    }

    /// The key of the value, the counter or the set that a row belongs to.
    #[must_use]
    pub fn key_of_row(engine_key: &Bytes) -> Bytes {
        let Some(kind) = engine_key.get(SHARD_BYTES) else { return Bytes::new() };
        let name = engine_key.slice(SHARD_BYTES + 1..);
        if *kind != Kind::Set as u8 {
            return name;
        }
        split_element(&name).map(|(key, _)| key).unwrap_or_default()
    }

    fn tree(&self) -> Tree {
        Tree::Current(self.keyspace)
    }

    fn engine_key(&self, name: &[u8]) -> Vec<u8> {
        KeyWriter::with_capacity(SHARD_BYTES + name.len()).u64(self.shard.0).tail(name)
    }

    /// The engine key of a value or counter; of a set, the prefix of its elements.
    fn row_key(&self, kind: Kind, key: &[u8]) -> Vec<u8> {
        let writer = KeyWriter::with_capacity(SHARD_BYTES + 1 + key.len());
        let writer = writer.u64(self.shard.0).u8(kind as u8);
        if kind == Kind::Set { writer.string(key).finish() } else { writer.tail(key) }
    }

    /// The engine keys of `start..end`, the second one exclusive.
    fn span(&self, kind: Kind, start: &Bytes, end: &KeyEnd) -> (Vec<u8>, Vec<u8>) {
        let to = match end {
            KeyEnd::Single => self.row_key(kind, &successor(start)),
            KeyEnd::Until(until) => self.row_key(kind, until.max(start)),
            KeyEnd::ToEnd => self.engine_key(&[kind as u8 + 1]),
        };
        (self.row_key(kind, start), to)
    }

    fn decode_row(&self, bytes: Option<Bytes>) -> Result<Row, MachineError> {
        bytes.map_or_else(|| Ok(Row::default()), Row::decode).map_err(|e| self.damaged(e))
    }

    fn damaged(&self, source: DecodeError) -> MachineError {
        MachineError::Record { shard: self.shard, what: "row", source }
    }

    fn damaged_value(&self, key: &[u8]) -> MachineError {
        MachineError::damaged_value(self.shard, key)
    }

    fn engine(&self, source: EngineError) -> MachineError {
        MachineError::Engine { shard: self.shard, source }
    }
}

/// The key of a set and the element, from the name of its row without the kind.
fn split_element(name: &[u8]) -> Result<(Bytes, &[u8]), DecodeError> {
    let mut reader = KeyReader::new(name);
    let key = reader.string().ok_or_else(|| unknown("key of a set", 0_u8))?;
    Ok((Bytes::from(key.into_owned()), reader.tail()))
}

fn bounds<'a>(from: &'a [u8], to: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    (Bound::Included(from), Bound::Excluded(to))
}
