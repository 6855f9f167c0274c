//! The queries that go with pull consumers and with the index by subject.

use std::collections::BTreeSet;

use atoll_api::Message;
use atoll_api::pull_op::{SUBJECT_BYTES_MAX, TAKEN_MAX, matches};
use atoll_api::pull_query::{
    Described, PullInfo, PullQuery, PullResponse, Scanned, Seen, Select, TARGETS_MAX, Target,
};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Failure, Feature, Timestamp};
use atoll_storage::{Direction, Engine, ReadView};
use bytes::Bytes;

use super::commands::Names;
use super::state::PullState;
use crate::counters::FormatRules;
use crate::error::{MachineError, damaged};
use crate::knobs;
use crate::metered::Meter;
use crate::overlay::STEP_BYTES;
use crate::state_machine::StateMachine;
use crate::stop::{Stop, check_size};
use crate::stream::consumers::consumer::Consumer;
use crate::stream::consumers::delay::Now;
use crate::stream::consumers::usage::UsageTotals;
use crate::stream::jetstream::search::{Effort, check_filters, last_search};
use crate::stream::jetstream::subjects::{Found, is_selected};
use crate::stream::messages::origin::redriven_for;
use crate::stream::records::lookup::Lookup;
use crate::stream::records::stored::{decode, decode_intact};
use crate::stream::state::StreamState;

/// The subjects of a stream's messages from some offset on. The scans that wait for one stream share
/// them, as long as no command is applied.
#[derive(Default)]
pub struct NewSubjects {
    from: Option<u64>,
    /// `None` if there are too many messages to read.
    subjects: Option<BTreeSet<Bytes>>,
}

impl StateMachine {
    /// Answers a query at the leader's time `now`. It never waits. Adds the bytes that it visits
    /// to `visited_bytes`, also if it fails.
    ///
    /// # Errors
    /// `NotFound` for a missing stream or consumer, `InvalidArgument` for bad filters or a query
    /// that needs an index, `TooLarge` if a last message is too hard to find, `Damaged` when the
    /// engine fails.
    pub fn pull_query(
        &self,
        engine: &dyn Engine,
        name: &Bytes,
        query: &PullQuery,
        now: Now,
        visited_bytes: &mut u64,
    ) -> Result<PullResponse, Failure> {
        let stream = self.streams.live(name)?;
        let view: &dyn ReadView = &*engine.view();
        let meter = Meter::new(u64::MAX);
        let reads = meter.on(&view);
        let lookup = Lookup { scope: &self.scope, reads: &reads, name };
        let response = match query {
            PullQuery::Describe => Ok(PullResponse::Described(Box::new(stream.describe()))),
            PullQuery::Consumers { from, limit } => Ok(stream.consumer_page(from, *limit, now)),
            PullQuery::Last { subject } => {
                stream.last(lookup, subject, now.earliest).map(PullResponse::Last)
            }
            PullQuery::LastOfEach { filters, from, before, limit } => stream
                .last_of_each(lookup, filters, *from..*before, *limit, now.earliest)
                .map(PullResponse::Scanned),
            PullQuery::Subjects { filter, after } => stream.subject_page(lookup, filter, after),
            PullQuery::Scan { select, from, limit, .. } => stream
                .scan(
                    lookup,
                    select,
                    (*from, *limit),
                    (now, self.counters.rules),
                    &self.streams.usage,
                )
                .map(PullResponse::Scanned),
            PullQuery::NextReport { consumer } => {
                stream.next_report(Names { stream: name, consumer }, now)
            }
            PullQuery::Activity { consumer } => {
                let (_, pull) = stream.pull_consumer(Names { stream: name, consumer })?;
                Ok(PullResponse::Activity(pull.activity))
            }
            PullQuery::Count { select, from, place } => stream
                .count_page(lookup, select, *from, place.as_ref(), now)
                .map(PullResponse::Counted),
        };
        *visited_bytes += meter.bytes();
        if let Ok(PullResponse::Consumers(page)) = &response {
            let consumers = page.iter().filter_map(|info| stream.consumers.get(&info.name));
            *visited_bytes += consumers.map(|it| STEP_BYTES * it.open().len() as u64).sum::<u64>();
        }
        response.map_err(Stop::into_failure)
    }

    /// Whether a scan that waits while the state is `seen` must go on waiting. If so, `seen` moves
    /// past the new messages, none of which the scan selects.
    ///
    /// # Errors
    /// `NotFound` for a missing stream or consumer, `Damaged` when the engine fails.
    pub fn keeps_waiting(
        &self,
        engine: &dyn Engine,
        name: &Bytes,
        select: &Select,
        seen: &mut Seen,
        now: Now,
        new: &mut NewSubjects,
    ) -> Result<bool, Failure> {
        let stream = self.streams.live(name)?;
        let present = stream.seen(name, select, now)?;
        if present.next <= seen.next || present != (Seen { next: present.next, ..*seen }) {
            return Ok(present == *seen);
        }
        let filters = match select {
            Select::Filters(filters) => filters,
            Select::Consumer(consumer) => {
                &stream.pull_consumer(Names { stream: name, consumer })?.1.options.filters
            }
        };
        if filters.is_empty() || check_filters(filters).is_err() {
            return Ok(false);
        }
        if new.from != Some(seen.next) {
            let view: &dyn ReadView = &*engine.view();
            let lookup = Lookup { scope: &self.scope, reads: &view, name };
            let subjects = stream.subjects_from(lookup, seen.next).map_err(|it| damaged(&it))?;
            *new = NewSubjects { from: Some(seen.next), subjects };
        }
        let is_unwanted = |all: &BTreeSet<Bytes>| !all.iter().any(|it| is_selected(filters, it));
        if new.subjects.as_ref().is_some_and(is_unwanted) {
            *seen = present;
        }
        Ok(*seen == present)
    }

    /// Returns a stream's options and size, and all its pull consumers.
    ///
    /// # Errors
    /// `NotFound` if the stream does not exist.
    pub fn describe(&self, name: &Bytes) -> Result<(Described, Vec<PullInfo>), Failure> {
        let (stream, now) = (self.streams.live(name)?, self.streams.clock());
        let consumers = stream.consumers.iter().filter_map(|(name, it)| pull_info(name, it, now));
        Ok((stream.describe(), consumers.collect()))
    }

    /// The pull consumers of the shard whose target is one of `subjects`.
    ///
    /// # Errors
    /// `TooLarge` for too many subjects.
    pub fn push_targets(&self, subjects: &[Bytes]) -> Result<Vec<Target>, Failure> {
        if subjects.len() > TARGETS_MAX {
            let text = format!("query has {} subjects, limit is {TARGETS_MAX}", subjects.len());
            return Err(Failure::new(Code::TooLarge, text));
        }
        let subjects: BTreeSet<&Bytes> = subjects.iter().filter(|it| !it.is_empty()).collect();
        let mut all = Vec::new();
        for (stream, found) in self.streams.streams.iter().filter(|(_, it)| !it.is_deleted) {
            for (consumer, found) in &found.consumers {
                if let Some(subject) = found.pull.as_ref().map(|pull| &pull.options.target)
                    && subjects.contains(subject)
                    && all.len() < TARGETS_MAX
                {
                    let (stream, consumer) = (stream.clone(), consumer.clone());
                    all.push(Target { stream, consumer, subject: subject.clone() });
                }
            }
        }
        Ok(all)
    }
}

pub(crate) fn pull_info(name: &Bytes, found: &Consumer, now: Now) -> Option<PullInfo> {
    let pull = found.pull.as_ref()?;
    let first = found.open().keys().next().and_then(|at| Some((found.sent(*at)?.sequence, *at)));
    let (sequence, offset) = first.unwrap_or((pull.sequence + 1, found.cursor));
    let offset = found.backlog.first().map_or(offset, |deferred| deferred.min(offset));
    Some(PullInfo {
        name: name.clone(),
        options: pull.options.clone(),
        version: pull.version,
        cursor: found.cursor,
        sequence: pull.sequence,
        last_until: pull.last_until,
        floor: (sequence.saturating_sub(1), offset.saturating_sub(1)),
        unacked: pull.pending(pull.steady_stamp(now)) as u64,
        redelivered: found.open().values().filter(|open| open.failures > 1).count() as u64,
    })
}

fn message(lookup: Lookup<'_>, found: Found) -> Result<Message, MachineError> {
    decode_intact(lookup.scope, found.offset, found.stored)
}

/// The space that is left in a page. The first message always fits.
pub(super) struct Space {
    messages: usize,
    bytes: u64,
}

impl Space {
    pub(super) fn new(limit: u64) -> Self {
        Self { messages: limit.min(TAKEN_MAX as u64) as usize, bytes: 0 }
    }

    fn admits(&mut self, found: &Found) -> bool {
        let bytes = self.bytes + found.stored.len() as u64;
        let fits = self.messages > 0 && (self.bytes == 0 || bytes <= knobs::pull_page_bytes_max());
        (self.messages, self.bytes) = (if fits { self.messages - 1 } else { 0 }, bytes);
        fits
    }
}

/// Which messages a scan returns.
pub(super) struct Selection<'a> {
    pub(super) consumer: Option<&'a Bytes>,
    pub(super) filters: &'a [Bytes],
    pub(super) last_until: u64,
}

impl<'a> Selection<'a> {
    pub(super) fn of(consumer: &'a Bytes, pull: &'a PullState) -> Self {
        Self {
            consumer: Some(consumer),
            filters: &pull.options.filters,
            last_until: pull.last_until,
        }
    }
}

impl StreamState {
    pub(crate) fn describe(&self) -> Described {
        Described {
            options: self.options,
            extras: self.extras().cloned(),
            birth: self.birth,
            first: self.first,
            next: self.next,
            messages: self.count(),
            bytes: self.bytes,
            oldest: self.oldest,
            newest: self.newest,
            subjects: self.extended.as_ref().map_or(0, |it| it.subjects),
            consumers: self.pull_consumers() as u64,
            edits: self.extended.as_ref().map_or(self.rewrites, |it| it.edits),
        }
    }

    fn consumer_page(&self, from: &Bytes, limit: u64, now: Now) -> PullResponse {
        let all = self.consumers.range(from.clone()..);
        let all = all.filter_map(|(name, found)| pull_info(name, found, now));
        let mut bytes = 0;
        let page = all.take(limit.min(knobs::consumers_per_page()) as usize).take_while(|info| {
            // Callers take an empty page for the end of the list.
            let is_first = bytes == 0;
            bytes += info.cost();
            is_first || bytes <= knobs::pull_page_bytes_max()
        });
        PullResponse::Consumers(page.collect())
    }

    fn last(
        &self,
        lookup: Lookup<'_>,
        filter: &Bytes,
        now: Timestamp,
    ) -> Result<Option<Message>, Stop> {
        let filters = std::slice::from_ref(filter);
        self.check_extended(lookup.name)?;
        check_filters(filters)?;
        let last = self.last_match(lookup, filters, last_search())?;
        let Some(offset) = self.last_unexpired(lookup, filter, last, now)? else { return Ok(None) };
        Ok(Some(message(lookup, lookup.message(offset)?)?))
    }

    fn subject_page(
        &self,
        lookup: Lookup<'_>,
        filter: &Bytes,
        after: &[u8],
    ) -> Result<PullResponse, Stop> {
        self.check_extended(lookup.name)?;
        check_filters(std::slice::from_ref(filter))?;
        check_size("subject", after.len() as u64, SUBJECT_BYTES_MAX as u64)?;
        let (mut counts, mut bytes) = (Vec::new(), 0);
        for (pair, seen) in lookup.summaries(filter, &successor(after)).zip(1..) {
            let (subject, summary) = pair?;
            bytes += subject.len() as u64;
            if matches(filter, &subject) {
                counts.push((subject.clone(), summary.count));
            }
            if seen == knobs::subjects_per_page() || bytes >= knobs::pull_page_bytes_max() {
                return Ok(PullResponse::Subjects { counts, resume: Some(subject) });
            }
        }
        Ok(PullResponse::Subjects { counts, resume: None })
    }

    pub(super) fn selection<'a>(
        &'a self,
        stream: &Bytes,
        select: &'a Select,
    ) -> Result<Selection<'a>, Stop> {
        match select {
            Select::Filters(filters) => {
                check_filters(filters)?;
                Ok(Selection { consumer: None, filters, last_until: 0 })
            }
            Select::Consumer(consumer) => {
                let (_, pull) = self.pull_consumer(Names { stream, consumer })?;
                Ok(Selection::of(consumer, pull))
            }
        }
    }

    fn seen(&self, name: &Bytes, select: &Select, now: Now) -> Result<Seen, Failure> {
        let Select::Consumer(consumer) = select else {
            return Ok(Seen { next: self.next, ..Seen::default() });
        };
        let (found, pull) = self.pull_consumer(Names { stream: name, consumer })?;
        let (version, open) = (pull.version, found.open().len() as u64);
        let stamp = pull.steady_stamp(now);
        let rules = FormatRules::first_with(Feature::DeferredPullMessages);
        let deferred =
            found.backlog.ready_since().filter(|_| self.room(found, pull, stamp, rules) > 0);
        let next_due = pull.next_due(stamp).into_iter().chain(deferred).min();
        let next_due = next_due.filter(|_| !self.controls.is_paused(consumer));
        Ok(Seen { next: self.next, version, open, next_due })
    }

    /// The subjects of the messages from an offset on; `None` if there are many messages.
    fn subjects_from(
        &self,
        lookup: Lookup<'_>,
        from: u64,
    ) -> Result<Option<BTreeSet<Bytes>>, MachineError> {
        let (mut subjects, mut effort) = (BTreeSet::new(), Effort::new(knobs::new_messages_max()));
        for found in self.candidates(lookup, &[], from..self.next) {
            let found = found?;
            if !effort.admits(&found) {
                return Ok(None);
            }
            subjects.insert(found.subject);
        }
        Ok(Some(subjects))
    }

    fn scan(
        &self,
        lookup: Lookup<'_>,
        select: &Select,
        (mut from, limit): (u64, u64),
        (now, rules): (Now, FormatRules),
        usage: &UsageTotals,
    ) -> Result<Scanned, Stop> {
        let mut space = Space::new(limit);
        let (mut due, mut fresh) = (Vec::new(), Vec::new());
        let (mut stamp, mut deferred_left) = (now.latest, 0);
        let selection = self.selection(lookup.name, select)?;
        if let Select::Consumer(consumer) = select {
            let (found, pull) = self.pull_consumer(Names { stream: lookup.name, consumer })?;
            if self.controls.is_paused(consumer) {
                space.messages = 0;
            }
            stamp = pull.steady_stamp(now);
            self.fill_page(lookup, pull.due(stamp).map(Ok), &mut space, &mut due, now.earliest)?;
            space.messages = space.messages.min(self.room(found, pull, stamp, rules));
            if rules.has(Feature::ResourceOwners) {
                space.messages = space.messages.min(usage.room(found, stamp));
            }
            let ready = found.backlog.ready_offsets(lookup);
            let read = self.fill_page(lookup, ready, &mut space, &mut due, now.earliest)?;
            deferred_left = found.backlog.ready_count().saturating_sub(read);
            from = from.max(found.cursor);
        }
        let (mut resume, mut more, mut counted_to) = (None, 0, self.next);
        let needs_reading = self.may_have_expired_out_of_order(now.earliest);
        let mut effort = Effort::new(knobs::searched_messages_max());
        for found in self.candidates(lookup, selection.filters, from..self.next) {
            let found = found?;
            if !effort.admits(&found) {
                counted_to = found.offset;
                break;
            }
            if !self.selects(lookup, &selection, &found)?
                || self.has_expired(lookup, &found, now.earliest)?
            {
                continue;
            }
            if space.admits(&found) {
                fresh.push(message(lookup, found)?);
                continue;
            }
            resume.get_or_insert(found.offset);
            if more == 0
                && !needs_reading
                && self.selects_all_from(lookup, &selection, found.offset)?
            {
                more = self.next - found.offset;
                break;
            }
            more += 1;
        }
        let (seen, resume) = (self.seen(lookup.name, select, now)?, resume.unwrap_or(counted_to));
        Ok(Scanned { seen, now: stamp, due, fresh, resume, more: more + deferred_left, counted_to })
    }

    /// Adds the messages at these offsets to a page while it has space. Returns how many it has
    /// added or found expired.
    pub(super) fn fill_page(
        &self,
        lookup: Lookup<'_>,
        offsets: impl Iterator<Item = Result<u64, MachineError>>,
        space: &mut Space,
        page: &mut Vec<Message>,
        now: Timestamp,
    ) -> Result<u64, MachineError> {
        let (mut effort, mut read) = (Effort::new(knobs::searched_messages_max()), 0);
        for offset in offsets {
            let found = lookup.message(offset?)?;
            let has_expired = self.has_expired(lookup, &found, now)?;
            if !effort.admits(&found) || !(has_expired || space.admits(&found)) {
                break;
            }
            read += 1;
            if !has_expired {
                page.push(message(lookup, found)?);
            }
        }
        Ok(read)
    }

    pub(super) fn selects(
        &self,
        lookup: Lookup<'_>,
        &Selection { consumer, filters, last_until }: &Selection<'_>,
        Found { offset, subject, stored }: &Found,
    ) -> Result<bool, MachineError> {
        if !is_selected(filters, subject) {
            return Ok(false);
        }
        if *offset < last_until && lookup.summary(subject)?.is_some_and(|it| it.last > *offset) {
            let mut later = lookup.offsets(subject, offset + 1..last_until, Direction::Forward);
            if later.next().transpose()?.is_some() {
                return Ok(false);
            }
        }
        let Some(own) = consumer.filter(|_| *offset < self.redriven_end) else {
            return Ok(true);
        };
        // STREAM-9.
        let (message, _) = decode(lookup.scope, *offset, stored.clone())?;
        let target = redriven_for(&message.headers);
        Ok(target.is_none_or(|target| target == own || !self.consumers.contains_key(target)))
    }

    /// Whether each offset from `from` on is known to have a selected message, so that they need
    /// not be read to be counted.
    pub(super) fn selects_all_from(
        &self,
        lookup: Lookup<'_>,
        selection: &Selection<'_>,
        from: u64,
    ) -> Result<bool, MachineError> {
        if from < self.skips_end().max(selection.last_until) {
            return Ok(false);
        }
        if selection.filters.is_empty() {
            return Ok(true);
        }
        if self.extended.as_ref().is_none_or(|it| it.subjects > knobs::few_subjects()) {
            return Ok(false);
        }
        for pair in lookup.summaries(b">", &[]) {
            let (subject, summary) = pair?;
            if summary.last >= from && !is_selected(selection.filters, &subject) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
