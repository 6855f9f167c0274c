//! The sending side: one owner task per connection to a peer.

use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock};
use std::time::Duration;

use atoll_base::{Backoff, ClusterFormat, NodeId};
use atoll_replica::PeerMessage;
use atoll_wire::peer_v1::{Hello, PeerFrame};
use bytes::{Bytes, BytesMut};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::task::coop::consume_budget;
use tokio::time::timeout;

use super::foundings::{FOREIGN, Foundings, OTHER_CLUSTER};
use super::generations::Generations;
use super::liveness::Liveness;
use super::partners::{KeepaliveRate, Partners};
use super::queue::{Queue, QueueBounds, framed};
use super::stats::{LinkStats, add};
use super::subjects::{SubjectLink, SubjectSink};
use super::{Identity, LinkSettings, PeerSink};
use crate::accept::LINK;
use crate::resolve::connect_tcp;
use crate::shared_stream::SharedStream;
use crate::tls::Tls;

/// Maximum queued messages per peer.
const QUEUE_MESSAGES_MAX: usize = 65_536;
/// Maximum queued bytes per peer. Snapshot chunks have a separate queue of the same size.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// Target size of a frame; a larger message gets its own frame.
const FRAME_BYTES: usize = 1 << 20;
/// The pause after a failed connection doubles from the first value to the second, with jitter.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Maximum bytes read of a refusal's reason.
const REFUSAL_BYTES_MAX: usize = 1 << 10;
/// The sender reports a message from this size on (LINK-6).
const LONG_MESSAGE_BYTES: usize = 4 << 20;
/// The connection for snapshot chunks closes after this long without one.
const BULK_UNUSED_MAX: Duration = Duration::from_secs(30);

/// A node to connect to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The node.
    pub node: NodeId,
    /// Its peer address, `host:port`.
    pub address: String,
}

/// All links of a node. `send` may be called from any thread and never blocks.
pub struct Links {
    identity: Identity,
    /// The certificates, if links are encrypted.
    pub(super) tls: Option<Tls>,
    pub(super) settings: LinkSettings,
    runtime: Handle,
    stats: Arc<LinkStats>,
    pub(super) alive: Arc<Liveness>,
    peers: RwLock<BTreeMap<NodeId, Link>>,
    pub(super) partners: watch::Sender<Partners>,
    format: watch::Sender<ClusterFormat>,
    foundings: watch::Sender<Foundings>,
    generations: Arc<Generations>,
    pub(super) subjects: OnceLock<Arc<dyn SubjectSink>>,
    stop: watch::Sender<bool>,
    /// Set by `isolate`, cleared by `rejoin`.
    pub(super) isolated: watch::Sender<bool>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

struct Link {
    addresses: watch::Sender<PeerAddresses>,
    consensus: Arc<Queue>,
    bulk: Arc<Queue>,
}

/// The kind of a connection to a peer, with the source of its messages.
#[derive(Clone)]
enum Traffic {
    /// Opened at once and kept.
    Consensus(Arc<Queue>),
    /// Opened when there is something to send, and closed when unused.
    Bulk(Arc<Queue>),
    /// Opened once publish-subscribe is enabled, and kept.
    Subjects(SubjectLink),
}

impl Traffic {
    fn name(&self) -> &'static str {
        match self {
            Self::Consensus(_) => "consensus",
            Self::Bulk(_) => "bulk",
            Self::Subjects(_) => "subjects",
        }
    }

    fn disconnected(&self) {
        match self {
            Self::Consensus(queue) | Self::Bulk(queue) => queue.disconnected(),
            Self::Subjects(link) => link.disconnected(),
        }
    }

    /// Writes until the connection ends. Only that for consensus tells whether the node is alive,
    /// so only it has fast keepalives, at the `rate` that the peer asks for.
    async fn carry(
        &self,
        settings: &LinkSettings,
        mut partners: watch::Receiver<Partners>,
        mut rate: watch::Receiver<KeepaliveRate>,
        on_long_frame: impl Fn(),
    ) -> LinkError {
        let slow = settings.wire.keepalive_interval;
        match self {
            Self::Consensus(queue) => {
                let mut writes = std::pin::pin!(queue.carry(on_long_frame));
                loop {
                    let wanted = *rate.borrow_and_update();
                    let interval = partners.borrow_and_update().keepalive_after(wanted, settings);
                    tokio::select! {
                        error = &mut writes => return error.into(),
                        never = queue.keep_alive(interval) => match never {},
                        Ok(()) = rate.changed() => {}
                        Ok(()) = partners.changed() => {}
                    }
                }
            }
            Self::Bulk(queue) => tokio::select! {
                error = queue.carry(|| {}) => error.into(),
                never = queue.keep_alive(slow) => match never {},
                () = queue.detach_when_unused(BULK_UNUSED_MAX) => LinkError::Unused,
            },
            Self::Subjects(link) => link.carry(slow).await.into(),
        }
    }
}

impl Links {
    /// Creates a node's links. Connection tasks run on `runtime`; liveness changes go to `sink`.
    #[must_use]
    pub fn new(
        identity: Identity,
        settings: LinkSettings,
        sink: Arc<dyn PeerSink>,
        runtime: Handle,
    ) -> Self {
        Self {
            identity,
            tls: None,
            settings,
            runtime,
            stats: Arc::default(),
            alive: Arc::new(Liveness::new(sink)),
            peers: RwLock::default(),
            partners: watch::Sender::default(),
            format: watch::Sender::new(ClusterFormat::OLDEST),
            foundings: watch::Sender::default(),
            generations: Arc::default(),
            subjects: OnceLock::new(),
            stop: watch::Sender::new(false),
            isolated: watch::Sender::new(false),
            tasks: Mutex::default(),
        }
    }

    /// Encrypts links and requires a node certificate from each peer.
    #[must_use]
    pub fn with_tls(mut self, tls: Option<Tls>) -> Self {
        self.tls = tls;
        self
    }

    /// Returns this node's identity.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// Returns the cluster format sent in hellos.
    #[must_use]
    pub fn format(&self) -> ClusterFormat {
        *self.format.borrow()
    }

    /// Sets the cluster format sent in hellos. Links reconnect when it changes, so
    /// that builds that don't support it refuse them.
    pub fn set_format(&self, format: ClusterFormat) {
        self.format.send_if_modified(|known| std::mem::replace(known, format) != format);
    }

    /// Names the peers whose failure must be noticed within [`LinkSettings::silence_max`],
    /// initially all. The others send few keepalives.
    pub fn set_partners(&self, nodes: BTreeSet<NodeId>) {
        let partners = Partners(Some(nodes));
        self.partners.send_if_modified(|known| std::mem::replace(known, partners) != *known);
    }

    /// The founding ids. Inbound links are checked again when this node's own changes.
    #[must_use]
    pub fn foundings(&self) -> &watch::Sender<Foundings> {
        &self.foundings
    }

    /// The generations of the data folders.
    #[must_use]
    pub fn generations(&self) -> &Generations {
        &self.generations
    }

    /// The counters.
    #[must_use]
    pub fn stats(&self) -> &Arc<LinkStats> {
        &self.stats
    }

    /// Enables publish-subscribe connections to and from every peer. Call it only once every node
    /// of the cluster supports them. Idempotent.
    pub fn carry_subjects(&self, sink: Arc<dyn SubjectSink>) {
        // Under the lock, so that a peer added concurrently gets exactly one connection.
        let peers = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        if self.subjects.set(sink.clone()).is_ok() {
            for (node, link) in &*peers {
                let traffic = Traffic::Subjects(SubjectLink::new(*node, sink.clone()));
                self.own(*node, traffic, link.addresses.subscribe());
            }
        }
    }

    /// Starts the task that owns a connection.
    fn own(&self, to: NodeId, traffic: Traffic, addresses: watch::Receiver<PeerAddresses>) {
        let owner = Owner {
            traffic,
            to,
            identity: self.identity,
            tls: self.tls.clone(),
            settings: self.settings,
            alive: self.alive.clone(),
            stats: self.stats.clone(),
            addresses,
            failures: 0,
            partners: self.partners.subscribe(),
            format: self.format.subscribe(),
            foundings: self.foundings.clone(),
            generations: self.generations.clone(),
            stop: self.stop.subscribe(),
            isolated: self.isolated.subscribe(),
        };
        let mut tasks = self.tasks.lock().unwrap_or_else(PoisonError::into_inner);
        tasks.push(self.runtime.spawn(crate::fatal::supervised("a peer link", owner.run())));
    }

    /// Cuts this node off from its peers: connections in both directions are closed, new ones are
    /// refused, until [`Links::rejoin`]. Simulates a network partition.
    pub fn isolate(&self) {
        self.isolated.send_replace(true);
    }

    /// Undoes [`Links::isolate`].
    pub fn rejoin(&self) {
        self.isolated.send_replace(false);
    }

    /// Whether `node` is a peer of this one.
    #[must_use]
    pub fn knows(&self, node: NodeId) -> bool {
        self.peers.read().unwrap_or_else(PoisonError::into_inner).contains_key(&node)
    }

    /// Opens a link to a peer, or adds the peer's new address to its link.
    pub fn connect(&self, peer: Peer) {
        let mut peers = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        if peer.node == self.identity.node {
            return;
        }
        if let Some(link) = peers.get(&peer.node) {
            link.addresses.send_if_modified(|known| {
                std::mem::replace(&mut known[1], peer.address) != known[1]
            });
            return;
        }
        let bounds = QueueBounds {
            messages_max: QUEUE_MESSAGES_MAX,
            bytes_max: QUEUE_BYTES_MAX,
            frame_bytes: FRAME_BYTES,
            message_bytes_max: self.settings.wire.message_bytes_max,
        };
        let queue = || Queue::new(bounds, self.stats.clone());
        let consensus =
            Arc::new(queue().with_vitals(self.alive.sink.clone(), self.generations.clone()));
        let addresses = watch::Sender::new([peer.address.clone(), peer.address]);
        let link = Link { addresses, consensus, bulk: Arc::new(queue()) };
        let mut traffics =
            vec![Traffic::Consensus(link.consensus.clone()), Traffic::Bulk(link.bulk.clone())];
        if let Some(sink) = self.subjects.get() {
            traffics.push(Traffic::Subjects(SubjectLink::new(peer.node, sink.clone())));
        }
        for traffic in traffics {
            self.own(peer.node, traffic, link.addresses.subscribe());
        }
        peers.insert(peer.node, link);
    }

    /// Queues messages for a peer, in order. Drops them if the queue is full or the peer unknown.
    pub fn send(&self, to: NodeId, messages: Vec<PeerMessage>) {
        let peers = self.peers.read().unwrap_or_else(PoisonError::into_inner);
        let queues = peers.get(&to).map(|link| (link.consensus.clone(), link.bulk.clone()));
        drop(peers);
        let Some((consensus, bulk)) = queues else {
            add(&self.stats.dropped_down, messages.len());
            return;
        };
        let is_bulk = |m: &PeerMessage| m.chunk_bytes().is_some();
        let longest = if messages.iter().any(is_bulk) {
            let (chunks, rest): (Vec<_>, Vec<_>) = messages.into_iter().partition(is_bulk);
            bulk.push_chunks(chunks);
            consensus.push(rest)
        } else {
            consensus.push(messages)
        };
        if longest >= LONG_MESSAGE_BYTES {
            self.alive.on_long_frame_to(to);
        }
    }

    /// Ends all links and waits for their tasks.
    pub async fn stop(&self) {
        self.stop.send_replace(true);
        let tasks = std::mem::take(&mut *self.tasks.lock().unwrap_or_else(PoisonError::into_inner));
        for task in tasks {
            if let Err(error) = task.await
                && error.is_panic()
            {
                tracing::error!(%error, "a peer link's task panicked");
            }
        }
    }
}

/// The first address that a link was given, and the newest. They are tried in turn, since either can
/// be outdated: the settings when one node has moved, the catalog when all have.
type PeerAddresses = [String; 2];

/// Owns one connection to one peer.
struct Owner {
    traffic: Traffic,
    to: NodeId,
    identity: Identity,
    tls: Option<Tls>,
    settings: LinkSettings,
    alive: Arc<Liveness>,
    stats: Arc<LinkStats>,
    addresses: watch::Receiver<PeerAddresses>,
    /// Connections that have failed; selects the address of the next one.
    failures: usize,
    partners: watch::Receiver<Partners>,
    format: watch::Receiver<ClusterFormat>,
    foundings: watch::Sender<Foundings>,
    generations: Arc<Generations>,
    stop: watch::Receiver<bool>,
    isolated: watch::Receiver<bool>,
}

/// Detaches and closes the connection, however the task ends.
impl Drop for Owner {
    fn drop(&mut self) {
        self.traffic.disconnected();
    }
}

impl Owner {
    async fn run(mut self) {
        let seed = (self.identity.node.0 << 32) ^ self.to.0 ^ u64::from(std::process::id());
        let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX, seed);
        let mut reported = String::new();
        loop {
            if let Traffic::Bulk(queue) = self.traffic.clone()
                && !self.wait_for_work(&queue).await
            {
                return;
            }
            tokio::select! {
                _ = self.isolated.wait_for(|isolated| !isolated) => {}
                _ = self.stop.wait_for(|stop| *stop) => return,
            }
            let began = tokio::time::Instant::now();
            let address = self.addresses.borrow_and_update()[self.failures % 2].clone();
            let founding = self.foundings.borrow().own;
            let Some(error) = self.connection(&address).await else { return };
            if matches!(error, LinkError::Unused) {
                continue;
            }
            if !matches!(error, LinkError::Moved | LinkError::Upgraded | LinkError::Isolated) {
                self.failures += 1;
            }
            self.traffic.disconnected();
            if matches!(self.traffic, Traffic::Consensus(_)) {
                self.alive.outbound(self.to, false);
                self.foundings.send_if_modified(|known| match &error {
                    // The refusal is outdated if this node has stored an id since its hello.
                    LinkError::Refused(why)
                        if why.starts_with(FOREIGN) && known.own == founding =>
                    {
                        known.foreign.insert(self.to)
                    }
                    _ => known.foreign.remove(&self.to),
                });
            }
            if began.elapsed() > BACKOFF_MAX {
                backoff.reset();
            }
            // Log only when the reason changes, not on every attempt.
            let text = error.to_string();
            if reported != text {
                let traffic = self.traffic.name();
                // Other causes are routine while nodes start and stop.
                if text.starts_with(FOREIGN) || text.ends_with(OTHER_CLUSTER) {
                    tracing::warn!(peer = %self.to, %address, traffic, error = %text,
                        "peer link is down, connecting again");
                } else {
                    tracing::info!(peer = %self.to, %address, traffic, error = %text,
                        "peer link is down, connecting again");
                }
                reported = text;
            }
            tokio::select! {
                () = tokio::time::sleep(backoff.pause()) => {}
                _ = self.stop.wait_for(|stop| *stop) => return,
            }
        }
    }

    /// False when the node stops.
    async fn wait_for_work(&mut self, queue: &Queue) -> bool {
        tokio::select! {
            () = poll_fn(|cx| queue.poll_waiting(cx)) => true,
            _ = self.stop.wait_for(|stop| *stop) => false,
        }
    }

    /// Connects and writes until the connection breaks; `None` when the node stops.
    async fn connection(&mut self, address: &str) -> Option<LinkError> {
        let time_limit = self.settings.wire.connect_timeout;
        let connected = tokio::select! {
            connected = connect(address, self.tls.as_ref(), time_limit) => connected,
            _ = self.stop.wait_for(|stop| *stop) => return None,
        };
        let stream = match connected {
            Ok(stream) => Arc::new(stream),
            Err(source) => return Some(LinkError::Connect(source)),
        };
        #[cfg(target_os = "linux")]
        if matches!(self.traffic, Traffic::Consensus(_))
            && let Err(error) = stream.limit_stalls(self.settings.stall_max())
        {
            // The idle timeout still ends the connection.
            tracing::debug!(%error, "can't set the TCP user timeout of a peer link");
        }
        add(&self.stats.connects, 1);
        let format = *self.format.borrow_and_update();
        let first = self.handshake(format);
        match &mut self.traffic {
            Traffic::Consensus(queue) | Traffic::Bulk(queue) => {
                queue.connected(stream.clone(), first);
            }
            Traffic::Subjects(link) => link.connected(stream.clone(), first.to_vec()),
        }
        let (rate, asked) = watch::channel(KeepaliveRate::Fast);
        let on_alive = |wanted| {
            rate.send_if_modified(|known| std::mem::replace(known, wanted) != wanted);
            if matches!(self.traffic, Traffic::Consensus(_)) {
                self.alive.outbound(self.to, true);
                self.foundings.send_if_modified(|known| known.foreign.remove(&self.to));
            }
        };
        let on_long_frame = || self.alive.on_long_frame_to(self.to);
        let writes =
            self.traffic.carry(&self.settings, self.partners.clone(), asked, on_long_frame);
        tokio::select! {
            // Prefer the peer's reason for closing to the write error that it causes.
            biased;
            error = read_keepalives(&stream, self.settings.idle_timeout(), on_alive) => Some(error),
            error = writes => Some(error),
            _ = self.addresses.changed() => Some(LinkError::Moved),
            _ = self.format.changed() => Some(LinkError::Upgraded),
            _ = self.isolated.wait_for(|isolated| *isolated) => Some(LinkError::Isolated),
            _ = self.stop.wait_for(|stop| *stop) => None,
        }
    }

    /// Encodes the preface and the hello frame.
    fn handshake(&mut self, format: ClusterFormat) -> Bytes {
        let (subjects, vitals) = match &mut self.traffic {
            Traffic::Subjects(link) => (link.next_connection().0, None),
            Traffic::Consensus(queue) | Traffic::Bulk(queue) => (0, queue.vitals()),
        };
        let foundings = self.foundings.borrow();
        let hello = Hello {
            founding: foundings.own.0,
            join_revision: foundings.join_revision.0,
            recipient_founding: foundings.recorded.get(&self.to).map(|it| it.0),
            recipient_generation: self.generations.of_peer(self.to),
            cluster: self.identity.cluster,
            from: self.identity.node.0,
            to: self.to.0,
            format: u32::try_from(format.0).unwrap_or(u32::MAX),
            is_bulk: matches!(self.traffic, Traffic::Bulk(_)),
            subjects,
        };
        let mut bytes = BytesMut::from(LINK);
        let frame = PeerFrame { hello: Some(hello), vitals, ..PeerFrame::default() };
        bytes.extend_from_slice(&framed(&frame));
        bytes.freeze()
    }
}

async fn connect(
    address: &str,
    tls: Option<&Tls>,
    time_limit: Duration,
) -> io::Result<SharedStream> {
    let stream = connect_tcp(address, time_limit).await?;
    timeout(time_limit, SharedStream::to_node(stream, tls)).await?
}

/// Reads the peer's keepalives and reports them to the callback. Returns why the connection ended,
/// such as the peer's refusal or the idle timeout.
pub(super) async fn read_keepalives(
    stream: &SharedStream,
    time_limit: Duration,
    on_alive: impl Fn(KeepaliveRate),
) -> LinkError {
    let mut refusal_bytes = Vec::new();
    let mut buffer = [0; 64];
    loop {
        consume_budget().await;
        let Ok(ready) = timeout(time_limit, stream.readable()).await else {
            return LinkError::Silent(time_limit);
        };
        match ready.and_then(|()| stream.try_read(&mut buffer)) {
            Ok(length @ 1..) => {
                let bytes = buffer[..length].iter().copied();
                if let Some(rate) = bytes.clone().rev().find_map(KeepaliveRate::from_byte) {
                    on_alive(rate);
                }
                let text = bytes.filter(|byte| KeepaliveRate::from_byte(*byte).is_none());
                refusal_bytes.extend(text.take(REFUSAL_BYTES_MAX - refusal_bytes.len()));
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            ended if refusal_bytes.is_empty() => {
                return ended.err().map_or(LinkError::Closed, Into::into);
            }
            _ => return LinkError::Refused(String::from_utf8_lossy(&refusal_bytes).into_owned()),
        }
    }
}

impl From<io::Error> for LinkError {
    fn from(error: io::Error) -> Self {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset};
        match error.kind() {
            BrokenPipe | ConnectionAborted | ConnectionReset => Self::Closed,
            _ => Self::Broken(error),
        }
    }
}

/// Why a connection ended.
#[derive(Debug, thiserror::Error)]
pub(super) enum LinkError {
    #[error("connect failed: {0}")]
    Connect(#[source] io::Error),
    #[error("the connection broke: {0}")]
    Broken(#[source] io::Error),
    #[error("the peer closed it")]
    Closed,
    #[error("the peer sent no keepalive for {0:?}")]
    Silent(Duration),
    #[error("{0}")]
    Refused(String),
    #[error("the peer has a new address")]
    Moved,
    #[error("the cluster has a new format")]
    Upgraded,
    #[error("this node is isolated")]
    Isolated,
    #[error("it was not used")]
    Unused,
}
