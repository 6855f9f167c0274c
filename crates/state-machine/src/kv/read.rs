//! Reads at the current or a past revision.

use std::ops::Bound;

use atoll_api::{Expiries, KeyEnd, KeyValue, RangePage, RangeQuery, Record};
use atoll_base::codec::DecodeError;
use atoll_base::{Revision, Timestamp};
use atoll_storage::engine::{Scan, is_placeholder, known_part};
use atoll_storage::{Direction, EngineError};
use bytes::Bytes;

use super::check_covers;
use crate::error::MachineError;
use crate::keys::{Scope, Span, borrowed, history_key, parse_history_key};
use crate::knobs;
use crate::limits::MachineLimits;
use crate::overlay::{Reads, or_placeholder};
use crate::stop::Stop;

/// A version of a key, both encoded and decoded.
#[derive(Clone, Debug)]
pub(crate) struct Found {
    pub(crate) bytes: Bytes,
    /// If the value is lost, this has other bytes of the same length.
    pub(crate) record: Record,
}

impl Found {
    /// Decodes a record of `Current`, which must not be a tombstone.
    pub(crate) fn current(scope: &Scope, bytes: Bytes) -> Result<Self, MachineError> {
        Self::decode(bytes)
            .map_err(|e| scope.record("current", e))?
            .ok_or_else(|| scope.inconsistent("tombstone in the current tree"))
    }

    /// Decodes a record of `History`; `None` for a tombstone.
    pub(crate) fn history(scope: &Scope, bytes: Bytes) -> Result<Option<Self>, MachineError> {
        Self::decode(bytes).map_err(|e| scope.record("history", e))
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Option<Self>, DecodeError> {
        let mut encoded = known_part(bytes.clone());
        if encoded.len() < bytes.len() {
            let mut padded = encoded.to_vec();
            padded.resize(bytes.len(), 0);
            encoded = padded.into();
        }
        Ok(Record::decode(encoded)?.map(|record| Self { bytes, record }))
    }

    pub(crate) fn is_lost(&self) -> bool {
        is_placeholder(&self.bytes)
    }

    pub(crate) fn expires_at(&self) -> Option<Timestamp> {
        match self.is_lost() {
            true => Record::expires_at(&known_part(self.bytes.clone())),
            false => Record::expires_at(&self.bytes),
        }
    }

    /// Fails if the value is lost.
    pub(crate) fn check_value(&self, scope: &Scope, key: &[u8]) -> Result<(), MachineError> {
        if self.is_lost() { Err(scope.damaged_value(key)) } else { Ok(()) }
    }

    /// The record, for a reader of its value.
    pub(crate) fn into_record(self, scope: &Scope, key: &[u8]) -> Result<Record, MachineError> {
        self.check_value(scope, key).map(|()| self.record)
    }
}

/// A version of a key and its expiry time.
type Expiring = (Record, Option<Timestamp>);

/// Decodes the result of a query's lookup in `Current`.
pub(crate) fn read_current(
    scope: &Scope,
    found: Result<Option<Bytes>, EngineError>,
) -> Result<Option<Found>, MachineError> {
    let found = or_placeholder(found).map_err(|e| scope.engine(e))?;
    found.map(|bytes| Found::current(scope, bytes)).transpose()
}

/// The newest version of `key`.
pub(super) fn read_newest(
    reads: &(impl Reads + ?Sized),
    scope: &Scope,
    key: &[u8],
) -> Result<Option<Found>, MachineError> {
    let found = reads.get(scope.current(), key).map_err(|e| scope.engine(e))?;
    found.map(|bytes| Found::current(scope, bytes)).transpose()
}

/// Reads `key` as of revision `at`.
pub(crate) fn read_at(
    reads: &impl Reads,
    scope: &Scope,
    key: &[u8],
    at: Revision,
) -> Result<Option<Found>, MachineError> {
    if let Some(found) = read_newest(reads, scope, key)?.filter(|it| it.record.mod_revision <= at) {
        return Ok(Some(found));
    }
    older_version(reads, scope, key, at)?.map_or(Ok(None), |bytes| Found::history(scope, bytes))
}

/// The newest version or tombstone of `key` in `History` at or below revision `at`.
fn older_version(
    reads: &dyn Reads,
    scope: &Scope,
    key: &[u8],
    at: Revision,
) -> Result<Option<Bytes>, MachineError> {
    let span = [at, Revision::ZERO].map(|it| Bound::Included(history_key(key, it).into()));
    let found = scope.scan(reads, scope.history(), &span.into()).next().transpose()?;
    Ok(found.map(|(_, bytes)| bytes))
}

/// Exactly version `revision` of `key`; `None` if it is no longer kept.
pub(crate) fn read_version(
    reads: &impl Reads,
    scope: &Scope,
    key: &[u8],
    revision: Revision,
) -> Result<Option<Found>, MachineError> {
    let newest = read_newest(reads, scope, key)?;
    if let Some(found) = newest.filter(|it| it.record.mod_revision == revision) {
        return Ok(Some(found));
    }
    let older = reads.get(scope.history(), &history_key(key, revision));
    older.map_err(|e| scope.engine(e))?.map_or(Ok(None), |bytes| Found::history(scope, bytes))
}

/// One page of a range; `newest` is the largest revision that `Current` may hold.
pub(crate) fn read_range(
    reads: &impl Reads,
    scope: &Scope,
    limits: &MachineLimits,
    newest: Revision,
    query: &RangeQuery,
) -> Result<RangePage, Stop> {
    read_expiring_range(reads, scope, limits, newest, query).map(|(page, _)| page)
}

/// As [`read_range`], with the expiry times of the page's keys.
pub(crate) fn read_expiring_range(
    reads: &impl Reads,
    scope: &Scope,
    limits: &MachineLimits,
    newest: Revision,
    query: &RangeQuery,
) -> Result<(RangePage, Expiries), Stop> {
    check_covers(scope, &query.start, &query.end)?;
    let at = query.at.filter(|at| *at < newest);
    let mut page = PageBuilder::new(query, limits, query.at.unwrap_or(newest));
    if query.end == KeyEnd::Single {
        let found = match at {
            Some(at) => read_at(reads, scope, &query.start, at)?,
            None => read_newest(reads, scope, &query.start)?,
        };
        if let Some(found) = found {
            page.take_found(scope, query.start.clone(), found)?;
        }
        return Ok(page.finish());
    }
    let mut visited = 0;
    let mut see = |key: Bytes, found: Option<Found>| {
        visited += 1;
        if visited > limits.page_visits_max || visited > 1 && reads.check_budget().is_err() {
            page.stop(key);
            return Ok(false);
        }
        found.map_or(Ok(true), |found| page.take_found(scope, key, found))
    };
    if let Some(at) = at {
        visit_at(reads, scope, query, at, see)?;
        return Ok(page.finish());
    }
    // Fast path: most ranges are read at the current revision.
    let span = Scope::current_span(&query.start, &query.end);
    for pair in reads.scan(scope.current(), borrowed(&span), query.direction) {
        let (key, bytes) = pair.map_err(|e| scope.engine(e))?;
        if !see(key, Some(Found::current(scope, bytes)?))? {
            break;
        }
    }
    Ok(page.finish())
}

/// Fills a page.
pub(crate) struct PageBuilder<'q> {
    query: &'q RangeQuery,
    page: RangePage,
    expiries: Expiries,
    bytes: u64,
    bytes_max: u64,
}

impl<'q> PageBuilder<'q> {
    pub(crate) fn new(query: &'q RangeQuery, limits: &MachineLimits, revision: Revision) -> Self {
        let bytes_max = query.bytes_max.unwrap_or(u64::MAX).min(limits.page_bytes_max);
        let page = RangePage { revision, ..RangePage::default() };
        Self { query, page, expiries: Vec::new(), bytes: 0, bytes_max }
    }

    fn is_full(&self) -> bool {
        let count = self.page.kvs.len() as u64;
        self.query.limit.is_some_and(|limit| count >= limit)
            || (self.bytes >= self.bytes_max && count > 0)
    }

    /// Whether the page would return the value of the next key.
    pub(crate) fn needs_value(&self) -> bool {
        !self.query.count_only && !self.query.keys_only && !self.is_full()
    }

    fn take_found(
        &mut self,
        scope: &Scope,
        key: Bytes,
        found: Found,
    ) -> Result<bool, MachineError> {
        if found.is_lost() && self.needs_value() {
            return Err(scope.damaged_value(&key));
        }
        let time = found.expires_at();
        Ok(self.take(key, (found.record, time)))
    }

    /// Counts a key and puts it into the page if there is space. False when the page is done.
    pub(crate) fn take(&mut self, key: Bytes, (record, time): Expiring) -> bool {
        if !self.query.count_only && self.page.more.is_none() {
            if !self.is_full() {
                self.expiries.extend(time.map(|time| (key.clone(), time)));
                let mut pair = record.with_key(key);
                if self.query.keys_only {
                    pair.value = Bytes::new();
                }
                self.bytes += KeyValue::cost(&pair);
                self.page.kvs.push(pair);
            } else if self.query.count_total {
                self.page.more = Some(key);
            } else {
                self.stop(key);
                return false;
            }
        }
        self.page.count += 1;
        true
    }

    /// Ends the page before `key`.
    pub(crate) fn stop(&mut self, key: Bytes) {
        self.page.more.get_or_insert_with(|| key.clone());
        self.page.uncounted = Some(key);
    }

    /// Returns the page.
    pub(crate) fn finish(self) -> (RangePage, Expiries) {
        (self.page, self.expiries)
    }
}

/// The current versions of the keys from `start` to `end`.
pub(super) fn scan_current<'a>(
    reads: &'a dyn Reads,
    scope: &'a Scope,
    (start, end): (&Bytes, &KeyEnd),
    direction: Direction,
) -> impl Iterator<Item = Result<(Bytes, Found), MachineError>> + use<'a> {
    let span = Scope::current_span(start, end);
    reads.scan(scope.current(), borrowed(&span), direction).map(|pair| {
        let (key, bytes) = pair.map_err(|e| scope.engine(e))?;
        Ok((key, Found::current(scope, bytes)?))
    })
}

/// Calls `each` in order for every key of a range that has versions, with its version at the
/// revision or `None` if it did not exist then. Stops when `each` returns false.
fn visit_at(
    reads: &impl Reads,
    scope: &Scope,
    range: &RangeQuery,
    at: Revision,
    mut each: impl FnMut(Bytes, Option<Found>) -> Result<bool, MachineError>,
) -> Result<(), MachineError> {
    let mut current = scan_current(reads, scope, (&range.start, &range.end), range.direction);
    let mut history = HistoryGroups::new(reads, scope, range, at);
    let (mut now, mut then) = (current.next().transpose()?, history.next_key()?);
    loop {
        // Merge the two trees; a key that is in both is visited once.
        let order = match (&now, &then) {
            (None, None) => return Ok(()),
            (Some(_), None) => std::cmp::Ordering::Less,
            (None, Some(_)) => std::cmp::Ordering::Greater,
            (Some((a, _)), Some((b, _))) if range.direction == Direction::Forward => a.cmp(b),
            (Some((a, _)), Some((b, _))) => b.cmp(a),
        };
        let newest = if order.is_le() { now.take() } else { None };
        let older = if order.is_ge() { then.take() } else { None };
        if order.is_le() {
            now = current.next().transpose()?;
        }
        if order.is_ge() {
            then = history.next_key()?;
        }
        let (key, found) = match (newest, older) {
            (Some((key, found)), _) if found.record.mod_revision <= at => (key, Some(found)),
            (_, Some((key, found))) => (key, found),
            (Some((key, _)), None) => (key, None),
            (None, None) => return Ok(()),
        };
        if !each(key, found)? {
            return Ok(());
        }
    }
}

/// Groups a scan of `History` by key. The cost of a key does not depend on its number of versions.
struct HistoryGroups<'a> {
    reads: &'a dyn Reads,
    scope: &'a Scope,
    at: Revision,
    direction: Direction,
    /// What `rest` scans.
    span: Span,
    rest: Scan<'a>,
    /// The first version of the next key.
    next: Option<(Bytes, Revision, Bytes)>,
}

impl<'a> HistoryGroups<'a> {
    fn new(reads: &'a dyn Reads, scope: &'a Scope, range: &RangeQuery, at: Revision) -> Self {
        let (span, direction) = (Scope::history_span(&range.start, &range.end), range.direction);
        let rest = reads.scan(scope.history(), borrowed(&span), direction);
        Self { reads, scope, at, direction, span, rest, next: None }
    }

    fn pull(&mut self) -> Result<Option<(Bytes, Revision, Bytes)>, MachineError> {
        if let Some(next) = self.next.take() {
            return Ok(Some(next));
        }
        let Some(pair) = self.rest.next() else { return Ok(None) };
        let (place, bytes) = pair.map_err(|e| self.scope.engine(e))?;
        let (key, revision) = parse_history_key(&place)
            .ok_or_else(|| self.scope.inconsistent("history record has a malformed key"))?;
        Ok(Some((key, revision, bytes)))
    }

    /// Returns the next key and its newest version in `History` at or below the revision.
    fn next_key(&mut self) -> Result<Option<(Bytes, Option<Found>)>, MachineError> {
        let Some((key, mut revision, mut bytes)) = self.pull()? else { return Ok(None) };
        let (mut best, mut stepped) = (None, 0);
        loop {
            stepped += bytes.len().max(knobs::stepped_bytes_max() / 16);
            // Newer versions sort first: take the first match forward, the last one backward.
            if revision <= self.at && (best.is_none() || self.direction == Direction::Backward) {
                best = Some(bytes);
            }
            if stepped > knobs::stepped_bytes_max() {
                if best.is_none() || self.direction == Direction::Backward {
                    best = older_version(self.reads, self.scope, &key, self.at)?;
                }
                self.seek_past(&key);
                break;
            }
            match self.pull()? {
                Some((next, r, b)) if next == key => (revision, bytes) = (r, b),
                other => {
                    self.next = other;
                    break;
                }
            }
        }
        let Some(bytes) = best else { return Ok(Some((key, None))) };
        Ok(Some((key, Found::history(self.scope, bytes)?)))
    }

    fn seek_past(&mut self, key: &[u8]) {
        let beyond = |revision| Bound::Excluded(history_key(key, Revision(revision)).into());
        match self.direction {
            Direction::Forward => self.span.0 = beyond(0),
            Direction::Backward => self.span.1 = beyond(u64::MAX),
        }
        self.rest = self.reads.scan(self.scope.history(), borrowed(&self.span), self.direction);
    }
}
