//! The lock table of a shard. Each request is a record of its own, so joining a long queue costs
//! one write.

mod stored;
mod usage;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_api::{
    AcquireOp, ListedLock, LockInfo, LockOp, LockReply, LockRequestId, LockRequestState, Mode,
    Token, Wait,
};
use atoll_base::{Code, Failure, LeaseId, Retry, ShardId, injected_bug};
use atoll_storage::Tree;
use bytes::Bytes;

use self::usage::{Added, Usage, claim_cost};
use super::queue::{Delay, Lock, QueueEntry};
use crate::effect::{Effect, LeaveReason};
use crate::limits::ITEM_BYTES;
use crate::metered::PAIR_BYTES;
use crate::overlay::STEP_BYTES;
use crate::shares::User;
use crate::step::Step;
use crate::stop::{at_limit, check_size};

impl Step<'_, '_> {
    fn put_claim(&mut self, lock: &Bytes, place: u64, entry: &QueueEntry) {
        self.overlay.put(Tree::Meta, self.scope.claim_key(lock, place), entry.encode());
    }

    fn put_lock(&mut self, name: &Bytes, lock: &Lock) {
        self.overlay.set(Tree::Meta, self.scope.lock_key(name), lock.encode());
    }
}

/// The locks of a shard.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct LockTable {
    /// A large entry is applied to a copy of the table, which shares the locks until they change.
    locks: BTreeMap<Bytes, Arc<Lock>>,
    /// The locks that each session holds or waits for.
    by_session: BTreeMap<LeaseId, BTreeSet<Bytes>>,
    claims: u64,
    /// The bytes of the names of all locks, and of the name and the value in each claim.
    bytes: u64,
    usage: Usage,
}

/// The limit of [`LockTable::bytes`]. The leader checks it before it proposes a command. Users'
/// shares of it are checked when a command is applied, so another value needs a new format.
const BYTES_MAX: u64 = 64 << 20;

fn claim_bytes(name: &[u8], entry: &QueueEntry) -> u64 {
    (name.len() + entry.value.len()) as u64
}

fn text(name: &[u8]) -> impl std::fmt::Display {
    name.escape_ascii()
}

impl LockTable {
    pub(crate) fn len(&self) -> usize {
        self.locks.len()
    }

    /// About the bytes that the table takes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.bytes + ITEM_BYTES * (self.locks.len() as u64 + self.claims)
    }

    /// Refuses a command that would add a name or a value to a table that has too many bytes.
    pub(crate) fn check_bytes(&self, op: &LockOp, shard: ShardId) -> Result<(), Failure> {
        let adds_bytes = || match op {
            LockOp::Acquire(it) => self.place(&it.claim) == LockRequestState::Nowhere,
            LockOp::SetSemaphore { lock, limit } => *limit > 0 && !self.locks.contains_key(lock),
            LockOp::Proclaim { value, .. } => !value.is_empty(),
            _ => false,
        };
        let bytes = self.bytes;
        if bytes < BYTES_MAX || !adds_bytes() {
            return Ok(());
        }
        let text = format!(
            "the names and values of the locks of shard {shard} have {bytes} bytes, limit \
             {BYTES_MAX}"
        );
        Err(Failure::new(Code::Overloaded, text).with_retry(Retry::Never))
    }

    fn get_or_insert(&mut self, name: &Bytes) -> &mut Lock {
        Arc::make_mut(self.locks.entry(name.clone()).or_insert_with(|| {
            self.bytes += name.len() as u64;
            Arc::default()
        }))
    }

    /// The smallest token of every lock that is held, in the order of names.
    pub(crate) fn oldest_holders(&self) -> impl Iterator<Item = (&Bytes, Token)> {
        self.locks.iter().filter_map(|(name, lock)| Some((name, lock.oldest_token()?)))
    }

    pub(crate) fn info(&self, name: &[u8]) -> Option<LockInfo> {
        self.locks.get(name).map(|it| it.info())
    }

    pub(crate) fn list(&self, from: Bytes) -> impl Iterator<Item = ListedLock> {
        self.locks.range(from..).map(|(name, lock)| lock.listed(name))
    }

    pub(crate) fn place(&self, claim: &LockRequestId) -> LockRequestState {
        let lock = self.locks.get(&claim.lock);
        lock.map_or(LockRequestState::Nowhere, |lock| lock.place_of(claim.session, claim.request))
    }

    pub(crate) fn holds(&self, name: &[u8], token: Token) -> bool {
        self.locks.get(name).is_some_and(|lock| lock.holder_with(token).is_some())
    }

    /// The first lock at or after `from` that a session holds or waits for.
    pub(crate) fn first_of_session(&self, session: LeaseId, from: Bytes) -> Option<Bytes> {
        self.by_session.get(&session)?.range(from..).next().cloned()
    }

    /// The session that holds a lock with this token.
    pub(crate) fn session_of(&self, name: &[u8], token: Token) -> Option<LeaseId> {
        Some(self.locks.get(name)?.holder_with(token)?.1.session)
    }

    /// Returns the effects from which a new leader restarts the wait and delay timers.
    pub(crate) fn timed(&self) -> Vec<Effect> {
        let mut all = Vec::new();
        for (name, lock) in &self.locks {
            all.extend(lock.delay.map(|Delay { number, delay_ms }| Effect::Delayed {
                lock: name.clone(),
                number,
                delay_ms,
            }));
            for (place, entry) in lock.waiting() {
                if let Wait::For(ms) = entry.wait {
                    let (claim, wait_ms) = (entry.claim(name), Some(ms));
                    all.push(Effect::Waits { claim, place, wait_ms });
                }
            }
        }
        all
    }

    /// Applies one command.
    pub(crate) fn apply(
        &mut self,
        op: LockOp,
        step: &mut Step<'_, '_>,
    ) -> Result<LockReply, Failure> {
        if let Some(name) = op.lock() {
            check_name(name, step)?;
        }
        match op {
            LockOp::Acquire(acquire) => return self.acquire(acquire, step),
            LockOp::Release { lock, session, token } => {
                let place = self.held_place(&lock, session, token)?;
                self.take_out(&lock, place, None, step);
                self.settle(&lock, step);
            }
            LockOp::Cancel(claim) => return self.cancel(&claim, step),
            LockOp::ExpireWait { lock, place, term } => {
                step.check_term(term)?;
                let entry = self.locks.get(&lock).and_then(|l| l.entry(place));
                if entry.is_none_or(|entry| entry.token.is_some()) {
                    let text = format!("nobody waits at place {place} of lock {}", text(&lock));
                    return Err(Failure::new(Code::NotFound, text));
                }
                atoll_base::cov_mark!("a wait for a lock ended without it");
                self.take_out(&lock, place, Some(LeaveReason::WaitOver), step);
                self.settle(&lock, step);
            }
            LockOp::EndDelay { lock, number, term } => {
                step.check_term(term)?;
                let found = self.locks.get_mut(&lock).map(Arc::make_mut);
                let Some(found) = found.filter(|l| l.delay.is_some_and(|d| d.number == number))
                else {
                    let text = format!("lock {} has no delay {number}", text(&lock));
                    return Err(Failure::new(Code::NotFound, text));
                };
                atoll_base::cov_mark!("a lock's delay ended");
                found.delay = None;
                step.put_lock(&lock, found);
                step.effects.push(Effect::DelayEnded { lock: lock.clone(), number });
                self.settle(&lock, step);
            }
            LockOp::SetSemaphore { lock, limit } => self.set_semaphore(&lock, limit, step)?,
            LockOp::Proclaim { lock, session, token, value } => {
                self.proclaim(&lock, session, token, value, step)?;
            }
            LockOp::RaiseFence { floor } => {
                step.counters.fence = step.counters.fence.max(floor.0);
            }
        }
        Ok(LockReply::Done)
    }

    fn acquire(
        &mut self,
        acquire: AcquireOp,
        step: &mut Step<'_, '_>,
    ) -> Result<LockReply, Failure> {
        let AcquireOp { mut claim, mode, wait, value } = acquire;
        step.leases.check_exists(claim.session)?;
        match self.place(&claim) {
            LockRequestState::Holds(token) => {
                atoll_base::cov_mark!("a holder asked again and got its token");
                return Ok(LockReply::Acquired { token });
            }
            LockRequestState::Waits => {
                atoll_base::cov_mark!("a waiter asked again and kept its place");
                return Ok(LockReply::Queued { claim });
            }
            LockRequestState::Nowhere => {}
        }
        self.check_acquire(&claim.lock, mode, &value, step)?;
        let (owner, cost) = (step.user_of(claim.session), claim_cost(&claim.lock, &value));
        let locks = u64::from(!self.locks.contains_key(&claim.lock));
        self.check_share(owner.as_ref(), Added { locks, claims: 1, bytes: cost }, step)?;
        // Copies, or the lock would keep its whole log entry in memory.
        claim.lock = Bytes::copy_from_slice(&claim.lock);
        let value = Bytes::copy_from_slice(&value);
        let lock = self.get_or_insert(&claim.lock);
        let is_free = !lock.has_queue() && lock.fits(mode);
        if !is_free && wait == Wait::No {
            // The lock exists here, since an unknown lock is free.
            return Ok(LockReply::Busy(lock.busy()));
        }
        let place = step.counters.next_serial();
        let LockRequestId { session, request, .. } = claim;
        let entry =
            QueueEntry { session, request, mode, wait, value, token: None, owner: owner.clone() };
        let bytes = claim_bytes(&claim.lock, &entry);
        lock.insert(place, entry);
        self.usage.add(owner.as_ref(), cost);
        self.bytes += bytes;
        self.claims += 1;
        self.by_session.entry(session).or_default().insert(claim.lock.clone());
        if is_free {
            let token = self.grant(&claim.lock, place, step);
            return Ok(LockReply::Acquired { token });
        }
        let lock = &self.locks[&claim.lock];
        if let Some(entry) = lock.entry(place) {
            step.put_claim(&claim.lock, place, entry);
        }
        let wait_ms = if let Wait::For(ms) = wait { Some(ms) } else { None };
        step.effects.push(Effect::Waits { claim: claim.clone(), place, wait_ms });
        Ok(LockReply::Queued { claim })
    }

    fn check_acquire(
        &self,
        name: &Bytes,
        mode: Mode,
        value: &Bytes,
        step: &Step<'_, '_>,
    ) -> Result<(), Failure> {
        let lock = self.locks.get(name);
        let limit = lock.and_then(|lock| lock.limit);
        match (mode, limit) {
            (Mode::Permits(_), None) => {
                let text = format!("semaphore {} not found", text(name));
                return Err(Failure::new(Code::NotFound, text));
            }
            (Mode::Permits(permits), Some(limit)) if permits == 0 || permits > limit => {
                let name = text(name);
                let text = format!("{permits} permits asked of semaphore {name}, limit is {limit}");
                return Err(Failure::new(Code::InvalidArgument, text));
            }
            (Mode::Exclusive | Mode::Shared, Some(_)) => {
                let text = format!("{} is a semaphore: ask for permits", text(name));
                return Err(Failure::new(Code::InvalidArgument, text));
            }
            _ => {}
        }
        check_size("lock value", value.len() as u64, step.limits.lock_value_bytes_max)?;
        self.check_space(name, step)
    }

    fn check_space(&self, name: &Bytes, step: &Step<'_, '_>) -> Result<(), Failure> {
        let (claims, claims_max) = (self.claims, step.limits.claims_max);
        let (locks, locks_max) = (self.locks.len() as u64, step.limits.locks_max);
        let is_full = locks >= locks_max && !self.locks.contains_key(name);
        if claims < claims_max && !is_full {
            return Ok(());
        }
        let text = format!(
            "shard {} has {claims} claims on {locks} locks, limits {claims_max} and {locks_max}",
            step.scope.shard
        );
        Err(at_limit(text, step.counters.rules))
    }

    /// Grants a request with a token larger than all earlier ones (LOCK-1).
    fn grant(&mut self, name: &Bytes, place: u64, step: &mut Step<'_, '_>) -> Token {
        step.counters.fence += u64::from(!atoll_base::injected_bug!(TokenReused));
        let token = Token(step.counters.fence);
        let lock =
            self.locks.get_mut(name).map(Arc::make_mut).expect("a lock with a request exists");
        let entry = lock.grant(place, token).expect("the claim was just found");
        step.put_claim(name, place, entry);
        if entry.mode == Mode::Exclusive {
            let (lock, leadership) = (name.clone(), lock.leadership());
            step.effects.push(Effect::Leads { lock, leadership });
        }
        token
    }

    /// The place of the request that `session` holds with `token` (LOCK-5).
    fn held_place(&self, name: &Bytes, session: LeaseId, token: Token) -> Result<u64, Failure> {
        let held = self.locks.get(name).and_then(|lock| lock.holder_with(token));
        match held {
            Some((place, entry)) if entry.session == session => Ok(place),
            _ => {
                let text = format!(
                    "session {session} does not hold lock {} with token {token}",
                    text(name)
                );
                Err(Failure::new(Code::PreconditionFailed, text))
            }
        }
    }

    fn cancel(
        &mut self,
        claim: &LockRequestId,
        step: &mut Step<'_, '_>,
    ) -> Result<LockReply, Failure> {
        match self.place(claim) {
            LockRequestState::Holds(token) => {
                atoll_base::cov_mark!("a holder asked again and got its token");
                return Ok(LockReply::Acquired { token });
            }
            LockRequestState::Waits => {}
            LockRequestState::Nowhere => {
                let (session, request) = (claim.session, claim.request);
                let name = text(&claim.lock);
                let text =
                    format!("request {request} of session {session} is not with lock {name}");
                return Err(Failure::new(Code::NotFound, text));
            }
        }
        let lock = self.locks.get(&claim.lock);
        if let Some(place) = lock.and_then(|lock| lock.find(claim.session, claim.request)) {
            self.take_out(&claim.lock, place, Some(LeaveReason::Cancelled), step);
            if !injected_bug!(CancelGrantsNothing) {
                self.settle(&claim.lock, step);
            }
        }
        Ok(LockReply::Done)
    }

    fn set_semaphore(
        &mut self,
        name: &Bytes,
        limit: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Failure> {
        let found = self.locks.get(name);
        if found.is_some_and(|lock| lock.limit.is_none() && lock.has_claims()) {
            let text = format!("lock {} is no semaphore and is in use", text(name));
            return Err(Failure::new(Code::AlreadyExists, text));
        }
        let (locks, is_new) = (
            u64::from(found.is_none()),
            found.is_none_or(|it| it.owner.is_none() && it.limit.unwrap_or(0) == 0),
        );
        if found.is_none() {
            self.check_space(name, step)?;
        }
        let creator = step.creator.clone().filter(|_| is_new && limit > 0);
        self.check_share(creator.as_ref(), Added { locks, claims: 0, bytes: name.len() }, step)?;
        self.usage.add(creator.as_ref(), name.len());
        // A copy, or the name would keep its whole log entry in memory.
        let lock = self.get_or_insert(&Bytes::copy_from_slice(name));
        lock.limit = Some(limit);
        lock.owner = lock.owner.take().or(creator);
        step.put_lock(name, lock);
        // Requests above the new limit can never be granted and must not block the queue.
        let is_over = |entry: &QueueEntry| matches!(entry.mode, Mode::Permits(n) if n > limit);
        let waiting = lock.waiting().inspect(|_| step.charge(STEP_BYTES));
        let over = waiting.filter(|(_, entry)| is_over(entry));
        let over: Vec<u64> = over.map(|(place, _)| place).collect();
        for place in over {
            self.take_out(name, place, Some(LeaveReason::LimitShrunk), step);
        }
        self.settle(name, step);
        Ok(())
    }

    fn proclaim(
        &mut self,
        name: &Bytes,
        session: LeaseId,
        token: Token,
        value: Bytes,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Failure> {
        let place = self.held_place(name, session, token)?;
        check_size("lock value", value.len() as u64, step.limits.lock_value_bytes_max)?;
        if let Some(old) = self.locks.get(name).and_then(|lock| lock.entry(place)) {
            let bytes = value.len().saturating_sub(old.value.len());
            self.check_share(old.owner.as_ref(), Added { bytes, ..Added::default() }, step)?;
            self.usage.remove(old.owner.as_ref(), claim_cost(name, &old.value));
            self.usage.add(old.owner.as_ref(), claim_cost(name, &value));
        }
        let Some(lock) = self.locks.get_mut(name).map(Arc::make_mut) else { return Ok(()) };
        self.bytes -= lock.entry(place).map_or(0, |entry| claim_bytes(name, entry));
        if let Some(entry) = lock.set_value(place, Bytes::copy_from_slice(&value)) {
            self.bytes += claim_bytes(name, entry);
            step.put_claim(name, place, entry);
            if entry.mode == Mode::Exclusive {
                let (lock, leadership) = (name.clone(), lock.leadership());
                step.effects.push(Effect::Leads { lock, leadership });
            }
        }
        Ok(())
    }

    /// Removes a request without granting the next one.
    fn take_out(
        &mut self,
        name: &Bytes,
        place: u64,
        why: Option<LeaveReason>,
        step: &mut Step<'_, '_>,
    ) {
        let Some(lock) = self.locks.get_mut(name).map(Arc::make_mut) else { return };
        let Some(entry) = lock.remove(place) else { return };
        step.charge(PAIR_BYTES);
        self.claims -= 1;
        self.usage.remove(entry.owner.as_ref(), claim_cost(name, &entry.value));
        self.bytes -= claim_bytes(name, &entry);
        step.overlay.delete(Tree::Meta, step.scope.claim_key(name, place));
        if !lock.has_claims_of(entry.session)
            && let Some(names) = self.by_session.get_mut(&entry.session)
        {
            names.remove(name);
            if names.is_empty() {
                self.by_session.remove(&entry.session);
            }
        }
        match (entry.token, why) {
            (None, Some(why)) => {
                let claim = entry.claim(name);
                step.effects.push(Effect::LeftQueue { claim, place, why });
            }
            (Some(_), _) if entry.mode == Mode::Exclusive => {
                step.effects.push(Effect::Leads { lock: name.clone(), leadership: None });
            }
            _ => {}
        }
    }

    /// Grants requests from the head of the queue while possible (LOCK-3); drops an idle lock.
    fn settle(&mut self, name: &Bytes, step: &mut Step<'_, '_>) {
        while let Some(place) = self.locks.get(name).and_then(|it| it.ready()) {
            step.charge(PAIR_BYTES);
            let token = self.grant(name, place, step);
            if let Some(entry) = self.locks.get(name).and_then(|lock| lock.entry(place)) {
                let claim = entry.claim(name);
                step.effects.push(Effect::Granted { claim, place, token });
            }
        }
        if self.locks.get(name).is_some_and(|it| it.is_idle()) {
            let owner = self.locks.remove(name).and_then(|lock| lock.owner.clone());
            self.usage.remove(owner.as_ref(), name.len());
            self.bytes -= name.len() as u64;
            step.overlay.delete(Tree::Meta, step.scope.lock_key(name));
        }
    }

    /// Removes all requests of an ended session, then grants to others (LOCK-4). Locks that it held
    /// get a lock delay of `delay_ms`.
    pub(crate) fn session_ended(
        &mut self,
        session: LeaseId,
        delay_ms: u64,
        step: &mut Step<'_, '_>,
    ) {
        let names = self.by_session.remove(&session).unwrap_or_default();
        for name in &names {
            let Some(lock) = self.locks.get(name) else { continue };
            let places = lock.places_of(session);
            let mut entries = places.iter().filter_map(|place| lock.entry(*place));
            let holder = entries.find(|entry| entry.token.is_some()).map(|it| it.owner.clone());
            for place in places {
                self.take_out(name, place, Some(LeaveReason::SessionEnded), step);
            }
            if let Some(owner) = holder
                && delay_ms > 0
                && !injected_bug!(DelayIgnored)
            {
                self.delay(name, delay_ms, owner, step);
            }
            self.settle(name, step);
        }
    }

    /// The locks of a session and their waiters, which its end may grant. Stops counting above `max`.
    pub(crate) fn count_claims_of(&self, session: LeaseId, max: u64) -> u64 {
        let names = self.by_session.get(&session).into_iter().flatten();
        (0..=max).zip(names).map(|(_, name)| 1 + self.count_grantable(name)).sum()
    }

    pub(crate) fn count_grantable(&self, name: &[u8]) -> u64 {
        self.locks.get(name).map_or(0, |it| it.grantable_count())
    }

    /// Starts a lock delay. One that is in progress is never shortened.
    fn delay(
        &mut self,
        name: &Bytes,
        delay_ms: u64,
        holder: Option<User>,
        step: &mut Step<'_, '_>,
    ) {
        let Some(lock) = self.locks.get_mut(name).map(Arc::make_mut) else { return };
        if lock.owner.is_none() && lock.limit.unwrap_or(0) == 0 {
            self.usage.add(holder.as_ref(), name.len());
            lock.owner = holder;
        }
        let delay_ms = lock.delay.map_or(0, |delay| delay.delay_ms).max(delay_ms);
        let number = step.counters.next_serial();
        lock.delay = Some(Delay { number, delay_ms });
        step.put_lock(name, lock);
        step.effects.push(Effect::Delayed { lock: name.clone(), number, delay_ms });
    }
}

fn check_name(name: &Bytes, step: &Step<'_, '_>) -> Result<(), Failure> {
    if name.is_empty() {
        return Err(Failure::new(Code::InvalidArgument, "lock name is empty"));
    }
    check_size("lock name", name.len() as u64, step.limits.key_bytes_max)?;
    if step.scope.range.contains(name) {
        return Ok(());
    }
    let text = format!("shard {} does not hold the lock", step.scope.shard);
    Err(Failure::new(Code::StaleEpoch, text))
}
