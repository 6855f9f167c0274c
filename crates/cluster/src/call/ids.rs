//! Command ids, which let a shard deduplicate retried writes (RIFL 3).
//!
//! A shard keeps a client's replies from its oldest unacknowledged sequence to its newest. To bound
//! that span, a client uses several client ids (identities), each with a window of 128
//! sequences. A stuck request blocks only its own identity.
//!
//! Identities are per shard. A child shard inherits its parent's replies, and new requests to it
//! use new identities, so sequences never collide.
//!
//! An id is acknowledged when its call completes or is dropped, since no retry can follow.

use std::collections::BTreeMap;

use atoll_api::CommandId;
use atoll_base::{ClientId, Code, Failure, Sequence};

/// Maximum span between an identity's oldest unacknowledged sequence and its next one.
const WINDOW: u32 = 128;
/// Maximum identities per shard, pool and user. When all windows are full, writes are rejected.
const IDENTITIES_MAX: usize = 64;
/// At this many users, the idle ones are discarded. It is twice what a cluster can have, so only
/// deleted users lead to it.
const USERS_MAX: usize = 20_000;

/// The identities of one shard.
#[derive(Debug, Default)]
pub struct CommandIds {
    /// By the user of a gateway that they are reserved for. The others have the empty name.
    identities: BTreeMap<Box<str>, Vec<Identity>>,
    users: BTreeMap<ClientId, Box<str>>,
}

/// Which calls share identities.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum IdPool {
    /// Writes.
    Writes,
    /// Lock requests. Separate, because a long wait blocks its window.
    Waits,
}

#[derive(Debug)]
struct Identity {
    client: ClientId,
    pool: IdPool,
    /// The oldest unacknowledged sequence.
    first: u64,
    /// The next sequence to assign.
    next: u64,
    /// Bit i is set if `first + i` is acknowledged.
    acknowledged: u128,
}

impl Identity {
    fn take(&mut self) -> Option<CommandId> {
        if self.next - self.first >= u64::from(WINDOW) {
            return None;
        }
        let sequence = Sequence(self.next);
        self.next += 1;
        let first_unacknowledged = Sequence(self.first);
        Some(CommandId { client: self.client, sequence, first_unacknowledged, checksum: None })
    }

    fn acknowledge(&mut self, sequence: Sequence) {
        let offset = sequence.0 - self.first;
        assert!(offset < u64::from(WINDOW), "sequence {sequence} lies {offset} above the first");
        self.acknowledged |= 1 << offset;
        let done = self.acknowledged.trailing_ones();
        self.acknowledged = self.acknowledged.checked_shr(done).unwrap_or(0);
        self.first += u64::from(done);
    }
}

impl CommandIds {
    /// The next id. `random` returns the bits of a new client id.
    ///
    /// # Errors
    /// `Overloaded` when every window is full.
    pub fn take(
        &mut self,
        pool: IdPool,
        user: Option<&str>,
        random: impl FnOnce() -> u64,
    ) -> Result<CommandId, Failure> {
        let user = user.unwrap_or_default();
        let identities = self.identities.get_mut(user).map(Vec::as_mut_slice).unwrap_or_default();
        let is_own = |identity: &Identity| identity.pool == pool;
        if let Some(id) = identities.iter_mut().filter(|i| is_own(i)).find_map(Identity::take) {
            return Ok(id);
        }
        if identities.iter().filter(|i| is_own(i)).count() >= IDENTITIES_MAX {
            let open = IDENTITIES_MAX * WINDOW as usize;
            return Err(Failure::new(
                Code::Overloaded,
                format!(
                    "this client has reached the limit of {open} unacknowledged writes per shard"
                ),
            ));
        }
        if self.identities.len() >= USERS_MAX {
            self.identities.retain(|_, all| all.iter().any(|i| i.first < i.next));
            self.users.retain(|_, user| self.identities.contains_key(&**user));
        }
        let client = ClientId(random().max(1));
        let mut identity = Identity { client, pool, first: 1, next: 1, acknowledged: 0 };
        let id = identity.take().expect("a new window is empty");
        self.identities.entry(user.into()).or_default().push(identity);
        self.users.insert(client, user.into());
        Ok(id)
    }

    /// Marks the id as finished: it will not be retried.
    pub fn acknowledge(&mut self, id: CommandId) {
        if let Some(all) = self.users.get(&id.client).and_then(|it| self.identities.get_mut(it))
            && let Some(identity) = all.iter_mut().find(|i| i.client == id.client)
        {
            identity.acknowledge(id.sequence);
        }
    }

    /// Discards the identity of this id, so that none of its open ids is ever acknowledged.
    pub fn retire(&mut self, id: CommandId) {
        if let Some(all) = self.users.remove(&id.client).and_then(|it| self.identities.get_mut(&it))
        {
            all.retain(|i| i.client != id.client);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use super::*;

    fn take(ids: &mut CommandIds, user: Option<&str>) -> Result<CommandId, Failure> {
        static CLIENTS: AtomicU64 = AtomicU64::new(1);
        ids.take(IdPool::Writes, user, || CLIENTS.fetch_add(1, Ordering::Relaxed))
    }

    #[test]
    fn first_unacknowledged_advances_with_replies() {
        let mut ids = CommandIds::default();
        let taken: Vec<CommandId> = (0..5).map(|_| take(&mut ids, None).unwrap()).collect();
        assert!(taken.iter().all(|id| id.first_unacknowledged == Sequence(1)));
        for i in [1, 2, 0] {
            ids.acknowledge(taken[i]);
        }
        let next = take(&mut ids, None).unwrap();
        assert_eq!((next.sequence, next.first_unacknowledged), (Sequence(6), Sequence(4)));
    }

    #[test]
    fn stuck_request_rotates_the_client_id() {
        let mut ids = CommandIds::default();
        let stuck = take(&mut ids, None).unwrap();
        let others: Vec<CommandId> = (0..300)
            .map(|_| {
                let id = take(&mut ids, None).unwrap();
                ids.acknowledge(id);
                id
            })
            .collect();
        for id in &others {
            assert!(id.sequence.0 - id.first_unacknowledged.0 < u64::from(WINDOW), "{id:?}");
        }
        assert_ne!(others[299].client, stuck.client);
        ids.acknowledge(stuck);
        let next = take(&mut ids, None).unwrap();
        assert_eq!(next.client, stuck.client);
        assert_eq!(next.sequence, next.first_unacknowledged);
    }

    #[test]
    fn full_windows_reject_new_ids() {
        let mut ids = CommandIds::default();
        let taken: Vec<CommandId> = std::iter::from_fn(|| take(&mut ids, None).ok()).collect();
        assert_eq!(taken.len(), IDENTITIES_MAX * WINDOW as usize);
        assert_eq!(take(&mut ids, None).unwrap_err().code, Code::Overloaded);
        for id in &taken {
            ids.acknowledge(*id);
        }
        ids.retire(taken[0]);
        ids.acknowledge(taken[0]);
        assert_ne!(take(&mut ids, None).unwrap().client, taken[0].client);
    }

    #[test]
    fn every_user_of_a_cluster_keeps_its_client_id() {
        let mut ids = CommandIds::default();
        for sequence in [1, 2] {
            for user in 0..10_000 {
                let id = take(&mut ids, Some(&user.to_string())).unwrap();
                assert_eq!(id.sequence, Sequence(sequence));
                ids.acknowledge(id);
            }
        }
    }

    #[test]
    fn idle_identities_of_users_are_discarded() {
        let mut ids = CommandIds::default();
        let open = take(&mut ids, None).unwrap();
        for user in 0..USERS_MAX {
            let id = take(&mut ids, Some(&user.to_string())).unwrap();
            ids.acknowledge(id);
        }
        assert_eq!((ids.identities.len(), ids.users.len()), (2, 2));
        assert_eq!(take(&mut ids, None).unwrap().client, open.client);
    }
}
