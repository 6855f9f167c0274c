//! A node's subscription table: local subscriptions and the interest of its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_base::{NodeId, injected_bug};

use super::interest::{Interest, InterestChange, SubscriptionId};
use super::matches::Matches;
use super::pattern::Pattern;
use super::tree::TokenNode;

/// Identifies a connection among all connections from one node to another.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ConnectionNumber(pub u64);

/// A node's subscriptions and its peers' interests; `S` is the handle of a subscription.
///
/// Each peer has two connections. The incoming one carries the peer's interests, which end with it.
/// The outgoing one carries this node's interests, which the peer must confirm before a flush
/// completes.
///
/// Methods that return [`Gap`] report when subscribers may have lost messages of a peer.
#[derive(Debug)]
pub struct Table<S> {
    tree: TokenNode<S>,
    local: BTreeMap<SubscriptionId, (Interest, S)>,
    next: u64,
    /// How many subscriptions of this node make up each interest.
    interests: BTreeMap<Interest, usize>,
    changes: u64,
    peers: BTreeMap<NodeId, PeerInterest>,
    links: BTreeMap<NodeId, Link>,
    /// Reachable peers, even if their connection for messages is not open yet.
    alive: BTreeSet<NodeId>,
    /// Peers whose messages all arrive: both connections are open, and the interests known.
    complete: BTreeSet<NodeId>,
}

/// Whether messages of a peer may have been lost: its connection ended, or a new one is in use.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Gap {
    /// No.
    None,
    /// Any number of them.
    Unknown,
}

/// The interests that a peer sent on its connection.
#[derive(Debug)]
struct PeerInterest {
    connection: ConnectionNumber,
    last_change: u64,
    interests: BTreeSet<Interest>,
}

/// The connection to a peer.
#[derive(Debug)]
struct Link {
    connection: ConnectionNumber,
    /// The last change of this node's interest before it was opened.
    opened_at: u64,
    /// The last one that the peer has confirmed on it.
    confirmed: Option<u64>,
}

impl<S> Default for Table<S> {
    fn default() -> Self {
        Self {
            tree: TokenNode::default(),
            local: BTreeMap::new(),
            next: 0,
            interests: BTreeMap::new(),
            changes: 1,
            peers: BTreeMap::new(),
            links: BTreeMap::new(),
            alive: BTreeSet::new(),
            complete: BTreeSet::new(),
        }
    }
}

impl<S: Clone> Table<S> {
    /// Adds a local subscription; `make` gets its id. Returns the change to send to peers.
    pub fn subscribe(
        &mut self,
        pattern: Pattern,
        queue: Option<Arc<str>>,
        make: impl FnOnce(SubscriptionId) -> S,
    ) -> (S, Option<InterestChange>) {
        let id = SubscriptionId(self.next);
        self.next += 1;
        let subscription = make(id);
        let added = subscription.clone();
        self.tree.change(pattern.as_str(), queue.as_ref(), |members| {
            members.local.insert(id, added);
        });
        let interest = Interest { pattern, queue };
        self.local.insert(id, (interest.clone(), subscription.clone()));
        let count = self.interests.entry(interest.clone()).or_default();
        *count += 1;
        let is_first = *count == 1;
        self.changes += u64::from(is_first);
        (subscription, is_first.then_some(InterestChange::Added(interest)))
    }

    /// Removes a local subscription, if it exists. Returns the change to send to peers.
    pub fn unsubscribe(&mut self, id: SubscriptionId) -> Option<InterestChange> {
        let (interest, _) = self.local.remove(&id)?;
        self.tree.change(interest.pattern.as_str(), interest.queue.as_ref(), |members| {
            members.local.remove(&id);
        });
        let count = self.interests.get_mut(&interest)?;
        *count -= 1;
        if *count > 0 {
            return None;
        }
        self.interests.remove(&interest);
        self.changes += 1;
        Some(InterestChange::Removed(interest))
    }

    /// The subscriptions and peers that match a subject.
    #[must_use]
    pub fn matches(&self, subject: &str) -> Matches<S> {
        let mut found = Matches::default();
        self.tree.find(subject, &mut found);
        found
    }

    /// Whether a peer has exactly this interest.
    #[must_use]
    pub fn peer_has(&self, peer: NodeId, interest: &Interest) -> bool {
        self.peers.get(&peer).is_some_and(|known| known.interests.contains(interest))
    }

    /// The interests to send to a peer on a new connection.
    pub fn interests(&self) -> impl Iterator<Item = &Interest> {
        self.interests.keys()
    }

    /// The number of the last change of this node's interest, 1 before the first.
    #[must_use]
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// The subscriptions of this node.
    pub fn subscriptions(&self) -> impl ExactSizeIterator<Item = &S> {
        self.local.values().map(|(_, subscription)| subscription)
    }

    /// A peer opened a connection to this node, which replaces an older one and its interests.
    pub fn peer_opened(&mut self, peer: NodeId, connection: ConnectionNumber) -> Gap {
        let ended = self.end_peer(peer);
        let interests = BTreeSet::new();
        self.peers.insert(peer, PeerInterest { connection, last_change: 0, interests });
        // The sooner of the two is the one that counts.
        match ended {
            Gap::None => self.gap(peer),
            Gap::Unknown => {
                let _ = self.gap(peer);
                Gap::Unknown
            }
        }
    }

    /// A peer's interest changed; `last_change` is the number of the last of these changes, or 0 if
    /// more follow that belong to them. Those of a replaced connection are ignored.
    pub fn peer_changed(
        &mut self,
        peer: NodeId,
        connection: ConnectionNumber,
        changes: impl IntoIterator<Item = InterestChange>,
        last_change: u64,
    ) {
        let known = self.peers.get_mut(&peer).filter(|known| known.connection == connection);
        let Some(known) = known else { return };
        known.last_change = last_change.max(known.last_change);
        for change in changes {
            let (InterestChange::Added(interest) | InterestChange::Removed(interest)) = &change;
            let is_added = matches!(change, InterestChange::Added(_));
            self.tree.change(interest.pattern.as_str(), interest.queue.as_ref(), |members| {
                match is_added {
                    true => members.peers.insert(peer),
                    false => members.peers.remove(&peer),
                };
            });
            match change {
                InterestChange::Added(interest) => known.interests.insert(interest),
                InterestChange::Removed(interest) => known.interests.remove(&interest),
            };
        }
    }

    /// The confirmation to send to a peer: its connection, and its last applied change.
    #[must_use]
    pub fn taken_in(&self, peer: NodeId) -> Option<(ConnectionNumber, u64)> {
        self.peers.get(&peer).map(|known| (known.connection, known.last_change))
    }

    /// A peer's connection ended, and its interest with it, unless another one has replaced it.
    pub fn peer_closed(&mut self, peer: NodeId, connection: ConnectionNumber) -> Gap {
        match self.peers.get(&peer) {
            Some(known) if known.connection == connection => self.end_peer(peer),
            _ => Gap::None,
        }
    }

    fn end_peer(&mut self, peer: NodeId) -> Gap {
        let interests = self.peers.remove(&peer).map(|known| known.interests);
        for interest in interests.into_iter().flatten() {
            self.tree.change(interest.pattern.as_str(), interest.queue.as_ref(), |members| {
                members.peers.remove(&peer);
            });
        }
        self.gap(peer)
    }

    /// Updates whether all messages of a peer arrive. Reports a gap at both the start and the end
    /// of an interruption.
    fn gap(&mut self, peer: NodeId) -> Gap {
        let is_told = |link: &Link| link.confirmed.is_some_and(|number| number >= link.opened_at);
        let is_complete =
            self.peers.contains_key(&peer) && self.links.get(&peer).is_some_and(is_told);
        let has_changed = match is_complete {
            true => self.complete.insert(peer),
            false => self.complete.remove(&peer),
        };
        if has_changed { Gap::Unknown } else { Gap::None }
    }

    /// Records whether a peer is reachable.
    pub fn peer_alive(&mut self, peer: NodeId, is_alive: bool) {
        match is_alive {
            true => self.alive.insert(peer),
            false => self.alive.remove(&peer),
        };
    }

    /// A connection to a peer is open.
    pub fn link_opened(&mut self, peer: NodeId, connection: ConnectionNumber) -> Gap {
        let link = Link { connection, opened_at: self.changes, confirmed: None };
        self.links.insert(peer, link);
        self.gap(peer)
    }

    /// The connection to a peer ended.
    pub fn link_closed(&mut self, peer: NodeId) -> Gap {
        self.links.remove(&peer);
        self.gap(peer)
    }

    /// A peer has confirmed this node's interest changes up to `number`. Confirmations for a closed
    /// connection are ignored.
    pub fn link_confirmed(
        &mut self,
        peer: NodeId,
        connection: ConnectionNumber,
        number: u64,
    ) -> Gap {
        let link = self.links.get_mut(&peer).filter(|link| link.connection == connection);
        let Some(link) = link else { return Gap::None };
        link.confirmed = link.confirmed.max(Some(number));
        self.gap(peer)
    }

    /// Whether every reachable peer has confirmed the changes up to `number` (SUBJECT-5).
    #[must_use]
    pub fn is_confirmed(&self, number: u64) -> bool {
        injected_bug!(FlushUnconfirmed)
            || (self.links.values().all(|link| link.confirmed >= Some(number))
                && self.alive.iter().all(|peer| self.links.contains_key(peer)))
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.tree.is_empty()
    }
}
