//! The read path: reads are batched, confirmed by a read index, then served.
//!
//! All linearizable reads that reach a shard in one turn share one confirmation of leadership
//! (Raft thesis 6.4). Each is served as soon as its read index is applied.
//!
//! A confirmation also bounds staleness: once its index is applied, the replica has every write
//! that was acknowledged before the confirmation was *requested*, by the local clock. The time of
//! the last message from the leader gives no bound: the message may have been delayed, the leader
//! may be deposed, and the commit index that it sends is capped at the follower's log. So a stale
//! read refreshes an old confirmation, and waits for the new one only if its bound requires that.

mod audit;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use atoll_api::{Compare, Expiries, KeyEnd, KeyRange, KeyValue, RangeQuery, Reply, TxnId, TxnOp};
use atoll_base::{
    Code, Failure, LeaseId, LogIndex, NodeId, Revision, Time, Timestamp, injected_bug,
};
use atoll_cluster::key_queue::{QueueStep, TxnGet};
use atoll_cluster::pause::Paused;
use atoll_cluster::{MessagesQuery, RequestBody, ResponseBody, ShardOptions, StreamQuery};
use atoll_state_machine::StateMachine;
use bytes::Bytes;

use super::history_limits::HistoryPolicy;
use super::key_queues::KeyQueues;
use super::paged_reads::PagedReads;
use super::reservations::Reservations;
use super::timers::Timers;
use crate::health::{CLOCK_TOLERANCE, TimeTrust};
use crate::pending_request::PendingRequest;
use crate::turn::{ITEM_BYTES, ROW_BYTES, TurnContext};

/// A read operation.
pub(crate) enum ReadOp {
    Get {
        key: Bytes,
        at: Option<Revision>,
    },
    /// A transaction's read. It becomes a `Get`, unless it has to wait in the queue of its key.
    TxnGet(TxnGet),
    Range(RangeQuery),
    ExpiringRange(RangeQuery),
    KeyHistory {
        key: Bytes,
        before: Option<Revision>,
    },
    /// A request about leases, locks or holds on history, which `Timers::answer` serves.
    Coordination(Box<RequestBody>),
    /// The size and limits of the shard's history. The fields are the keyspace's options, and the
    /// bytes of history that replacing all keys would add.
    History(ShardOptions, Option<u64>),
    /// Whether conditions hold.
    Check(Vec<Compare>),
    /// The shard's revision, or with `as_of` the revisions that show that time. The read first
    /// waits for `writers`, the transactions that had intents in the range when it was confirmed.
    /// They are `None` until then.
    Revision {
        range: KeyRange,
        as_of: Option<Timestamp>,
        writers: Option<Vec<TxnId>>,
    },
    /// Opens a view of the streams in the range, after the same transactions as `Revision`.
    OpenView {
        id: u64,
        range: KeyRange,
        writers: Option<Vec<TxnId>>,
    },
    /// The state for a barrier over the range, once the entry at `after` is applied.
    Pause {
        range: KeyRange,
        after: LogIndex,
    },
    /// The revision at which a barrier's pause has ended. A replaced leader must not give it.
    Resume(Revision),
    /// About streams; may wait for messages.
    Stream(StreamQuery),
    /// The shard's revision, once the transactions that it had decided when the read was confirmed
    /// are resolved in all shards. The field lists those that are left, and is `None` until then.
    Resolved(Option<Vec<TxnId>>),
    /// The final refusal of a command. A replaced leader must not give it, because its successor may
    /// have applied an earlier copy of the command.
    Refusal(Box<Reply>),
}

/// What a search in the records of changes counts against the reads of a turn.
const SEARCH_BYTES: u64 = 256 << 10;

/// A request that has waited this long for intents takes priority over new transactions.
pub(crate) const LOCKED_MAX: Duration = Duration::from_millis(50);

impl ReadOp {
    /// The leases that this read renews, if it belongs to a keepalive. A gateway checks a user's
    /// rights to a lease before it renews it. That check renews nothing, but must be as quick as
    /// the keepalive, or the lease expires while it waits.
    fn kept_leases(&self) -> Option<&[LeaseId]> {
        let Self::Coordination(body) = self else { return None };
        match &**body {
            RequestBody::KeepAlive { leases } => Some(leases),
            RequestBody::LeaseOutside { .. } => Some(&[]),
            _ => None,
        }
    }

    fn is_keepalive(&self) -> bool {
        let Self::Coordination(body) = self else { return false };
        matches!(**body, RequestBody::KeepAlive { .. })
    }

    /// Fails if a split or merge has taken the read's keys away since it was admitted.
    fn check_served(&self, state_machine: &StateMachine) -> Result<(), Failure> {
        match self {
            Self::Revision { range, .. }
            | Self::OpenView { range, .. }
            | Self::Pause { range, .. } => {
                state_machine.check_serves(&range.start, &range.key_end())
            }
            _ => state_machine.check_open(),
        }
    }

    /// Whether this read would have to wait for `part`, if that were prepared.
    fn is_stopped_by(&self, part: &TxnOp) -> bool {
        match self {
            Self::Get { key, .. } | Self::KeyHistory { key, .. } => {
                part.would_stop_reads(key, &KeyEnd::Single)
            }
            Self::Range(query) | Self::ExpiringRange(query) => {
                part.would_stop_reads(&query.start, &query.end)
            }
            Self::Check(compares) => compares.iter().any(|c| part.would_stop_reads(&c.key, &c.end)),
            Self::Stream(
                StreamQuery::Messages(MessagesQuery { stream, .. })
                | StreamQuery::Info { stream, .. }
                | StreamQuery::Jobs { stream, .. }
                | StreamQuery::Pull { stream, .. },
            ) => part.publishes_to(stream),
            // A revision read waits only for the intents that it found at first.
            Self::Revision { .. }
            | Self::OpenView { .. }
            | Self::Pause { .. }
            | Self::Resume(_)
            | Self::Resolved(_)
            | Self::Coordination(_)
            | Self::History(..)
            | Self::TxnGet(_)
            | Self::Refusal(_)
            | Self::Stream(_) => false,
        }
    }

    /// Whether the intent of a cross-shard transaction blocks this read. Reads of past revisions
    /// are never blocked.
    pub(crate) fn is_locked(&mut self, state_machine: &StateMachine) -> bool {
        match self {
            Self::Get { key, at: None } | Self::KeyHistory { key, before: None } => {
                state_machine.is_locked(key, &KeyEnd::Single)
            }
            Self::Range(query) | Self::ExpiringRange(query) if query.at.is_none() => {
                state_machine.is_locked(&query.start, &query.end)
            }
            Self::Check(compares) => {
                compares.iter().any(|c| state_machine.is_locked(&c.key, &c.end))
            }
            Self::Stream(
                StreamQuery::Messages(MessagesQuery { stream, .. })
                | StreamQuery::Info { stream, .. }
                | StreamQuery::Jobs { stream, .. }
                | StreamQuery::Pull { stream, .. },
            ) => state_machine.is_stream_locked(stream),
            Self::Resolved(decided) => {
                // Only the first call fills the list, so that new transactions can't starve the
                // read.
                let all = || state_machine.unsettled().map(|found| found.txn).collect();
                let decided = decided.get_or_insert_with(all);
                decided.retain(|txn| state_machine.has_decision(*txn));
                !decided.is_empty()
            }
            Self::Revision { range, writers, .. } | Self::OpenView { range, writers, .. } => {
                let all = || state_machine.writers(&range.start, &range.key_end());
                let writers = writers.get_or_insert_with(all);
                writers.retain(|txn| state_machine.has_intent(*txn));
                !writers.is_empty()
            }
            _ => false,
        }
    }
}

/// Reads that share a confirmation.
struct Group {
    /// When the confirmation was requested.
    asked_at: Time,
    /// The reads also wait until this entry is applied, even if their read index is lower.
    after: LogIndex,
    reads: Vec<(PendingRequest, ReadOp)>,
}

/// A shard's pending reads. A read moves from `queued` through `asked` to `confirmed`, and then to
/// `locked` if it still can't be served.
#[derive(Default)]
pub(crate) struct Reads {
    /// Reads for which no confirmation has been requested yet.
    queued: Vec<(PendingRequest, ReadOp)>,
    /// See `Group::after`.
    queued_after: LogIndex,
    /// The groups that wait for their confirmation, by its context.
    asked: BTreeMap<u64, Group>,
    /// The confirmed groups, each with the index that must be applied before it is served.
    confirmed: VecDeque<(LogIndex, Group)>,
    /// Reads that are confirmed and applied, but blocked by intents or, for a pause, by later entries.
    locked: Vec<(PendingRequest, ReadOp)>,
    /// When `locked` became non-empty.
    locked_since: Option<Time>,
    /// The context of the last confirmation that was requested.
    context: u64,
    /// The number of reads in `queued`, `asked`, `confirmed` and `locked`. Admission limits it.
    count: usize,
    /// A confirmation is wanted although no read waits for it.
    wants_refresh: bool,
    /// The local state includes every write acknowledged before this time.
    complete_at: Option<Time>,
    pub(crate) paged: PagedReads,
    /// The transactions that wait for their turn on a key. They are not in `count`, or they could
    /// fill the shard's limit of requests and keep out the commit that they wait for.
    pub(crate) queues: KeyQueues,
}

impl Reads {
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    pub(crate) fn push(&mut self, caller: PendingRequest, what: ReadOp) {
        self.count += 1;
        self.queued.push((caller, what));
    }

    /// Serves the queued reads only after the entry at `index` is applied.
    pub(crate) fn wait_for(&mut self, index: LogIndex) {
        self.queued_after = self.queued_after.max(index);
    }

    /// Whether a request for a hold on history is pending.
    pub(crate) fn awaits_hold(&self) -> bool {
        let groups = self.asked.values().chain(self.confirmed.iter().map(|(_, group)| group));
        groups.flat_map(|group| &group.reads).chain(&self.queued).any(|(_, what)| {
            let ReadOp::Coordination(body) = what else { return false };
            matches!(**body, RequestBody::KeepHistory { .. })
        })
    }

    /// An upper bound on the staleness of the local state; `None` before the first confirmation.
    pub(crate) fn age(&self, now: Time) -> Option<Duration> {
        self.complete_at.map(|at| now.since(at))
    }

    /// Requests a confirmation with the next batch, unless one is in progress.
    pub(crate) fn request_refresh(&mut self) {
        self.wants_refresh = self.asked.is_empty();
    }

    /// Invalidates the staleness bound, because the state may be replaced by an older one.
    pub(crate) fn forget_age(&mut self) {
        self.complete_at = None;
        for group in self.asked.values_mut().chain(self.confirmed.iter_mut().map(|(_, g)| g)) {
            // Confirmations in progress must not set a new bound. `serve` ignores this time.
            group.asked_at = Time::ZERO;
        }
    }

    /// Batches the queued reads and returns the context to confirm, if one is needed.
    pub(crate) fn take_queued(&mut self, now: Time) -> Option<u64> {
        if self.queued.is_empty() && !self.wants_refresh {
            return None;
        }
        self.wants_refresh = false;
        self.context += 1;
        let after = std::mem::take(&mut self.queued_after);
        let group = Group { asked_at: now, after, reads: std::mem::take(&mut self.queued) };
        self.asked.insert(self.context, group);
        Some(self.context)
    }

    /// The reads of `context` may be served once `index` is applied.
    pub(crate) fn confirmed(&mut self, context: u64, index: LogIndex) {
        if let Some(group) = self.asked.remove(&context) {
            self.confirmed.push_back((index.max(group.after), group));
        }
    }

    /// Fails the reads of `context`, which could not be confirmed.
    pub(crate) fn failed(&mut self, context: u64, leader: Option<NodeId>, turn: &mut TurnContext) {
        let reads = self.asked.remove(&context).map(|group| group.reads);
        if injected_bug!(FailedReadUnanswered) {
            return self.count -= reads.map_or(0, |it| it.len());
        }
        self.refuse_all(reads.unwrap_or_default(), leader, turn);
    }

    /// Fails the reads that are unconfirmed, blocked by intents, or waiting for a turn.
    pub(crate) fn leadership_lost(&mut self, leader: Option<NodeId>, turn: &mut TurnContext) {
        let mut reads = std::mem::take(&mut self.queued);
        self.queued_after = LogIndex::ZERO;
        reads.append(&mut self.locked);
        reads.extend(std::mem::take(&mut self.asked).into_values().flat_map(|g| g.reads));
        self.refuse_all(reads, leader, turn);
        self.queues.clear().for_each(|caller| turn.refuse(caller, unconfirmed(leader)));
    }

    /// Fails all reads, including confirmed ones, because the replica applies nothing more.
    pub(crate) fn stop(&mut self, turn: &mut TurnContext) {
        self.queued.extend(self.confirmed.drain(..).flat_map(|(_, group)| group.reads));
        self.leadership_lost(None, turn);
        self.paged.clear();
    }

    /// The shard's range changed: refuses the reads whose keys are not checked when they are
    /// served.
    pub(crate) fn refuse_keyless(&mut self, failure: &Failure, turn: &mut TurnContext) {
        let is_keyless = |what: &ReadOp| {
            matches!(
                what,
                ReadOp::Coordination(_)
                    | ReadOp::Stream(StreamQuery::List | StreamQuery::Targets(_))
            )
        };
        let groups = self.asked.values_mut().chain(self.confirmed.iter_mut().map(|(_, g)| g));
        for reads in groups.map(|group| &mut group.reads).chain([&mut self.queued]) {
            for (caller, _) in reads.extract_if(.., |(_, what)| is_keyless(what)) {
                self.count -= 1;
                turn.refuse(caller, failure.clone());
            }
        }
    }

    fn refuse_all(
        &mut self,
        reads: Vec<(PendingRequest, ReadOp)>,
        leader: Option<NodeId>,
        turn: &mut TurnContext,
    ) {
        let failure = unconfirmed(leader);
        self.count -= reads.len();
        for (caller, _) in reads {
            turn.refuse(caller, failure.clone());
        }
    }

    /// Serves the reads whose index is applied. Returns whether some are left for the next turn.
    pub(crate) fn serve(
        &mut self,
        applied: LogIndex,
        state_machine: &StateMachine,
        reservations: &Reservations,
        timers: &mut Timers,
        turn: &mut TurnContext,
    ) -> bool {
        let mut has_more = false;
        // Each shard serves at least one read, so that it does not starve beside a busy one. A
        // keepalive never waits, since its lease could expire meanwhile.
        let mut is_first = true;
        let mut may_read = |what: &ReadOp, turn: &TurnContext| {
            let may =
                what.is_keepalive() || std::mem::take(&mut is_first) || !turn.has_read_enough();
            has_more |= !may;
            may
        };
        for (caller, mut what) in std::mem::take(&mut self.locked) {
            // A read that is still locked does not ask `may_read`. It would use up the shard's one
            // guaranteed read, or cause another turn in which it still can't be served.
            let must_stay =
                turn.has_read_enough() && (what.is_locked(state_machine) || !may_read(&what, turn));
            if must_stay {
                self.locked.push((caller, what));
            } else {
                self.serve_one(caller, what, state_machine, timers, turn);
            }
        }
        // Each group is visited once. One that has to wait goes to the back of the queue.
        for _ in 0..self.confirmed.len() {
            let Some((index, mut group)) = self.confirmed.pop_front() else { break };
            if index > applied && !injected_bug!(ReadUnapplied) {
                atoll_base::cov_mark!("a read waited for its index to be applied");
                self.confirmed.push_back((index, group));
                continue;
            }
            if group.asked_at > Time::ZERO {
                self.complete_at = self.complete_at.max(Some(group.asked_at));
            }
            for (caller, what) in std::mem::take(&mut group.reads) {
                match may_read(&what, turn) {
                    true => self.serve_one(caller, what, state_machine, timers, turn),
                    false => group.reads.push((caller, what)),
                }
            }
            if !group.reads.is_empty() {
                self.confirmed.push_back((index, group));
            }
        }
        // These transactions have got their turn on a key, and now read it.
        for (caller, key) in self.queues.advance(reservations, turn) {
            let what = ReadOp::Get { key, at: None };
            self.count += 1;
            match may_read(&what, turn) {
                true => self.serve_one(caller, what, state_machine, timers, turn),
                false => self.locked.push((caller, what)),
            }
        }
        let since = self.locked_since.unwrap_or(turn.now);
        self.locked_since = (!self.locked.is_empty()).then_some(since);
        has_more
    }

    /// Serves the confirmed keepalives, whether or not their index is applied. A keepalive for a
    /// lease in `revoking` waits, because a follower may already show that the lease has ended.
    pub(crate) fn serve_keepalives(
        &mut self,
        revoking: &BTreeSet<LeaseId>,
        state_machine: &StateMachine,
        timers: &mut Timers,
        turn: &mut TurnContext,
    ) {
        let are_safe = |ids: &[LeaseId]| ids.iter().all(|id| !revoking.contains(id));
        let mut safe = Vec::new();
        for (_, Group { reads, .. }) in &mut self.confirmed {
            safe.extend(reads.extract_if(.., |(_, what)| what.kept_leases().is_some_and(are_safe)));
            // The keepalives that wait may name other leases too, which must not expire meanwhile.
            // Only those are kept alive. If all timers stopped, a client could repeat this case and
            // keep the locks of dead holders from expiring.
            if timers.next_deadline().is_some_and(|at| at <= turn.now) {
                let waiting = reads.iter().filter_map(|(_, what)| what.kept_leases()).flatten();
                for id in waiting {
                    _ = timers.keep_alive(*id, state_machine, turn.now);
                }
            }
        }
        for (caller, what) in safe {
            self.serve_one(caller, what, state_machine, timers, turn);
        }
    }

    /// Whether `part` must yield to reads that have waited too long for intents.
    pub(crate) fn have_waited_for(&self, part: &TxnOp, now: Time) -> bool {
        self.locked_since.is_some_and(|since| now.since(since) >= LOCKED_MAX)
            && self.locked.iter().any(|(_, what)| what.is_stopped_by(part))
    }

    /// Serves a read, or parks it behind an intent, whose transaction may already be committed.
    fn serve_one(
        &mut self,
        caller: PendingRequest,
        mut what: ReadOp,
        state_machine: &StateMachine,
        timers: &mut Timers,
        turn: &mut TurnContext,
    ) {
        if matches!(what, ReadOp::Pause { after, .. } if state_machine.applied() < after) {
            // It waits here and not in its group, so that it delays no other read.
            return self.locked.push((caller, what));
        }
        if let ReadOp::Revision { writers: None, .. } | ReadOp::OpenView { writers: None, .. } =
            what
        {
            // `is_locked` searches all intents for the read's writers, which counts against the
            // turn.
            turn.bytes_read += state_machine.intent_bytes();
        }
        if what.is_locked(state_machine) {
            atoll_base::cov_mark!("a read waited for the lock of a transaction");
            self.locked.push((caller, what));
            return;
        }
        self.count -= 1;
        self.read(caller, state_machine, timers, what, Duration::ZERO, turn);
    }

    /// Lets a transaction read its key, wait for its turn, or leave the queue.
    fn txn_get(
        &mut self,
        caller: PendingRequest,
        TxnGet { key, txn, step }: TxnGet,
        state_machine: &StateMachine,
        timers: &mut Timers,
        turn: &mut TurnContext,
    ) {
        if let QueueStep::Read { conflicted_at: Some(revision) } = step
            && key.len() as u64 <= turn.config.limits.state_machine.key_bytes_max
            && let Ok(kv) = state_machine.get(turn.engine.as_ref(), &key, None)
        {
            turn.bytes_read += kv.as_ref().map_or(0, KeyValue::cost);
            // A key gets a queue only if it has changed since the transaction read it. If it has
            // not, another key has caused the conflict.
            if kv.map_or(Revision::ZERO, |kv| kv.mod_revision) != revision {
                self.queues.open(&key, turn);
            }
        }
        match step {
            QueueStep::Leave => {
                self.queues.leave(&key, txn, turn);
                turn.answer(caller, ResponseBody::Queued);
            }
            _ if !self.queues.must_wait(&key, txn) => {
                // It may still have to wait for an intent.
                self.count += 1;
                self.serve_one(caller, ReadOp::Get { key, at: None }, state_machine, timers, turn);
            }
            QueueStep::Read { .. } => self.queues.refuse_read(&key, caller, turn),
            QueueStep::Wait { age } => self.queues.join(&key, caller, (txn, age), turn),
        }
    }

    /// Fails reads past their deadline.
    pub(crate) fn expire(&mut self, turn: &mut TurnContext) {
        let late = Failure::new(Code::DeadlineExceeded, "deadline passed while the request waited")
            .with_happened(atoll_base::Happened::No);
        let now = turn.now;
        let groups = self.asked.values_mut().chain(self.confirmed.iter_mut().map(|(_, g)| g));
        for reads in groups.map(|group| &mut group.reads).chain([&mut self.locked]) {
            for (caller, _) in reads.extract_if(.., |(caller, _)| caller.deadline <= now) {
                atoll_base::cov_mark!("a read's deadline passed while it waited");
                self.count -= 1;
                turn.refuse(caller, late.clone());
            }
        }
    }

    /// Serves a read from the current state.
    pub(crate) fn read(
        &mut self,
        caller: PendingRequest,
        state_machine: &StateMachine,
        timers: &mut Timers,
        what: ReadOp,
        staleness: Duration,
        turn: &mut TurnContext,
    ) {
        if let Err(failure) = what.check_served(state_machine) {
            return turn.refuse(caller, failure);
        }
        let engine = turn.engine.as_ref();
        let newest = state_machine.revision();
        let (body, visited) = match what {
            ReadOp::Get { key, at } => {
                let found = state_machine.get(engine, &key, at);
                let visited = found.iter().flatten().map(KeyValue::cost).sum();
                let revision = at.unwrap_or(newest);
                (found.map(|kv| ResponseBody::Get { kv, revision, staleness }), visited)
            }
            ReadOp::Range(query) => {
                let (found, visited) = self.paged.read(caller, state_machine, &query, turn);
                (found.map(|(page, _)| ResponseBody::Range { page, newest, staleness }), visited)
            }
            ReadOp::ExpiringRange(query) => {
                let (found, visited) = self.paged.read(caller, state_machine, &query, turn);
                let response = |(page, expiries): (_, Expiries)| match expiries.is_empty() {
                    true => ResponseBody::Range { page, newest, staleness },
                    false => ResponseBody::ExpiringRange { page, expiries, staleness },
                };
                (found.map(response), visited)
            }
            ReadOp::Coordination(question) => {
                let body = timers.answer(caller, *question, state_machine, turn);
                let visited = body.as_ref().map_or(0, |body| body.size() + listed_bytes(body));
                (body, visited)
            }
            ReadOp::History(options, size) => (
                Ok(ResponseBody::History(Box::new(
                    HistoryPolicy::of(state_machine, options, turn).describe(turn.wall, size),
                ))),
                0,
            ),
            ReadOp::Check(compares) => {
                let rows_max = turn.config.limits.inline_rows_max;
                let (holds, visited) =
                    state_machine.check_compares_within(engine, &compares, rows_max);
                let Some(holds) = holds else {
                    // The compares cover too many rows for a turn, so another thread checks them.
                    turn.bytes_read += visited;
                    let view = state_machine.compares_view(engine);
                    let check = move || view.check(&compares).map(ResponseBody::Checked);
                    return turn.answers.extend(turn.tasks.start_read(
                        state_machine.shard(),
                        caller,
                        check,
                    ));
                };
                (holds.map(ResponseBody::Checked), visited)
            }
            ReadOp::Revision { as_of: Some(_), .. } if turn.health.time == TimeTrust::InDoubt => {
                let text = format!(
                    "the past can't be read by time: node {} finds no majority of clocks that agree \
                     within {CLOCK_TOLERANCE:?}; correct the clocks (atoll doctor)",
                    turn.config.node
                );
                (Err(Failure::new(Code::PreconditionFailed, text)), 0)
            }
            ReadOp::Revision { as_of: Some(_), .. } if turn.health.time == TimeTrust::Pending => {
                let node = turn.config.node;
                let text =
                    format!("read of the past refused for now: node {node} has heard no clock yet");
                (Err(Failure::new(Code::Overloaded, text)), 0)
            }
            ReadOp::Revision { range, as_of: Some(time), .. } => {
                let read = |()| state_machine.revisions_as_of(engine, &range, time, turn.wall);
                let ahead_from = state_machine.dates_ahead_from();
                let found =
                    turn.clock.check_past(time, ahead_from, turn.config.node).and_then(read);
                (found.map(|it| ResponseBody::AsOf(Box::new(it))), SEARCH_BYTES)
            }
            ReadOp::KeyHistory { key, before } => {
                let body =
                    state_machine.key_history(engine, &key, before).map(ResponseBody::KeyHistory);
                let size = body.as_ref().map_or(0, ResponseBody::size);
                (body, SEARCH_BYTES + size)
            }
            ReadOp::Revision { .. } | ReadOp::Resolved(_) => {
                (Ok(ResponseBody::Revision(newest)), 0)
            }
            ReadOp::Pause { range, .. } => {
                let paused = Paused {
                    applied: (state_machine.applied_term(), state_machine.applied()),
                    held: state_machine.key_range().clone(),
                    intents: state_machine.intents_in(&range),
                    decisions: state_machine.decisions(),
                };
                (Ok(ResponseBody::Paused(Box::new(paused))), state_machine.intent_bytes())
            }
            ReadOp::Resume(revision) => (Ok(ResponseBody::Revision(revision)), 0),
            ReadOp::Refusal(reply) => (Ok(ResponseBody::Command(*reply)), 0),
            ReadOp::OpenView { id, range, .. } => (Ok(turn.open_view(id, range, state_machine)), 0),
            ReadOp::TxnGet(get) => return self.txn_get(caller, get, state_machine, timers, turn),
            ReadOp::Stream(query) => {
                return timers.deliveries.on_request(caller, query, state_machine, turn);
            }
        };
        turn.bytes_read += visited;
        turn.answers.push(caller.answer(body));
    }
}

fn unconfirmed(leader: Option<NodeId>) -> Failure {
    Failure::new(Code::NotLeader, "leadership could not be confirmed").with_leader(leader)
}

/// The cost of collecting the lists in a response about leases or locks, in bytes read. By their
/// size alone they would count so little that thousands could run in one turn.
fn listed_bytes(body: &ResponseBody) -> u64 {
    match body {
        ResponseBody::Lease(status) => ROW_BYTES * status.keys.len() as u64,
        ResponseBody::LeaseCopies(inner) => listed_bytes(&inner.0),
        ResponseBody::Leases(ids) => ITEM_BYTES * ids.len() as u64,
        ResponseBody::Locks(locks) => {
            let claims = locks.iter().map(|lock| lock.waiters.len() + lock.info.busy.holders.len());
            ITEM_BYTES * claims.sum::<usize>() as u64
        }
        _ => 0,
    }
}
