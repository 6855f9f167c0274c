//! All sessions of a shard.

use std::collections::{BTreeMap, VecDeque};

use atoll_api::{CommandId, Reply};
use atoll_base::codec::{DecodeError, Reader};
use atoll_base::{ClientId, Code, Failure, Timestamp};
use atoll_storage::Tree;
use bytes::Bytes;

use super::bucket::SESSION_BYTES_MAX;
use super::replies::Session;
use crate::keys::{self, Scope};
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
    clients: BTreeMap<ClientId, Session>,
    /// Clients whose session changed or was dropped since the last flush.
    dirty: Vec<ClientId>,
    forgotten: BTreeMap<ClientId, u64>,
    /// Oldest first.
    forgotten_order: VecDeque<(u64, ClientId)>,
    /// Forgotten clients added and removed since the last flush, in order.
    forgotten_changes: Vec<(u64, Option<ClientId>)>,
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

    pub(crate) fn oldest_use(&self) -> Option<Timestamp> {
        self.clients.values().map(|session| session.last_used).min()
    }

    /// Loads a record from the engine.
    pub(crate) fn load(&mut self, key: &[u8], value: Bytes) -> Result<(), DecodeError> {
        let malformed = DecodeError::Truncated { what: "session key", offset: 0, needed: 1 };
        let number = keys::parse_number_key(key).ok_or(malformed.clone())?;
        match key.get(8) {
            Some(&keys::SESSION) => {
                let session = Session::decode(value)?;
                self.cost += session.cost();
                self.clients.insert(ClientId(number), session);
            }
            Some(&keys::FORGOTTEN) => {
                let client = ClientId(Reader::new(value).u64_fixed("forgotten client")?);
                self.forgotten.insert(client, number);
                self.forgotten_order.push_back((number, client));
            }
            _ => return Err(malformed),
        }
        Ok(())
    }

    /// Checks whether command `id` is a retry. Creates the session of a new client.
    pub(crate) fn admit(
        &mut self,
        id: &CommandId,
        clock: Timestamp,
        limits: &MachineLimits,
        forgotten_next: &mut u64,
    ) -> Admission {
        if !self.clients.contains_key(&id.client) {
            if self.forgotten.contains_key(&id.client) {
                atoll_base::cov_mark!("a forgotten client came back");
                let message = format!("session of client {} has expired", id.client);
                return Admission::Known(Reply::Failed(Failure::new(
                    Code::SessionExpired,
                    message,
                )));
            }
            if !self.has_archive && self.clients.len() as u64 >= limits.clients_max.max(1) {
                let count = (limits.clients_max / 16).max(1);
                self.forget_oldest(count, None, limits, forgotten_next);
            }
        }
        let session = self.clients.entry(id.client).or_default();
        if !session.is_dirty {
            session.is_dirty = true;
            self.dirty.push(id.client);
        }
        let cost = session.cost();
        session.last_used = clock;
        session.acknowledge(id.first_unacknowledged);
        self.cost = self.cost - cost + session.cost();
        session.reply_to_retry(id).map_or(Admission::New, Admission::Known)
    }

    /// Keeps the reply to a command that was admitted as new.
    pub(crate) fn keep(
        &mut self,
        id: &CommandId,
        reply: &Reply,
        limits: &MachineLimits,
        forgotten_next: &mut u64,
    ) {
        // A command that expires sessions may have expired its own; retries are then refused.
        let Some(session) = self.clients.get_mut(&id.client) else { return };
        let cost = session.cost();
        session.keep(id, reply, limits);
        self.cost = self.cost - cost + session.cost();
        while !self.has_archive && self.cost > limits.replies_bytes_max && self.clients.len() > 1 {
            self.forget_oldest(1, Some(id.client), limits, forgotten_next);
        }
    }

    /// Drops the sessions last used before `unused_since`; returns how many.
    pub(crate) fn expire(
        &mut self,
        unused_since: Timestamp,
        limits: &MachineLimits,
        forgotten_next: &mut u64,
    ) -> u64 {
        let silent = self.clients.iter().filter(|(_, s)| s.last_used < unused_since);
        let silent: Vec<ClientId> = silent.map(|(client, _)| *client).collect();
        for client in &silent {
            self.forget(*client, limits, forgotten_next);
        }
        silent.len() as u64
    }

    /// Dates the sessions back that were last used after `now`. They would otherwise never expire, and
    /// displace those in use.
    pub(crate) fn correct_time(&mut self, now: Timestamp) {
        for (client, session) in self.clients.iter_mut().filter(|(_, it)| it.last_used > now) {
            session.last_used = now;
            if !std::mem::replace(&mut session.is_dirty, true) {
                self.dirty.push(*client);
            }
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
            self.clients.iter().map(|(client, s)| (s.last_used, *client)).collect();
        by_use.sort_unstable();
        by_use.into_iter().map(|(_, client)| client)
    }

    /// Whether it has the client's session, or has forgotten it.
    pub(super) fn knows(&self, client: ClientId) -> bool {
        self.clients.contains_key(&client) || self.has_forgotten(client)
    }

    pub(super) fn has_forgotten(&self, client: ClientId) -> bool {
        self.forgotten.contains_key(&client)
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
    ) -> Vec<(ClientId, Session)> {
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

    /// Removes the sessions of the clients that another table has forgotten.
    pub(super) fn take_forgotten_by(&mut self, other: &Self) -> Vec<(ClientId, Session)> {
        other.forgotten.keys().filter_map(|client| self.remove(*client)).collect()
    }

    /// Adds a session, or combines it with the one that the client has here.
    pub(super) fn add(&mut self, client: ClientId, other: Session) {
        let session = self.clients.entry(client).or_default();
        let cost = session.cost();
        session.absorb(other);
        self.cost = self.cost - cost + session.cost();
        if !std::mem::replace(&mut session.is_dirty, true) {
            self.dirty.push(client);
        }
    }

    fn remove(&mut self, client: ClientId) -> Option<(ClientId, Session)> {
        let session = self.clients.remove(&client)?;
        self.cost -= session.cost();
        if !session.is_dirty {
            self.dirty.push(client);
        }
        Some((client, session))
    }

    /// Drops a session and records its client as forgotten (SESSION-3).
    fn forget(&mut self, client: ClientId, limits: &MachineLimits, next: &mut u64) {
        if self.remove(client).is_some() {
            self.note_forgotten(client, limits, next);
        }
    }

    pub(super) fn note_forgotten(
        &mut self,
        client: ClientId,
        limits: &MachineLimits,
        next: &mut u64,
    ) {
        if self.knows(client) {
            return;
        }
        atoll_base::cov_mark!("a session was forgotten");
        let number = *next;
        *next += 1;
        self.forgotten.insert(client, number);
        self.forgotten_order.push_back((number, client));
        self.forgotten_changes.push((number, Some(client)));
        while self.forgotten_order.len() as u64 > limits.forgotten_clients_max {
            let Some((number, client)) = self.forgotten_order.pop_front() else { break };
            self.forgotten.remove(&client);
            self.forgotten_changes.push((number, None));
        }
    }

    /// Writes the changes since the last flush.
    pub(crate) fn flush(&mut self, scope: &Scope, overlay: &mut Overlay<'_>) {
        for client in std::mem::take(&mut self.dirty) {
            let key = scope.session_key(client);
            match self.clients.get_mut(&client) {
                Some(session) => {
                    session.is_dirty = false;
                    overlay.put(Tree::Meta, key, session.encode());
                }
                None => overlay.delete(Tree::Meta, key),
            }
        }
        for (number, client) in std::mem::take(&mut self.forgotten_changes) {
            let record = client.map(|client| client.0.to_le_bytes().to_vec());
            overlay.set(Tree::Meta, scope.forgotten_key(number), record);
        }
    }

    /// Copies all records to another shard.
    pub(crate) fn copy_to(&self, scope: &Scope, overlay: &mut Overlay<'_>) {
        for (client, session) in &self.clients {
            overlay.put(Tree::Meta, scope.session_key(*client), session.encode());
        }
        for (number, client) in &self.forgotten_order {
            let key = scope.forgotten_key(*number);
            overlay.put(Tree::Meta, key, client.0.to_le_bytes().to_vec());
        }
    }

    /// Adds the sessions of another shard. A client forgotten in either shard stays forgotten.
    pub(crate) fn absorb(&mut self, mut other: Self, limits: &MachineLimits, next: &mut u64) {
        other.clients.retain(|client, _| !self.forgotten.contains_key(client));
        for (client, theirs) in other.clients {
            self.add(client, theirs);
        }
        for (_, client) in other.forgotten_order {
            if !self.forgotten.contains_key(&client) {
                self.clients.entry(client).or_default();
                self.forget(client, limits, next);
            }
        }
        if !self.has_archive {
            let excess = (self.clients.len() as u64).saturating_sub(limits.clients_max);
            self.forget_oldest(excess, None, limits, next);
        }
    }

    pub(super) fn get(&self, client: ClientId) -> Option<&Session> {
        self.clients.get(&client)
    }

    /// Gives a session that has no owner to `user`. [`Self::admit`] must follow, which saves it.
    pub(super) fn claim(&mut self, client: ClientId, user: &str) {
        if let Some(session) = self.clients.get_mut(&client) {
            session.claim(user);
        }
    }

    /// The records that the engine should hold, for checks.
    pub(crate) fn records(&self) -> impl Iterator<Item = (ClientId, Vec<u8>)> {
        self.clients.iter().map(|(client, session)| (*client, session.encode()))
    }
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
}
