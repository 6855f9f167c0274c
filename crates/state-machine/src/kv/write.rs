//! Puts and deletes.

use std::cell::Cell;

use atoll_api::record::TOMBSTONE_BYTES;
use atoll_api::refusal::Refusal;
use atoll_api::{
    Command, DeleteOp, Event, EventKind, KeyEnd, KeyValue, Op, PutOp, PutSeries, Record, Reply,
    Target,
};
use atoll_base::{Code, Feature, LeaseId, Revision, Timestamp, injected_bug};
use atoll_storage::{Direction, Tree};
use bytes::Bytes;

use super::read::{Found, read_newest, scan_current};
use super::retention::OVERHEAD_BYTES;
use super::{
    Change, ChangeKind, ChangeWriter, Retention, Segments, TxnTimes, check_covers, check_holds,
};
use crate::counters::Counters;
use crate::error::MachineError;
use crate::expiry::ExpiryIndex;
use crate::keys::{Scope, history_key, parse_attached_key, write_history_key};
use crate::lease::{LeaseTable, attached_cost};
use crate::limits::MachineLimits;
use crate::lock::SeenTokens;
use crate::metered::PAIR_BYTES;
use crate::overlay::Overlay;
use crate::own_work::OwnWorkState;
use crate::shape::Shape;
use crate::shares::User;
use crate::state::State;
use crate::stop::{Stop, check_size, refuse};

/// The key-value side of a batch: state, pending writes, events.
pub(crate) struct KvBatch<'a> {
    pub(crate) scope: Scope,
    pub(crate) limits: MachineLimits,
    pub(crate) state: State,
    pub(crate) shape: Shape,
    /// The time at which the entry that is being applied was proposed.
    pub(crate) stamp: Timestamp,
    /// How far that stamp may be ahead of the true time.
    pub(crate) earlier_ms: u64,
    /// The shard's time before this entry, or that of the entry's last change.
    pub(crate) changed_by: Timestamp,
    pub(crate) txn_times: TxnTimes,
    /// Whether the steps that are being applied were prepared by an earlier entry.
    pub(crate) is_prepared: bool,
    /// Whether the transaction that is being applied is refused if a range exceeds one page.
    pub(crate) needs_whole_ranges: bool,
    pub(crate) retention: Retention,
    pub(crate) segments: Segments,
    pub(crate) counters: Counters,
    pub(crate) leases: LeaseTable,
    pub(crate) expiry: ExpiryIndex,
    pub(crate) overlay: Overlay<'a>,
    pub(crate) change_writer: ChangeWriter,
    pub(crate) events: Vec<Event>,
    /// Set where a guard or step of the current command is refused.
    pub(crate) refused_at: Cell<Option<atoll_api::Place>>,
    pub(crate) lost_previous: Cell<LostPrevious>,
    pub(crate) own_work: OwnWorkState,
    /// The user of the command that is being applied, if it has a share.
    pub(crate) user: Option<User>,
    /// The user of that command, with or without a share. It owns sessions and transactions.
    pub(crate) caller: Option<User>,
}

/// What the current command does about a lost value that it would only return (`prev_kv`).
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub(crate) enum LostPrevious {
    #[default]
    Refuses,
    MayOmit,
    HasOmitted,
}

/// The changes of one revision. Each gets its own `sub`.
pub(super) struct Changes {
    pub(super) revision: Revision,
    pub(super) count: u32,
}

impl<'a> KvBatch<'a> {
    pub(crate) fn put(&mut self, put: PutOp, expires_at: Option<Timestamp>) -> Result<Reply, Stop> {
        self.check_put(&put)?;
        if expires_at.is_some() {
            check_may_expire(&put)?;
        }
        self.check_lease(&put)?;
        let old = self.current(&put.key)?;
        self.check_replaced(&put, old.as_ref())?;
        let mut changes = self.changes();
        let previous = self.do_put(put, expires_at, old, &mut changes)?;
        Ok(Reply::Put { revision: self.commit(&changes), previous })
    }

    pub(crate) fn put_series(&mut self, series: &PutSeries) -> Result<Reply, Stop> {
        // A refusal must change nothing (APPLY-2), so all puts are checked before the first is applied.
        series.puts().try_for_each(|put| self.check_put(&put))?;
        let expires_at = series.expiry().map(|expiry| expiry.time(self.stamp));
        let skipped = if injected_bug!(SeriesMerged) { series.puts().count() - 1 } else { 0 };
        for put in series.puts().skip(skipped) {
            // The size of the entry does not bound this work, so its budget must (BUDGET-2).
            self.overlay.charge(PAIR_BYTES + 2 * put.key.len() as u64);
            let old = self.current(&put.key)?;
            let mut changes = self.changes();
            self.do_put(put, expires_at, old, &mut changes)?;
            self.commit(&changes);
        }
        Ok(Reply::Put { revision: self.state.revision, previous: None })
    }

    pub(crate) fn delete(&mut self, delete: &DeleteOp) -> Result<Reply, Stop> {
        check_covers(&self.scope, &delete.key, &delete.end)?;
        let to_delete = self.to_delete(delete)?;
        self.check_deleted(delete, &to_delete)?;
        let mut changes = self.changes();
        let (deleted, previous) = self.do_delete(delete, to_delete, &mut changes)?;
        Ok(Reply::Delete { revision: self.commit(&changes), deleted, previous })
    }

    /// Starts the changes of the next revision.
    pub(super) fn changes(&self) -> Changes {
        Changes { revision: self.state.revision.next(), count: 0 }
    }

    /// Advances the revision if the command changed anything (APPLY-2). Returns the reply's
    /// revision.
    pub(super) fn commit(&mut self, changes: &Changes) -> Revision {
        if changes.count > 0 {
            self.state.revision = changes.revision;
        }
        self.state.revision
    }

    /// Validates a put without reading keys or leases.
    pub(crate) fn check_put(&self, put: &PutOp) -> Result<(), Stop> {
        check_holds(&self.scope, &put.key)?;
        let (key, value) = (put.key.len() as u64, put.value.len() as u64);
        if key == 0 {
            return refuse(Code::InvalidArgument, "key is empty");
        }
        check_size("key", key, self.limits.key_bytes_max)?;
        check_size("value", value, self.limits.value_bytes_max)?;
        if put.ignore_value && value > 0 {
            return refuse(Code::InvalidArgument, "value is provided with ignore_value");
        }
        if put.ignore_lease && put.lease.is_some() {
            return refuse(Code::InvalidArgument, "lease is provided with ignore_lease");
        }
        Ok(())
    }

    /// Validates a put against the version that it replaces.
    pub(super) fn check_replaced(&self, put: &PutOp, old: Option<&Found>) -> Result<(), Stop> {
        match old {
            None if put.ignore_value || put.ignore_lease => {
                Err(Stop::Refused(Refusal::KeyNotFound.into()))
            }
            Some(old) if put.ignore_value => self.require_value(&put.key, old),
            Some(old) if put.prev_kv => self.require_previous(&put.key, old),
            _ => Ok(()),
        }
    }

    /// Refuses a delete that would return a lost value.
    pub(super) fn check_deleted(
        &self,
        delete: &DeleteOp,
        to_delete: &[(Bytes, Found)],
    ) -> Result<(), Stop> {
        let mut returned = to_delete.iter().take_while(|_| delete.prev_kv);
        returned.try_for_each(|(key, found)| self.require_previous(key, found))
    }

    /// Refuses a command that would return a lost value, unless it may omit that value.
    pub(super) fn require_previous(&self, key: &[u8], found: &Found) -> Result<(), Stop> {
        if found.is_lost() && self.lost_previous.get() != LostPrevious::Refuses {
            self.lost_previous.set(LostPrevious::HasOmitted);
            return Ok(());
        }
        self.require_value(key, found)
    }

    /// Refuses a command that needs a lost value.
    pub(super) fn require_value(&self, key: &[u8], found: &Found) -> Result<(), Stop> {
        found.check_value(&self.scope, key).map_err(|error| Stop::from(error).refuse_if_lost())
    }

    /// Validates the lease of a put.
    pub(super) fn check_lease(&self, put: &PutOp) -> Result<(), Stop> {
        put.lease.map_or(Ok(()), |lease| self.check_attach(lease, put))
    }

    /// Refuses a lease that does not exist (LEASE-4) or is at its limits. A transaction's puts are
    /// checked separately, so together they may exceed the limits.
    fn check_attach(&self, id: LeaseId, put: &PutOp) -> Result<(), Stop> {
        let lease = self.leases.check_exists(id)?;
        let cost = attached_cost(&put.key, &put.value);
        let (keys_max, bytes_max) = (self.limits.lease_keys_max, self.limits.lease_bytes_max);
        if lease.keys < keys_max && lease.bytes + cost <= bytes_max {
            return Ok(());
        }
        let old = self.current(&put.key)?.map(|found| found.record);
        let old = old.filter(|record| record.lease == Some(id));
        let (keys, freed) = match &old {
            Some(record) => (lease.keys, attached_cost(&put.key, &record.value)),
            None => (lease.keys + 1, 0),
        };
        self.check_lease_size(id, keys, lease.bytes.saturating_sub(freed) + cost)
    }

    pub(crate) fn check_lease_size(&self, id: LeaseId, keys: u64, bytes: u64) -> Result<(), Stop> {
        let (keys_max, bytes_max) = (self.limits.lease_keys_max, self.limits.lease_bytes_max);
        if keys <= keys_max && bytes <= bytes_max {
            return Ok(());
        }
        let text = format!(
            "lease {id} would have {keys} keys of {bytes} bytes, limits are {keys_max} and \
             {bytes_max}"
        );
        refuse(Code::TooLarge, text)
    }

    /// Moves the key from the lease of its previous version to that of the new one.
    pub(crate) fn attach(&mut self, key: &[u8], before: Option<&Record>, after: Option<&Record>) {
        let lease_of = |record: Option<&Record>| {
            record.and_then(|r| Some((r.lease?, attached_cost(key, &r.value))))
        };
        let (before, after) = (lease_of(before), lease_of(after));
        if before == after {
            return;
        }
        if let Some((lease, cost)) = before {
            self.leases.detach(lease, key, cost, &self.scope, &mut self.overlay);
        }
        if let Some((lease, cost)) = after {
            self.leases.attach(lease, key, cost, &self.scope, &mut self.overlay);
        }
    }

    /// The keys of a lease, in order.
    pub(crate) fn attached(&self, lease: LeaseId) -> Result<Vec<Bytes>, MachineError> {
        let span = self.scope.attached_span(lease, None);
        let malformed = || self.scope.inconsistent("attached key has a malformed record key");
        let records = self.scope.scan(&self.overlay, Tree::Meta, &span);
        let records = records.inspect(|_| self.overlay.charge(PAIR_BYTES));
        records.map(|pair| parse_attached_key(&pair?.0).ok_or_else(malformed)).collect()
    }

    /// Deletes all keys of a lease in one revision; returns the revision and the count.
    pub(crate) fn delete_attached(
        &mut self,
        lease: LeaseId,
    ) -> Result<(Revision, u64), MachineError> {
        let mut to_delete = Vec::new();
        for key in self.attached(lease)? {
            let found = self.current(&key)?.filter(|found| found.record.lease == Some(lease));
            let found = found.ok_or_else(|| {
                self.scope.inconsistent(format!("key {key:?} is not attached to lease {lease}"))
            })?;
            to_delete.push((key, found));
        }
        self.delete_found(to_delete)
    }

    /// Deletes these keys in one revision; returns the revision and the count.
    pub(crate) fn delete_found(
        &mut self,
        to_delete: Vec<(Bytes, Found)>,
    ) -> Result<(Revision, u64), MachineError> {
        let (key, end) = (Bytes::new(), KeyEnd::ToEnd);
        let mut changes = self.changes();
        let delete = DeleteOp { key, end, prev_kv: false };
        let (deleted, _) = self.do_delete(&delete, to_delete, &mut changes)?;
        Ok((self.commit(&changes), deleted))
    }

    /// Prefetches the keys that these commands will look up.
    pub(crate) fn prefetch(&self, commands: &[Command]) {
        if commands.len() < 2 {
            return;
        }
        let mut keys = Vec::with_capacity(commands.len());
        for command in commands {
            looked_up(command.op.without_user(), &mut keys);
        }
        self.overlay.engine().prefetch(self.scope.current(), &keys);
    }

    /// The newest version of `key`, with the batch's own writes.
    pub(crate) fn current(&self, key: &[u8]) -> Result<Option<Found>, MachineError> {
        let found = read_newest(&self.overlay, &self.scope, key)?;
        self.overlay.charge(found.as_ref().map_or(0, |it| it.bytes.len() as u64));
        Ok(found)
    }

    /// Applies a validated put. Returns the previous pair if `prev_kv` is set.
    pub(super) fn do_put(
        &mut self,
        put: PutOp,
        expires_at: Option<Timestamp>,
        old: Option<Found>,
        changes: &mut Changes,
    ) -> Result<Option<KeyValue>, MachineError> {
        if let Some(old) = old.as_ref().filter(|_| put.ignore_value) {
            // The value may have been lost since a transaction was prepared.
            old.check_value(&self.scope, &put.key)?;
        }
        let is_lost = old.as_ref().is_some_and(Found::is_lost);
        let old_time = old.as_ref().and_then(Found::expires_at);
        let time =
            expires_at.or(old_time.filter(|_| put.ignore_lease || injected_bug!(ExpiryInherited)));
        self.expiry.update(&put.key, old_time, time, &self.scope, &mut self.overlay)?;
        let revision = changes.revision;
        let before = old.as_ref().map(|found| &found.record);
        let prev_kv = put.prev_kv;
        let (key, record) = next_version(put, before, revision);
        let bytes =
            self.overlay.made(record.value.len() + 32, |out| record.encode_expiring(time, out));
        self.overlay.put(self.scope.current(), key.clone(), bytes);
        self.attach(&key, before, Some(&record));
        let old = self.supersede(&key, old);
        self.note(ChangeKind::Put, &key, old.as_ref(), changes);
        self.note_size(&key, old.as_ref(), Some(&record));
        let old = old.filter(|_| !is_lost);
        let previous =
            old.as_ref().filter(|_| prev_kv).map(|old| old.clone().with_key(key.clone()));
        self.events.push(Event { revision, key, kind: EventKind::Put(record), previous: old });
        Ok(previous)
    }

    /// Deletes the given keys. Returns their number and, if `prev_kv` is set, their pairs.
    pub(super) fn do_delete(
        &mut self,
        delete: &DeleteOp,
        to_delete: Vec<(Bytes, Found)>,
        changes: &mut Changes,
    ) -> Result<(u64, Vec<KeyValue>), MachineError> {
        let revision = changes.revision;
        let count = to_delete.len() as u64;
        let mut previous = Vec::new();
        for (key, found) in to_delete {
            self.overlay.delete(self.scope.current(), key.clone());
            self.attach(&key, Some(&found.record), None);
            self.marks().forget(&key)?;
            self.expiry.update(&key, found.expires_at(), None, &self.scope, &mut self.overlay)?;
            let is_lost = found.is_lost();
            let old = self.supersede(&key, Some(found));
            let tombstone = Bytes::from_static(TOMBSTONE_BYTES);
            self.overlay.put(self.scope.history(), history_key(&key, revision), tombstone);
            self.note(ChangeKind::Delete, &key, old.as_ref(), changes);
            self.note_size(&key, old.as_ref(), None);
            let old = old.filter(|_| !is_lost);
            if let Some(old) = old.as_ref().filter(|_| delete.prev_kv) {
                previous.push(old.clone().with_key(key.clone()));
            }
            self.events.push(Event { revision, key, kind: EventKind::Delete, previous: old });
        }
        Ok((count, previous))
    }

    /// The fencing tokens seen in guards on other shards' locks.
    pub(crate) fn marks(&mut self) -> SeenTokens<'_, 'a> {
        let Self { scope, limits, counters, overlay, user, .. } = self;
        SeenTokens { scope, limits, counters, overlay, user: user.as_ref() }
    }

    /// Moves a version to history.
    fn supersede(&mut self, key: &[u8], old: Option<Found>) -> Option<Record> {
        let old = old?;
        self.overlay.has_replaced_lost_value |= old.is_lost();
        let Found { bytes, record } = old;
        let version = record.mod_revision;
        let place = self.overlay.made(key.len() + 12, |out| write_history_key(key, version, out));
        self.overlay.put(self.scope.history(), place, bytes);
        Some(record)
    }

    /// Adds the change to the change records.
    fn note(&mut self, kind: ChangeKind, key: &Bytes, old: Option<&Record>, changes: &mut Changes) {
        let (revision, sub) = (changes.revision, changes.count);
        let (previous, times) = (old.map(|old| old.mod_revision), self.change_times());
        self.push_change(Change { revision, sub, kind, previous, key: key.clone(), times });
        (changes.count, self.changed_by) = (changes.count + 1, self.state.time());
        if self.counters.rules.has(Feature::HistoryLimits) {
            self.state.changed_at = self.stamp;
            let bytes = |value: &[u8]| (key.len() + value.len()) as u64 + OVERHEAD_BYTES;
            self.state.open_bytes += bytes(&[]) + old.map_or(0, |old| bytes(&old.value));
        }
    }

    pub(crate) fn push_change(&mut self, change: Change) {
        self.change_writer.push(change, self.counters.rules, &self.scope, &mut self.overlay);
    }

    pub(crate) fn flush_changes(&mut self) {
        self.change_writer.flush(&self.scope, &mut self.overlay);
    }

    /// Finds the keys that a delete matches, within the limits of one command.
    pub(super) fn to_delete(&self, delete: &DeleteOp) -> Result<Vec<(Bytes, Found)>, Stop> {
        if delete.end == KeyEnd::Single {
            let found = self.current(&delete.key)?;
            return Ok(found.map(|found| (delete.key.clone(), found)).into_iter().collect());
        }
        let mut to_delete = Vec::new();
        let mut bytes = 0;
        let limit = self.limits.scan_keys_max;
        let bytes_limit = match delete.prev_kv {
            true => self.limits.page_bytes_max.min(self.limits.delete_bytes_max),
            false => self.limits.delete_bytes_max,
        };
        let range = (&delete.key, &delete.end);
        for pair in scan_current(&self.overlay, &self.scope, range, Direction::Forward) {
            let (key, found) = pair?;
            bytes += (key.len() + found.bytes.len()) as u64;
            self.overlay.charge(PAIR_BYTES + found.bytes.len() as u64);
            to_delete.push((key, found));
            if to_delete.len() as u64 > limit {
                return refuse(Code::TooLarge, format!("delete covers over {limit} keys"));
            }
            if bytes > bytes_limit {
                let message = format!("pairs to delete have over {bytes_limit} bytes");
                return refuse(Code::TooLarge, message);
            }
        }
        Ok(to_delete)
    }
}

/// The key of a put, and the version that the put gives it.
pub(super) fn next_version(
    put: PutOp,
    before: Option<&Record>,
    revision: Revision,
) -> (Bytes, Record) {
    let record = Record {
        mod_revision: revision,
        create_revision: before.map_or(revision, |record| record.create_revision),
        version: before.map_or(1, |record| record.version + 1),
        lease: if put.ignore_lease { before.and_then(|record| record.lease) } else { put.lease },
        value: match before {
            Some(before) if put.ignore_value => before.value.clone(),
            _ => put.value,
        },
    };
    (put.key, record)
}

/// Adds the single keys that an operation is sure to look up.
fn looked_up<'o>(op: &'o Op, keys: &mut Vec<&'o [u8]>) {
    match op.describe().target {
        Target::Put(put) => keys.push(&put.key),
        Target::Delete(delete) if delete.end == KeyEnd::Single => keys.push(&delete.key),
        Target::Txn(txn) => {
            let compares = txn.compares.iter().filter(|compare| compare.end == KeyEnd::Single);
            keys.extend(compares.map(|compare| &compare.key[..]));
        }
        _ => {}
    }
}

/// Refuses a TTL for a put that also sets or keeps a lease.
pub(super) fn check_may_expire(put: &PutOp) -> Result<(), Stop> {
    if put.lease.is_some() || put.ignore_lease {
        return refuse(Code::InvalidArgument, "a TTL is provided with a lease or ignore_lease");
    }
    Ok(())
}
