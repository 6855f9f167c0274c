//! One consumer: its unacknowledged messages and their assignment to workers. The stream table
//! persists its changes.

mod assign;
mod check;
mod compat;
mod deferral;
mod jobs;
mod lapse;
mod postpone;
mod sent;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use atoll_api::queued_job::CRASH_ERROR;
use atoll_api::{ConsumerInfo, Token, Worker, WorkerReport};
use atoll_base::backoff::doubled;
use atoll_base::{Feature, Timestamp, injected_bug};
use bytes::Bytes;

use super::backlog::Backlog;
use super::delay::{Delay, Now, Pause};
use super::progress::{AtCrash, Progress};
use super::usage::Usage;
use crate::counters::FormatRules;
use crate::shares::User;
use crate::stream::pull::state::PullState;

pub(in crate::stream) use self::assign::{Given, Taken};
pub(in crate::stream) use self::deferral::order_key;
pub(in crate::stream) use self::jobs::OpenJob;
pub(in crate::stream) use self::sent::SentMessage;

/// The backoff after the first failure; doubles with each further one.
const BACKOFF_MIN_MS: u64 = 1000;
pub(super) const BACKOFF_MAX_MS: u64 = 3_600_000;
/// The longest backoff after the crash of a worker for which the shard has no limit of tries. A runner
/// may have its own short backoff and many tries, and only its next delivery can end a spent job.
const CRASH_BACKOFF_MAX_MS: u64 = 16_000;
/// The offsets that share a record in a pull consumer, whose commands change many at once.
pub(crate) const OFFSETS_PER_RECORD: u64 = 32;

/// The state of an open message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum State {
    /// It may be delivered, unless an earlier message with its key is open.
    Ready,
    /// It is assigned to a worker.
    Held { token: Token, place: u64 },
    /// The delivery with this token has failed, and a timer of the leader ends the pause. A message with
    /// tries left is deferred at once, so it stays in this state only after its last try, or if it
    /// has failed before format 6.
    Retrying { token: Token, pause_ms: u64 },
    /// Its tries are used up.
    Spent,
    /// It was published with a delay. Format 2 does not store when that began.
    Delayed { due: Timestamp, since: Option<Timestamp> },
    /// The state of each open message of a pull consumer, whose `failures` count its deliveries.
    /// `sequence` is that of the first one.
    Sent { due: Timestamp, sequence: u64 },
}

impl Delay {
    /// The state of the message if it begins to wait now.
    pub(crate) fn start(self, now: Now) -> State {
        self.wait(now).map_or(State::Ready, |wait| State::Delayed {
            due: wait.due(),
            since: Some(wait.since),
        })
    }

    /// The state of the message after it has waited until its due time.
    pub(crate) fn end(self, now: Now) -> State {
        // While the time is disputed, the wait may have ended by a jump.
        let has_waited = self.sent > now.latest && now.earliest == now.latest;
        if has_waited { State::Ready } else { self.start(now) }
    }
}

/// A message below the cursor that is not settled.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Open {
    pub(crate) state: State,
    pub(crate) failures: u64,
    /// As [`atoll_api::Delivery::is_suspect`].
    pub(crate) is_suspect: bool,
    /// It is delayed because a worker has asked for that. Since format 7.
    pub(crate) is_postponed: bool,
    /// When the message was appended, if a pull consumer was told (since format 6), or when a worker's
    /// program has begun it (since format 8); otherwise 0.
    pub(crate) stamp: u64,
    /// While it is `Retrying`: the limit of the worker at which it has failed. Since format 8.
    pub(crate) tries: Option<u64>,
    /// The [`order_key`]; empty unless the consumer orders by key.
    pub(crate) key: Bytes,
}

impl Open {
    pub(crate) fn sent(due: Timestamp, sequence: u64, deliveries: u64) -> Self {
        Self { failures: deliveries, ..Self::without_key(State::Sent { due, sequence }) }
    }

    pub(crate) fn without_key(state: State) -> Self {
        Self {
            state,
            failures: 0,
            is_suspect: false,
            is_postponed: false,
            stamp: 0,
            tries: None,
            key: Bytes::new(),
        }
    }
}

/// What a worker has asked for when it joined (STREAM-21).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct WorkerOptions {
    pub(crate) tries: u64,
    pub(crate) hold_ms: u64,
    /// It applies both itself.
    pub(crate) is_runner: bool,
}

/// A worker of the consumer.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) worker: Worker,
    pub(crate) prefetch: u64,
    /// The offsets of its messages, by delivery token.
    pub(crate) held: BTreeMap<Token, u64>,
    pub(crate) progress: Progress,
    /// `None` if it has joined before format 8. Then those of the consumer apply.
    pub(crate) options: Option<WorkerOptions>,
}

impl Member {
    /// Its deliveries after a token, with their offsets.
    fn held_after(&self, token: Token) -> impl Iterator<Item = (Token, u64)> {
        let later = self.held.range((Bound::Excluded(token), Bound::Unbounded));
        later.map(|(token, offset)| (*token, *offset))
    }

    /// Its deliveries that its program is not known to have received, and that have not lapsed.
    pub(crate) fn unreported_count(&self) -> u64 {
        self.unreported().count() as u64
    }

    /// Whether messages wait at it that a report of being busy would free.
    pub(crate) fn may_give_back(&self) -> bool {
        !self.progress.is_busy && self.held_after(self.progress.started).next().is_some()
    }

    /// The oldest message that an idle worker may take from it.
    fn first_waiting(&self) -> Option<u64> {
        let mut waiting = self.held_after(self.progress.reserved);
        self.progress.is_busy.then(|| waiting.next()).flatten().map(|(_, offset)| offset)
    }
}

/// The state of a message after a failed delivery.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Failed {
    Retrying { offset: u64, token: Token, pause: Pause },
    Spent,
}

/// Made by [`Consumer::new`]; the default only supplies its empty fields.
#[derive(Clone, Default, Debug)]
pub(crate) struct Consumer {
    /// Against whose share the consumer and its workers count.
    pub(crate) owner: Option<User>,
    /// What the shard's totals include for it.
    pub(crate) counted: Usage,
    pub(crate) by_key: bool,
    /// The tries of the last join; 0: unlimited.
    pub(crate) tries: u64,
    /// The acknowledgement timeout of the last join; 0: none.
    pub(crate) hold_ms: u64,
    /// The next offset to open. Lower offsets are open or settled.
    pub(crate) cursor: u64,
    pub(crate) lost: u64,
    pub(crate) failures: u64,
    /// Not stored: only the check for stalls reads it.
    pub(crate) postponements: u64,
    /// Not stored: only the metrics read it.
    pub(crate) acknowledged: u64,
    pub(crate) pull: Option<Box<PullState>>,
    pub(crate) backlog: Backlog,
    /// The open messages that are not deferred.
    open: BTreeMap<u64, Open>,
    /// Why the last try has failed, for the messages in `open`. Since format 6.
    pub(crate) errors: BTreeMap<u64, String>,
    /// Messages that are ready and the first open one of their key.
    deliverable: BTreeSet<u64>,
    spent: BTreeSet<u64>,
    /// Messages whose pause is a timer of the leader.
    retrying: BTreeSet<u64>,
    /// Delayed messages by due time, and by the start of their delay.
    delayed: BTreeSet<(Timestamp, u64)>,
    delayed_since: BTreeSet<(Timestamp, u64)>,
    /// The open messages of each key.
    keys: BTreeMap<Bytes, BTreeSet<u64>>,
    /// Some keys may be from before format 5, and longer than it allows.
    has_long_keys: bool,
    members: BTreeMap<u64, Member>,
    places: BTreeMap<Worker, u64>,
    /// The sum of the prefetch limits of its workers.
    pub(super) prefetch: u64,
    /// Workers that are below their prefetch limit, are not busy and have no lapsed delivery, as
    /// `(messages held, place)`.
    free: BTreeSet<(usize, u64)>,
    /// The first waiting message of each busy worker.
    waiting_at_busy: BTreeSet<u64>,
    /// Open messages and workers changed since the last flush. One offset stands for all messages
    /// of its record.
    pub(crate) changed_open: BTreeSet<u64>,
    pub(crate) changed_members: BTreeSet<u64>,
}

impl Consumer {
    pub(crate) fn new(by_key: bool, cursor: u64) -> Self {
        Self { by_key, tries: crate::stream::TRIES_DEFAULT, cursor, ..Self::default() }
    }

    pub(crate) fn open(&self) -> &BTreeMap<u64, Open> {
        &self.open
    }

    pub(crate) fn members(&self) -> &BTreeMap<u64, Member> {
        &self.members
    }

    /// The messages that its workers have.
    pub(crate) fn held_count(&self) -> u64 {
        self.members.values().map(|member| member.held.len() as u64).sum()
    }

    /// The messages of its workers that no program is known to have received.
    pub(crate) fn unreported_count(&self) -> u64 {
        self.members.values().map(Member::unreported_count).sum()
    }

    pub(crate) fn spent(&self) -> &BTreeSet<u64> {
        &self.spent
    }

    pub(crate) fn member(&self, worker: Worker) -> Option<&Member> {
        self.members.get(self.places.get(&worker)?)
    }

    /// The acknowledgement timeout that the shard applies to a worker; 0: none.
    pub(crate) fn hold_of(&self, worker: Worker) -> u64 {
        let options = self.member(worker).and_then(|it| it.options);
        options.map_or(self.hold_ms, |it| if it.is_runner { 0 } else { it.hold_ms })
    }

    /// Has the failure that follows judged by the tries of this worker.
    pub(crate) fn use_tries_of(&mut self, offset: u64, options: Option<WorkerOptions>) {
        if let Some(open) = self.open.get_mut(&offset)
            && !injected_bug!(TriesOfAnotherWorker)
        {
            open.tries = options.map(|it| if it.is_runner { 0 } else { it.tries });
        }
    }

    /// Notes that a worker's program has begun a message.
    pub(crate) fn note_start(&mut self, offset: u64, now: Timestamp) {
        if let Some(open) = self.open.get_mut(&offset) {
            open.stamp = now.0;
            self.changed_open.insert(offset);
        }
    }

    /// The smallest offset that is not settled (STREAM-2).
    pub(crate) fn floor(&self) -> u64 {
        if injected_bug!(OpenMessageRemoved) {
            return self.cursor;
        }
        self.first_open().unwrap_or(self.cursor)
    }

    fn first_open(&self) -> Option<u64> {
        self.open.keys().next().copied().into_iter().chain(self.backlog.first()).min()
    }

    /// Whether a message is below the cursor and not in memory. It may still be deferred, which
    /// only [`Consumer::is_settled`] finds out.
    pub(crate) fn has_settled(&self, offset: u64) -> bool {
        offset < self.cursor && !self.open.contains_key(&offset)
    }

    /// Adds a worker at `place`, or changes the prefetch of an existing one. Returns its place.
    pub(crate) fn join(
        &mut self,
        worker: Worker,
        prefetch: u64,
        progress: Progress,
        options: Option<WorkerOptions>,
        place: u64,
    ) -> u64 {
        let place = *self.places.entry(worker).or_insert(place);
        let held = BTreeMap::new();
        self.members.entry(place).or_insert(Member {
            worker,
            prefetch: 0,
            held,
            progress,
            options,
        });
        self.change_member(place, |member| member.prefetch = prefetch);
        self.changed_members.insert(place);
        place
    }

    /// Modifies a worker and updates the indexes.
    fn change_member(&mut self, place: u64, change: impl FnOnce(&mut Member)) {
        let Some(member) = self.members.get_mut(&place) else { return };
        self.free.remove(&(member.held.len(), place));
        if let Some(offset) = member.first_waiting() {
            self.waiting_at_busy.remove(&offset);
        }
        self.prefetch = self.prefetch.saturating_sub(member.prefetch);
        change(member);
        self.prefetch = self.prefetch.saturating_add(member.prefetch);
        if (member.held.len() as u64) < member.prefetch
            && !member.progress.is_busy
            && member.lapsed().next().is_none()
        {
            self.free.insert((member.held.len(), place));
        }
        self.waiting_at_busy.extend(member.first_waiting());
    }

    /// Applies a report. Returns the deliveries that it starts, with their offsets.
    pub(crate) fn report(&mut self, report: &WorkerReport) -> Vec<(Token, u64)> {
        let Some(&place) = self.places.get(&report.worker) else { return Vec::new() };
        let mut started = Vec::new();
        self.change_member(place, |member| {
            let later = member.held_after(member.progress.started);
            started.extend(later.take_while(|(token, _)| *token <= report.started));
            member.progress.apply(report);
        });
        self.changed_members.insert(place);
        started
    }

    /// Removes a worker and makes its messages ready. Returns the worker as it was.
    pub(crate) fn leave(&mut self, worker: Worker) -> Option<Member> {
        let place = self.places.remove(&worker)?;
        // This takes it out of the indexes.
        self.change_member(place, |member| (member.prefetch, member.progress.is_busy) = (0, false));
        let member = self.members.remove(&place)?;
        self.changed_members.insert(place);
        member.held.values().for_each(|offset| self.set(*offset, State::Ready));
        Some(member)
    }

    /// Removes a worker whose program has ended or is not heard of. Returns the new state of the
    /// messages that the program may have had.
    pub(crate) fn crash(&mut self, worker: Worker, rules: FormatRules) -> Option<Vec<Failed>> {
        let &Member { progress, options, .. } = self.member(worker)?;
        let mut failed = Vec::new();
        for (token, offset) in self.leave(worker)?.held {
            let was_suspect = self.open.get(&offset).is_some_and(|open| open.is_suspect);
            let at_crash = progress.at_crash(token, was_suspect);
            if at_crash != AtCrash::Waiting {
                self.use_tries_of(offset, options);
            }
            failed.push(match at_crash {
                AtCrash::Started => self.time_out(offset, token, rules),
                AtCrash::Unknown => self.back_off(offset, token, Pause::Backoff(BACKOFF_MIN_MS)),
                AtCrash::Waiting => continue,
            });
            if rules.has(Feature::JobErrors) {
                self.note_error(offset, CRASH_ERROR);
            }
            if let Some(open) = self.open.get_mut(&offset) {
                // Only format 4 has suspects, and only it has workers that report.
                open.is_suspect = was_suspect || progress != Progress::WITHOUT_REPORTS;
            }
        }
        Some(failed)
    }

    /// Adds an open message. Must be called in offset order.
    pub(crate) fn insert(&mut self, offset: u64, mut open: Open) {
        let state = open.state;
        if self.by_key {
            self.has_long_keys |= open.key.len() > deferral::KEY_BYTES_MAX;
            let same = self.keys.entry(open.key);
            // The messages of a key share one copy of it.
            open.key = same.key().clone();
            same.or_default().insert(offset);
        }
        self.open.insert(offset, open);
        self.index(offset, state);
    }

    /// The offset in the key of the record that stores an open message.
    pub(crate) fn record_of(&self, offset: u64) -> u64 {
        if self.pull.is_some() { offset - offset % OFFSETS_PER_RECORD } else { offset }
    }

    fn note_changed(&mut self, offset: u64) {
        self.changed_open.insert(self.record_of(offset));
    }

    fn is_first_of_key(&self, offset: u64) -> bool {
        if !self.by_key || injected_bug!(KeyOrderIgnored) {
            return true;
        }
        let key = self.open.get(&offset).map(|open| &open.key);
        let first = key.and_then(|key| self.keys.get(key)).and_then(BTreeSet::first);
        first == Some(&offset)
    }

    fn index(&mut self, offset: u64, state: State) {
        match state {
            State::Ready if self.is_first_of_key(offset) => {
                self.deliverable.insert(offset);
            }
            State::Held { token, place } => {
                self.change_member(place, |member| {
                    member.held.insert(token, offset);
                });
            }
            State::Spent => drop(self.spent.insert(offset)),
            State::Delayed { due, since } => {
                self.delayed.insert((due, offset));
                self.delayed_since.extend(since.map(|since| (since, offset)));
            }
            State::Sent { due, .. } => {
                if let (Some(pull), Some(open)) = (&mut self.pull, self.open.get(&offset)) {
                    pull.index(offset, due, open.failures);
                }
            }
            State::Retrying { .. } => drop(self.retrying.insert(offset)),
            State::Ready => {}
        }
    }

    fn unindex(&mut self, offset: u64, state: State) {
        match state {
            State::Ready => drop(self.deliverable.remove(&offset)),
            State::Held { token, place } => {
                self.change_member(place, |member| {
                    member.held.remove(&token);
                });
            }
            State::Spent => drop(self.spent.remove(&offset)),
            State::Delayed { due, since } => {
                self.delayed.remove(&(due, offset));
                self.delayed_since.remove(&(since.unwrap_or_default(), offset));
            }
            State::Sent { due, .. } => self.pull.iter_mut().for_each(|it| it.unindex(offset, due)),
            State::Retrying { .. } => drop(self.retrying.remove(&offset)),
        }
    }

    fn set(&mut self, offset: u64, state: State) {
        let Some(open) = self.open.get_mut(&offset) else { return };
        let before = std::mem::replace(&mut open.state, state);
        open.is_postponed &= matches!(state, State::Delayed { .. });
        open.tries.take_if(|_| !matches!(state, State::Retrying { .. }));
        if matches!(before, State::Held { .. }) {
            open.stamp = 0;
        }
        self.changed_open.insert(offset);
        self.unindex(offset, before);
        self.index(offset, state);
    }

    /// Settles a message in memory; the next one of its key may follow if it is in memory too. A
    /// consumer that may have deferred messages needs [`Consumer::settle_open`].
    pub(crate) fn settle(&mut self, offset: u64) {
        let Some(open) = self.open.remove(&offset) else { return };
        self.errors.remove(&offset);
        self.note_changed(offset);
        self.unindex(offset, open.state);
        if !self.by_key {
            return;
        }
        let Some(same) = self.keys.get_mut(&open.key) else { return };
        same.remove(&offset);
        match same.first().copied() {
            None => drop(self.keys.remove(&open.key)),
            Some(next) => {
                if self.open.get(&next).is_some_and(|open| open.state == State::Ready) {
                    self.deliverable.insert(next);
                }
            }
        }
    }

    /// Whether the message is held with this token (STREAM-3).
    pub(crate) fn is_held(&self, offset: u64, token: Token) -> bool {
        let state = self.open.get(&offset).map(|open| open.state);
        match state {
            Some(State::Held { token: now, .. }) => now == token || injected_bug!(OldDeliveryAcked),
            _ => false,
        }
    }

    /// Whether the message is in the backoff that followed the delivery with this token.
    pub(crate) fn is_retrying(&self, offset: u64, token: Token) -> bool {
        let state = self.open.get(&offset).map(|open| open.state);
        matches!(state, Some(State::Retrying { token: now, .. }) if now == token)
    }

    pub(crate) fn end_pause(&mut self, offset: u64, rules: FormatRules) {
        let is_spent = self.pauses_after_last_try(rules) && self.had_last_try(offset);
        self.set(offset, if is_spent { State::Spent } else { State::Ready });
    }

    /// When the next delayed message is due.
    pub(crate) fn next_due(&self) -> Option<Timestamp> {
        let first = self.delayed.first().copied().into_iter().chain(self.backlog.first_due()).min();
        first.map(|(due, _)| due)
    }

    /// Advances one delayed message in memory. If its wait is over, it gets the state that `end`
    /// returns. If the wait began after `now`, the clock has gone back and the wait begins again.
    /// Returns whether there was such a message.
    pub(crate) fn advance_delay<E>(
        &mut self,
        now: Now,
        end: impl FnOnce(u64) -> Result<State, E>,
    ) -> Result<bool, E> {
        if let Some(&(_, offset)) = self.delayed.first().filter(|(due, _)| *due <= now.earliest) {
            self.set(offset, end(offset)?);
            return Ok(true);
        }
        let now = now.latest;
        if let Some(&(since, offset)) = self.delayed_since.last().filter(|(since, _)| *since > now)
            && let Some(State::Delayed { due, .. }) = self.open.get(&offset).map(|open| open.state)
        {
            let due = Timestamp(due.0.saturating_sub(since.0 - now.0));
            self.set(offset, State::Delayed { due, since: Some(now) });
            return Ok(true);
        }
        Ok(false)
    }

    /// Counts a failure of the delivery `token` of an open message.
    pub(crate) fn fail(&mut self, offset: u64, token: Token, pause_ms: Option<u64>) -> Failed {
        let failures = self.count_failure(offset);
        if self.had_last_try(offset) {
            self.set(offset, State::Spent);
            return Failed::Spent;
        }
        let first = Duration::from_millis(BACKOFF_MIN_MS);
        let doublings = failures.saturating_sub(1).try_into().unwrap_or(u32::MAX);
        let doubled = doubled(first, doublings, Duration::MAX).as_millis() as u64;
        let backoff = Pause::Backoff(doubled.min(BACKOFF_MAX_MS));
        self.back_off(offset, token, pause_ms.map_or(backoff, Pause::Named))
    }

    fn back_off(&mut self, offset: u64, token: Token, pause: Pause) -> Failed {
        self.set(offset, State::Retrying { token, pause_ms: pause.ms() });
        Failed::Retrying { offset, token, pause }
    }

    /// Counts the failure of a delivery that was taken from its worker by a timeout.
    pub(crate) fn time_out(&mut self, offset: u64, token: Token, rules: FormatRules) -> Failed {
        let tries = self.open.get(&offset).and_then(|it| it.tries);
        let failed = self.fail(offset, token, None);
        if let Failed::Retrying { pause, .. } = failed
            && tries == Some(0)
        {
            let pause = Pause::Backoff(pause.ms().min(CRASH_BACKOFF_MAX_MS));
            return self.back_off(offset, token, pause);
        }
        if failed != Failed::Spent || !self.pauses_after_last_try(rules) {
            return failed;
        }
        if let Some(open) = self.open.get_mut(&offset) {
            open.tries = tries;
        }
        self.back_off(offset, token, Pause::Backoff(BACKOFF_MIN_MS))
    }

    fn had_last_try(&self, offset: u64) -> bool {
        self.open.get(&offset).is_some_and(|open| {
            let tries = open.tries.unwrap_or(self.tries);
            tries > 0 && open.failures >= tries
        })
    }

    /// The backoff gives a worker time to stop before another one gets the next message of the key.
    fn pauses_after_last_try(&self, rules: FormatRules) -> bool {
        self.by_key && rules.has(Feature::PauseAfterLastTry)
    }

    /// Skips the removed messages before `first`, none of which may be deferred. Returns whether
    /// any of them were not settled.
    pub(crate) fn skip_to(&mut self, first: u64) -> bool {
        let lost = self.lost;
        while let Some((&offset, _)) = self.open.first_key_value()
            && offset < first
        {
            self.settle(offset);
            self.lost += 1;
        }
        if self.cursor < first {
            self.lost += first - self.cursor;
            self.cursor = first;
        }
        if let Some(pull) = &mut self.pull {
            pull.is_changed |= self.lost > lost;
        }
        self.lost > lost
    }

    /// An upper bound on the messages from the cursor on, among which there may be gaps. `kept` is
    /// the number of messages in the stream.
    pub(crate) fn unopened_max(&self, next: u64, kept: u64) -> u64 {
        let opened = self.open.len() as u64 + self.backlog.count();
        (next - self.cursor).min(kept.saturating_sub(opened))
    }

    /// Describes the consumer without reading the engine. So all messages from the cursor on count
    /// as waiting, and the offsets of deferred messages are not listed.
    pub(crate) fn info(&self, name: &Bytes, next: u64, kept: u64) -> ConsumerInfo {
        atoll_base::work::add(self.open.len());
        let (deferred, not_due) = (self.backlog.count(), self.backlog.delayed());
        let count = |is: fn(&State) -> bool| {
            self.open.values().filter(|open| is(&open.state)).count() as u64
        };
        let in_memory = self.delayed.iter().filter_map(|(_, offset)| self.open.get(offset));
        let in_memory = in_memory.filter(|open| open.is_retry()).count();
        let retrying = self.backlog.retrying() + in_memory as u64;
        // A worker that has joined later and left again must not hide those that are there.
        let newest = self.members.values().next_back().and_then(|it| it.options);
        ConsumerInfo {
            name: name.clone(),
            cursor: self.cursor,
            unacknowledged: self.open.keys().copied().collect(),
            waiting: self.unopened_max(next, kept)
                + deferred.saturating_sub(not_due)
                + count(|state| *state == State::Ready),
            held: count(|state| matches!(state, State::Held { .. } | State::Sent { .. })),
            paused: retrying + count(|state| matches!(state, State::Retrying { .. })),
            delayed: (self.delayed.len() as u64 + not_due).saturating_sub(retrying),
            spent: self.spent.len() as u64,
            lost: self.lost,
            failures: self.failures,
            workers: self.members.len() as u64,
            by_key: self.by_key,
            tries: newest.map_or(self.tries, |it| it.tries),
            hold_ms: newest.map_or(self.hold_ms, |it| it.hold_ms),
        }
    }
}
