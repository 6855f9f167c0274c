//! Who holds how much of the memory for requests or responses.
//!
//! Anyone may use the memory for requests up to its limit. Beyond the limit there is an *overflow* of
//! half that size, for the keyspaces, connections and users that hold little. The first half of the
//! overflow is also open to a caller that holds nothing, even if others have used up its keyspace's
//! share. Responses have [other shares](super::response_memory), since their size is known too late.

use std::collections::btree_map::{BTreeMap, Entry};
use std::sync::Mutex;

use super::state::{Requester, Role};
use crate::mutex::lock;

/// Something that has a share.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Holder {
    Keyspace(String),
    Connection(u64),
    User(String),
}

/// The bytes of each holder. Callers leave out the first part of a limit, so that a node with
/// little load takes no lock.
#[derive(Debug, Default)]
pub(crate) struct Shares(Mutex<BTreeMap<Holder, usize>>);

impl Holder {
    /// Another node has no share, because it calls for all of its clients.
    pub(crate) fn all_of(requester: &Requester) -> Vec<Self> {
        let connection = Self::Connection(requester.connection.number);
        match requester.role {
            Role::Node => Vec::new(),
            Role::Root | Role::Unlimited | Role::Pending => vec![connection],
            Role::Limited => vec![connection, Self::User(requester.user.clone())],
        }
    }

    /// The shares differ, so that a keyspace leaves memory to the other keyspaces of its connection,
    /// and a connection to the other connections of its user.
    fn share(&self, free_bytes: usize) -> usize {
        match self {
            Self::Keyspace(_) => free_bytes,
            Self::Connection(_) => 2 * free_bytes,
            Self::User(_) => 3 * free_bytes,
        }
    }

    pub(crate) fn kind(&self) -> &'static str {
        match self {
            Self::Keyspace(_) => "keyspace",
            Self::Connection(_) => "connection",
            Self::User(_) => "user",
        }
    }
}

impl Shares {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    pub(crate) fn is_used_up(&self, holder: &Holder, free_bytes: usize) -> bool {
        self.held_by(holder) > holder.share(free_bytes)
    }

    /// Whether the requester has shares, and both its connection and its user hold nothing.
    pub(crate) fn holds_nothing(&self, requester: &Requester) -> bool {
        let holders = Holder::all_of(requester);
        let held = lock(&self.0);
        !holders.is_empty() && !holders.iter().any(|it| held.contains_key(it))
    }

    pub(crate) fn held_by(&self, holder: &Holder) -> usize {
        lock(&self.0).get(holder).copied().unwrap_or(0)
    }

    pub(crate) fn add(&self, holder: &Holder, bytes: usize) {
        *lock(&self.0).entry(holder.clone()).or_default() += bytes;
    }

    pub(crate) fn remove(&self, holder: Holder, bytes: usize) {
        if let Entry::Occupied(mut held) = lock(&self.0).entry(holder) {
            *held.get_mut() -= bytes;
            if *held.get() == 0 {
                held.remove();
            }
        }
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }
}
