//! Consistency checks of a state machine against its engine, for tests, the simulator and repair.

use std::collections::BTreeMap;
use std::ops::Range;

use atoll_api::Record;
use atoll_base::codec::Writer;
use atoll_base::{LeaseId, Revision};
use atoll_storage::engine::Pair;
use atoll_storage::{Digest, Engine, ReadView, Tree};
use bytes::Bytes;

use crate::counters::Counters;
use crate::error::MachineError;
use crate::expiry::ExpiryIndex;
use crate::keys::{self, Scope, Span, borrowed, parse_history_key};
use crate::kinds;
use crate::kv::{Change, ChangeKind, ChangeLog, Found, Retention, Segments};
use crate::lease::attached_cost;
use crate::state::State;
use crate::state_machine::StateMachine;

/// The records of `Current`, sorted by key.
struct Current(Vec<(Bytes, Record)>);

impl Current {
    fn get(&self, key: &[u8]) -> Option<&Record> {
        let place = self.0.binary_search_by(|(k, _)| k[..].cmp(key)).ok()?;
        Some(&self.0[place].1)
    }
}

/// The records of `History`, `None` for a tombstone. Sorted by revision first, since revisions
/// compare faster than keys and few keys share one.
struct Versions(Vec<(Revision, Bytes, Option<Record>)>);

impl Versions {
    fn get(&self, revision: Revision, key: &[u8]) -> Option<Option<&Record>> {
        let place = self.0.binary_search_by(|(r, k, _)| (*r, &k[..]).cmp(&(revision, key))).ok()?;
        Some(self.0[place].2.as_ref())
    }
}

impl StateMachine {
    /// Reads the shard's whole state and checks the records against each other and against memory.
    ///
    /// # Errors
    /// The first violation found.
    pub fn check(&self, engine: &dyn Engine) -> Result<(), MachineError> {
        let scope = &self.scope;
        let view = engine.view();
        let view = &*view;
        let stored = view.get(Tree::Meta, &scope.meta_key(keys::STATE));
        if let Some(bytes) = stored.map_err(|e| scope.engine(e))? {
            let stored = State::decode(bytes).map_err(|e| scope.record("state", e))?;
            if stored != self.state {
                let what = format!("state is {:?} in memory, {stored:?} stored", self.state);
                return Err(scope.inconsistent(what));
            }
        }
        let current = self.check_current(view)?;
        let history = self.read_history(view)?;
        self.check_changes(view, &current, &history)?;
        self.check_sessions(view)?;
        self.check_coordination(view, &current)?;
        self.check_intents(view)?;
        self.check_expiry(view)?;
        self.check_streams(view)?;
        self.check_against_reload(engine)
    }

    fn scan(
        &self,
        view: &dyn ReadView,
        tree: Tree,
        span: &Span,
    ) -> Result<Vec<Pair>, MachineError> {
        self.scope.scan(&view, tree, span).collect()
    }

    /// Checks that the stored records with one of `tags` are exactly the `wanted` ones.
    fn check_records(
        &self,
        view: &dyn ReadView,
        what: &str,
        tags: Range<u8>,
        wanted: impl IntoIterator<Item = Pair>,
    ) -> Result<(), MachineError> {
        let stored = self.scan(view, Tree::Meta, &self.scope.meta_span(tags))?;
        let wanted: Vec<Pair> = wanted.into_iter().collect();
        if stored == wanted {
            return Ok(());
        }
        let (stored, wanted) = (stored.len(), wanted.len());
        Err(self.scope.inconsistent(format!("{wanted} {what} wanted, {stored} others stored")))
    }

    fn check_current(&self, view: &dyn ReadView) -> Result<Current, MachineError> {
        let scope = &self.scope;
        let span = Scope::current_span(&scope.range.start, &scope.range.key_end());
        let mut current = Vec::new();
        for (key, value) in self.scan(view, scope.current(), &span)? {
            let record = Found::current(scope, value)?.record;
            self.check_record(&key, &record)?;
            current.push((key, record));
        }
        Ok(Current(current))
    }

    fn check_record(&self, key: &Bytes, record: &Record) -> Result<(), MachineError> {
        let is_first = record.version == 1;
        let is_sound = record.mod_revision <= self.state.revision
            && record.create_revision > Revision(1)
            && record.version >= 1
            && is_first == (record.create_revision == record.mod_revision);
        if is_sound {
            return Ok(());
        }
        let revision = self.state.revision;
        let what = format!("key {key:?} has {record:?} in a shard at revision {revision}");
        Err(self.scope.inconsistent(what))
    }

    fn read_history(&self, view: &dyn ReadView) -> Result<Versions, MachineError> {
        let scope = &self.scope;
        let span = Scope::history_span(&scope.range.start, &scope.range.key_end());
        let mut history = Vec::new();
        for (place, value) in self.scan(view, scope.history(), &span)? {
            let (key, revision) = parse_history_key(&place)
                .ok_or_else(|| scope.inconsistent("history record has a malformed key"))?;
            let record = Found::history(scope, value)?.map(|found| found.record);
            if let Some(record) = &record {
                self.check_record(&key, record)?;
                if record.mod_revision != revision {
                    let what = format!("history of {key:?} at {revision} holds {record:?}");
                    return Err(scope.inconsistent(what));
                }
            }
            history.push((revision, key, record));
        }
        history
            .sort_unstable_by(|(r, k, _), (other_r, other_k, _)| (r, k).cmp(&(other_r, other_k)));
        Ok(Versions(history))
    }

    /// APPLY-4: every retained change has its version and the previous one; history has no others.
    fn check_changes(
        &self,
        view: &dyn ReadView,
        current: &Current,
        history: &Versions,
    ) -> Result<(), MachineError> {
        let scope = &self.scope;
        if (Retention::load(scope, &view)?, Segments::load(scope, &view)?)
            != (self.retention.clone(), self.segments.clone())
        {
            return Err(scope.inconsistent("retention or segments differ from their records"));
        }
        let (mut accounted, mut changes) = (0, Vec::new());
        for segment in self.segments.list.iter().map(Some).chain([None]) {
            let own = ChangeLog::new(scope, segment).changes(&view, (Revision::ZERO, 0));
            let own = own.collect::<Result<Vec<_>, _>>()?;
            let (keys, collected, last) = match segment {
                Some(it) => (&it.keys, it.collected, it.last),
                None => (&scope.range, self.state.collected, self.state.revision),
            };
            let fits = |it: &Change| {
                keys.contains(&it.key) && it.position() >= collected && it.revision <= last
            };
            if !own.is_sorted_by(|a, b| a.position() < b.position()) || !own.iter().all(fits) {
                return Err(scope.inconsistent("change records overlap, or are in the wrong log"));
            }
            changes.extend(own);
        }
        for change in changes {
            let place = change.position();
            let is_kept = |revision| match current.get(&change.key) {
                Some(record) if record.mod_revision == revision => true,
                _ => matches!(history.get(revision, &change.key), Some(Some(_))),
            };
            let previous = change.previous;
            let is_there = match change.kind {
                ChangeKind::Put => is_kept(place.0),
                ChangeKind::Delete => {
                    accounted += 1;
                    matches!(history.get(place.0, &change.key), Some(None))
                }
            };
            let is_before = previous.is_none_or(|r| history.get(r, &change.key).is_some());
            accounted += usize::from(previous.is_some());
            if !(is_there && is_before) {
                let what = format!("{change:?} does not fit the versions kept");
                return Err(scope.inconsistent(what));
            }
        }
        let kept = history.0.len();
        if accounted != kept {
            let what = format!("history holds {kept} versions, changes account for {accounted}");
            return Err(scope.inconsistent(what));
        }
        Ok(())
    }

    fn check_sessions(&self, view: &dyn ReadView) -> Result<(), MachineError> {
        let scope = &self.scope;
        let record = |(id, record): (_, Vec<u8>)| (scope.session_key(id).into(), record.into());
        let wanted = self.sessions.records().map(record);
        self.check_records(view, "sessions", keys::SESSION..keys::SESSION + 1, wanted)
    }

    /// Checks stored leases, locks and tokens against memory and keys (LEASE-4, LOCK-1 to LOCK-4).
    fn check_coordination(
        &self,
        view: &dyn ReadView,
        current: &Current,
    ) -> Result<(), MachineError> {
        let scope = &self.scope;
        let fence = self.counters.fence;
        let mut wanted = self
            .locks
            .inspect(scope, &self.leases, fence)
            .map_err(|what| scope.inconsistent(what))?;
        if self.counters != Counters::default() {
            wanted.insert(scope.meta_key(keys::COUNTERS).into(), self.counters.encode().into());
        }
        for (id, record) in self.leases.records() {
            wanted.insert(scope.lease_key(id).into(), record.into());
        }
        let mut attached: BTreeMap<LeaseId, (u64, u64)> = BTreeMap::new();
        for (key, record) in &current.0 {
            let Some(id) = record.lease else { continue };
            let cost = attached_cost(key, &record.value);
            let mut w = Writer::default();
            w.varint(cost);
            wanted.insert(scope.attached_key(id, key).into(), w.finish().into());
            let (keys, bytes) = attached.entry(id).or_default();
            *keys += 1;
            *bytes += cost;
        }
        for (id, lease) in self.leases.iter() {
            let totals = attached.remove(&id).unwrap_or_default();
            if totals != (lease.keys, lease.bytes) {
                let what = format!("lease {id} is {lease:?}, its keys total {totals:?} (LEASE-4)");
                return Err(scope.inconsistent(what));
            }
        }
        if let Some(id) = attached.keys().next() {
            return Err(scope.inconsistent(format!("keys of missing lease {id} (LEASE-4)")));
        }
        self.check_records(view, "lease and lock records", keys::COUNTERS..keys::MARK, wanted)?;
        let (stored, of_users) = crate::lock::MarkCounts(scope).expected(&view)?;
        if stored != self.counters.marks {
            let counted = self.counters.marks;
            return Err(scope.inconsistent(format!("{stored} token marks, {counted} counted")));
        }
        self.check_records(
            view,
            "counts of marks",
            keys::MARK_COUNT..keys::MARK_COUNT + 1,
            of_users,
        )
    }

    fn check_intents(&self, view: &dyn ReadView) -> Result<(), MachineError> {
        let wanted = self.intents.records(&self.scope);
        self.check_records(view, "intents and decisions", keys::INTENT..keys::DECISION + 1, wanted)
    }

    fn check_expiry(&self, view: &dyn ReadView) -> Result<(), MachineError> {
        let scope = &self.scope;
        let span = Scope::current_span(&scope.range.start, &scope.range.key_end());
        let current = self.scan(view, scope.current(), &span)?.into_iter();
        let wanted: Vec<_> =
            current.filter_map(|(key, bytes)| Some((Record::expires_at(&bytes)?, key))).collect();
        let mut stored = self.scan(view, scope.messages(), &scope.messages_span())?;
        stored.retain(|(key, _)| kinds::is_any(key, &[kinds::EXPIRING_KEY]));
        if self.expiry.matches(&stored, &wanted) && self.expiry == ExpiryIndex::load(scope, &view)?
        {
            return Ok(());
        }
        let (stored, wanted) = (stored.len(), wanted.len());
        Err(scope.inconsistent(format!("{wanted} keys expire, {stored} others indexed (EXPIRY-2)")))
    }

    /// Checks the stream records against memory, and the messages against their streams.
    fn check_streams(&self, view: &dyn ReadView) -> Result<(), MachineError> {
        let scope = &self.scope;
        let wanted = self.streams.inspect(scope, self.counters.rules, self.intents.resources());
        let wanted = wanted.map_err(|what| scope.inconsistent(what))?;
        self.check_records(view, "records of streams", keys::STREAM..keys::CONTROL + 1, wanted)?;
        let mut messages = self.scan(view, scope.messages(), &scope.messages_span())?;
        let mut take = |wanted: &[u8]| {
            Vec::from_iter(messages.extract_if(.., |(key, _)| kinds::is_any(key, wanted)))
        };
        take(&[kinds::EXPIRING_KEY, kinds::SEGMENT]);
        self.streams.check_ids(scope, &view, &take(&[kinds::ID_INDEX, kinds::ID_QUEUE]))?;
        self.streams.check_names(scope, &view, &take(&[kinds::JOBS_BY_NAME, kinds::JOB_NAME]))?;
        self.streams.check_backlogs(scope, &view, &take(&[kinds::BACKLOG]))?;
        self.streams.check_schedules(scope, &view, take(&[kinds::SCHEDULE]).len())?;
        self.streams.check_messages(&messages).map_err(|what| scope.inconsistent(what))
    }

    /// Hashes every byte that the shard has stored. Replicas that applied the same entries get the
    /// same hash (APPLY-1).
    ///
    /// # Errors
    /// When the engine fails.
    pub fn state_hash(&self, engine: &dyn Engine) -> Result<u64, MachineError> {
        let scope = &self.scope;
        let view = engine.view();
        let (start, end) = (&scope.range.start, scope.range.key_end());
        let parts = [
            (Tree::Meta, scope.meta_span(keys::STATE..keys::INSTALLING)),
            (scope.current(), Scope::current_span(start, &end)),
            (scope.history(), Scope::history_span(start, &end)),
            (Tree::Meta, scope.meta_span(keys::COUNTERS..keys::FOREIGN)),
            (scope.messages(), scope.messages_span()),
        ];
        let mut digest = Digest::default();
        for (tree, span) in &parts {
            digest.add(view.digest(*tree, borrowed(span)).map_err(|e| scope.engine(e))?);
        }
        Ok(digest.finish())
    }
}
