//! Command ids, which let a shard deduplicate retried writes (RIFL 3).
//!
//! A shard keeps a client's replies from its oldest unacknowledged sequence to its newest. To bound
//! that span, a client uses several client ids (identities), each with a window of [`WINDOW`]
//! sequences. A stuck request blocks only its own identity.
//!
//! Identities are per shard. A child shard inherits its parent's replies, and new requests to it
//! use new identities, so sequences never collide.
//!
//! An id is acknowledged when its call completes or is dropped, since no retry can follow.

use std::collections::hash_map::RandomState;
use std::hash::{BuildHasher, Hasher};
use std::sync::{Mutex, PoisonError};

use atoll_base::{ClientId, Code, Failure, Sequence};
use atoll_state_machine::CommandId;

/// Maximum span between an identity's oldest unacknowledged sequence and its next one.
pub(crate) const WINDOW: u32 = 128;
/// Maximum identities per shard and user. When all windows are full, writes are rejected.
const IDENTITIES_MAX: usize = 64;
/// At this many identities of all users, the idle ones are discarded.
const IDLE_MAX: usize = 1024;

/// The identities of one shard.
#[derive(Debug, Default)]
pub(crate) struct CommandIds {
    identities: Mutex<Vec<Identity>>,
}

#[derive(Debug)]
struct Identity {
    client: ClientId,
    /// The user of a gateway that it is reserved for.
    user: Option<Box<str>>,
    /// The oldest unacknowledged sequence.
    first: u64,
    /// The next sequence to assign.
    next: u64,
    /// Bit i is set if `first + i` is acknowledged.
    acknowledged: u128,
}

impl Identity {
    fn new(user: Option<&str>) -> Self {
        Self {
            client: random_client(),
            user: user.map(Box::from),
            first: 1,
            next: 1,
            acknowledged: 0,
        }
    }

    fn take(&mut self) -> Option<CommandId> {
        if self.next - self.first >= u64::from(WINDOW) {
            return None;
        }
        let sequence = Sequence(self.next);
        self.next += 1;
        let first_unacknowledged = Sequence(self.first);
        Some(CommandId { client: self.client, sequence, first_unacknowledged })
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
    /// The next id.
    ///
    /// # Errors
    /// `Overloaded` when every window is full.
    pub(crate) fn take(&self, user: Option<&str>) -> Result<CommandId, Failure> {
        let mut identities = self.identities.lock().unwrap_or_else(PoisonError::into_inner);
        let is_own = |identity: &Identity| identity.user.as_deref() == user;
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
        if identities.len() >= IDLE_MAX {
            identities.retain(|i| i.first < i.next);
        }
        let mut identity = Identity::new(user);
        let id = identity.take().expect("a new window is empty");
        identities.push(identity);
        Ok(id)
    }

    /// Marks the id as finished: it will not be retried.
    pub(crate) fn acknowledge(&self, id: CommandId) {
        let mut identities = self.identities.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(identity) = identities.iter_mut().find(|i| i.client == id.client) {
            identity.acknowledge(id.sequence);
        }
    }

    /// Discards an identity whose session has expired on the shard.
    pub(crate) fn retire(&self, id: CommandId) {
        let mut identities = self.identities.lock().unwrap_or_else(PoisonError::into_inner);
        identities.retain(|i| i.client != id.client);
    }
}

/// A random non-zero client id.
fn random_client() -> ClientId {
    loop {
        let id = random();
        if id != 0 {
            return ClientId(id);
        }
    }
}

/// Random bits from the operating system, by way of the standard library's hash keys.
pub(crate) fn random() -> u64 {
    let mut hasher = RandomState::new().build_hasher();
    hasher.write_u32(std::process::id());
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_unacknowledged_advances_with_replies() {
        let ids = CommandIds::default();
        let taken: Vec<CommandId> = (0..5).map(|_| ids.take(None).unwrap()).collect();
        assert!(taken.iter().all(|id| id.first_unacknowledged == Sequence(1)));
        for i in [1, 2, 0] {
            ids.acknowledge(taken[i]);
        }
        let next = ids.take(None).unwrap();
        assert_eq!((next.sequence, next.first_unacknowledged), (Sequence(6), Sequence(4)));
    }

    #[test]
    fn stuck_request_rotates_the_client_id() {
        let ids = CommandIds::default();
        let stuck = ids.take(None).unwrap();
        let others: Vec<CommandId> = (0..300)
            .map(|_| {
                let id = ids.take(None).unwrap();
                ids.acknowledge(id);
                id
            })
            .collect();
        for id in &others {
            assert!(id.sequence.0 - id.first_unacknowledged.0 < u64::from(WINDOW), "{id:?}");
        }
        assert_ne!(others[299].client, stuck.client);
        ids.acknowledge(stuck);
        let next = ids.take(None).unwrap();
        assert_eq!(next.client, stuck.client);
        assert_eq!(next.sequence, next.first_unacknowledged);
    }

    #[test]
    fn full_windows_reject_new_ids() {
        let ids = CommandIds::default();
        let taken: Vec<CommandId> = std::iter::from_fn(|| ids.take(None).ok()).collect();
        assert_eq!(taken.len(), IDENTITIES_MAX * WINDOW as usize);
        assert_eq!(ids.take(None).unwrap_err().code, Code::Overloaded);
        for id in &taken {
            ids.acknowledge(*id);
        }
        ids.retire(taken[0]);
        ids.acknowledge(taken[0]);
        assert_ne!(ids.take(None).unwrap().client, taken[0].client);
    }

    #[test]
    fn idle_identities_of_users_are_discarded() {
        let ids = CommandIds::default();
        let open = ids.take(None).unwrap();
        for user in 0..IDLE_MAX {
            ids.acknowledge(ids.take(Some(&user.to_string())).unwrap());
        }
        assert_eq!(ids.identities.lock().unwrap().len(), 2);
        assert_eq!(ids.take(None).unwrap().client, open.client);
    }
}
