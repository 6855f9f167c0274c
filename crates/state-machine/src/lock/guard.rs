//! Guards in shards other than the lock's, under rules without [`Feature::OwnGuardsOnly`]. Such a
//! shard can't see the holder, so it keeps the highest token seen (LOCK-7). Later rules create no
//! such records, and a sweep deletes those that are left.
//!
//! A key written under a guard stores the largest token seen per lock, in a `MARK` record. Deleting
//! the key removes these records and raises the lock's *floor* in this shard to their tokens, so
//! that a stale holder can't recreate the key. A floor is stricter than needed (it also covers keys
//! that never existed), but avoids keeping records for deleted keys.
//!
//! Marks and floors would outlive their locks. So the node that leads the shard asks the locks'
//! shards which tokens are still held, and has this shard store that as [`TokenMinimums`], whose
//! size depends only on the held locks. A *sweep* then deletes the records that refuse no more.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Bound;

use atoll_api::refusal::lock_lost;
use atoll_api::{Guard, KeyEnd, MarkOp, Reply, Swept, Token};
use atoll_base::{Code, Failure, Feature, KeyspaceId, injected_bug};
use atoll_storage::Tree;
use atoll_storage::engine::KEY_BYTES_MAX;
use bytes::Bytes;

use super::TokenMinimums;
use super::mark::{Mark, MarkCounts};
use crate::counters::Counters;
use crate::error::MachineError;
use crate::keys::{FLOOR, MARK, Scope, parse_mark_key};
use crate::knobs;
use crate::limits::MachineLimits;
use crate::metered::{Meter, PAIR_BYTES};
use crate::overlay::{Overlay, Reads};
use crate::shares::{Share, User, share_of};
use crate::stop::{Stop, at_limit, check_size, refuse};

/// A key or range that a guarded command may write.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Touched<'t> {
    Put(&'t Bytes),
    Delete(&'t Bytes, &'t KeyEnd),
}

/// What the guards of one command have found in the ranges that it deletes.
pub(crate) struct MarkScans<'g> {
    pub(crate) guards: &'g [Guard],
    pub(crate) meter: Meter,
    /// By the place of a range among the touched keys: the largest token for each guard.
    pub(crate) largest: BTreeMap<usize, Vec<Option<Token>>>,
}

/// The place of the first guard with this keyspace and lock.
fn place_of(guards: &[Guard], lock: (u32, &[u8])) -> Option<usize> {
    guards.iter().position(|it| (it.keyspace.0, &it.lock[..]) == lock)
}

/// The fencing tokens that a shard has seen for locks in other shards.
pub(crate) struct SeenTokens<'m, 'e> {
    pub(crate) scope: &'m Scope,
    pub(crate) limits: &'m MachineLimits,
    pub(crate) counters: &'m mut Counters,
    pub(crate) overlay: &'m mut Overlay<'e>,
    /// The owner of new marks.
    pub(crate) user: Option<&'m User>,
}

impl SeenTokens<'_, '_> {
    fn token(&self, key: &[u8]) -> Result<Option<Token>, MachineError> {
        Ok(self.mark(key)?.map(|it| it.token))
    }

    fn mark(&self, key: &[u8]) -> Result<Option<Mark>, MachineError> {
        let found = self.overlay.get(Tree::Meta, key).map_err(|e| self.scope.engine(e))?;
        found.map(|bytes| Mark::read(self.scope, bytes)).transpose()
    }

    /// Returns the refusal, if `guard` does not allow the writes to `touched`, or if the marks in
    /// their ranges exceed the `meter`.
    pub(crate) fn refusal(
        &self,
        guard: &Guard,
        touched: &[Touched<'_>],
        scans: &mut MarkScans<'_>,
    ) -> Result<Option<Failure>, MachineError> {
        if let Some(failure) = self.refusal_at_limit(touched.len() as u64)? {
            return Ok(Some(failure));
        }
        // Only an older build has logged such a guard, and none of its replicas could store it.
        let marks = touched.iter().filter_map(|one| match one {
            Touched::Put(key) => Some(self.scope.mark_key(key, guard)),
            Touched::Delete(..) => None,
        });
        let mut records = marks.chain([self.scope.floor_key(guard)]);
        if guard.lock.len() as u64 > self.limits.key_bytes_max
            && records.any(|it| it.len() > KEY_BYTES_MAX)
        {
            let text = format!("guard refused: its lock name has {} bytes", guard.lock.len());
            return Ok(Some(Failure::new(Code::TooLarge, text)));
        }
        let minimum = TokenMinimums::look_up(self.scope, self.overlay, guard)?;
        if let Some(minimum) = minimum.filter(|minimum| guard.token < *minimum) {
            return Ok(Some(lock_lost(guard, &format!("tokens below {minimum} were released"))));
        }
        let floor = self.token(&self.scope.floor_key(guard))?;
        for (place, one) in touched.iter().enumerate() {
            let seen = match one {
                Touched::Put(key) => match self.token(&self.scope.mark_key(key, guard))? {
                    Some(mark) => Some(mark),
                    None => floor,
                },
                Touched::Delete(start, end) => {
                    let largest = match scans.largest.entry(place) {
                        Entry::Occupied(found) => found.into_mut(),
                        Entry::Vacant(it) => {
                            it.insert(self.largest(scans.guards, start, end, &scans.meter)?)
                        }
                    };
                    floor.max(
                        place_of(scans.guards, (guard.keyspace.0, &guard.lock))
                            .and_then(|at| largest[at]),
                    )
                }
            };
            if let Err(failure) = scans.meter.check() {
                return Ok(Some(failure));
            }
            if let Some(seen) = seen.filter(|seen| *seen > guard.token) {
                return Ok(Some(lock_lost(
                    guard,
                    &format!("shard {} saw {seen}", self.scope.shard),
                )));
            }
        }
        Ok(None)
    }

    /// Returns the refusal, if the shard or the user has no room for `added` marks.
    fn refusal_at_limit(&self, added: u64) -> Result<Option<Failure>, MachineError> {
        let (marks, limit) = (self.counters.marks, self.limits.marks_max);
        if marks + added <= share_of(limit) {
            return Ok(None);
        }
        let shard = self.scope.shard;
        let counts = MarkCounts(self.scope);
        let of_all = marks.saturating_sub(counts.excess(limit, self.overlay)?);
        if of_all + added > limit {
            let text = format!("shard {shard} remembers {marks} fencing tokens, limit is {limit}");
            return Ok(Some(at_limit(text, self.counters.rules)));
        }
        let Some(user) = self.user else { return Ok(None) };
        let of_user = counts.of(user, self.overlay)?;
        Ok(Share { what: "fencing marks", of_user, of_all, limit }.check(added, user, shard).err())
    }

    /// Returns the largest token seen for each guard's lock in a range. Stops early if the `meter` is
    /// exceeded.
    fn largest(
        &self,
        guards: &[Guard],
        start: &Bytes,
        end: &KeyEnd,
        meter: &Meter,
    ) -> Result<Vec<Option<Token>>, MachineError> {
        let mut largest = vec![None; guards.len()];
        if self.counters.marks == 0 {
            return Ok(largest);
        }
        let span = self.scope.mark_span(start, end);
        for pair in self.scope.scan(self.overlay, Tree::Meta, &span) {
            let (key, value) = pair?;
            self.overlay.charge(PAIR_BYTES);
            meter.add(&key, &value);
            if meter.check().is_err() {
                break;
            }
            if let Some(at) = place_of(guards, self.parse(&key)?) {
                let token = Mark::read(self.scope, value)?.token;
                largest[at] = largest[at].max(Some(token));
            }
        }
        Ok(largest)
    }

    fn parse<'k>(&self, key: &'k [u8]) -> Result<(u32, &'k [u8]), MachineError> {
        let broken = || self.scope.inconsistent("token mark has a malformed key");
        parse_mark_key(key).ok_or_else(broken)
    }

    /// Records that `key` was written under `guard`.
    pub(crate) fn remember(&mut self, guard: &Guard, key: &[u8]) -> Result<(), MachineError> {
        self.raise(self.scope.mark_key(key, guard), self.mark_of(guard))
    }

    /// Records a delete under `guard`.
    pub(crate) fn raise_floor(&mut self, guard: &Guard) -> Result<(), MachineError> {
        self.raise(self.scope.floor_key(guard), self.mark_of(guard))
    }

    /// Takes over a mark or floor of a shard that is merged into this one.
    pub(crate) fn absorb(&mut self, key: Vec<u8>, value: Bytes) -> Result<(), MachineError> {
        let mark = Mark::read(self.scope, value.clone())?;
        if key[8] == FLOOR {
            return self.raise(key, mark);
        }
        // The shards have no key in common, so a mark needs no lookup.
        self.overlay.put(Tree::Meta, key, value);
        self.add(&mark)
    }

    /// Takes a mark that a split moves to another shard out of the counts.
    pub(crate) fn uncount(&mut self, value: Bytes) -> Result<(), MachineError> {
        self.subtract(&Mark::read(self.scope, value)?)
    }

    fn mark_of(&self, guard: &Guard) -> Mark {
        Mark { token: guard.token, owner: self.user.cloned() }
    }

    /// A record keeps its first owner.
    fn raise(&mut self, key: Vec<u8>, mut mark: Mark) -> Result<(), MachineError> {
        match self.mark(&key)? {
            Some(seen) if seen.token >= mark.token => return Ok(()),
            Some(seen) => mark.owner = seen.owner,
            None => self.add(&mark)?,
        }
        self.overlay.put(Tree::Meta, key, mark.encode());
        Ok(())
    }

    fn delete(&mut self, key: Bytes, mark: &Mark) -> Result<(), MachineError> {
        self.overlay.delete(Tree::Meta, key);
        self.subtract(mark)
    }

    fn add(&mut self, mark: &Mark) -> Result<(), MachineError> {
        self.counters.marks += 1;
        MarkCounts(self.scope).add(mark, 1, self.overlay)
    }

    fn subtract(&mut self, mark: &Mark) -> Result<(), MachineError> {
        self.counters.marks -= 1;
        MarkCounts(self.scope).add(mark, -1, self.overlay)
    }

    pub(crate) fn apply(&mut self, op: MarkOp) -> Result<Reply, Stop> {
        let bytes_max = self.limits.key_bytes_max;
        match op {
            MarkOp::Raise { keyspace, valid } => {
                if valid.names.end.as_ref().is_some_and(|end| *end <= valid.names.start) {
                    return refuse(Code::InvalidArgument, "range of lock names is empty");
                }
                let names = valid.older.iter().map(|(name, _)| name);
                for name in names.chain([&valid.names.start]).chain(&valid.names.end) {
                    check_size("lock name", name.len() as u64, bytes_max)?;
                }
                if !injected_bug!(MarksSweptWithoutMinimum) {
                    TokenMinimums::of(valid).raise(self.scope, keyspace, self.overlay)?;
                }
                Ok(Reply::Done)
            }
            MarkOp::Sweep { from } => Ok(Reply::Swept(self.sweep(&from)?)),
        }
    }

    /// Deletes marks and floors that refuse only tokens below their lock's minimum, and those of
    /// locks that a merge has brought here. `from` is a key without the shard's id.
    fn sweep(&mut self, from: &[u8]) -> Result<Swept, MachineError> {
        let (scope, mut span) = (self.scope, self.scope.meta_span(MARK..FLOOR + 1));
        span.0 = Bound::Included([&scope.shard.0.to_be_bytes(), from.max(&[MARK])].concat().into());
        let (mut minimums, mut kept) = (BTreeMap::new(), BTreeSet::new());
        let (mut deleted, mut next, mut bytes) = (Vec::new(), None, 0);
        for (count, pair) in scope.scan(self.overlay, Tree::Meta, &span).enumerate() {
            let (key, value) = pair?;
            if count == knobs::swept_marks_per_command() || bytes > knobs::swept_mark_bytes_max() {
                next = Some(Bytes::copy_from_slice(&key[8..]));
                break;
            }
            bytes += key.len();
            self.overlay.charge(PAIR_BYTES + key.len() as u64);
            let mark = Mark::read(scope, value)?;
            let token = mark.token;
            let (keyspace, lock) = self.parse(&key).map(|(id, lock)| (KeyspaceId(id), lock))?;
            let minimums = match minimums.entry(keyspace) {
                Entry::Occupied(found) => found.into_mut(),
                Entry::Vacant(it) => it.insert(TokenMinimums::load(scope, keyspace, self.overlay)?),
            };
            let is_home = keyspace == scope.keyspace && scope.range.contains(lock);
            let is_unused = is_home || self.counters.rules.has(Feature::OwnGuardsOnly);
            // A key without a mark is checked against the floor, which may be higher.
            let guard = Guard { keyspace, lock: Bytes::copy_from_slice(lock), token };
            let largest = self.token(&scope.floor_key(&guard))?.map_or(token, |it| it.max(token));
            if is_unused || largest <= minimums.at(lock) || injected_bug!(MarksSweptWithoutMinimum)
            {
                deleted.push((key, mark));
            } else {
                kept.insert(keyspace);
            }
        }
        for (key, mark) in deleted {
            self.delete(key, &mark)?;
        }
        Ok(Swept { next, keyspaces: kept.into_iter().collect() })
    }

    /// Removes the seen tokens of a deleted key and raises the floors to them.
    pub(crate) fn forget(&mut self, key: &Bytes) -> Result<(), MachineError> {
        if self.counters.marks == 0 {
            return Ok(());
        }
        let span = self.scope.mark_span(key, &KeyEnd::Single);
        let found: Result<Vec<_>, _> = self.scope.scan(self.overlay, Tree::Meta, &span).collect();
        for (key, value) in found? {
            let mark = Mark::read(self.scope, value)?;
            let (keyspace, lock) = self.parse(&key)?;
            let (keyspace, lock) = (KeyspaceId(keyspace), Bytes::copy_from_slice(lock));
            self.delete(key, &mark)?;
            self.raise(self.scope.floor_key(&Guard { keyspace, lock, token: mark.token }), mark)?;
        }
        Ok(())
    }
}
