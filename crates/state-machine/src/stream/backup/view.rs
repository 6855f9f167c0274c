//! The streams of a shard at one moment, for a backup. They are read from their records in a view
//! of the engine, so opening costs the same for any number of streams, consumers and messages.

use std::ops::Bound;

use atoll_api::control_op::{ControlKind, SavedControl, SavedSchedule};
use atoll_api::pull_query::{Described, PullInfo};
use atoll_api::queue_op::{SavedError, SavedPostponement};
use atoll_api::stream_view::{OFFSET_COST, ViewQuery, ViewResponse, consumer_cost, stream_cost};
use atoll_api::{ConsumerInfo, KeyRange, Message, stream_home};
use atoll_base::{Code, Failure, LogIndex};
use atoll_storage::engine::Pair;
use atoll_storage::{Engine, ReadView, Tree};
use bytes::Bytes;

use crate::error::{MachineError, damaged};
use crate::keys::{self, Scope, Span};
use crate::knobs;
use crate::state_machine::StateMachine;
use crate::stop::Stop;
use crate::stream::consumers::backlog::Backlog;
use crate::stream::consumers::consumer::OpenJob;
use crate::stream::consumers::delay::Now;
use crate::stream::pull::read::pull_info;
use crate::stream::records::lookup::{Lookup, offset_of};
use crate::stream::records::record::{self, Place};
use crate::stream::records::stored::decode_intact;
use crate::stream::schedules::compat::for_backup;
use crate::stream::schedules::index;
use crate::stream::table::{StreamTable, text};

type ViewedConsumer = (ConsumerInfo, Option<PullInfo>);

/// The streams of a shard as they were when it was opened. It does not need the replica.
pub struct StreamView {
    scope: Scope,
    view: Box<dyn ReadView>,
    clock: Now,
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

    /// Returns the last errors of a stream's jobs, by consumer, for a backup from a data folder.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist; `Damaged` when the engine fails.
    pub fn saved_errors(
        &self,
        view: &dyn ReadView,
        name: &Bytes,
    ) -> Result<Vec<(Bytes, Vec<SavedError>)>, Failure> {
        self.saved_jobs(view, name, OpenJob::saved_error)
    }

    /// As [`StateMachine::saved_errors`], for the times of postponed jobs.
    ///
    /// # Errors
    /// As [`StateMachine::saved_errors`].
    pub fn saved_postponements(
        &self,
        view: &dyn ReadView,
        name: &Bytes,
    ) -> Result<Vec<(Bytes, Vec<SavedPostponement>)>, Failure> {
        self.saved_jobs(view, name, OpenJob::saved_postponement)
    }

    fn saved_jobs<T>(
        &self,
        view: &dyn ReadView,
        name: &Bytes,
        save: fn(OpenJob) -> Option<T>,
    ) -> Result<Vec<(Bytes, Vec<T>)>, Failure> {
        let lookup = Lookup { scope: &self.scope, reads: &view, name };
        let mut all = Vec::new();
        for (consumer, found) in &self.streams.live(name)?.consumers {
            let mut next = Some(0);
            while let Some(from) = next {
                let (jobs, rest) = found.open_jobs(Some(lookup), from).map_err(|e| damaged(&e))?;
                all.push((consumer.clone(), jobs.into_iter().filter_map(save).collect()));
                next = rest;
            }
        }
        Ok(all)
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
    /// `InvalidArgument` for a stream outside the view's range,  `Damaged` when the engine fails.
    pub fn read(&self, query: &ViewQuery) -> Result<ViewResponse, Failure> {
        let page = match query {
            ViewQuery::Streams { after } => self.streams(after).map(ViewResponse::Streams),
            ViewQuery::ConsumersWithoutDeferred { stream, .. }
            | ViewQuery::Deferred { stream, .. }
            | ViewQuery::Errors { stream, .. }
            | ViewQuery::Postponed { stream, .. }
            | ViewQuery::ControlsInMemory { stream }
            | ViewQuery::Schedules { stream, .. }
            | ViewQuery::Messages { stream, .. }
                if !self.holds(stream) =>
            {
                let text = format!("stream {} is outside the range of the view", text(stream));
                return Err(Failure::new(Code::InvalidArgument, text));
            }
            ViewQuery::ConsumersWithoutDeferred { stream, after } => {
                let all = self.consumers(stream, after).map(|it| it.map(|(viewed, _)| viewed));
                page(all, consumer_cost).map(ViewResponse::Consumers)
            }
            ViewQuery::Deferred { stream, consumer, from } => {
                self.deferred(stream, consumer, *from).map(ViewResponse::Offsets)
            }
            ViewQuery::Errors { stream, consumer, from } => {
                let found = self.saved_jobs(stream, consumer, *from, OpenJob::saved_error);
                found.map(|(all, next)| ViewResponse::Errors(all, next))
            }
            ViewQuery::Postponed { stream, consumer, from } => {
                let found = self.saved_jobs(stream, consumer, *from, OpenJob::saved_postponement);
                found.map(|(all, next)| ViewResponse::Postponed(all, next))
            }
            ViewQuery::ControlsInMemory { stream } => {
                self.controls(stream).map(ViewResponse::Controls)
            }
            ViewQuery::Schedules { stream, after } => {
                self.schedules(stream, after).map(ViewResponse::Schedules)
            }
            ViewQuery::Messages { stream, from } => {
                self.messages(stream, *from).map(ViewResponse::Messages)
            }
        };
        page.map_err(Stop::into_failure)
    }

    fn holds(&self, stream: &Bytes) -> bool {
        self.scope.range.contains(&stream_home(stream))
    }

    fn streams(&self, after: &Bytes) -> Result<Vec<(Bytes, Described)>, Stop> {
        let (view, scope) = (&*self.view, &self.scope);
        let span = self.records_after(scope.stream_key(after), keys::STREAM);
        let describe = |pair: Result<Pair, MachineError>| -> Result<_, MachineError> {
            let mut table = StreamTable::default();
            self.load(&mut table, pair?)?;
            let found = table.streams.pop_first();
            let found = found.filter(|(name, stream)| !stream.is_deleted && self.holds(name));
            Ok(found.map(|(name, stream)| (name, stream.describe())))
        };
        let all = scope.scan(&view, Tree::Meta, &span).map(describe);
        page(all.filter_map(Result::transpose), stream_cost)
    }

    /// The consumers of a stream that follow the name `after`, each with its backlog.
    fn consumers<'a>(
        &'a self,
        name: &'a Bytes,
        after: &Bytes,
    ) -> impl Iterator<Item = Result<(ViewedConsumer, Backlog), MachineError>> + use<'a> {
        let mut after = after.clone();
        std::iter::from_fn(move || {
            let next = self.next_consumer(name, &after).transpose()?;
            if let Ok(((info, _), _)) = &next {
                after = info.name.clone();
            }
            Some(next)
        })
    }

    /// Loads the consumer that follows the name `after`, with its workers and open messages.
    fn next_consumer(
        &self,
        name: &Bytes,
        after: &Bytes,
    ) -> Result<Option<(ViewedConsumer, Backlog)>, MachineError> {
        let (view, scope, mut table) = (&*self.view, &self.scope, StreamTable::default());
        let span = self.records_after(scope.consumer_key(name, after), keys::CONSUMER);
        let Some(record) = scope.scan(&view, Tree::Meta, &span).next().transpose()? else {
            return Ok(None);
        };
        let consumer = match record::parse_key(&record.0) {
            Some(Place::Consumer(of, consumer)) if of == *name => consumer,
            _ => return Ok(None),
        };
        let key = Bytes::from(scope.stream_key(name));
        let Some(stream) = view.get(Tree::Meta, &key).map_err(|e| scope.engine(e))? else {
            return Ok(None);
        };
        self.load(&mut table, (key, stream))?;
        self.load(&mut table, record)?;
        for key in [Scope::worker_key, Scope::open_key] {
            let bound = |number| Bound::Included(Bytes::from(key(scope, name, &consumer, number)));
            for pair in scope.scan(&view, Tree::Meta, &(bound(0), bound(u64::MAX))) {
                self.load(&mut table, pair?)?;
            }
        }
        Ok(table.streams.get_mut(name).and_then(|stream| {
            let found = stream.consumers.remove(&consumer)?;
            let pull = pull_info(&consumer, &found, self.clock);
            let mut info = found.info(&consumer, stream.next, stream.count());
            // A backup asks for deferred offsets only if messages are waiting or delayed.
            info.paused -= found.backlog.retrying();
            info.delayed += found.backlog.retrying();
            Some(((info, pull), found.backlog))
        }))
    }

    fn deferred(&self, name: &Bytes, consumer: &Bytes, from: u64) -> Result<Vec<u64>, Stop> {
        let (view, scope) = (&*self.view, &self.scope);
        let found = view.get(Tree::Meta, &scope.consumer_key(name, consumer));
        let Some(found) = found.map_err(|e| scope.engine(e))? else { return Ok(Vec::new()) };
        let found = record::decode_consumer(found).map_err(|e| scope.record("consumer", e))?;
        page(found.backlog.offsets(Lookup { scope, reads: &view, name }, from), |_| OFFSET_COST)
    }

    /// What `save` takes of a page of open jobs, and the offset at which the next page begins.
    fn saved_jobs<T>(
        &self,
        name: &Bytes,
        consumer: &Bytes,
        from: u64,
        save: fn(OpenJob) -> Option<T>,
    ) -> Result<(Vec<T>, Option<u64>), Stop> {
        let (view, scope) = (&*self.view, &self.scope);
        let found = view.get(Tree::Meta, &scope.consumer_key(name, consumer));
        let Some(found) = found.map_err(|e| scope.engine(e))? else {
            return Ok((Vec::new(), None));
        };
        let mut found = record::decode_consumer(found).map_err(|e| scope.record("consumer", e))?;
        let bound = |offset| Bound::Included(Bytes::from(scope.open_key(name, consumer, offset)));
        let span = (bound(from), bound(u64::MAX));
        for pair in scope.scan(&view, Tree::Meta, &span).take(knobs::jobs_looked_at_max() + 1) {
            let (key, value) = pair?;
            let offset = offset_of(&key).unwrap_or_default();
            record::decode_open(&mut found, offset, value)
                .map_err(|e| scope.record("stream", e))?;
        }
        let (jobs, next) = found.open_jobs(Some(Lookup { scope, reads: &view, name }), from)?;
        Ok((jobs.into_iter().filter_map(save).collect(), next))
    }

    fn schedules(&self, name: &Bytes, after: &Bytes) -> Result<Vec<SavedSchedule>, Stop> {
        let view = &*self.view;
        let lookup = Lookup { scope: &self.scope, reads: &view, name };
        page(index::saved(lookup, after), SavedSchedule::cost)
    }

    fn controls(&self, stream: &Bytes) -> Result<Vec<SavedControl>, Stop> {
        let (view, scope, mut all) = (&*self.view, &self.scope, Vec::new());
        let start = scope.control_key(stream, ControlKind::Consumer, &Bytes::new());
        for pair in scope.scan(&view, Tree::Meta, &self.records_after(start, keys::CONTROL)) {
            let (key, record) = pair?;
            match record::parse_key(&key) {
                Some(Place::Control(of, kind, name)) if of == *stream => {
                    all.extend(for_backup(SavedControl { kind, name, record }));
                }
                _ => break,
            }
        }
        Ok(all)
    }

    fn messages(&self, name: &Bytes, from: u64) -> Result<Vec<Message>, Stop> {
        let (view, scope, span) = (&*self.view, &self.scope, Scope::messages_from(name, from));
        let all =
            scope.scan(&view, scope.messages(), &span).map(|pair| -> Result<_, MachineError> {
                let (key, stored) = pair?;
                decode_intact(scope, offset_of(&key).unwrap_or_default(), stored)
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

fn page<T, E: Into<Stop>>(
    items: impl Iterator<Item = Result<T, E>>,
    cost: fn(&T) -> u64,
) -> Result<Vec<T>, Stop> {
    let (mut page, mut bytes) = (Vec::new(), 0);
    for item in items {
        let item = item.map_err(Into::into)?;
        bytes += cost(&item);
        if bytes > knobs::backup_page_bytes_max() && !page.is_empty() {
            break;
        }
        page.push(item);
    }
    Ok(page)
}
