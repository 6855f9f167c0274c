//! The watches of one shard, with their callers and flow control.
//!
//! The state machine's hub keeps the events and one cursor per watch. This module adds flow
//! control: a watch may be `WATCH_CREDIT` batches ahead of its reader, then pauses and later
//! resumes from history. Nothing is buffered per watch, so a slow reader does not affect the others
//! (known failure T43).

mod audit;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::{Event, EventKind, KeyEnd, KeyRange};
use atoll_base::ordkey::successor;
use atoll_base::{Code, Failure, Retry, Revision, Time};
use atoll_cluster::{CallerId, Include, ResponseBody, WATCH_CREDIT, WatchEvents, WatchSpec};
use atoll_state_machine::watch::{PollLimits, WatchLimits};
use atoll_state_machine::{
    MachineError, OnDamage, Poll, StateMachine, WatchEnd, WatchHub, WatchId, WatchRequest,
};
use bytes::Bytes;

use crate::knobs;
use crate::pending_request::PendingRequest;
use crate::turn::{ITEM_BYTES, TurnContext};

/// The interval of progress notifications to idle watches that requested them.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The interval for watches without values. It is short, because a cache waits for the progress.
const CACHE_PROGRESS_INTERVAL: Duration = Duration::from_millis(2);
/// Watches whose first and last key are longer together have a limit on their bytes too.
const SHORT_BOUNDS_BYTES_MAX: usize = 1 << 10;
const LONG_BOUNDS_BYTES_MAX: usize = 16 << 20;

struct Watcher {
    caller: PendingRequest,
    credit: u32,
    progress: Include,
    values: Include,
    /// The last revision sent.
    through: Revision,
    keys: KeyRange,
}

/// The watches of one shard.
pub(crate) struct Watches {
    hub: WatchHub,
    watchers: BTreeMap<WatchId, Watcher>,
    calls: BTreeMap<(CallerId, u64), WatchId>,
    /// Ready, but without credit.
    parked: BTreeSet<WatchId>,
    /// Applied, but not yet in the engine.
    held: Vec<Event>,
    last_id: u64,
    /// The number of watchers with progress notifications, to avoid a scan per turn.
    progress_watchers: usize,
    progress_at: Option<Time>,
    /// Watchers with progress and without values, and when their progress is sent next.
    caches: BTreeSet<WatchId>,
    caches_at: Option<Time>,
}

impl Watches {
    pub(crate) fn new(through: Revision, watchers_max: usize) -> Self {
        let limits = WatchLimits { watchers_max, ..WatchLimits::default() };
        Self {
            hub: WatchHub::new(through, limits),
            watchers: BTreeMap::new(),
            calls: BTreeMap::new(),
            parked: BTreeSet::new(),
            held: Vec::new(),
            last_id: 0,
            progress_watchers: 0,
            progress_at: None,
            caches: BTreeSet::new(),
            caches_at: None,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.watchers.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// Makes the next progress notifications due.
    pub(crate) fn send_progress_now(&mut self) {
        self.progress_at = None;
    }

    /// Buffers applied events until after the turn's engine write.
    pub(crate) fn hold(&mut self, events: Vec<Event>) {
        self.held.extend(events);
    }

    /// Discards buffered events after a snapshot, merge or forced recovery.
    pub(crate) fn reset(&mut self, through: Revision) {
        self.held.clear();
        self.hub.reset(through);
    }

    pub(crate) fn start(
        &mut self,
        caller: PendingRequest,
        mut spec: WatchSpec,
        state_machine: &StateMachine,
    ) -> Result<ResponseBody, Failure> {
        if self.calls.contains_key(&(caller.origin, caller.id)) {
            let text = format!("call {} is a watch already", caller.id);
            return Err(Failure::new(Code::AlreadyExists, text));
        }
        // Copies, or the watch would keep its whole frame of requests in memory.
        spec.start = Bytes::copy_from_slice(&spec.start);
        if let KeyEnd::Until(end) = &mut spec.end {
            *end = Bytes::copy_from_slice(end);
        }
        self.last_id += 1;
        let id = WatchId(self.last_id);
        let from = spec.from.unwrap_or(state_machine.revision().next());
        let end = match &spec.end {
            KeyEnd::Single => Some(successor(&spec.start)),
            KeyEnd::Until(end) => Some(end.clone()),
            KeyEnd::ToEnd => None,
        };
        let keys = KeyRange { start: spec.start.clone(), end };
        self.check_bytes(&keys, state_machine)?;
        let request = WatchRequest {
            start: spec.start,
            end: spec.end,
            from: Some(from),
            no_put: spec.puts == Include::No,
            no_delete: spec.deletes == Include::No,
            prev_kv: spec.previous == Include::Yes,
            fragment: false,
        };
        self.hub.register(id, request, state_machine)?;
        let watcher = Watcher {
            caller,
            credit: WATCH_CREDIT,
            progress: spec.progress,
            values: spec.values,
            through: from.prev(),
            keys,
        };
        self.progress_watchers += usize::from(watcher.progress == Include::Yes);
        if (spec.progress, spec.values) == (Include::Yes, Include::No) {
            self.caches.insert(id);
        }
        self.watchers.insert(id, watcher);
        self.calls.insert((caller.origin, caller.id), id);
        Ok(ResponseBody::WatchStarted { from })
    }

    /// Refuses a watch of long keys if the shard has too many bytes of such watches.
    fn check_bytes(&self, keys: &KeyRange, state_machine: &StateMachine) -> Result<(), Failure> {
        let long_bytes = |keys: &KeyRange| {
            let bytes = keys.start.len() + keys.end.as_ref().map_or(0, Bytes::len);
            (bytes > SHORT_BOUNDS_BYTES_MAX).then_some(bytes)
        };
        let Some(new) = long_bytes(keys) else { return Ok(()) };
        let bytes =
            new + self.watchers.values().filter_map(|it| long_bytes(&it.keys)).sum::<usize>();
        if bytes <= LONG_BOUNDS_BYTES_MAX {
            return Ok(());
        }
        let text = format!(
            "the watches of long keys in shard {} would have {bytes} bytes of keys, limit \
             {LONG_BOUNDS_BYTES_MAX}",
            state_machine.shard()
        );
        let retry = Retry::After(Duration::from_secs(1));
        Err(Failure::new(Code::Overloaded, text).with_retry(retry))
    }

    pub(crate) fn cancel(&mut self, origin: CallerId, call: u64) {
        if let Some(id) = self.calls.get(&(origin, call)).copied() {
            self.forget(id);
        }
    }

    fn forget(&mut self, id: WatchId) {
        self.hub.cancel(id);
        self.caches.remove(&id);
        self.parked.remove(&id);
        if let Some(watcher) = self.watchers.remove(&id) {
            self.progress_watchers -= usize::from(watcher.progress == Include::Yes);
            self.calls.remove(&(watcher.caller.origin, watcher.caller.id));
        }
    }

    /// Ends the watches that extend beyond `range`. Those keys moved to another shard with their
    /// history, so clients resume in both shards.
    pub(crate) fn narrow(&mut self, range: &KeyRange, turn: &mut TurnContext) {
        let beyond = self.watchers.iter().filter(|(_, watcher)| !range.includes(&watcher.keys));
        let beyond: Vec<WatchId> = beyond.map(|(id, _)| *id).collect();
        for id in beyond {
            if let Some(watcher) = self.watchers.get_mut(&id) {
                if self.hub.is_caught_up(id) {
                    // An idle watch would resume from its last event, which may be compacted.
                    watcher.send_progress(self.hub.through(), turn);
                }
                // Nothing that it needs is compacted, so it resumes.
                let compacted = watcher.through.next();
                turn.answer(watcher.caller, ResponseBody::WatchCompacted { compacted });
            }
            self.forget(id);
        }
    }

    /// Cancels the watches of a disconnected caller.
    pub(crate) fn caller_gone(&mut self, origin: CallerId) {
        let calls = self.calls.range((origin, 0)..=(origin, u64::MAX));
        let gone: Vec<WatchId> = calls.map(|(_, id)| *id).collect();
        for id in gone {
            self.forget(id);
        }
    }

    /// Returns one credit after the reader has consumed a batch.
    pub(crate) fn credit(&mut self, origin: CallerId, call: u64) {
        let Some(id) = self.calls.get(&(origin, call)) else { return };
        if let Some(watcher) = self.watchers.get_mut(id) {
            watcher.credit = (watcher.credit + 1).min(WATCH_CREDIT);
        }
    }

    /// Sends events to watchers that have credit. Returns whether more remain.
    pub(crate) fn serve(
        &mut self,
        state_machine: &StateMachine,
        on_damage: OnDamage,
        turn: &mut TurnContext,
    ) -> Result<bool, MachineError> {
        self.hub.on_damage = on_damage;
        let held = std::mem::take(&mut self.held);
        self.hub.feed(held, state_machine.revision());
        if self.watchers.is_empty() {
            self.progress_at = None;
            return Ok(false);
        }
        let mut budget = knobs::watch_polls_per_turn();
        let funded = |w: &BTreeMap<WatchId, Watcher>, id| w.get(id).is_some_and(|w| w.credit > 0);
        let ready: Vec<WatchId> =
            self.parked.iter().filter(|id| funded(&self.watchers, id)).copied().collect();
        for id in ready {
            self.parked.remove(&id);
            self.poll(id, state_machine, turn)?;
            budget -= 1;
            if budget == 0 || turn.has_read_enough() {
                return Ok(true);
            }
        }
        while budget > 0 {
            let Some(id) = self.hub.next_ready() else {
                self.send_progress(turn);
                self.send_cache_progress(turn);
                return Ok(false);
            };
            self.poll(id, state_machine, turn)?;
            budget = if turn.has_read_enough() { 0 } else { budget - 1 };
        }
        Ok(true)
    }

    fn poll(
        &mut self,
        id: WatchId,
        state_machine: &StateMachine,
        turn: &mut TurnContext,
    ) -> Result<(), MachineError> {
        let Some(watcher) = self.watchers.get_mut(&id) else { return Ok(()) };
        if watcher.credit == 0 {
            atoll_base::cov_mark!("a watch waited for its reader");
            self.parked.insert(id);
            return Ok(());
        }
        let engine = turn.engine.clone();
        let polled = self.hub.poll(id, state_machine, engine.as_ref(), PollLimits::default());
        if polled.as_ref().is_err_and(MachineError::is_failed_read) {
            let text = "the watch needs a value that this replica can't read now";
            turn.refuse(watcher.caller, Failure::new(Code::Damaged, text));
            self.forget(id);
            return Ok(());
        }
        match polled? {
            Poll::Batch(mut batch) => {
                if watcher.values == Include::No {
                    batch.events.iter_mut().for_each(drop_value);
                }
                turn.bytes_read += batch.events.iter().map(Event::cost).sum::<u64>();
                let passed = batch.visits.saturating_sub(batch.events.len() as u64);
                turn.bytes_read += passed * ITEM_BYTES;
                if !self.hub.is_caught_up(id) {
                    turn.count_scan();
                }
                // An empty batch is not sent, so `through` stays until the next progress
                // notification.
                if !batch.events.is_empty() {
                    watcher.send(batch.events, batch.through, turn);
                }
            }
            Poll::Ended(end) => {
                let body = match end {
                    WatchEnd::Compacted { compact_revision } => {
                        atoll_base::cov_mark!("a watch ended because its history is gone");
                        Ok(ResponseBody::WatchCompacted { compacted: compact_revision })
                    }
                    WatchEnd::Unknown => {
                        Err(Failure::new(Code::Internal, "watch is not registered"))
                    }
                };
                turn.answers.push(watcher.caller.answer(body));
                self.forget(id);
            }
        }
        Ok(())
    }

    /// Sends progress to idle watchers. Queued or parked watchers are not idle, so progress never
    /// overtakes events (known failure T41).
    fn send_progress(&mut self, turn: &mut TurnContext) {
        let due = self.progress_at.is_none_or(|at| at <= turn.now);
        if self.progress_watchers == 0 {
            self.progress_at = None;
            return;
        }
        if !due {
            return;
        }
        self.progress_at = Some(turn.now.after(PROGRESS_INTERVAL));
        for (id, watcher) in &mut self.watchers {
            if watcher.progress == Include::Yes && !self.parked.contains(id) {
                watcher.send_progress(self.hub.through(), turn);
            }
        }
    }

    /// Sends progress to the watches of caches: at once, but at most once per interval.
    fn send_cache_progress(&mut self, turn: &mut TurnContext) {
        self.caches_at.take_if(|at| *at <= turn.now);
        if self.caches_at.is_some() {
            return;
        }
        let through = self.hub.through();
        for id in self.caches.difference(&self.parked) {
            if self.watchers.get_mut(id).is_some_and(|it| it.send_progress(through, turn)) {
                self.caches_at = Some(turn.now.after(CACHE_PROGRESS_INTERVAL));
            }
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        Time::earliest([self.progress_at, self.caches_at.filter(|_| !self.caches.is_empty())])
    }

    /// Ends all watches, so that clients resume at another replica.
    pub(crate) fn end_all(&mut self, turn: &mut TurnContext) {
        let gone = Failure::new(Code::Damaged, "the replica stopped serving this watch");
        self.fail_all(&gone, turn);
    }

    /// Ends all watches with this failure.
    pub(crate) fn fail_all(&mut self, failure: &Failure, turn: &mut TurnContext) {
        while let Some((&id, watcher)) = self.watchers.first_key_value() {
            turn.refuse(watcher.caller, failure.clone());
            self.forget(id);
        }
    }
}

fn drop_value(event: &mut Event) {
    if let EventKind::Put(record) = &mut event.kind {
        record.value.clear();
    }
}

impl Watcher {
    /// Spends one credit on a batch.
    fn send(&mut self, events: Vec<Event>, through: Revision, turn: &mut TurnContext) {
        self.through = self.through.max(through);
        self.credit -= 1;
        turn.answer(self.caller, ResponseBody::Watch(WatchEvents { events, through }));
    }

    /// Sends an empty batch if the watcher is behind and has credit. Returns whether it did.
    fn send_progress(&mut self, through: Revision, turn: &mut TurnContext) -> bool {
        let is_due = self.credit > 0 && self.through < through;
        if is_due {
            self.send(Vec::new(), through, turn);
        }
        is_due
    }
}
