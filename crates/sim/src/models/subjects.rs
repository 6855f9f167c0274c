//! Simulates publish-subscribe: the subscription tables of several nodes, over links that are slow,
//! break, and reconnect while older connections still deliver.
//!
//! There are no lanes, logs or disks. In each step one frame arrives, one client acts, or one link
//! changes.

use std::collections::{BTreeMap, VecDeque};

use atoll_base::injected_bug::{InjectedBug, inject};
use atoll_base::{NodeId, Rng};
use atoll_cluster::subjects::{
    Backlog, ConnectionNumber, Deliver, Gap, InterestChange, Pattern, Received, SubscriptionId,
    Table, Taken,
};

use crate::check::Violation;
use crate::check::subjects::{Event, check};

/// Random steps of a run.
const STEPS: usize = 3000;
/// Steps in which all frames in transit arrive; a message that is forwarded forever needs more.
const REST_STEPS: usize = 200_000;
/// The backlog limit of a slow subscriber, in messages.
const BACKLOG_MAX: usize = 4;

/// Runs a seed, with an injected bug if the build has them.
///
/// # Errors
/// The first violation.
pub fn run_subjects(seed: u64, injected_bug: Option<InjectedBug>) -> Result<Vec<Event>, Violation> {
    inject(injected_bug);
    let mut world = World::new(seed);
    world.drain();
    for _ in 0..STEPS {
        world.step();
    }
    world.heal();
    inject(None);
    check(&world.history)?;
    Ok(world.history)
}

/// A frame from one node to another.
#[derive(Clone, Debug)]
enum Frame {
    Hello,
    Interests {
        changes: Vec<InterestChange>,
        last_change: u64,
    },
    Confirmed {
        connection: ConnectionNumber,
        change: u64,
    },
    Message {
        message: usize,
        subject: String,
        queues: Vec<String>,
    },
    /// The connection broke.
    End,
}

/// A connection from one node to another.
type Direction = (NodeId, NodeId);

#[derive(Default)]
struct Node {
    table: Table<SubscriptionId>,
    subscribers: BTreeMap<SubscriptionId, Subscriber>,
    /// Pending flushes: the subscription, and the table change that it waits for.
    flushes: Vec<(SubscriptionId, u64)>,
}

struct Subscriber {
    number: usize,
    backlog: Backlog<usize>,
}

struct World {
    rng: Rng,
    /// Some runs have no broken links: there every message is accounted for.
    has_cuts: bool,
    nodes: BTreeMap<NodeId, Node>,
    /// The connection that a node writes to, and whether it is intact.
    open: BTreeMap<Direction, (ConnectionNumber, bool)>,
    /// Frames in transit, by connection: an old one may deliver beside its successor.
    frames: BTreeMap<(Direction, ConnectionNumber), VecDeque<Frame>>,
    connections: u64,
    subscriptions: usize,
    messages: usize,
    history: Vec<Event>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        let nodes = 2 + rng.below(3);
        let mut world = Self {
            has_cuts: rng.chance(1, 2),
            rng,
            nodes: (1..=nodes).map(|node| (NodeId(node), Node::default())).collect(),
            open: BTreeMap::new(),
            frames: BTreeMap::new(),
            connections: 0,
            subscriptions: 0,
            messages: 0,
            history: Vec::new(),
        };
        for direction in world.directions() {
            world.node(direction.0).table.peer_alive(direction.1, true);
            world.connect(direction);
        }
        world
    }

    fn directions(&self) -> Vec<Direction> {
        let nodes = || self.nodes.keys().copied();
        nodes().flat_map(|a| nodes().filter(move |b| *b != a).map(move |b| (a, b))).collect()
    }

    fn node(&mut self, node: NodeId) -> &mut Node {
        self.nodes.get_mut(&node).expect("nodes stay")
    }

    fn pick<T: Copy>(&mut self, all: &[T]) -> Option<T> {
        self.rng.pick(all).copied()
    }

    fn send(&mut self, direction: Direction, frame: Frame) -> bool {
        let Some((connection, carries)) = self.open.get(&direction) else { return false };
        // A node writes to a broken connection until it notices.
        if *carries {
            self.frames.entry((direction, *connection)).or_default().push_back(frame);
        }
        true
    }

    fn connect(&mut self, direction: Direction) {
        self.connections += 1;
        let connection = ConnectionNumber(self.connections);
        self.open.insert(direction, (connection, true));
        self.send(direction, Frame::Hello);
        let table = &mut self.node(direction.0).table;
        let gap = table.link_opened(direction.1, connection);
        let changes = table.interests().cloned().map(InterestChange::Added).collect();
        let last_change = table.changes();
        let taken_in = table.taken_in(direction.1);
        self.send(direction, Frame::Interests { changes, last_change });
        if let Some((connection, change)) = taken_in {
            self.send(direction, Frame::Confirmed { connection, change });
        }
        self.report_gap(direction.0, gap);
    }

    fn report_gap(&mut self, node: NodeId, gap: Gap) {
        if gap == Gap::Unknown {
            self.node(node).subscribers.values_mut().for_each(|s| s.backlog.lose(0, None));
        }
    }

    fn step(&mut self) {
        let nodes: Vec<_> = self.nodes.keys().copied().collect();
        let node = self.pick(&nodes).expect("there are nodes");
        match self.rng.below(20) {
            0 => self.subscribe(node),
            1 if self.rng.chance(1, 3) => self.unsubscribe(node),
            2..6 => self.publish(node),
            6..9 => self.read(node),
            9 if self.has_cuts => self.change_link(),
            _ => {
                self.deliver();
            }
        }
        self.end_flushes();
    }

    fn random_subject(&mut self, tokens: &[&'static str]) -> String {
        let count = 1 + self.rng.below(2);
        let tokens: Vec<_> = (0..count).filter_map(|_| self.pick(tokens)).collect();
        tokens.join(".")
    }

    fn subscribe(&mut self, node: NodeId) {
        let text = self.random_subject(&["a", "b", "*"]);
        let text = if self.rng.chance(1, 4) { format!("{text}.>") } else { text };
        let pattern = Pattern::new(&text).expect("it is one");
        let queue = self.rng.chance(1, 3).then(|| "q".to_owned());
        let number = self.subscriptions;
        self.subscriptions += 1;
        let begun = Event::Subscribed {
            subscription: number,
            pattern: pattern.clone(),
            queue: queue.clone(),
        };
        self.history.push(begun);
        let known = self.node(node);
        let queue = queue.as_deref().map(Into::into);
        let (id, change) = known.table.subscribe(pattern, queue, |id| id);
        known.subscribers.insert(id, Subscriber { number, backlog: Backlog::default() });
        known.flushes.push((id, known.table.changes()));
        self.notify_peers(node, change);
    }

    fn unsubscribe(&mut self, node: NodeId) {
        let ids: Vec<_> = self.node(node).subscribers.keys().copied().collect();
        let Some(id) = self.pick(&ids) else { return };
        let known = self.node(node);
        let ended = known.subscribers.remove(&id).map(|subscriber| subscriber.number);
        let change = known.table.unsubscribe(id);
        self.history.extend(ended.map(Event::Unsubscribed));
        self.notify_peers(node, change);
    }

    fn notify_peers(&mut self, node: NodeId, change: Option<InterestChange>) {
        let Some(change) = change else { return };
        let last_change = self.node(node).table.changes();
        for direction in self.directions().into_iter().filter(|(from, _)| *from == node) {
            let changes = vec![change.clone()];
            self.send(direction, Frame::Interests { changes, last_change });
        }
    }

    fn publish(&mut self, node: NodeId) {
        let subject = self.random_subject(&["a", "b", "c"]);
        let message = self.messages;
        self.messages += 1;
        self.history.push(Event::Published { message, node, subject: subject.clone() });
        let matches = self.node(node).table.matches(&subject);
        let mut rng = self.rng.fork();
        matches.publish(&mut rng, &mut Sending { world: self, node, message, subject: &subject });
    }

    fn read(&mut self, node: NodeId) {
        let ids: Vec<_> = self.node(node).subscribers.keys().copied().collect();
        if let Some(id) = self.pick(&ids) {
            self.read_one(node, id);
        }
    }

    fn read_one(&mut self, node: NodeId, id: SubscriptionId) -> bool {
        let Some(subscriber) = self.node(node).subscribers.get_mut(&id) else { return false };
        let subscription = subscriber.number;
        let Some((_, received)) = subscriber.backlog.pop() else { return false };
        self.history.push(match received {
            Received::Message(message) => Event::Received { subscription, message },
            Received::Lost(count) => Event::Lost { subscription, count },
        });
        true
    }

    /// Breaks a link, reports the break to its node, or reconnects it.
    fn change_link(&mut self) {
        let directions = self.directions();
        let Some(direction) = self.pick(&directions) else { return };
        match self.open.get(&direction).copied() {
            None => self.connect(direction),
            Some((connection, true)) => self.cut(direction, connection),
            Some((_, false)) => self.close(direction),
        }
    }

    fn cut(&mut self, direction: Direction, connection: ConnectionNumber) {
        self.open.insert(direction, (connection, false));
        let frames = self.frames.entry((direction, connection)).or_default();
        frames.truncate(self.rng.below(frames.len() as u64 + 1) as usize);
        frames.push_back(Frame::End);
    }

    /// The node notices that its connection is broken.
    fn close(&mut self, direction: Direction) {
        self.open.remove(&direction);
        let gap = self.node(direction.0).table.link_closed(direction.1);
        self.report_gap(direction.0, gap);
    }

    /// Delivers one frame. Returns false when none is in transit.
    fn deliver(&mut self) -> bool {
        let waiting: Vec<_> = self.frames.keys().copied().collect();
        let Some(key) = self.pick(&waiting) else { return false };
        let Some(frames) = self.frames.get_mut(&key) else { return false };
        let frame = frames.pop_front();
        if frames.is_empty() {
            self.frames.remove(&key);
        }
        if let Some(frame) = frame {
            self.on_frame(key.0, key.1, frame);
        }
        true
    }

    fn on_frame(&mut self, (from, to): Direction, connection: ConnectionNumber, frame: Frame) {
        let table = &mut self.node(to).table;
        let gap = match frame {
            Frame::Hello => {
                let replaced = table.taken_in(from).map(|(replaced, _)| replaced);
                let gap = table.peer_opened(from, connection);
                // The node closes the replaced connection, which may be the newer one.
                if let Some(replaced) = replaced
                    && self.open.get(&(from, to)) == Some(&(replaced, true))
                {
                    self.cut((from, to), replaced);
                }
                gap
            }
            Frame::End => table.peer_closed(from, connection),
            Frame::Confirmed { connection, change } => {
                table.link_confirmed(from, connection, change)
            }
            Frame::Interests { changes, last_change } => {
                table.peer_changed(from, connection, changes, last_change);
                self.send((to, from), Frame::Confirmed { connection, change: last_change });
                return;
            }
            Frame::Message { message, subject, queues } => {
                let matches = table.matches(&subject);
                let mut rng = self.rng.fork();
                let sending = &mut Sending { world: self, node: to, message, subject: &subject };
                let queues = queues.iter().map(String::as_str);
                matches.deliver_from_peer(queues, &mut rng, sending);
                return;
            }
        };
        self.report_gap(to, gap);
    }

    fn end_flushes(&mut self) {
        for node in self.nodes.values_mut() {
            let table = &node.table;
            for (id, _) in node.flushes.extract_if(.., |(_, change)| table.is_confirmed(*change)) {
                let subscription = node.subscribers.get(&id).map(|s| s.number);
                self.history.extend(subscription.map(Event::Flushed));
            }
        }
    }

    /// Delivers all frames and empties all backlogs.
    fn drain(&mut self) {
        for _ in 0..REST_STEPS {
            if !self.deliver() {
                break;
            }
        }
        self.end_flushes();
        for node in self.nodes.keys().copied().collect::<Vec<_>>() {
            for id in self.node(node).subscribers.keys().copied().collect::<Vec<_>>() {
                while self.read_one(node, id) {}
            }
        }
    }

    /// Restores all links and flushes all clients. Later messages must all arrive.
    fn heal(&mut self) {
        self.has_cuts = false;
        let is_intact = |world: &Self, it| matches!(world.open.get(&it), Some((_, true)));
        // A connection that arrives late breaks its successor, which is restored in the next round.
        loop {
            for direction in self.directions() {
                if self.open.get(&direction).is_some_and(|(_, carries)| !carries) {
                    self.close(direction);
                }
                if !self.open.contains_key(&direction) {
                    self.connect(direction);
                }
            }
            self.drain();
            if self.directions().into_iter().all(|direction| is_intact(self, direction)) {
                break;
            }
        }
        for node in self.nodes.values_mut() {
            let change = node.table.changes();
            node.flushes.extend(node.subscribers.keys().map(|id| (*id, change)));
        }
        for _ in 0..STEPS / 10 {
            self.step();
        }
        self.drain();
    }
}

/// A message being delivered by a node.
struct Sending<'a> {
    world: &'a mut World,
    node: NodeId,
    message: usize,
    subject: &'a str,
}

impl Deliver<SubscriptionId> for Sending<'_> {
    fn to_subscription(&mut self, subscription: &SubscriptionId) -> Taken {
        let subscribers = &mut self.world.node(self.node).subscribers;
        let Some(subscriber) = subscribers.get_mut(subscription) else { return Taken::No };
        let has_space = subscriber.backlog.bytes() < BACKLOG_MAX;
        if !has_space {
            return Taken::Full;
        }
        subscriber.backlog.push(0, 1, self.message);
        Taken::Yes
    }

    fn lost(&mut self, subscription: &SubscriptionId) {
        let subscribers = &mut self.world.node(self.node).subscribers;
        if let Some(subscriber) = subscribers.get_mut(subscription) {
            subscriber.backlog.lose(0, Some(1));
        }
    }

    fn to_peer(&mut self, peer: NodeId, queues: &[&str]) -> bool {
        let queues = queues.iter().map(|&queue| queue.to_owned()).collect();
        let frame =
            Frame::Message { message: self.message, subject: self.subject.to_owned(), queues };
        self.world.send((self.node, peer), frame)
    }
}
