//! The streams of a shard at one moment, for a backup. They are read from their records in a view
//! of the engine, so opening costs the same for any number of streams, consumers and messages.

use std::ops::Bound;

use atoll_api::pull_query::{Described, PullInfo};
use atoll_api::stream_view::{ViewQuery, ViewResponse, consumer_cost, stream_cost};
use atoll_api::{ConsumerInfo, KeyRange, Message, stream_home};
use atoll_base::{Code, Failure, LogIndex, Timestamp};
use atoll_storage::engine::Pair;
use atoll_storage::{Engine, ReadView, Tree};
use bytes::Bytes;

use super::pull_read::pull_info;
use super::record::{self, Place};
use super::stored::decode;
use super::table::{StreamTable, text};
use crate::error::MachineError;
use crate::keys::{self, Scope, Span};
use crate::state_machine::{StateMachine, damaged};

/// A page has about this many bytes, but at least one item.
const PAGE_BYTES_MAX: u64 = 512 << 10;

/// The streams of a shard as they were when it was opened. It does not need the replica.
pub struct StreamView {
    scope: Scope,
    view: Box<dyn ReadView>,
    clock: Timestamp,
}

impl StateMachine {
    /// Opens a view of the streams whose names are in `range`; `None` if the shard has no streams.
    /// The engine must have the writes of all applied entries.
    #[must_use]
    pub fn stream_view(&self, engine: &dyn Engine, range: KeyRange) -> Option<StreamView> {
        self.stream_names().next()?;
        let view = engine.long_view(&[Tree::Meta, self.scope.messages()]);
        let scope = Scope { range, ..self.scope.clone() };
        Some(StreamView { scope, view, clock: self.streams.clock() })
    }

    /// No command after this entry has changed a stream. The cleanup does not count.
    #[must_use]
    pub fn streams_changed_at(&self) -> LogIndex {
        self.streams_changed_at
    }
}

impl StreamView {
    /// Reads a page.
    ///
    /// # Errors
    /// `InvalidArgument` for a stream outside the view's range, `Damaged` when the engine fails.
    pub fn read(&self, query: &ViewQuery) -> Result<ViewResponse, Failure> {
        let page = match query {
            ViewQuery::Streams { after } => self.streams(after).map(ViewResponse::Streams),
            ViewQuery::Consumers { stream, .. } | ViewQuery::Messages { stream, .. }
                if !self.holds(stream) =>
            {
                let text = format!("stream {} is outside the range of the view", text(stream));
                return Err(Failure::new(Code::InvalidArgument, text));
            }
            ViewQuery::Consumers { stream, after } => {
                self.consumers(stream, after).map(ViewResponse::Consumers)
            }
            ViewQuery::Messages { stream, from } => {
                self.messages(stream, *from).map(ViewResponse::Messages)
            }
        };
        page.map_err(|error| damaged(&error))
    }

    fn holds(&self, stream: &Bytes) -> bool {
        self.scope.range.contains(&stream_home(stream))
    }

    fn streams(&self, after: &Bytes) -> Result<Vec<(Bytes, Described)>, MachineError> {
        let (view, scope) = (&*self.view, &self.scope);
        let span = self.records_after(scope.stream_key(after), keys::STREAM);
        let describe = |pair: Result<Pair, MachineError>| {
            let mut table = StreamTable::default();
            self.load(&mut table, pair?)?;
            let found = table.streams.pop_first();
            let found = found.filter(|(name, stream)| !stream.is_deleted && self.holds(name));
            Ok(found.map(|(name, stream)| (name, stream.describe())))
        };
        let all = scope.scan(&view, Tree::Meta, &span).map(describe);
        page(all.filter_map(Result::transpose), stream_cost)
    }

    fn consumers(
        &self,
        name: &Bytes,
        after: &Bytes,
    ) -> Result<Vec<(ConsumerInfo, Option<PullInfo>)>, MachineError> {
        let (view, scope, mut table) = (&*self.view, &self.scope, StreamTable::default());
        let key = Bytes::from(scope.stream_key(name));
        let Some(stream) = view.get(Tree::Meta, &key).map_err(|e| scope.engine(e))? else {
            return Ok(Vec::new());
        };
        self.load(&mut table, (key, stream))?;
        let span = self.records_after(scope.consumer_key(name, after), keys::CONSUMER);
        let read = |pair: Result<Pair, MachineError>| {
            let pair = pair?;
            match record::parse_key(&pair.0) {
                Some(Place::Consumer(of, consumer)) if of == *name => {
                    self.consumer(&mut table, (name, &consumer), pair)
                }
                _ => Ok(None),
            }
        };
        let all = scope.scan(&view, Tree::Meta, &span).map(read);
        page(all.map_while(Result::transpose), consumer_cost)
    }

    /// Loads a consumer with its workers and open messages into a table that has its stream.
    fn consumer(
        &self,
        table: &mut StreamTable,
        (name, consumer): (&Bytes, &Bytes),
        record: Pair,
    ) -> Result<Option<(ConsumerInfo, Option<PullInfo>)>, MachineError> {
        let (view, scope) = (&*self.view, &self.scope);
        self.load(table, record)?;
        for key in [Scope::worker_key, Scope::open_key] {
            let bound = |number| Bound::Included(Bytes::from(key(scope, name, consumer, number)));
            for pair in scope.scan(&view, Tree::Meta, &(bound(0), bound(u64::MAX))) {
                self.load(table, pair?)?;
            }
        }
        Ok(table.streams.get_mut(name).and_then(|stream| {
            let found = stream.consumers.remove(consumer)?;
            let pull = pull_info(consumer, &found, self.clock);
            Some((found.info(consumer, stream.next, stream.count()), pull))
        }))
    }

    fn messages(&self, name: &Bytes, from: u64) -> Result<Vec<Message>, MachineError> {
        let (view, scope, span) = (&*self.view, &self.scope, Scope::messages_from(name, from));
        let all = scope.scan(&view, scope.messages(), &span).map(|pair| {
            let (key, stored) = pair?;
            Ok(decode(scope, record::offset_of(&key).unwrap_or_default(), stored)?.0)
        });
        page(all, Message::cost)
    }

    /// The records with this tag that follow `key`.
    fn records_after(&self, key: Vec<u8>, tag: u8) -> Span {
        (Bound::Excluded(key.into()), self.scope.meta_span(tag..tag + 1).1)
    }

    fn load(&self, table: &mut StreamTable, (key, value): Pair) -> Result<(), MachineError> {
        table.load(&key, value).map_err(|e| self.scope.record("stream", e))
    }
}

fn page<T>(
    items: impl Iterator<Item = Result<T, MachineError>>,
    cost: fn(&T) -> u64,
) -> Result<Vec<T>, MachineError> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    for item in items {
        let item = item?;
        bytes += cost(&item);
        if bytes > PAGE_BYTES_MAX && !page.is_empty() {
            break;
        }
        page.push(item);
    }
    Ok(page)
}
