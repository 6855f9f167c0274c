//! The subscriptions that match a subject, and the choice of recipients among them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use atoll_base::{NodeId, Rng, injected_bug};

/// Whether a subscription accepted a message.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Taken {
    /// Yes.
    Yes,
    /// No: it has ended, or ignores messages of its own connection.
    No,
    /// No: its buffer is full.
    Full,
}

/// Delivers a message.
pub trait Deliver<S> {
    /// To a subscription of this node.
    fn to_subscription(&mut self, subscription: &S) -> Taken;
    /// A subscription lost the message: its buffer is full, and no other member of its queue took
    /// the message.
    fn lost(&mut self, subscription: &S);
    /// To a peer, which gives it to its own subscriptions outside of queues and to one of each of
    /// these queues. False if the peer can't be reached.
    fn to_peer(&mut self, peer: NodeId, queues: &[&str]) -> bool;
}

/// The subscriptions and peers that match one subject. Valid until the table changes.
#[derive(Debug)]
pub struct Matches<S> {
    /// Subscriptions of this node outside of queues.
    pub(super) local: Vec<S>,
    /// Peers that have such subscriptions.
    pub(super) peers: BTreeSet<NodeId>,
    pub(super) queues: BTreeMap<Arc<str>, QueueMatches<S>>,
}

/// The members of one queue.
#[derive(Debug)]
pub(super) struct QueueMatches<S> {
    pub(super) local: Vec<S>,
    pub(super) peers: BTreeSet<NodeId>,
}

impl<S> Default for Matches<S> {
    fn default() -> Self {
        Self { local: Vec::new(), peers: BTreeSet::new(), queues: BTreeMap::new() }
    }
}

impl<S> Default for QueueMatches<S> {
    fn default() -> Self {
        Self { local: Vec::new(), peers: BTreeSet::new() }
    }
}

impl<S> Matches<S> {
    /// Delivers a message from a local client. Returns the number of matching local subscriptions
    /// and peers, including those with full buffers.
    pub fn publish(&self, rng: &mut Rng, deliver: &mut impl Deliver<S>) -> usize {
        let mut count = self.to_local(deliver);
        if self.queues.is_empty() {
            return count + self.peers.iter().filter(|p| deliver.to_peer(**p, &[])).count();
        }
        let mut copies: BTreeMap<NodeId, Vec<&str>> =
            self.peers.iter().map(|peer| (*peer, Vec::new())).collect();
        for (name, queue) in &self.queues {
            let taken = queue.to_one(rng, deliver);
            if taken == Taken::Yes && !injected_bug!(QueuePickedByEachNode) {
                count += 1;
                continue;
            }
            let peer = rng.below(queue.peers.len() as u64) as usize;
            match queue.peers.iter().nth(peer) {
                Some(peer) => copies.entry(*peer).or_default().push(name),
                None => count += queue.count_lost(taken, deliver),
            }
        }
        count + copies.iter().filter(|(peer, queues)| deliver.to_peer(**peer, queues)).count()
    }

    /// Delivers a message that a peer passed on: to this node's subscriptions alone (SUBJECT-1),
    /// and to one of each queue that the peer names (SUBJECT-3).
    pub fn deliver_from_peer<'a>(
        &self,
        queues: impl IntoIterator<Item = &'a str>,
        rng: &mut Rng,
        deliver: &mut impl Deliver<S>,
    ) {
        self.to_local(deliver);
        if injected_bug!(PeerMessageForwarded) {
            for peer in &self.peers {
                deliver.to_peer(*peer, &[]);
            }
        }
        for name in queues {
            if let Some(queue) = self.queues.get(name) {
                let taken = queue.to_one(rng, deliver);
                queue.count_lost(taken, deliver);
            }
        }
    }

    /// To all subscriptions outside of queues. Returns how many there are for the message.
    fn to_local(&self, deliver: &mut impl Deliver<S>) -> usize {
        let mut count = 0;
        for subscription in &self.local {
            let taken = deliver.to_subscription(subscription);
            if taken == Taken::Full {
                deliver.lost(subscription);
            }
            count += usize::from(taken != Taken::No);
        }
        count
    }

    /// All subscriptions of this node that match.
    pub fn subscriptions(&self) -> impl Iterator<Item = &S> {
        self.local.iter().chain(self.queues.values().flat_map(|queue| &queue.local))
    }

    pub(super) fn queue(&mut self, name: &Arc<str>) -> &mut QueueMatches<S> {
        self.queues.entry(name.clone()).or_default()
    }
}

impl<S> QueueMatches<S> {
    /// To one member on this node: a random one, or the next that takes it.
    fn to_one(&self, rng: &mut Rng, deliver: &mut impl Deliver<S>) -> Taken {
        let (before, from) = self.local.split_at(rng.below(self.local.len() as u64) as usize);
        let mut result = Taken::No;
        for subscription in from.iter().chain(before) {
            match deliver.to_subscription(subscription) {
                Taken::Yes => return Taken::Yes,
                Taken::Full => result = Taken::Full,
                Taken::No => {}
            }
        }
        result
    }

    /// Counts a message that no member had space for as lost by the first one. Returns how many
    /// subscriptions there were for it.
    fn count_lost(&self, taken: Taken, deliver: &mut impl Deliver<S>) -> usize {
        if taken == Taken::Full
            && let Some(first) = self.local.first()
        {
            deliver.lost(first);
        }
        usize::from(taken != Taken::No)
    }
}
