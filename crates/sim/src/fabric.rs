//! State shared by nodes and clients: time, network and trace.
//!
//! A client's connection to a node is a stream: what arrives, arrives once and in order, and when a
//! packet is lost the connection is broken for good, which both ends learn some time later. Links
//! between nodes promise less (see [`crate::network`]).

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_base::{LaneId, NodeId, Revision, Rng, Time};
use atoll_cluster::{CallerId, Catalog, ShardRequest, ShardResponse};
use atoll_replica::{PeerMessage, Vitals};

use crate::network::{Connection, Network, Place};
use crate::queue::EventQueue;
use crate::timeline::{Delivery, Timeline};
use crate::trace::Trace;
use crate::traffic::{Traffic, bytes_of};

/// Numbers the runs of a node's process, from boot to crash.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Life(pub(crate) u32);

/// A scheduled event.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "events live in one queue and are moved once")]
pub(crate) enum Event {
    /// A packet reaches its destination.
    Arrive { from: Place, to: Place, packet: Packet },
    /// The log thread's write is on disk, or finds no space.
    LogDone { node: NodeId, life: Life },
    /// The persist thread is done with a lane's request and all batches up to this one.
    Persisted { node: NodeId, life: Life, lane: LaneId, request: u64, batch: u64 },
    /// A node sends keepalives and detects silent peers.
    Heartbeat { node: NodeId, life: Life },
    /// A node notices that a client's connection is gone.
    Gone { node: NodeId, origin: CallerId },
    /// A client's timer fires; stale tokens are ignored.
    Client { client: u32, token: Token },
    /// A client notices that its connection is gone.
    Broken { client: u32, node: NodeId, origin: CallerId },
    /// A scheduled fault starts.
    StartFault(usize),
    /// A scheduled fault ends.
    EndFault(usize),
    /// A node boots.
    Boot { node: NodeId, life: Life },
    /// A node gets the next of `left` commands that were on their way when it was cut off.
    Burst { node: NodeId, left: u32 },
    /// Faults stop.
    Heal,
    /// The periodic checks run.
    Inspect,
}

/// Identifies a client's timer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Token {
    pub(crate) slot: usize,
    pub(crate) number: u64,
}

/// A network message.
#[derive(Clone, Debug)]
pub(crate) enum Packet {
    /// Between nodes.
    Peer(Vec<PeerMessage>),
    /// A keepalive between nodes, with the sender's boot count and whether it needs fast ones.
    Alive { life: u64, wants_fast: bool, vitals: Vitals },
    /// Further bytes of a frame that is not complete yet (LINK-6).
    LongFrame,
    /// The other node has taken further bytes of such a frame.
    LongFrameTaken,
    /// From a client; its deadline is relative.
    Request { request: Box<ShardRequest>, within: Duration },
    /// To a client.
    Answer(Box<ShardResponse>),
    /// Requests a catalog newer than this revision from a peer.
    AskCatalog(Revision),
    /// A transaction on in-sync records, for the catalog's leader.
    InSync(Box<atoll_api::TxnOp>),
    /// The response to that request.
    Catalog(Box<Catalog>),
}

impl Packet {
    fn weight(&self) -> u64 {
        match self {
            Self::Peer(messages) => messages.len() as u64,
            Self::Alive { life, .. } => (1 << 32) + life,
            Self::Request { request, .. } => (2 << 32) + request.id,
            Self::Answer(answer) => (3 << 32) + answer.id,
            Self::AskCatalog(revision) => (4 << 32) + revision.0,
            Self::Catalog(catalog) => (5 << 32) + catalog.revision().0,
            Self::InSync(txn) => (6 << 32) + txn.then.len() as u64,
            Self::LongFrame => 7 << 32,
            Self::LongFrameTaken => 8 << 32,
        }
    }
}

/// Time, network and trace.
pub(crate) struct Fabric {
    pub(crate) queue: EventQueue<Event>,
    pub(crate) network: Network,
    pub(crate) trace: Trace,
    /// Only in a run that is drawn.
    pub(crate) timeline: Option<Box<Timeline>>,
    /// Only in a scene: the packets that it has yet to show.
    pub(crate) sent: Option<Vec<(Delivery, Packet)>>,
    /// Only in a scene: whether a message to this node is lost.
    pub(crate) loses: Option<fn(NodeId, &PeerMessage) -> bool>,
    pub(crate) traffic: Traffic,
    /// The bytes of snapshot chunks on links whose bandwidth is limited.
    pub(crate) chunk_bytes: u64,
    /// The bytes of all messages on such links.
    pub(crate) limited_bytes: u64,
    broken: BTreeSet<CallerId>,
    last_origin: u64,
    rng: Rng,
}

impl Fabric {
    pub(crate) fn new(network: Network, trace: Trace, rng: Rng) -> Self {
        Self {
            queue: EventQueue::default(),
            network,
            trace,
            timeline: None,
            sent: None,
            loses: None,
            traffic: Traffic::default(),
            chunk_bytes: 0,
            limited_bytes: 0,
            broken: BTreeSet::new(),
            last_origin: 0,
            rng,
        }
    }

    pub(crate) fn now(&self) -> Time {
        self.queue.now()
    }

    /// Sends between nodes.
    pub(crate) fn send(&mut self, from: NodeId, to: NodeId, mut packet: Packet) {
        let now = self.now();
        if let (Some(loses), Packet::Peer(messages)) = (self.loses, &mut packet) {
            let lost = messages.extract_if(.., |it| loses(to, it)).collect();
            self.draw(Place::Node(from), Place::Node(to), None, &Packet::Peer(lost));
        }
        self.trace.fold(&[1, now.0, from.0, to.0, packet.weight()]);
        match &packet {
            Packet::Peer(messages) => self.traffic.count_frame(messages),
            Packet::Alive { .. } => self.traffic.keepalives += 1,
            _ => {}
        }
        let (from, to) = (Place::Node(from), Place::Node(to));
        let messages = match packet {
            Packet::Peer(all) if self.network.distances().bandwidth(from, to).is_some() => all,
            packet => {
                let arrivals = self.network.send(now, from, to);
                return self.deliver(arrivals, from, to, packet);
            }
        };
        self.limited_bytes += bytes_of(&messages);
        let (chunks, rest): (Vec<_>, _) =
            messages.into_iter().partition(|it| it.chunk_bytes().is_some());
        self.chunk_bytes += bytes_of(&chunks);
        let chunks = chunks.into_iter().map(|chunk| (Connection::Bulk, vec![chunk]));
        for (on, frame) in chunks.chain((!rest.is_empty()).then_some((Connection::Consensus, rest)))
        {
            let began = self.network.idle_at(now, from, to);
            let arrivals = self.network.send_bytes(now, (from, to), on, bytes_of(&frame));
            if on == Connection::Consensus && arrivals[0].is_some() {
                self.report_long_frame(began, from, to);
            }
            self.deliver(arrivals, from, to, Packet::Peer(frame));
        }
    }

    /// Tells both ends of the last frame, whose transfer `began` then, that it is still arriving.
    fn report_long_frame(&mut self, began: Time, from: Place, to: Place) {
        const INTERVAL: Duration = Duration::from_millis(50);
        let end = self.network.idle_at(began, from, to);
        let delay = self.network.distances().round_trip(from, to) / 2;
        let mut at = began.after(INTERVAL);
        while at < end {
            self.queue.at(at.after(delay), Event::Arrive { from, to, packet: Packet::LongFrame });
            self.queue.at(at, Event::Arrive { from: to, to: from, packet: Packet::LongFrameTaken });
            at = at.after(INTERVAL);
        }
    }

    fn deliver(
        &mut self,
        [first, again]: [Option<Time>; 2],
        from: Place,
        to: Place,
        packet: Packet,
    ) {
        self.draw(from, to, first, &packet);
        if let Some(at) = again {
            self.draw(from, to, again, &packet);
            self.queue.at(at, Event::Arrive { from, to, packet: packet.clone() });
        }
        if let Some(at) = first {
            self.queue.at(at, Event::Arrive { from, to, packet });
        }
    }

    /// Sends on the stream between a client and a node.
    pub(crate) fn stream(&mut self, from: Place, to: Place, origin: CallerId, packet: Packet) {
        if self.broken.contains(&origin) {
            return;
        }
        let now = self.now();
        let arrives = self.network.stream(now, from, to);
        self.draw(from, to, arrives, &packet);
        match arrives {
            Some(at) => self.queue.at(at, Event::Arrive { from, to, packet }),
            None => self.break_stream(from, to, origin),
        }
    }

    /// Adds a packet to the timeline or the scene, if the run has one.
    fn draw(&mut self, from: Place, to: Place, arrives: Option<Time>, packet: &Packet) {
        let delivery = || Delivery { from, to, arrives, is_cut: self.network.is_cut(from, to) };
        if let Some(sent) = &mut self.sent {
            sent.push((delivery(), packet.clone()));
        }
        let Some(timeline) = &mut self.timeline else { return };
        let delivery = delivery();
        match packet {
            Packet::Peer(all) => all.iter().for_each(|it| timeline.on_peer_message(delivery, it)),
            Packet::Request { request, .. } => timeline.on_request(delivery, request),
            Packet::Answer(answer) => timeline.on_response(delivery, answer),
            _ => {}
        }
    }

    /// Breaks a connection; both ends learn of it after a while.
    pub(crate) fn break_stream(&mut self, a: Place, b: Place, origin: CallerId) {
        if !self.broken.insert(origin) {
            return;
        }
        let (client, node) = match (a, b) {
            (Place::Client(client), Place::Node(node))
            | (Place::Node(node), Place::Client(client)) => (client, node),
            _ => return,
        };
        let mut delay = || Duration::from_micros(self.rng.range(100, 1_000_000));
        let (client_learns, node_learns) = (delay(), delay());
        self.queue.after(client_learns, Event::Broken { client, node, origin });
        self.queue.after(node_learns, Event::Gone { node, origin });
    }

    /// Schedules a lane's next turn at `at`, replacing the previous time.
    pub(crate) fn plan_turn(&mut self, node: NodeId, lane: LaneId, at: Time) {
        self.queue.set_alarm(alarm_of(node, lane), at);
    }

    /// Cancels a lane's next turn.
    pub(crate) fn plan_no_turn(&mut self, node: NodeId, lane: LaneId) {
        self.queue.clear_alarm(alarm_of(node, lane));
    }

    /// The id of a new connection.
    pub(crate) fn connect(&mut self) -> CallerId {
        self.last_origin += 1;
        CallerId(self.last_origin)
    }

    /// Adds a line to the trace.
    pub(crate) fn trace_line(&mut self, text: std::fmt::Arguments<'_>) {
        let now = self.now();
        self.trace.line(now, text);
        if let Some(timeline) = &mut self.timeline {
            timeline.on_line(text);
        }
    }
}

/// Lanes that a node may have.
const LANES_MAX: usize = 4;

/// The alarm for a lane's turns.
fn alarm_of(node: NodeId, lane: LaneId) -> usize {
    assert!(usize::from(lane.0) < LANES_MAX, "lane {lane} of {LANES_MAX}");
    node.0 as usize * LANES_MAX + usize::from(lane.0)
}

/// The inverse of [`alarm_of`].
pub(crate) fn lane_of_alarm(place: usize) -> (NodeId, LaneId) {
    (NodeId((place / LANES_MAX) as u64), LaneId((place % LANES_MAX) as u16))
}
