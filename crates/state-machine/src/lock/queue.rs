//! One lock: its holders, its queue, and when the head of the queue is granted.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::{
    Busy, Leadership, ListedLock, LockHolder, LockInfo, LockRequestId, LockRequestState, Mode,
    Token, Wait,
};
use atoll_base::LeaseId;
use atoll_base::codec::{DecodeError, Reader, Writer};
use bytes::Bytes;

use crate::shares::{User, read_head, write_head};

const VERSION: u8 = 1;
/// Maximum holders listed in a `Busy` reply.
const LISTED_HOLDERS_MAX: usize = 16;
/// Waiting sessions of one lock in a list.
const LISTED_WAITERS_MAX: usize = 100;
/// Bytes of a leader's value in a list.
const LISTED_VALUE_BYTES_MAX: usize = 256;

/// One lock request: waiting, or granted with a token.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct QueueEntry {
    pub(super) session: LeaseId,
    pub(super) request: u64,
    pub(super) mode: Mode,
    pub(super) wait: Wait,
    pub(super) value: Bytes,
    pub(super) token: Option<Token>,
    pub(super) owner: Option<User>,
}

impl QueueEntry {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::with_capacity(self.value.len() + 32);
        // Tokens are never 0.
        write_head(&mut w, VERSION, self.owner.as_ref())
            .varint(self.token.map_or(0, |token| token.0));
        w.varint(self.session.0).varint(self.request);
        self.mode.encode(&mut w);
        self.wait.encode(&mut w);
        w.raw(&self.value);
        w.finish()
    }

    fn decode(bytes: Bytes) -> Result<Self, DecodeError> {
        let mut r = Reader::new(bytes);
        let (_, owner) = read_head(&mut r, VERSION, "claim version")?;
        let token = Some(r.varint("claim token")?).filter(|token| *token != 0).map(Token);
        let (session, request) = (LeaseId(r.varint("session")?), r.varint("lock request")?);
        let (mode, wait) = (Mode::decode(&mut r)?, Wait::decode(&mut r)?);
        let left = r.remaining();
        Ok(Self { session, request, mode, wait, value: r.raw(left, "claim value")?, token, owner })
    }

    pub(super) fn claim(&self, lock: &Bytes) -> LockRequestId {
        LockRequestId { lock: lock.clone(), session: self.session, request: self.request }
    }

    fn holder(&self, token: Token) -> LockHolder {
        LockHolder { session: self.session, token, mode: self.mode }
    }
}

/// A lock delay: the lock can't be granted until it ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Delay {
    pub(super) number: u64,
    pub(super) delay_ms: u64,
}

/// One lock, semaphore or election.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Lock {
    /// The permits of a semaphore.
    pub(super) limit: Option<u64>,
    /// Who has made the semaphore, or whose session has left the lock in a delay.
    pub(super) owner: Option<User>,
    pub(super) delay: Option<Delay>,
    /// All requests, by place. Most locks have one, and a node of the map has room for eleven.
    claims: BTreeMap<u64, Box<QueueEntry>>,
    held: BTreeMap<Token, u64>,
    queue: BTreeSet<u64>,
    by_request: BTreeMap<(LeaseId, u64), u64>,
    permits: u64,
}

impl Lock {
    /// Whether the lock has no state to keep.
    pub(super) fn is_idle(&self) -> bool {
        self.claims.is_empty() && self.delay.is_none() && self.limit.unwrap_or(0) == 0
    }

    /// The place of a request that holds or waits.
    pub(super) fn find(&self, session: LeaseId, request: u64) -> Option<u64> {
        self.by_request.get(&(session, request)).copied()
    }

    pub(super) fn entry(&self, place: u64) -> Option<&QueueEntry> {
        self.claims.get(&place).map(AsRef::as_ref)
    }

    pub(super) fn place_of(&self, session: LeaseId, request: u64) -> LockRequestState {
        let entry = self.find(session, request).and_then(|place| self.entry(place));
        match entry {
            Some(QueueEntry { token: Some(token), .. }) => LockRequestState::Holds(*token),
            Some(_) => LockRequestState::Waits,
            None => LockRequestState::Nowhere,
        }
    }

    pub(super) fn holder_with(&self, token: Token) -> Option<(u64, &QueueEntry)> {
        let place = *self.held.get(&token)?;
        Some((place, self.entry(place)?))
    }

    pub(super) fn oldest_token(&self) -> Option<Token> {
        self.held.keys().next().copied()
    }

    pub(super) fn claims(&self) -> impl Iterator<Item = (u64, &QueueEntry)> {
        self.claims.iter().map(|(place, entry)| (*place, &**entry))
    }

    pub(super) fn has_claims_of(&self, session: LeaseId) -> bool {
        self.by_request.range((session, 0)..=(session, u64::MAX)).next().is_some()
    }

    pub(super) fn places_of(&self, session: LeaseId) -> Vec<u64> {
        self.by_request.range((session, 0)..=(session, u64::MAX)).map(|(_, place)| *place).collect()
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = (u64, &QueueEntry)> {
        self.queue.iter().filter_map(|place| Some((*place, self.entry(*place)?)))
    }

    pub(super) fn has_claims(&self) -> bool {
        !self.claims.is_empty()
    }

    pub(super) fn has_queue(&self) -> bool {
        !self.queue.is_empty()
    }

    /// Whether a request in this mode is compatible with the current holders (LOCK-2).
    pub(super) fn fits(&self, mode: Mode) -> bool {
        if self.delay.is_some() {
            return false;
        }
        let is_exclusive =
            |place: &u64| self.claims.get(place).is_some_and(|entry| entry.mode == Mode::Exclusive);
        match mode {
            Mode::Exclusive => self.held.is_empty(),
            Mode::Shared => !self.held.values().next().is_some_and(is_exclusive),
            Mode::Permits(permits) => {
                let sum = self.permits.checked_add(permits);
                sum.is_some_and(|sum| sum <= self.limit.unwrap_or(0))
            }
        }
    }

    /// The head of the queue, if it can be granted (LOCK-3).
    pub(super) fn ready(&self) -> Option<u64> {
        let place = *self.queue.first()?;
        let entry = self.claims.get(&place)?;
        self.fits(entry.mode).then_some(place)
    }

    /// Inserts a request at its place.
    pub(super) fn insert(&mut self, place: u64, entry: QueueEntry) {
        self.by_request.insert((entry.session, entry.request), place);
        match entry.token {
            Some(token) => self.hold(place, token, entry.mode),
            None => drop(self.queue.insert(place)),
        }
        self.claims.insert(place, Box::new(entry));
    }

    fn hold(&mut self, place: u64, token: Token, mode: Mode) {
        self.held.insert(token, place);
        if let Mode::Permits(permits) = mode {
            self.permits += permits;
        }
    }

    /// Grants a waiting request with `token`.
    pub(super) fn grant(&mut self, place: u64, token: Token) -> Option<&QueueEntry> {
        let entry = self.claims.get_mut(&place)?;
        entry.token = Some(token);
        let mode = entry.mode;
        self.queue.remove(&place);
        self.hold(place, token, mode);
        self.entry(place)
    }

    /// Removes a request.
    pub(super) fn remove(&mut self, place: u64) -> Option<QueueEntry> {
        let entry = *self.claims.remove(&place)?;
        self.by_request.remove(&(entry.session, entry.request));
        self.queue.remove(&place);
        if let Some(token) = entry.token {
            self.held.remove(&token);
            if let Mode::Permits(permits) = entry.mode {
                self.permits -= permits;
            }
        }
        Some(entry)
    }

    pub(super) fn set_value(&mut self, place: u64, value: Bytes) -> Option<&QueueEntry> {
        let entry = self.claims.get_mut(&place)?;
        entry.value = value;
        Some(entry)
    }

    /// About how many waiters can get the lock at once.
    pub(super) fn grantable_count(&self) -> u64 {
        // The first one may be an exclusive waiter that leaves.
        let is_shared = self.waiting().take(2).any(|(_, entry)| entry.mode != Mode::Exclusive);
        (self.queue.len() as u64).min(if is_shared { self.limit.unwrap_or(u64::MAX) } else { 1 })
    }

    /// The holders and the number of waiters.
    pub(super) fn busy(&self) -> Busy {
        let listed = self.held.iter().take(LISTED_HOLDERS_MAX);
        let holders =
            listed.filter_map(|(token, place)| Some(self.claims.get(place)?.holder(*token)));
        Busy {
            holders: holders.collect(),
            held: self.held.len() as u64,
            waiting: self.queue.len() as u64,
        }
    }

    pub(super) fn leadership(&self) -> Option<Leadership> {
        let (token, place) = self.held.first_key_value()?;
        let entry = self.claims.get(place)?;
        let leads = entry.mode == Mode::Exclusive;
        leads.then(|| Leadership {
            session: entry.session,
            token: *token,
            value: entry.value.clone(),
        })
    }

    pub(super) fn info(&self) -> LockInfo {
        LockInfo {
            busy: self.busy(),
            leadership: self.leadership(),
            limit: self.limit,
            delay_ms: self.delay.map(|delay| delay.delay_ms),
        }
    }

    pub(super) fn listed(&self, name: &Bytes) -> ListedLock {
        let mut info = self.info();
        if let Some(leadership) = &mut info.leadership {
            leadership.value.truncate(LISTED_VALUE_BYTES_MAX);
        }
        let waiters = self.waiting().take(LISTED_WAITERS_MAX).map(|(_, waiter)| waiter.session);
        ListedLock { name: name.clone(), info, waiters: waiters.collect() }
    }

    /// Encodes the `LOCK` record; `None` if there is neither a limit nor a delay.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        if self.limit.is_none() && self.delay.is_none() && self.owner.is_none() {
            return None;
        }
        let mut w = Writer::default();
        write_head(&mut w, VERSION, self.owner.as_ref()).optional(self.limit, Writer::varint);
        let delay = self.delay.unwrap_or(Delay { number: 0, delay_ms: 0 });
        w.varint(delay.number).varint(delay.delay_ms);
        Some(w.finish())
    }

    /// Loads the `LOCK` record.
    pub(super) fn load(&mut self, bytes: Bytes) -> Result<(), DecodeError> {
        let mut r = Reader::new(bytes);
        (_, self.owner) = read_head(&mut r, VERSION, "lock version")?;
        self.limit = r.optional("semaphore limit", Reader::varint)?;
        let (number, delay_ms) = (r.varint("lock delay")?, r.varint("lock delay")?);
        self.delay = (number != 0).then_some(Delay { number, delay_ms });
        r.finish("lock")
    }

    /// Loads the record of one request.
    pub(super) fn load_claim(&mut self, place: u64, bytes: Bytes) -> Result<LeaseId, DecodeError> {
        let entry = QueueEntry::decode(bytes)?;
        let session = entry.session;
        self.insert(place, entry);
        Ok(session)
    }

    /// Describes a violated invariant, if there is one.
    pub(super) fn fault(&self) -> Option<&'static str> {
        let of = |place: &u64| self.claims.get(place);
        let exclusive =
            self.held.values().filter_map(of).filter(|s| s.mode == Mode::Exclusive).count();
        let permits = self.held.values().filter_map(of).map(|entry| match entry.mode {
            Mode::Permits(permits) => permits,
            Mode::Exclusive | Mode::Shared => 0,
        });
        if exclusive > 0 && self.held.len() > 1 {
            return Some("is held exclusively and by another (LOCK-2)");
        }
        if permits.sum::<u64>() != self.permits {
            return Some("counts its permits wrongly (LOCK-2)");
        }
        if self.held.len() + self.queue.len() != self.claims.len()
            || self.by_request.len() != self.claims.len()
        {
            return Some("has claims that neither hold nor wait, or two of one request (LOCK-6)");
        }
        self.ready().is_some().then_some("has a head that could be granted (LOCK-3)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_lock_queue() {
        atoll_fuzz::check(QueueEntry::decode);
        atoll_fuzz::check(|bytes| Lock::default().load(bytes));
    }
}
