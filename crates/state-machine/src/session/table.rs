//! All sessions of a shard.

mod check;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use atoll_api::{CommandId, Reply, UserHash};
use atoll_base::codec::{DecodeError, Reader};
use atoll_base::{ClientId, Code, Failure, Timestamp};
use atoll_storage::Tree;
use bytes::Bytes;

use super::bucket::SESSION_BYTES_MAX;
use super::client::{ClientSessions, may_be_same_sender};
use super::replies::Session;
use crate::keys::{self, Scope, SessionId};
use crate::limits::MachineLimits;
use crate::overlay::Overlay;

/// The result of the duplicate check for a command id.
pub(crate) enum Admission {
    /// The command must be applied and its reply stored.
    New,
    /// The command was or may have been applied: return this reply.
    Known(Reply),
}

/// The in-memory sessions of a shard, flushed to the engine with each batch.
#[derive(Clone, Default, Debug)]
pub(crate) struct SessionTable {
    clients: BTreeMap<ClientId, ClientSessions>,
    /// The sessions that changed or were dropped since the last flush.
    dirty: Vec<SessionId>,
    forgotten: BTreeSet<SessionId>,
    /// Oldest first.
    forgotten_order: VecDeque<(u64, SessionId)>,
    /// Forgotten clients added and removed since the last flush, in order.
    forgotten_changes: Vec<(u64, Option<SessionId>)>,
    /// The total size of all sessions.
    cost: u64,
    /// It evicts nothing by itself, and is over its limits until [`Self::take_excess`].
    pub(super) has_archive: bool,
    /// The last sweep of the archive has left buckets for the next one. Only a hint for the leader.
    pub(super) has_unswept_buckets: bool,
}

impl SessionTable {
    pub(crate) fn len(&self) -> usize {
        self.clients.len()
    }

    /// Loads a record from the engine. Records must come in the order of their keys.
    pub(crate) fn load(&mut self, key: &[u8], value: Bytes) -> Result<(), DecodeError> {
        let malformed = DecodeError::Truncated { what: "session key", offset: 0, needed: 1 };
        let number = keys::parse_number_key(key).ok_or(malformed.clone())?;
        match key.get(8) {
            Some(&keys::SESSION) => {
                let session = Session::decode(value)?;
                self.cost += session.cost();
                self.clients.entry(ClientId(number)).or_default().0.push(session);
            }
            Some(&keys::FORGOTTEN) => {
                let owner = value.get(8..).and_then(<[u8]>::first_chunk);
                let owner = owner.map(|it| UserHash(u32::from_be_bytes(*it)));
                let id = (ClientId(Reader::new(value).u64_fixed("forgotten client")?), owner);
                self.forgotten.insert(id);
                self.forgotten_order.push_back((number, id));
            }
            _ => return Err(malformed),
        }
        Ok(())
    }

    /// Checks whether command `id` is a retry. Creates the session of a new client.
    pub(super) fn admit(
        &mut self,
        id: &CommandId,
        user: Option<UserHash>,
        clock: Timestamp,
        limits: &MachineLimits,
        forgotten_next: &mut u64,
    ) -> Admission {
        if self.has_forgotten((id.client, user)) {
            atoll_base::cov_mark!("a forgotten client came back");
            let message = format!("session of client {} has expired", id.client);
            return Admission::Known(Reply::Failed(Failure::new(Code::SessionExpired, message)));
        }
        let is_full = !self.has_archive && self.clients.len() as u64 >= limits.clients_max.max(1);
        if is_full && !self.clients.contains_key(&id.client) {
            let count = (limits.clients_max / 16).max(1);
            self.forget_oldest(count, None, limits, forgotten_next);
        }
        let sessions = self.change((id.client, user), |session| {
            session.last_used = clock;
            session.acknowledge(id.first_unacknowledged);
        });
        sessions.reply_to_retry(id, user).map_or(Admission::New, Admission::Known)
    }

    /// Changes a session, which may be new. Returns all sessions of its client.
    pub(super) fn change(
        &mut self,
        id: SessionId,
        change: impl FnOnce(&mut Session),
    ) -> &ClientSessions {
        let sessions = self.clients.entry(id.0).or_default();
        let session = sessions.get_or_add(id.1);
        if !std::mem::replace(&mut session.is_dirty, true) {
            self.dirty.push(id);
        }
        self.cost -= session.cost();
        change(session);
        self.cost += session.cost();
        sessions
    }

    /// Lets `keep` store the reply to a command that was admitted as new.
    pub(super) fn keep(
        &mut self,
        (client, user): SessionId,
        keep: impl FnOnce(&mut Session),
        limits: &MachineLimits,
        forgotten_next: &mut u64,
    ) {
        // A command that expires sessions may have expired its own; retries are then refused.
        let Some(session) = self.clients.get_mut(&client).and_then(|it| it.get_mut(user)) else {
            return;
        };
        self.cost -= session.cost();
        keep(session);
        self.cost += session.cost();
        while !self.has_archive && self.cost > limits.replies_bytes_max && self.clients.len() > 1 {
            self.forget_oldest(1, Some(client), limits, forgotten_next);
        }
    }

    /// Drops the sessions last used before `unused_since`; returns how many.
    pub(crate) fn expire(
        &mut self,
        unused_since: Timestamp,
        limits: &MachineLimits,
        forgotten_next: &mut u64,
    ) -> u64 {
        let silent = self.clients.iter().filter(|(_, s)| s.last_used() < unused_since);
        let silent: Vec<ClientId> = silent.map(|(client, _)| *client).collect();
        for client in &silent {
            self.forget(*client, limits, forgotten_next);
        }
        silent.len() as u64
    }

    /// Dates the sessions back that were last used after `now`. They would otherwise never expire, and
    /// displace those in use.
    pub(crate) fn correct_time(&mut self, now: Timestamp) {
        let ahead = self.sessions().filter(|(_, it)| it.last_used > now);
        let ahead: Vec<_> = ahead.map(|(id, _)| id).collect();
        for id in ahead {
            self.change(id, |session| session.last_used = now);
        }
    }

    fn forget_oldest(
        &mut self,
        count: u64,
        spare: Option<ClientId>,
        limits: &MachineLimits,
        forgotten_next: &mut u64,
    ) {
        let others = self.oldest_first().filter(|client| Some(*client) != spare);
        for client in others.take(usize::try_from(count).unwrap_or(usize::MAX)) {
            self.forget(client, limits, forgotten_next);
        }
    }

    fn oldest_first(&self) -> impl Iterator<Item = ClientId> + use<> {
        let mut by_use: Vec<_> =
            self.clients.iter().map(|(client, s)| (s.last_used(), *client)).collect();
        by_use.sort_unstable();
        by_use.into_iter().map(|(_, client)| client)
    }

    /// Whether it has dropped a session in which a command of this client and user may have been applied.
    pub(crate) fn has_forgotten(&self, (client, user): SessionId) -> bool {
        let of_client = self.forgotten.range((client, None)..).take_while(|it| it.0 == client);
        of_client.map(|it| it.1).any(|owner| may_be_same_sender(owner, user))
    }

    pub(super) fn clients(&self) -> Vec<ClientId> {
        self.clients.keys().copied().collect()
    }

    pub(super) fn is_half_full(&self, limits: &MachineLimits) -> bool {
        self.exceeds(limits, |limit| limit / 2)
    }

    fn exceeds(&self, limits: &MachineLimits, part: fn(u64) -> u64) -> bool {
        self.clients.len() as u64 > part(limits.clients_max)
            || self.cost > part(limits.replies_bytes_max)
    }

    /// Removes the least recently used sessions if it is over a limit, and a few more, up to `count`.
    pub(super) fn take_excess(
        &mut self,
        limits: &MachineLimits,
        count: usize,
    ) -> Vec<(ClientId, ClientSessions)> {
        if !self.exceeds(limits, |limit| limit) {
            return Vec::new();
        }
        // A large session would lose replies in the archive, so it stays while there is much room.
        let has_room = self.cost <= limits.replies_bytes_max / 8;
        let may_leave =
            |client: &ClientId| !has_room || self.clients[client].cost() <= SESSION_BYTES_MAX;
        let candidates: Vec<_> = self.oldest_first().filter(may_leave).take(count).collect();
        let oldest = candidates.into_iter().map_while(|client| {
            self.exceeds(limits, |limit| limit - limit / 64).then(|| self.remove(client))?
        });
        oldest.collect()
    }

    /// Adds sessions, or combines them with those that the client has here.
    pub(super) fn add(&mut self, client: ClientId, sessions: ClientSessions) {
        for other in sessions.0 {
            self.change((client, other.owner), |session| session.absorb(other));
        }
    }

    fn remove(&mut self, client: ClientId) -> Option<(ClientId, ClientSessions)> {
        let sessions = self.clients.remove(&client)?;
        self.cost -= sessions.cost();
        self.dirty.extend(sessions.0.iter().filter(|it| !it.is_dirty).map(|it| (client, it.owner)));
        Some((client, sessions))
    }

    /// Drops a client's sessions and records them as forgotten (SESSION-3).
    fn forget(&mut self, client: ClientId, limits: &MachineLimits, next: &mut u64) {
        for session in self.remove(client).into_iter().flat_map(|(_, it)| it.0) {
            self.note_forgotten((client, session.owner), limits, next);
        }
    }

    pub(super) fn note_forgotten(&mut self, id: SessionId, limits: &MachineLimits, next: &mut u64) {
        if !self.forgotten.insert(id) {
            return;
        }
        atoll_base::cov_mark!("a session was forgotten");
        let number = *next;
        *next += 1;
        self.forgotten_order.push_back((number, id));
        self.forgotten_changes.push((number, Some(id)));
        while self.forgotten_order.len() as u64 > limits.forgotten_clients_max {
            let Some((number, id)) = self.forgotten_order.pop_front() else { break };
            self.forgotten.remove(&id);
            self.forgotten_changes.push((number, None));
        }
    }

    /// Writes the changes since the last flush.
    pub(crate) fn flush(&mut self, scope: &Scope, overlay: &mut Overlay<'_>) {
        for (client, owner) in std::mem::take(&mut self.dirty) {
            let key = scope.session_key((client, owner));
            match self.clients.get_mut(&client).and_then(|it| it.get_mut(owner)) {
                Some(session) => {
                    session.is_dirty = false;
                    overlay.put(Tree::Meta, key, session.encode());
                }
                None => overlay.delete(Tree::Meta, key),
            }
        }
        for (number, id) in std::mem::take(&mut self.forgotten_changes) {
            overlay.set(Tree::Meta, scope.forgotten_key(number), id.map(forgotten_record));
        }
    }

    /// Copies all records to another shard.
    pub(crate) fn copy_to(&self, scope: &Scope, overlay: &mut Overlay<'_>) {
        for (id, record) in self.records() {
            overlay.put(Tree::Meta, scope.session_key(id), record);
        }
        for (number, id) in &self.forgotten_order {
            overlay.put(Tree::Meta, scope.forgotten_key(*number), forgotten_record(*id));
        }
    }

    /// Adds the sessions of another shard. A client forgotten in either shard stays forgotten. That
    /// record may go before the client's other session expires, so a shard with an archive keeps both.
    pub(crate) fn absorb(&mut self, other: Self, limits: &MachineLimits, next: &mut u64) {
        for (client, theirs) in other.clients {
            if self.has_archive || !self.has_forgotten((client, None)) {
                self.add(client, theirs);
            }
        }
        for (_, id) in other.forgotten_order {
            if !self.has_archive {
                self.remove(id.0);
            }
            self.note_forgotten(id, limits, next);
        }
        if !self.has_archive {
            let excess = (self.clients.len() as u64).saturating_sub(limits.clients_max);
            self.forget_oldest(excess, None, limits, next);
        }
    }

    pub(super) fn get(&self, client: ClientId) -> Option<&ClientSessions> {
        self.clients.get(&client)
    }

    fn sessions(&self) -> impl Iterator<Item = (SessionId, &Session)> {
        self.clients
            .iter()
            .flat_map(|(client, all)| all.0.iter().map(|it| ((*client, it.owner), it)))
    }

    /// The records that the engine should hold.
    pub(crate) fn records(&self) -> impl Iterator<Item = (SessionId, Vec<u8>)> {
        self.sessions().map(|(id, session)| (id, session.encode()))
    }
}

fn forgotten_record((client, owner): SessionId) -> Vec<u8> {
    keys::with_owner(client.0.to_le_bytes().to_vec(), owner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_session_table() {
        let key = |tag| Bytes::from([&[0; 8][..], &[tag], &[1; 8]].concat());
        for tag in [keys::SESSION, keys::FORGOTTEN] {
            atoll_fuzz::check(|bytes| SessionTable::default().load(&key(tag), bytes));
        }
    }

    #[test]
    fn merge_without_an_archive_drops_a_session_that_the_other_shard_has_forgotten() {
        let (limits, id, mut next) = (MachineLimits::default(), (ClientId(7), None), 0);
        let mut left = SessionTable::default();
        left.change(id, |_| {});
        let mut right = SessionTable::default();
        right.note_forgotten(id, &limits, &mut next);
        left.absorb(right, &limits, &mut next);
        assert!(left.has_forgotten(id));
        assert_eq!(left.len(), 0);
    }
}
