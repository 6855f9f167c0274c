//! Long polls of stream workers and readers.
//!
//! Message assignments are replicated state. A worker requests its deliveries after the last token
//! that it saw, also after a reconnect or a leader change. So the leader keeps only the pending
//! request, and a retry recovers a lost response.

mod audit;

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::pull_query::{PullQuery, PullResponse};
use atoll_api::{ConsumerInfo, KeyEnd, StreamInfo, Token, Worker, stream_home};
use atoll_base::{Code, Failure, Happened, Time};
use atoll_cluster::{CallerId, ReadFrom, ResponseBody, StreamQuery, StreamQueryResponse};
use atoll_state_machine::stream::{NewSubjects, PageSize, UNACKNOWLEDGED_MAX, UnopenedIndex};
use atoll_state_machine::{StateMachine, StreamEffect};
use bytes::Bytes;

use super::schedules::read_controls;
use super::stream_counts::StreamCounts;
use crate::knobs;
use crate::pending_request::PendingRequest;
use crate::turn::{ITEM_BYTES, ROW_BYTES, TurnContext};

/// What the search for the next times of a schedule counts against the reads of a turn.
const SCHEDULE_BYTES: u64 = 16 << 10;

/// Stream, consumer and worker.
type WorkerName = (Bytes, Bytes, Worker);

/// Pending stream requests at one shard's leader.
#[derive(Default)]
pub(crate) struct Deliveries {
    /// One request for each worker.
    workers: BTreeMap<WorkerName, (PendingRequest, Token)>,
    readers: BTreeMap<Bytes, Vec<(PendingRequest, StreamQuery)>>,
    /// Workers and streams that changed since the last `serve`.
    changed_workers: BTreeSet<WorkerName>,
    changed_streams: BTreeSet<Bytes>,
    /// The requests of workers that are over a limit. An empty response makes such a worker offer
    /// the messages that wait for its program.
    over_limit: Vec<PendingRequest>,
    /// The requests for infos that wait for `counts`.
    infos: Vec<(PendingRequest, StreamQuery)>,
    pub(crate) counts: StreamCounts,
}

impl Deliveries {
    /// The number of pending requests.
    pub(crate) fn len(&self) -> usize {
        self.workers.len()
            + self.over_limit.len()
            + self.infos.len()
            + self.readers.values().map(Vec::len).sum::<usize>()
    }

    /// Responds to a request, or parks it if it is a long poll without a result.
    pub(crate) fn on_request(
        &mut self,
        caller: PendingRequest,
        query: StreamQuery,
        state_machine: &StateMachine,
        turn: &mut TurnContext,
    ) {
        self.respond_or_park(caller, query, &mut NewSubjects::default(), state_machine, turn);
    }

    fn respond_or_park(
        &mut self,
        caller: PendingRequest,
        mut query: StreamQuery,
        new_subjects: &mut NewSubjects,
        state_machine: &StateMachine,
        turn: &mut TurnContext,
    ) {
        let mut visited = 0;
        let counts = &self.counts;
        let response = read(&mut query, (new_subjects, counts), state_machine, turn, &mut visited);
        turn.bytes_read += visited;
        let response = match response {
            Ok(response) => response,
            Err(failure) => return turn.refuse(caller, failure),
        };
        let is_empty = match &response {
            StreamQueryResponse::Messages { page, .. } => page.messages.is_empty(),
            StreamQueryResponse::Deliveries(all) => all.is_empty(),
            StreamQueryResponse::Info(_)
            | StreamQueryResponse::Controls(_)
            | StreamQueryResponse::Jobs(_)
            | StreamQueryResponse::Job(_)
            | StreamQueryResponse::Held(_)
            | StreamQueryResponse::Birth(_)
            | StreamQueryResponse::Names(_)
            | StreamQueryResponse::Pull(_) => false,
        };
        if !is_empty || !(query.may_wait() || matches!(query, StreamQuery::Info { .. })) {
            if matches!(response, StreamQueryResponse::Pull(_) | StreamQueryResponse::Controls(_)) {
                turn.count_scan();
            }
            let body = ResponseBody::Stream(response);
            turn.bytes_read += body.size();
            return turn.answer(caller, body);
        }
        let max = turn.config.limits.waits_per_shard_max;
        if self.len() >= max {
            let text = format!("{max} calls wait for messages of this shard, which is the limit");
            return turn.refuse(caller, Failure::new(Code::Overloaded, text));
        }
        match query {
            StreamQuery::Deliveries { stream, consumer, worker, after } => {
                let earlier = self.workers.insert((stream, consumer, worker), (caller, after));
                if let Some((earlier, _)) = earlier {
                    // The worker has reconnected.
                    turn.answer(earlier, nothing());
                }
            }
            StreamQuery::Messages(mut query) => {
                if let StreamQueryResponse::Messages { page, resume } = response {
                    (query.birth, query.from) = (Some(page.birth), ReadFrom::Offset(resume));
                }
                let waiting = self.readers.entry(query.stream.clone()).or_default();
                waiting.push((caller, StreamQuery::Messages(query)));
            }
            StreamQuery::Pull { ref stream, .. } => {
                self.readers.entry(stream.clone()).or_default().push((caller, query));
            }
            StreamQuery::Info { ref stream, .. } => {
                atoll_base::cov_mark!("an info waited for the count of its messages");
                self.counts.request(stream);
                self.infos.push((caller, query));
            }
            StreamQuery::Controls { .. }
            | StreamQuery::Jobs { .. }
            | StreamQuery::Job { .. }
            | StreamQuery::Held { .. }
            | StreamQuery::Birth { .. }
            | StreamQuery::List
            | StreamQuery::Targets(_) => {}
        }
    }

    /// Marks the requests that an applied effect may satisfy.
    pub(crate) fn note(&mut self, effect: StreamEffect) {
        self.counts.note(&effect);
        match effect {
            StreamEffect::Changed { stream } => {
                if self.readers.contains_key(&stream) {
                    self.changed_streams.insert(stream);
                }
            }
            StreamEffect::Delivered { stream, consumer, worker }
            | StreamEffect::Left { stream, consumer, worker } => {
                let name = (stream, consumer, worker);
                if self.workers.contains_key(&name) {
                    self.changed_workers.insert(name);
                }
            }
            StreamEffect::OverLimit { stream, consumer, worker } => {
                let request = self.workers.remove(&(stream, consumer, worker));
                self.over_limit.extend(request.map(|(caller, _)| caller));
            }
            StreamEffect::Edited { .. }
            | StreamEffect::Retrying { .. }
            | StreamEffect::Held { .. }
            | StreamEffect::ControlDue(_)
            | StreamEffect::HoldEnded { .. } => {}
        }
    }

    /// Streams may have moved to another shard: every waiting request is checked again.
    pub(crate) fn note_reshaped(&mut self) {
        self.changed_workers.extend(self.workers.keys().cloned());
        self.changed_streams.extend(self.readers.keys().cloned());
    }

    /// Retries the marked requests, until the turn has read enough and one of each kind has a result.
    pub(crate) fn serve(&mut self, state_machine: &StateMachine, turn: &mut TurnContext) {
        self.over_limit.drain(..).for_each(|caller| turn.answer(caller, nothing()));
        let must_stop =
            |turn: &TurnContext, before| turn.has_read_enough() && turn.bytes_read > before;
        let before = turn.bytes_read;
        while !must_stop(turn, before)
            && let Some(name) = self.changed_workers.pop_first()
        {
            let Some((caller, after)) = self.workers.remove(&name) else { continue };
            let (stream, consumer, worker) = name;
            let query = StreamQuery::Deliveries { stream, consumer, worker, after };
            self.on_request(caller, query, state_machine, turn);
        }
        let before = turn.bytes_read;
        while !must_stop(turn, before)
            && let Some(stream) = self.changed_streams.pop_first()
        {
            let mut readers = self.readers.remove(&stream).unwrap_or_default().into_iter();
            let mut new_subjects = NewSubjects::default();
            while !must_stop(turn, before)
                && let Some((caller, query)) = readers.next()
            {
                self.respond_or_park(caller, query, &mut new_subjects, state_machine, turn);
            }
            if readers.len() > 0 {
                self.readers.entry(stream.clone()).or_default().splice(..0, readers);
                self.changed_streams.insert(stream);
            }
        }
        self.counts.update_all(state_machine, turn);
        let before = turn.bytes_read;
        for (caller, query) in std::mem::take(&mut self.infos) {
            let is_counting = query.stream().is_some_and(|it| self.counts.is_outdated(it));
            match is_counting || must_stop(turn, before) {
                true => self.infos.push((caller, query)),
                false => self.on_request(caller, query, state_machine, turn),
            }
        }
    }

    /// Whether marked requests or counts are left for the next turn.
    pub(crate) fn has_more(&self) -> bool {
        !(self.changed_workers.is_empty()
            && self.changed_streams.is_empty()
            && self.over_limit.is_empty()
            && self.infos.is_empty())
            || self.counts.has_more()
    }

    fn take_out(&mut self, is_meant: impl Fn(&PendingRequest) -> bool) -> Vec<PendingRequest> {
        let workers = self.workers.extract_if(.., |_, (caller, _)| is_meant(caller));
        let mut out: Vec<_> = workers.map(|(_, (caller, _))| caller).collect();
        out.extend(self.over_limit.extract_if(.., |it| is_meant(it)));
        out.extend(self.infos.extract_if(.., |it| is_meant(&it.0)).map(|(caller, _)| caller));
        self.readers.retain(|_, waiting| {
            out.extend(waiting.extract_if(.., |it| is_meant(&it.0)).map(|(caller, _)| caller));
            !waiting.is_empty()
        });
        out
    }

    pub(crate) fn caller_gone(&mut self, origin: CallerId) {
        self.take_out(|caller| caller.origin == origin);
    }

    /// Ends the requests that are past their deadline. A long poll gets an empty response.
    pub(crate) fn expire(&mut self, turn: &mut TurnContext) {
        let now =
            if atoll_base::injected_bug!(LongPollOutlivesDeadline) { Time::ZERO } else { turn.now };
        for (caller, _) in self.infos.extract_if(.., |(caller, _)| caller.deadline <= now) {
            let text = "the leader is still counting the messages of the stream";
            let late = Failure::new(Code::DeadlineExceeded, text).with_happened(Happened::No);
            turn.refuse(caller, late);
        }
        for caller in self.take_out(|caller| caller.deadline <= now) {
            turn.answer(caller, nothing());
        }
    }

    /// Fails all pending requests; callers retry at the next leader.
    pub(crate) fn leadership_lost(&mut self, turn: &mut TurnContext) {
        self.changed_workers.clear();
        self.changed_streams.clear();
        self.counts = StreamCounts::default();
        if self.len() == 0 {
            return;
        }
        for caller in self.take_out(|_| true) {
            let text = "this replica is no longer the leader";
            turn.refuse(caller, Failure::new(Code::NotLeader, text));
        }
    }
}

/// The most deferred messages whose offsets one response lists. Each costs a read of the engine.
const DEFERRED_LISTED_MAX: usize = 200_000;

/// Refuses a consumer that no load would take: earlier releases save its offsets as one position.
fn check_restorable(stream: &Bytes, consumer: &ConsumerInfo) -> Result<(), Failure> {
    let count = consumer.unacknowledged.len();
    if count <= UNACKNOWLEDGED_MAX {
        return Ok(());
    }
    let text = format!(
        "consumer {} of {} has {count} unacknowledged messages, at most {UNACKNOWLEDGED_MAX} can \
         be listed: ask for counts only, or back up with a newer program",
        consumer.name.escape_ascii(),
        stream.escape_ascii()
    );
    Err(Failure::new(Code::TooLarge, text))
}

/// The empty response to a long poll. The caller polls again from its position.
fn nothing() -> ResponseBody {
    ResponseBody::Stream(StreamQueryResponse::Deliveries(Vec::new()))
}

/// Counts the consumers of `info` and the offsets that they list.
fn count_items(info: &StreamInfo) -> u64 {
    info.consumers.iter().map(|it| 1 + it.unacknowledged.len() as u64).sum()
}

/// Adds the offsets of deferred messages to `info`, and their rows to `visited`.
fn list_deferred(
    stream: &Bytes,
    info: &mut StreamInfo,
    state_machine: &StateMachine,
    turn: &TurnContext,
    visited: &mut u64,
) -> Result<(), Failure> {
    let in_memory = count_items(info);
    state_machine.list_deferred(&*turn.engine.view(), stream, info, DEFERRED_LISTED_MAX)?;
    *visited += ROW_BYTES * (count_items(info) - in_memory);
    info.consumers.iter().try_for_each(|it| check_restorable(stream, it))
}

/// Adds to `visited` what it costs beyond the size of its response, also if it fails. A query that
/// has to wait gets no deliveries as its response.
fn read(
    query: &mut StreamQuery,
    (new_subjects, counts): (&mut NewSubjects, &StreamCounts),
    state_machine: &StateMachine,
    turn: &TurnContext,
    visited: &mut u64,
) -> Result<StreamQueryResponse, Failure> {
    if let Some(stream) = query.stream() {
        state_machine.check_serves(&stream_home(stream), &KeyEnd::Single)?;
    }
    let engine = turn.engine.as_ref();
    let now = turn.stream_now();
    if let StreamQuery::Pull { stream, query: PullQuery::Scan { select, unless, .. } } = query
        && let Some(seen) = unless
        && state_machine.keeps_waiting(engine, stream, select, seen, now, new_subjects)?
    {
        return Ok(StreamQueryResponse::Deliveries(Vec::new()));
    }
    Ok(match &*query {
        StreamQuery::Messages(query) => {
            let stream = &query.stream;
            let from = match query.from {
                ReadFrom::Offset(offset) => offset.max(1),
                ReadFrom::Age(ms) => {
                    let since = atoll_base::Timestamp(turn.wall.0.saturating_sub(ms));
                    state_machine.offset_since(engine, stream, since)?
                }
                ReadFrom::Time(ms) => {
                    state_machine.offset_since(engine, stream, atoll_base::Timestamp(ms))?
                }
                ReadFrom::End => state_machine.next_offset(stream)?,
            };
            let size =
                PageSize { messages: query.limit, bytes: knobs::message_response_bytes_max() };
            let page = state_machine.messages(engine, stream, query.birth, from, size)?;
            let last = page.messages.last().map(|message| message.offset + 1);
            let resume = last.unwrap_or(from.max(page.first));
            StreamQueryResponse::Messages { page, resume }
        }
        StreamQuery::Deliveries { stream, consumer, worker, after } => {
            let bytes_max = knobs::message_response_bytes_max();
            let deliveries =
                state_machine.deliveries(engine, stream, consumer, *worker, *after, bytes_max)?;
            StreamQueryResponse::Deliveries(deliveries)
        }
        StreamQuery::Info { stream, counts_only, without_deferred } => {
            let Some(mut status) = counts.status(stream, state_machine, now)? else {
                return Ok(StreamQueryResponse::Deliveries(Vec::new()));
            };
            *visited += counts.index(stream).map_or(0, UnopenedIndex::count_cost);
            *visited += ITEM_BYTES * count_items(&status.info);
            if *counts_only {
                status.info.consumers.iter_mut().for_each(|it| it.unacknowledged = Vec::new());
            } else if !*without_deferred {
                list_deferred(stream, &mut status.info, state_machine, turn, visited)?;
            }
            StreamQueryResponse::Info(status)
        }
        StreamQuery::Controls { stream, only, range } => {
            let controls = read_controls(stream, only.as_ref(), range, state_machine, turn)?;
            *visited += SCHEDULE_BYTES * controls.schedules.len() as u64;
            StreamQueryResponse::Controls(controls)
        }
        StreamQuery::Jobs { stream, query } => StreamQueryResponse::Jobs(
            state_machine.queued_jobs(engine, stream, query, now, visited)?,
        ),
        StreamQuery::Job { stream, which } => StreamQueryResponse::Job(Box::new(
            state_machine.find_job(engine, stream, which, now, visited)?,
        )),
        StreamQuery::Held { stream, consumer, worker, .. } => {
            let held = state_machine.held_deliveries(stream, consumer, *worker)?;
            *visited += 8 * held.tokens.len() as u64;
            StreamQueryResponse::Held(held)
        }
        StreamQuery::Birth { stream, reached } => {
            StreamQueryResponse::Birth(state_machine.stream_birth(stream, *reached)?)
        }
        StreamQuery::List => {
            StreamQueryResponse::Names(state_machine.stream_names().cloned().collect())
        }
        StreamQuery::Pull { stream, query } => StreamQueryResponse::Pull(
            state_machine.pull_query(engine, stream, query, now, visited)?,
        ),
        StreamQuery::Targets(subjects) => {
            StreamQueryResponse::Pull(PullResponse::Targets(state_machine.push_targets(subjects)?))
        }
    })
}
