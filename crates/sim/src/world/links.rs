//! A simulated node's keepalives and its view of which peers are up, as in `atoll_transport::link`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_base::{LaneId, NodeId, Time};

/// The interval between keepalives to a partner.
pub(super) const ALIVE_INTERVAL: Duration = Duration::from_millis(100);
/// Other peers get one of this many.
const SLOW_EVERY: u32 = 20;
/// A partner that is silent for this long counts as down.
const ALIVE_TIMEOUT: Duration = Duration::from_millis(400);

/// What a node knows of a peer.
#[derive(Clone, Copy, Default)]
struct KnownPeer {
    /// `None` before its first keepalive.
    seen_at: Option<Time>,
    is_alive: bool,
    life: u64,
    /// Its failure must be noticed soon.
    is_partner: bool,
    /// It has asked for fast keepalives.
    wants_fast: bool,
}

/// The links of one node.
pub(super) struct Links {
    me: NodeId,
    /// By node id; the first is unused.
    peers: Vec<KnownPeer>,
    partners: BTreeMap<LaneId, BTreeSet<NodeId>>,
    beats: u32,
}

impl Links {
    pub(super) fn new(me: NodeId, nodes: usize) -> Self {
        let peers = vec![KnownPeer::default(); nodes + 1];
        Self { me, peers, partners: BTreeMap::new(), beats: 0 }
    }

    pub(super) fn is_partner(&self, node: NodeId) -> bool {
        self.peers[node.0 as usize].is_partner
    }

    pub(super) fn is_alive(&self, node: NodeId) -> bool {
        self.peers[node.0 as usize].is_alive
    }

    pub(super) fn partners(&self) -> usize {
        self.peers.iter().filter(|peer| peer.is_partner).count()
    }

    /// Records the partners of a lane. Returns the node's new ones, whose timeout begins now.
    pub(super) fn on_partners(
        &mut self,
        lane: LaneId,
        nodes: BTreeSet<NodeId>,
        now: Time,
    ) -> Vec<NodeId> {
        let old = self.partners.insert(lane, nodes.clone()).unwrap_or_default();
        let mut new = Vec::new();
        for node in old.symmetric_difference(&nodes) {
            let is_partner = self.partners.values().any(|it| it.contains(node));
            let peer = &mut self.peers[node.0 as usize];
            if !std::mem::replace(&mut peer.is_partner, is_partner) && is_partner {
                peer.seen_at = peer.seen_at.map(|_| now);
                new.push(*node);
            }
        }
        new
    }

    /// One interval has passed. Returns the peers that now count as down, and those that get a
    /// keepalive.
    pub(super) fn beat(&mut self, now: Time) -> (Vec<NodeId>, Vec<NodeId>) {
        let (mut lost, mut due) = (Vec::new(), Vec::new());
        for (id, peer) in (0..).zip(&mut self.peers).skip(1) {
            let node = NodeId(id.into());
            let slow = if peer.is_partner { Duration::ZERO } else { ALIVE_INTERVAL * SLOW_EVERY };
            if peer.is_alive && peer.seen_at.is_some_and(|at| now > at.after(ALIVE_TIMEOUT + slow))
            {
                (peer.is_alive, peer.wants_fast) = (false, false);
                lost.push(node);
            }
            // Keepalives to a partner also repeat the request for its own, which may be lost.
            let is_fast = peer.is_partner || peer.wants_fast || self.beats == 0;
            if node != self.me && (is_fast || u32::is_multiple_of(self.beats + id, SLOW_EVERY)) {
                due.push(node);
            }
        }
        self.beats += 1;
        (lost, due)
    }

    /// A packet has arrived; a keepalive has the sender's boot count and its request. Returns the
    /// changes of the sender's liveness.
    ///
    /// A peer that has restarted is first reported as down, like a broken connection. A new peer
    /// counts as alive only from its first keepalive: real connections are one-way, and the
    /// outgoing one may take longer.
    pub(super) fn on_packet(
        &mut self,
        from: NodeId,
        keepalive: Option<(u64, bool)>,
        now: Time,
    ) -> &'static [bool] {
        let peer = &mut self.peers[from.0 as usize];
        if keepalive.is_none() && peer.seen_at.is_none() {
            return &[];
        }
        let (life, wants_fast) = keepalive.unwrap_or((0, peer.wants_fast));
        let changes: &[bool] = match (peer.is_alive, peer.life > 0 && life > peer.life) {
            (false, _) => &[true],
            (true, true) => &[false, true],
            (true, false) => &[],
        };
        let life = peer.life.max(life);
        *peer = KnownPeer { seen_at: Some(now), is_alive: true, life, wants_fast, ..*peer };
        changes
    }
}
