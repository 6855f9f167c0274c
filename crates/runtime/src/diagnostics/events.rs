//! The events that this node has seen, and the file that keeps them (docs/formats/events.md).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, Instant, UNIX_EPOCH};

use atoll_base::checksum::crc32c;
use atoll_base::{NodeId, ShardId};
use atoll_wire::v1 as pb;
use prost::Message as _;
use tokio::sync::Notify;

use crate::mutex::lock;

/// Each kind has its own bound, so that many elections don't displace a dropped keyspace.
const KEPT_PER_KIND: usize = 500;
const TEXT_BYTES_MAX: usize = 512;
/// The elections that a node wins within this time are one event, which names the first shards.
const ELECTIONS_TOGETHER: Duration = Duration::from_secs(1);
const SHARDS_NAMED: usize = 10;
const MAGIC: &[u8] = b"ATOLL EVENTS 1\n";

/// What an event is about.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// The state of a node.
    Node,
    /// The leader of a shard.
    Leader,
    /// Also splits and merges.
    Move,
    /// A keyspace.
    Keyspace,
    /// A deletion of many keys or messages, or of a stream.
    Deletion,
    /// Any other change of the catalog.
    Setting,
}

impl Kind {
    /// The names of the kinds, in their order.
    pub const NAMES: [&str; 6] = ["node", "leader", "move", "keyspace", "deletion", "setting"];
}

/// The latest events of each kind.
pub struct Events {
    node: NodeId,
    state: Mutex<State>,
    /// What turns this node's wall clock into the time of the other nodes.
    pub(crate) clock_correction_ms: AtomicI64,
    /// Wakes the task that writes the file.
    pub changed: Notify,
}

#[derive(Default)]
struct State {
    /// The newest first.
    by_kind: BTreeMap<String, VecDeque<pb::ClusterEvent>>,
    /// When the newest event of a leader began, and its shards.
    elections: Option<(Instant, Vec<ShardId>, usize)>,
    /// The peers that were last reported as down.
    down: Vec<NodeId>,
}

impl State {
    fn push(&mut self, event: pb::ClusterEvent) {
        let all = self.by_kind.entry(event.kind.clone()).or_default();
        all.truncate(KEPT_PER_KIND - 1);
        all.push_front(event);
    }
}

/// Milliseconds since 1970.
pub(super) fn wall_ms() -> u64 {
    UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as u64)
}

impl Events {
    pub(super) fn new(node: NodeId) -> Self {
        Self {
            node,
            clock_correction_ms: AtomicI64::new(0),
            state: Mutex::default(),
            changed: Notify::new(),
        }
    }

    fn event(&self, kind: Kind, text: &str) -> pb::ClusterEvent {
        let text = text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned();
        let kind = Kind::NAMES[kind as usize].to_owned();
        let time_ms = wall_ms().saturating_add_signed(self.clock_correction_ms.load(Relaxed));
        pb::ClusterEvent { time_ms, node: self.node.0, kind, text, ..Default::default() }
    }

    /// Adds an event that has a line in the log already.
    pub fn add(&self, kind: Kind, text: &str) {
        lock(&self.state).push(self.event(kind, text));
        self.changed.notify_one();
    }

    /// Adds and logs the effect of a request.
    pub(super) fn add_change(
        &self,
        (kind, text): (Kind, &str),
        requester: Option<pb::Requester>,
        keys: Option<pb::RequestKeys>,
    ) {
        let event = pb::ClusterEvent { requester, keys, ..self.event(kind, text) };
        let (from, keys) = (event.requester.as_ref(), event.keys.as_ref());
        tracing::info!(
            target: "atoll_events",
            kind = event.kind,
            text = event.text,
            keyspace = keys.map(|keys| &*keys.keyspace),
            keys = keys.map(super::keys::logged),
            user = from.map(|it| &*it.user),
            address = from.map(|it| &*it.address),
            name = from.map(|it| &*it.name),
            "event"
        );
        lock(&self.state).push(event);
        self.changed.notify_one();
    }

    /// Notes that this node has become the leader of a shard.
    pub(crate) fn on_elected(&self, shard: ShardId) {
        let mut state = lock(&self.state);
        let recent = state.elections.take().filter(|it| it.0.elapsed() < ELECTIONS_TOGETHER);
        let mut event = self.event(Kind::Leader, "");
        if recent.is_some()
            && let Some(earlier) = state.by_kind.get_mut(&event.kind).and_then(VecDeque::pop_front)
        {
            event = earlier;
        }
        let (since, mut shards, mut more) = recent.unwrap_or((Instant::now(), Vec::new(), 0));
        if shards.len() < SHARDS_NAMED {
            shards.push(shard);
        } else {
            more += 1;
        }
        let list = Vec::from_iter(shards.iter().map(ToString::to_string)).join(", ");
        let (node, plural) = (self.node, if shards.len() == 1 { "" } else { "s" });
        event.text = format!("node {node} became the leader of shard{plural} {list}");
        if more > 0 {
            event.text += &format!(" and {more} more");
        }
        state.elections = Some((since, shards, more));
        state.push(event);
        self.changed.notify_one();
    }

    /// Notes a change of the link to a peer. Its first connection is no event.
    pub(crate) fn on_peer(&self, peer: NodeId, is_up: bool) {
        let mut state = lock(&self.state);
        let was_down = state.down.contains(&peer);
        state.down.retain(|node| *node != peer);
        state.down.extend((!is_up).then_some(peer));
        drop(state);
        match (was_down, is_up) {
            (false, false) => {
                self.add(Kind::Node, &format!("node {} lost contact with node {peer}", self.node))
            }
            (true, true) => {
                self.add(Kind::Node, &format!("node {} reaches node {peer} again", self.node))
            }
            _ => {}
        }
    }

    /// The events of each kind, the newest first.
    pub fn report(&self) -> Vec<pb::ClusterEvent> {
        lock(&self.state).by_kind.values().flatten().cloned().collect()
    }

    /// The content of the file.
    pub fn encode(&self) -> Vec<u8> {
        let body = pb::InspectResponse { events: self.report(), ..Default::default() };
        let body = body.encode_to_vec();
        [MAGIC, &crc32c(&body).to_le_bytes(), &body].concat()
    }

    /// Adds the events of a file behind those since the start. Returns false if it is damaged.
    pub fn load(&self, file: &[u8]) -> bool {
        let parts = file.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk);
        let body = parts.filter(|(sum, body)| crc32c(body).to_le_bytes() == **sum);
        let Some(Ok(kept)) = body.map(|(_, body)| pb::InspectResponse::decode(body)) else {
            return false;
        };
        let mut state = lock(&self.state);
        for event in kept.events {
            let all = state.by_kind.entry(event.kind.clone()).or_default();
            all.push_back(event);
            all.truncate(KEPT_PER_KIND);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_events_of_one_kind_displace_no_others() {
        let events = Events::new(NodeId(1));
        events.add(Kind::Keyspace, "dropped");
        (0..2 * KEPT_PER_KIND).for_each(|number| events.add(Kind::Node, &number.to_string()));
        let restarted = Events::new(NodeId(1));
        assert!(restarted.load(&events.encode()));
        let all = restarted.report();
        assert_eq!((all.len(), &all), (KEPT_PER_KIND + 1, &events.report()));
        assert_eq!([&*all[0].text, &*all[1].text], ["dropped", "999"]);
    }

    #[test]
    fn file_has_the_documented_bytes_and_damage_is_detected() {
        let events = Events::new(NodeId(2));
        lock(&events.state).push(pb::ClusterEvent { time_ms: 1, ..events.event(Kind::Node, "up") });
        let body = b"\x22\x0e\x08\x01\x10\x02\x1a\x04node\x22\x02up";
        let file = events.encode();
        assert_eq!(file, [b"ATOLL EVENTS 1\n", &crc32c(body).to_le_bytes()[..], body].concat());
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            assert!(!events.load(&damaged), "byte {at}");
        }
    }
}
