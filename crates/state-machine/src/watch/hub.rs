//! The watchers of one shard.

mod check;

use std::collections::{BTreeMap, VecDeque};

use atoll_api::query::overlap;
use atoll_api::{Event, EventKind, KeyEnd, KeyRange};
use atoll_base::{Code, Failure, Retry, Revision, injected_bug};
use atoll_storage::Engine;
use bytes::{Bytes, BytesMut};

use super::index::{WatchId, WatchIndex};
use super::ring::{EventRing, Previous, shared_block};
use crate::damage::OnDamage;
use crate::error::MachineError;
use crate::keys::Scope;
use crate::knobs;
use crate::kv::{Change, ChangeKind, check_covers, read_version};
use crate::overlay::{IntactReads, Reads};
use crate::state_machine::StateMachine;

/// The parameters of a watch.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct WatchRequest {
    /// The key, or the first of the range.
    pub start: Bytes,
    /// Where the range ends.
    pub end: KeyEnd,
    /// The first revision to deliver, which may be in the future; `None` for the next one.
    pub from: Option<Revision>,
    /// Omit puts.
    pub no_put: bool,
    /// Omit deletes.
    pub no_delete: bool,
    /// Include each key's previous version.
    pub prev_kv: bool,
    /// A revision that exceeds the limits of a poll may be delivered in fragments.
    pub fragment: bool,
}

/// The bounds of a hub.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WatchLimits {
    /// Bytes of recent events kept in memory; an eighth of it without watchers.
    pub ring_bytes_max: u64,
    /// Maximum number of watchers.
    pub watchers_max: usize,
    /// Maximum changes that one poll scans, matching or not.
    pub visits_max: usize,
}

impl Default for WatchLimits {
    fn default() -> Self {
        Self { ring_bytes_max: 4 << 20, watchers_max: 100_000, visits_max: 10_000 }
    }
}

/// The bounds of one poll. A revision that exceeds them is still delivered whole, unless the
/// watcher accepts fragments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PollLimits {
    /// Maximum number of events.
    pub events_max: usize,
    /// Bytes of keys and values.
    pub bytes_max: u64,
}

impl Default for PollLimits {
    fn default() -> Self {
        Self { events_max: 1000, bytes_max: 1 << 20 }
    }
}

/// The result of a poll.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Poll {
    /// Events, or progress alone when there are none.
    Batch(WatchBatch),
    /// The watch has ended.
    Ended(WatchEnd),
}

/// Events of a watcher, in order.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct WatchBatch {
    /// The events, ordered by revision.
    pub events: Vec<Event>,
    /// All events up to this revision were delivered, counting this batch. A client that reconnects
    /// resumes at the next revision.
    pub through: Revision,
    /// The last revision continues in the next batch.
    pub is_fragment: bool,
    /// More events are available; the watcher is queued again.
    pub more: bool,
    /// The changes that the poll has scanned, matching or not.
    pub visits: u64,
}

/// Why a watch ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WatchEnd {
    /// Its next revision is compacted.
    Compacted {
        /// The oldest revision to start from.
        compact_revision: Revision,
    },
    /// It was cancelled or never registered.
    Unknown,
}

/// A position in the change history: `(revision, sub)`.
type Cursor = (Revision, u32);

#[derive(Debug)]
struct Watcher {
    request: WatchRequest,
    /// Events below this revision are skipped.
    from: Revision,
    /// The revision delivered before an older snapshot rewound the state machine.
    delivered: Revision,
    /// The next change to scan; `None` when caught up with the hub's `through`.
    next: Option<Cursor>,
    is_queued: bool,
    /// It began below the compact revision.
    is_late: bool,
}

/// The watchers of one shard, their shared event ring, and the queue of those with pending events.
#[derive(Debug)]
pub struct WatchHub {
    /// What a poll does with a damaged value of the history.
    pub on_damage: OnDamage,
    limits: WatchLimits,
    /// The last revision fed to the hub.
    through: Revision,
    ring: EventRing,
    watchers: BTreeMap<WatchId, Watcher>,
    index: WatchIndex,
    queue: VecDeque<WatchId>,
    /// The number of watchers with `prev_kv`.
    want_previous: usize,
}

impl WatchHub {
    /// A hub without watchers for a state machine that is at `through`.
    #[must_use]
    pub fn new(through: Revision, limits: WatchLimits) -> Self {
        let ring = EventRing::new(through.next());
        Self {
            on_damage: OnDamage::Skip,
            limits,
            through,
            ring,
            watchers: BTreeMap::new(),
            index: WatchIndex::default(),
            queue: VecDeque::new(),
            want_previous: 0,
        }
    }

    /// The number of watchers.
    #[must_use]
    pub fn len(&self) -> usize {
        self.watchers.len()
    }

    /// True without watchers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.watchers.is_empty()
    }

    /// The last revision fed to the hub.
    #[must_use]
    pub fn through(&self) -> Revision {
        self.through
    }

    /// Bytes of recent events in memory.
    #[must_use]
    pub fn ring_bytes(&self) -> u64 {
        self.ring.bytes()
    }

    /// Adds a watcher.
    ///
    /// # Errors
    /// `StaleEpoch` for a range that is not wholly the shard's, `AlreadyExists` for an id in use,
    /// `Overloaded` at the limit. The first poll reports a compacted start, even if the ring still
    /// has its events: results must not depend on the cache.
    pub fn register(
        &mut self,
        id: WatchId,
        request: WatchRequest,
        state_machine: &StateMachine,
    ) -> Result<(), Failure> {
        check_covers(&state_machine.scope, &request.start, &request.end)?;
        if self.watchers.contains_key(&id) {
            let message = format!("watch {} already exists", id.0);
            return Err(Failure::new(Code::AlreadyExists, message));
        }
        let limit = self.limits.watchers_max;
        if self.watchers.len() >= limit {
            let message =
                format!("shard {} has {limit} watchers, the limit", state_machine.shard());
            let retry = Retry::After(std::time::Duration::from_secs(1));
            return Err(Failure::new(Code::Overloaded, message).with_retry(retry));
        }
        self.index.insert(id, &request.start, &request.end);
        let from = request.from.unwrap_or(self.through.next());
        let late = injected_bug!(WatchResumesLate) && from <= self.through;
        let from = if late { from.next() } else { from };
        let next = (from <= self.through).then_some((from, 0));
        let is_queued = next.is_some();
        let is_late = is_queued && from < oldest(state_machine, &request);
        let delivered = Revision::ZERO;
        self.want_previous += usize::from(request.prev_kv);
        self.watchers.insert(id, Watcher { request, from, delivered, next, is_queued, is_late });
        if is_queued {
            self.queue.push_back(id);
        }
        Ok(())
    }

    /// Whether the watcher has received all of its events up to [`WatchHub::through`].
    #[must_use]
    pub fn is_caught_up(&self, id: WatchId) -> bool {
        self.watchers.get(&id).is_some_and(|watcher| watcher.next.is_none())
    }

    /// Removes a watcher, if it exists.
    pub fn cancel(&mut self, id: WatchId) {
        if let Some(watcher) = self.watchers.remove(&id) {
            self.index.remove(id, &watcher.request.start, &watcher.request.end);
            self.want_previous -= usize::from(watcher.request.prev_kv);
        }
    }

    /// Adds the events of a batch that is already written to the engine. `through` is the state
    /// machine's revision after it.
    pub fn feed(&mut self, events: Vec<Event>, through: Revision) {
        let previous = match self.want_previous {
            0 => Previous::Unwanted,
            _ => Previous::Wanted,
        };
        if !events.is_empty() && !self.watchers.is_empty() {
            self.queue_watchers(&events);
        }
        // An event that waits for a slow watcher would keep its whole block in memory.
        let is_shared = self.watchers.is_empty() && events.len() > 1;
        let mut block = if is_shared { shared_block(&events) } else { BytesMut::new() };
        for event in events {
            let (revision, before) = (event.revision, self.through);
            assert!(revision > before, "event at revision {revision} fed after {before}");
            self.ring.push(event, previous, &mut block);
        }
        self.through = self.through.max(through);
        let bytes_max = self.limits.ring_bytes_max;
        // A watcher that reconnects reads older events from the engine.
        self.ring.shrink(if self.watchers.is_empty() { bytes_max / 8 } else { bytes_max });
    }

    /// Queues the watchers that are caught up and want one of the events.
    fn queue_watchers(&mut self, events: &[Event]) {
        let mut steps = 0;
        for (place, event) in events.iter().enumerate() {
            if steps > knobs::watch_index_steps_max() {
                return self.queue_by_keys(&events[place..]);
            }
            let (watchers, queue) = (&mut self.watchers, &mut self.queue);
            steps += self.index.matching(&event.key, |id| {
                let watcher = watchers.get_mut(&id).expect("the index names live watchers only");
                if watcher.next.is_none() && watcher.wants(event.revision, &event.kind) {
                    watcher.next = Some((event.revision, 0));
                    watcher.is_queued = true;
                    queue.push_back(id);
                }
            });
        }
    }

    /// The same with a search for each watcher, in the keys of the puts and of the deletes. A cursor
    /// begins at the first such event, so a poll may pass changes of other keys.
    fn queue_by_keys(&mut self, events: &[Event]) {
        let (deletes, puts) =
            events.iter().partition(|event| matches!(event.kind, EventKind::Delete));
        let kinds = [deletes, puts].map(|events: Vec<&Event>| {
            let mut keys: Vec<&[u8]> = events.iter().map(|event| &event.key[..]).collect();
            keys.sort_unstable();
            Some((*events.first()?, *events.last()?, keys))
        });
        atoll_base::work::add(events.len() + self.watchers.len());
        for (id, watcher) in self.watchers.iter_mut().filter(|(_, it)| it.next.is_none()) {
            let (start, end) = (&watcher.request.start[..], &watcher.request.end);
            let wanted = kinds.iter().flatten().filter(|(_, last, keys)| {
                let nearest = keys.get(keys.partition_point(|key| *key < start));
                watcher.wants(last.revision, &last.kind)
                    && nearest.is_some_and(|key| end.contains(start, key))
            });
            if let Some(first) = wanted.map(|(first, ..)| first.revision).min() {
                watcher.next = Some((watcher.from.max(first), 0));
                watcher.is_queued = true;
                self.queue.push_back(*id);
            }
        }
    }

    /// Resumes after a snapshot install: watchers read missed events from the engine, unless they
    /// are compacted. On a rebuilt replica the snapshot may be older than the events already fed;
    /// watchers then skip the replayed events that they have received.
    pub fn reset(&mut self, through: Revision) {
        let missed = self.through.next();
        for watcher in self.watchers.values_mut() {
            let looked_at = watcher.next.map_or(missed, |(revision, _)| revision);
            watcher.delivered = watcher.delivered.max(looked_at.prev());
            watcher.from = watcher.from.max(watcher.delivered.next());
        }
        self.through = through;
        self.ring = EventRing::new(through.next());
        for (id, watcher) in &mut self.watchers {
            if watcher.next.is_none() && watcher.from <= through {
                atoll_base::cov_mark!("a watch went on behind an installed snapshot");
                watcher.next = Some((watcher.from, 0));
                watcher.is_queued = true;
                self.queue.push_back(*id);
            }
        }
    }

    /// Dequeues the next watcher with pending events. The caller must poll it, now or once its
    /// client has capacity; no events are lost meanwhile.
    pub fn next_ready(&mut self) -> Option<WatchId> {
        while let Some(id) = self.queue.pop_front() {
            if let Some(watcher) = self.watchers.get_mut(&id) {
                watcher.is_queued = false;
                return Some(id);
            }
        }
        None
    }

    /// Returns a watcher's next events and advances its cursor. Without events, reports progress.
    ///
    /// # Errors
    /// When the engine fails or is inconsistent: the replica is damaged.
    pub fn poll(
        &mut self,
        id: WatchId,
        state_machine: &StateMachine,
        engine: &dyn Engine,
        limits: PollLimits,
    ) -> Result<Poll, MachineError> {
        let Some(watcher) = self.watchers.get(&id) else {
            return Ok(Poll::Ended(WatchEnd::Unknown));
        };
        let Some(next) = watcher.next else {
            let through = self.through.max(watcher.delivered);
            return Ok(Poll::Batch(WatchBatch { through, ..WatchBatch::default() }));
        };
        let first = match watcher.request.prev_kv {
            true => self.ring.first_with_previous(),
            false => self.ring.first(),
        };
        let is_in_ring = next.0 >= first;
        let compact_revision = oldest(state_machine, &watcher.request);
        if watcher.is_late || (!is_in_ring && next.0 < compact_revision) {
            self.cancel(id);
            return Ok(Poll::Ended(WatchEnd::Compacted { compact_revision }));
        }
        let mut delivery = Delivery::new(&watcher.request, limits, self.limits.visits_max, next);
        if is_in_ring {
            self.read_ring(next, &mut delivery);
        } else {
            atoll_base::cov_mark!("a watch was served from history");
            if let Some(lost) = self.read_history(next, state_machine, engine, &mut delivery)? {
                // The watch can resume after the lost value, as it can after compacted history.
                self.cancel(id);
                return Ok(Poll::Ended(WatchEnd::Compacted { compact_revision: lost.next() }));
            }
        }
        let (mut batch, next) = delivery.finish(self.through);
        let watcher = self.watchers.get_mut(&id).expect("it was there above");
        watcher.next = next;
        batch.through = batch.through.max(watcher.delivered);
        if next.is_some() && !watcher.is_queued {
            watcher.is_queued = true;
            self.queue.push_back(id);
        }
        Ok(Poll::Batch(batch))
    }

    fn read_ring(&self, next: Cursor, delivery: &mut Delivery<'_>) {
        let mut place = (next.0, 0);
        for event in self.ring.from(next.0) {
            if event.revision != place.0 {
                place = (event.revision, 0);
            }
            if place >= next {
                if !delivery.has_space(place) {
                    return;
                }
                if delivery.concerns(&event.key, &event.kind) {
                    let mut event = event.clone();
                    event.previous = event.previous.filter(|_| delivery.request.prev_kv);
                    delivery.push(event);
                }
            }
            place.1 += 1;
        }
    }

    /// Returns the revision of a put whose value is lost, if the watcher needs one.
    fn read_history(
        &self,
        next: Cursor,
        state_machine: &StateMachine,
        engine: &dyn Engine,
        delivery: &mut Delivery<'_>,
    ) -> Result<Option<Revision>, MachineError> {
        let scope = &state_machine.scope;
        let view = engine.view();
        let view = &*view;
        let request = delivery.request;
        let has_keys = |keys: &KeyRange| {
            overlap((&keys.start, &keys.key_end()), (&request.start, &request.end))
        };
        let mut last = None;
        for change in state_machine.changes_from(&view, next, has_keys) {
            let change = change?;
            // A cursor can't point between two changes of the same position.
            let is_twin = last.replace(change.position()) == Some(change.position());
            if change.revision > self.through || !is_twin && !delivery.has_space(change.position())
            {
                break;
            }
            let revision = change.revision;
            let event = match self.on_damage {
                OnDamage::Skip => event_of(change, request, scope, &view),
                OnDamage::Fail => event_of(change, request, scope, &IntactReads(view)),
            };
            match event {
                Ok(Some(event)) => delivery.push(event),
                Ok(None) => {}
                Err(MachineError::DamagedValue { .. }) => return Ok(Some(revision)),
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }
}

impl Watcher {
    fn wants(&self, revision: Revision, kind: &EventKind) -> bool {
        revision >= self.from && is_wanted(&self.request, kind)
    }
}

/// The event of a stored change, if the request wants it.
fn event_of(
    change: Change,
    request: &WatchRequest,
    scope: &Scope,
    reads: &impl Reads,
) -> Result<Option<Event>, MachineError> {
    let Change { revision, kind, previous, key, .. } = change;
    if !request.end.contains(&request.start, &key) {
        return Ok(None);
    }
    let version = |revision| {
        read_version(reads, scope, &key, revision)?.ok_or_else(|| {
            scope.inconsistent(format!("version {revision} of a changed key is missing"))
        })
    };
    let kind = match kind {
        ChangeKind::Put if request.no_put => return Ok(None),
        ChangeKind::Put => EventKind::Put(version(revision)?.into_record(scope, &key)?),
        ChangeKind::Delete if request.no_delete => return Ok(None),
        ChangeKind::Delete => EventKind::Delete,
    };
    let previous = previous.filter(|_| request.prev_kv).map(version).transpose()?;
    let previous = previous.filter(|it| !it.is_lost()).map(|it| it.record);
    Ok(Some(Event { revision, key, kind, previous }))
}

/// The oldest revision from which all keys of the request can be watched.
fn oldest(state_machine: &StateMachine, request: &WatchRequest) -> Revision {
    state_machine.shape.oldest(&state_machine.state, &request.start, &request.end)
}

fn is_wanted(request: &WatchRequest, kind: &EventKind) -> bool {
    match kind {
        EventKind::Put(_) => !request.no_put,
        EventKind::Delete => !request.no_delete,
    }
}

/// Builds the batch of one poll.
struct Delivery<'w> {
    request: &'w WatchRequest,
    limits: PollLimits,
    visits_max: usize,
    visits: usize,
    events: Vec<Event>,
    bytes: u64,
    /// The revision being scanned.
    revision: Revision,
    /// Where it stopped, if it did.
    stopped: Option<Cursor>,
}

impl<'w> Delivery<'w> {
    fn new(request: &'w WatchRequest, limits: PollLimits, visits_max: usize, next: Cursor) -> Self {
        Self {
            request,
            limits,
            visits_max: visits_max.max(1),
            visits: 0,
            events: Vec::new(),
            bytes: 0,
            revision: next.0,
            stopped: None,
        }
    }

    /// Whether the change at `place` fits into this batch. Stops between revisions, or anywhere if
    /// the watcher accepts fragments (WATCH-2).
    fn has_space(&mut self, place: Cursor) -> bool {
        let is_full = self.events.len() >= self.limits.events_max.max(1)
            || self.bytes >= self.limits.bytes_max.max(1)
            || self.visits >= self.visits_max;
        if is_full && (place.0 != self.revision || self.request.fragment) {
            self.stopped = Some(place);
            return false;
        }
        self.revision = place.0;
        self.visits += 1;
        true
    }

    fn concerns(&self, key: &[u8], kind: &EventKind) -> bool {
        self.request.end.contains(&self.request.start, key) && is_wanted(self.request, kind)
    }

    fn push(&mut self, event: Event) {
        self.bytes += event.cost();
        self.events.push(event);
    }

    fn finish(self, through: Revision) -> (WatchBatch, Option<Cursor>) {
        atoll_base::work::add(self.visits);
        let is_fragment = self.stopped.is_some_and(|(revision, _)| {
            self.events.last().is_some_and(|e| e.revision == revision)
        });
        let batch = WatchBatch {
            events: self.events,
            through: self.stopped.map_or(through, |(revision, _)| revision.prev()),
            is_fragment,
            more: self.stopped.is_some(),
            visits: self.visits as u64,
        };
        (batch, self.stopped)
    }
}
