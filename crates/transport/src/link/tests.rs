use std::pin::Pin;
use std::sync::Arc;

use atoll_base::ClusterFormat;
use atoll_base::{Entry, EntryKind, Epoch, LogIndex, NodeId, ShardId, Term};
use atoll_cluster::subjects::ConnectionNumber;
use atoll_raft::{Body, Message};
use atoll_replica::{ChunkEnd, PeerBody, PeerMessage};
use atoll_wire::peer_v1::{Hello, PeerFrame, SubjectsFrame};
use bytes::Bytes;
use prost::Message as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::partners::{KeepaliveRate, Partners};
use super::*;
use crate::outbox::{Buffered, Outbox, OutboxLimits};
use crate::shared_stream::SharedStream;

enum SinkEvent {
    Messages(Vec<PeerMessage>),
    Alive(bool),
    LongFrameFrom,
    LongFrameTo,
}

struct RecordingSink(mpsc::Sender<SinkEvent>);

impl PeerSink for RecordingSink {
    fn deliver(&self, _from: NodeId, messages: Vec<PeerMessage>) {
        let _ = self.0.try_send(SinkEvent::Messages(messages));
    }
    fn liveness(&self, _node: NodeId, alive: bool) {
        let _ = self.0.try_send(SinkEvent::Alive(alive));
    }
    fn on_long_frame_from(&self, _peer: NodeId) {
        let _ = self.0.try_send(SinkEvent::LongFrameFrom);
    }
    fn on_long_frame_to(&self, _peer: NodeId) {
        let _ = self.0.try_send(SinkEvent::LongFrameTo);
    }
}

struct Node {
    links: Arc<Links>,
    received: mpsc::Receiver<SinkEvent>,
    address: String,
    server: JoinHandle<()>,
}

async fn node(cluster: u64, id: u64) -> Node {
    // Long enough not to expire on a busy host.
    node_with(cluster, id, Duration::from_secs(60)).await
}

async fn node_with(cluster: u64, id: u64, silence_max: Duration) -> Node {
    node_set(cluster, id, LinkSettings { silence_max, ..LinkSettings::default() }).await
}

async fn node_set(cluster: u64, id: u64, settings: LinkSettings) -> Node {
    let (tx, received) = mpsc::channel(10_000);
    let identity = Identity { cluster, node: NodeId(id) };
    let links =
        Arc::new(Links::new(identity, settings, Arc::new(RecordingSink(tx)), Handle::current()));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let server = tokio::spawn(Receiver::new(links.clone()).serve(listener));
    Node { links, received, address, server }
}

impl Node {
    fn knows(&self, other: &Node) {
        let peer = Peer { node: other.links.identity().node, address: other.address.clone() };
        self.links.connect(peer);
    }

    async fn wait_for_liveness(&mut self, wanted: bool) {
        loop {
            match self.received.recv().await.unwrap() {
                SinkEvent::Alive(alive) if alive == wanted => return,
                _ => {}
            }
        }
    }

    async fn receive(&mut self, count: usize) -> Vec<PeerMessage> {
        let mut all = Vec::new();
        while all.len() < count {
            if let SinkEvent::Messages(messages) = self.received.recv().await.unwrap() {
                all.extend(messages);
            }
        }
        all
    }
}

fn heartbeat(from: u64, to: u64, round: u64) -> PeerMessage {
    let body = Body::Heartbeat { commit: LogIndex(1), round };
    let message = Message { from: NodeId(from), to: NodeId(to), term: Term(1), body };
    PeerMessage { shard: ShardId(1), epoch: Epoch(1), body: PeerBody::Raft(message) }
}

fn append(bytes: usize) -> PeerMessage {
    let entry = Entry {
        term: Term(1),
        index: LogIndex(1),
        kind: EntryKind::Commands,
        payload: Bytes::from(vec![7; bytes]),
    };
    let body = Body::Append {
        prev_index: LogIndex(0),
        prev_term: Term(0),
        commit: LogIndex(0),
        entries: vec![entry],
    };
    let message = Message { from: NodeId(1), to: NodeId(2), term: Term(1), body };
    PeerMessage { shard: ShardId(1), epoch: Epoch(1), body: PeerBody::Raft(message) }
}

#[tokio::test]
async fn link_delivers_in_order_and_reports_liveness() {
    let (mut a, mut b) = (node(5, 1).await, node(5, 2).await);
    a.knows(&b);
    b.knows(&a);
    a.wait_for_liveness(true).await;
    b.wait_for_liveness(true).await;
    let sent: Vec<_> = (1..=500).map(|round| heartbeat(1, 2, round)).collect();
    for pair in sent.chunks(7) {
        a.links.send(NodeId(2), pair.to_vec());
    }
    assert_eq!(b.receive(500).await, sent);
    let chunk = PeerMessage {
        shard: ShardId(1),
        epoch: Epoch(1),
        body: PeerBody::SnapshotChunk {
            index: LogIndex(4),
            term: Term(1),
            chunk: 0,
            data: Bytes::from(vec![1; 3 << 20]),
            crc32c: 9,
            end: ChunkEnd::Last,
        },
    };
    // The first copy is still queued, since its connection is not open yet.
    let other = PeerMessage { shard: ShardId(2), ..chunk.clone() };
    a.links.send(NodeId(2), vec![chunk.clone()]);
    a.links.send(NodeId(2), vec![chunk.clone(), other.clone()]);
    assert_eq!(b.receive(2).await, [chunk, other]);
    b.server.abort();
    b.links.stop().await;
    a.wait_for_liveness(false).await;
    a.links.stop().await;
}

#[tokio::test]
async fn node_of_another_cluster_is_refused() {
    let (a, mut b) = (node(5, 1).await, node(6, 2).await);
    let mut c = node(6, 3).await;
    for (x, y) in [(&a, &b), (&b, &a), (&b, &c), (&c, &b)] {
        x.knows(y);
    }
    a.links.send(NodeId(2), vec![heartbeat(1, 2, 1)]);
    c.wait_for_liveness(true).await;
    c.links.send(NodeId(2), vec![heartbeat(3, 2, 2)]);
    assert_eq!(b.receive(1).await, [heartbeat(3, 2, 2)]);
    assert_eq!(b.links.stats().totals().messages_received, 1);
}

#[tokio::test]
async fn sender_with_false_identity_is_disconnected() {
    let (a, mut b) = (node(5, 1).await, node(5, 2).await);
    a.knows(&b);
    b.knows(&a);
    b.wait_for_liveness(true).await;
    a.links.send(NodeId(2), vec![heartbeat(3, 2, 1)]);
    b.wait_for_liveness(false).await;
}

/// Two ends of a connection.
async fn connection() -> (Arc<SharedStream>, TcpStream) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let near = SharedStream::plain(near);
    (Arc::new(near), listener.accept().await.unwrap().0)
}

fn queue(messages_max: usize, bytes_max: usize) -> (queue::Queue, Arc<LinkStats>) {
    let stats = Arc::new(LinkStats::default());
    let bounds =
        queue::QueueBounds { messages_max, bytes_max, frame_bytes: 4000, message_bytes_max: 8000 };
    (queue::Queue::new(bounds, stats.clone()), stats)
}

#[tokio::test]
async fn full_queue_drops_and_counts() {
    let (queue, stats) = queue(100, 100_000);
    let (near, _far) = connection().await;
    // Data left for the owner task stops inline writes, and no owner task runs here.
    let mut taken = 0;
    while let Ok(sent) = near.try_write(&[0; 65_536]) {
        taken += sent;
    }
    assert!(taken > 0);
    queue.connected(near.clone(), Bytes::from_static(b"first"));
    queue.push((0..150).map(|round| heartbeat(1, 2, round)));
    assert_eq!(stats.totals().dropped_full, 50);
    queue.disconnected();
    assert_eq!(stats.totals().dropped_down, 36);
    queue.connected(near, Bytes::from_static(b"first"));
    queue.push([append(9000)]);
    assert_eq!(stats.totals().dropped_too_large, 1);
    queue.push((0..20).map(|_| append(7000)));
    assert_eq!(stats.totals().dropped_full, 50 + 7, "13 times 7096 and 64 heartbeats fit");
}

#[tokio::test]
async fn silent_peer_is_reported_down() {
    let mut listens = node_with(1, 1, Duration::from_millis(100)).await;
    // Its keepalives are minutes apart, so it is connected but silent.
    let silent = node_with(1, 2, Duration::from_secs(3600)).await;
    listens.knows(&silent);
    silent.knows(&listens);
    for round in 0..3 {
        silent.links.send(NodeId(1), vec![heartbeat(2, 1, round)]);
        listens.wait_for_liveness(true).await;
        listens.wait_for_liveness(false).await;
    }
    assert_eq!(listens.links.stats().totals().connects, 1, "no connection was lost");
    // Keepalives alone make the silent node report this one as alive.
    assert!(listens.links.stats().totals().frames_sent == 0, "only keepalives were sent");
    let mut silent = silent;
    silent.wait_for_liveness(true).await;
    for node in [listens, silent] {
        node.links.stop().await;
        node.server.abort();
    }
}

/// Settings with a keepalive every millisecond and the given timeout.
fn fast_keepalives(keepalive_timeout: Duration) -> LinkSettings {
    let keepalive_interval = Duration::from_millis(1);
    let wire = WireLimits { keepalive_interval, keepalive_timeout, ..WireLimits::default() };
    LinkSettings { wire, ..LinkSettings::default() }
}

const OLDEST: u32 = ClusterFormat::OLDEST.0 as u32;

fn hello(format: u32, to: u64) -> Bytes {
    let hello = Hello { cluster: 5, from: 2, to, format, ..Hello::default() };
    queue::framed(&PeerFrame { hello: Some(hello), ..PeerFrame::default() })
}

#[tokio::test]
async fn refused_peer_gets_the_reason() {
    let node = node(5, 1).await;
    let answer = async |input: &[u8]| {
        let mut stream = TcpStream::connect(&node.address).await.unwrap();
        stream.write_all(crate::accept::LINK).await.unwrap();
        stream.write_all(input).await.unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    };
    let empty = queue::framed(&PeerFrame::default());
    let no_hello = "the first frame of a peer has no hello";
    let too_old = format!("peer link refused: node 2 uses cluster format {}", OLDEST - 1);
    let too_new = format!(
        "peer link refused: node 2 uses cluster format 99, the build of node 1 supports {} to {}",
        ClusterFormat::OLDEST,
        ClusterFormat::NEWEST
    );
    let cases = [
        (hello(OLDEST - 1, 1), &too_old[..]),
        (hello(99, 1), &too_new),
        (hello(OLDEST, 3), "peer link refused: node 2 looked for node 3 at the address of node 1"),
        (hello(OLDEST, 1), "peer link refused: node 2 is not a member that node 1 knows"),
        (empty, no_hello),
        (Bytes::from_static(&[0, 0, 0, 2, 0xff, 0xff]), "peer link broken: "),
        (Bytes::from_static(&[0xff; 8]), "peer link broken: frame size too big"),
    ];
    for (input, expected) in cases {
        let answer = answer(&input).await;
        assert!(answer.starts_with(expected), "{answer:?} is not {expected:?}");
    }
}

#[tokio::test]
async fn handshake_has_golden_bytes() {
    let input = [crate::accept::LINK, &hello(1, 3)].concat();
    assert_eq!(input, b"ATOLL LINK 1\r\n\0\0\0\x0a\x0a\x08\x08\x05\x10\x02\x18\x03\x20\x01");
}

#[tokio::test]
async fn receiver_sends_keepalives_mid_frame() {
    let node = node_set(5, 1, fast_keepalives(Duration::from_secs(60))).await;
    node.links.connect(Peer { node: NodeId(2), address: "127.0.0.1:1".to_owned() });
    let mut stream = TcpStream::connect(&node.address).await.unwrap();
    stream.write_all(crate::accept::LINK).await.unwrap();
    stream.write_all(&hello(OLDEST, 1)).await.unwrap();
    stream.write_all(&(10_u32 << 20).to_be_bytes()).await.unwrap();
    let mut keepalives = [7; 3];
    let mut received = 0;
    while received < keepalives.len() {
        stream.write_all(&[0]).await.unwrap();
        received += stream.try_read(&mut keepalives[received..]).unwrap_or(0);
        tokio::task::yield_now().await;
    }
    assert_eq!(keepalives, [KeepaliveRate::Fast as u8; 3]);
}

#[tokio::test]
async fn frame_that_keeps_arriving_is_reported() {
    let mut node = node_with(5, 1, Duration::from_millis(80)).await;
    let peer = node_with(5, 2, Duration::from_secs(60)).await;
    node.knows(&peer);
    let mut stream = connect_as_peer(&node).await;
    stream.write_all(&(60_u32 << 20).to_be_bytes()).await.unwrap();
    let mut reports = 0;
    let began = std::time::Instant::now();
    while reports < 3 {
        assert!(began.elapsed() < Duration::from_secs(60), "only {reports} reports");
        stream.write_all(&[0]).await.unwrap();
        reports += u32::from(matches!(node.received.try_recv(), Ok(SinkEvent::LongFrameFrom)));
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn sender_reports_only_a_long_message() {
    let (mut a, b) = (node(5, 1).await, node(5, 2).await);
    a.knows(&b);
    b.knows(&a);
    a.wait_for_liveness(true).await;
    for (bytes, is_long) in [(1 << 20, false), (8 << 20, true)] {
        a.links.send(NodeId(2), vec![append(bytes)]);
        assert_eq!(matches!(a.received.try_recv(), Ok(SinkEvent::LongFrameTo)), is_long, "{bytes}");
    }
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn stalled_connection_is_replaced_before_the_idle_timeout() {
    let wire = LinkSettings::default().wire;
    let wire = WireLimits { keepalive_timeout: Duration::from_secs(600), ..wire };
    let node = node_set(5, 1, LinkSettings { wire, ..LinkSettings::default() }).await;
    let frozen = TcpListener::bind("127.0.0.1:0").await.unwrap();
    node.links.connect(Peer { node: NodeId(2), address: frozen.local_addr().unwrap().to_string() });
    let _unread = frozen.accept().await.unwrap();
    node.links.send(NodeId(2), vec![append(32 << 20)]);
    let next = tokio::time::timeout(Duration::from_secs(60), frozen.accept()).await;
    assert!(next.is_ok(), "the sender still waits");
}

/// A sink for which each inbound connection has been replaced.
struct Replaced;

impl SubjectSink for Replaced {
    fn outbox(&self, _: NodeId) -> Arc<Outbox> {
        Arc::new(Outbox::new(Arc::new(Buffered::new(OutboxLimits::default()))))
    }
    fn link_opened(&self, _: NodeId, _: ConnectionNumber) {}
    fn link_closed(&self, _: NodeId) {}
    fn peer_opened(&self, _: NodeId, _: ConnectionNumber) -> Box<dyn PeerSubjects> {
        Box::new(Self)
    }
}

impl PeerSubjects for Replaced {
    fn take(&mut self, _: SubjectsFrame) {}
    fn is_replaced(&self) -> bool {
        true
    }
    fn end_batch(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>> {
        Box::pin(async {})
    }
}

#[tokio::test]
async fn replaced_connection_for_subjects_is_closed() {
    let node = node_set(5, 1, fast_keepalives(Duration::from_secs(3600))).await;
    let peer = TcpListener::bind("127.0.0.1:0").await.unwrap();
    node.links.connect(Peer { node: NodeId(2), address: peer.local_addr().unwrap().to_string() });
    node.links.carry_subjects(Arc::new(Replaced));
    let hello =
        Hello { cluster: 5, from: 2, to: 1, format: OLDEST, subjects: 7, ..Hello::default() };
    let hello = queue::framed(&PeerFrame { hello: Some(hello), ..PeerFrame::default() });
    let mut stream = TcpStream::connect(&node.address).await.unwrap();
    stream.write_all(&[crate::accept::LINK, &hello].concat()).await.unwrap();
    assert_eq!(stream.read(&mut [0]).await.unwrap(), 0, "it sends no keepalive and no refusal");
}

/// Connects to node 1 as node 2.
async fn connect_as_peer(node: &Node) -> TcpStream {
    let mut stream = TcpStream::connect(&node.address).await.unwrap();
    stream.write_all(&[crate::accept::LINK, &hello(OLDEST, 1)].concat()).await.unwrap();
    stream
}

#[tokio::test]
async fn receiver_asks_only_partners_and_older_builds_for_fast_keepalives() {
    let node = node(5, 1).await;
    node.links.connect(Peer { node: NodeId(2), address: "127.0.0.1:1".to_owned() });
    node.links.set_partners([NodeId(3)].into());
    let mut stream = connect_as_peer(&node).await;
    assert_eq!(stream.read_u8().await.unwrap(), 1);
    for (partner, byte) in [(2, 0), (3, 1)] {
        node.links.set_partners([NodeId(partner)].into());
        assert_eq!(stream.read_u8().await.unwrap(), byte);
    }
}

#[tokio::test]
async fn new_partner_is_watched_at_once_and_sends_fast_keepalives() {
    // Slow keepalives never come, and their timeout never ends.
    let hour = Duration::from_secs(3600);
    let wire = WireLimits { keepalive_interval: hour, ..WireLimits::default() };
    let settings = |silence_max| LinkSettings { silence_max, wire };
    let short = Duration::from_millis(40);
    for (silence_max, is_silent) in [(hour, true), (short, false)] {
        let mut listens = node_set(5, 1, settings(short)).await;
        let peer = node_set(5, 2, settings(silence_max)).await;
        for (node, other) in [(&listens, &peer), (&peer, &listens)] {
            node.links.set_partners([].into());
            node.knows(other);
        }
        listens.wait_for_liveness(true).await;
        listens.links.set_partners([NodeId(2)].into());
        if is_silent {
            listens.wait_for_liveness(false).await;
        }
        while !is_silent && listens.links.stats().totals().frames_received < 10 {
            tokio::task::yield_now().await;
        }
        assert!(peer.links.stats().totals().frames_received <= 1, "node 2 has no partner");
        for node in [listens, peer] {
            node.links.stop().await;
            node.server.abort();
        }
    }
}

#[test]
fn idle_frames_of_24_nodes_are_at_most_twice_those_of_three() {
    let settings = LinkSettings { silence_max: Duration::from_millis(500), ..Default::default() };
    let per_second = |nodes: u64, count: u64| -> f64 {
        let partners = Partners(Some((1..=count).map(NodeId).collect()));
        let interval = |peer| partners.keepalive_after(partners.rate_from(NodeId(peer)), &settings);
        (1..nodes).map(|peer| 1.0 / interval(peer).as_secs_f64()).sum()
    };
    for partners in 2..=6 {
        assert!(per_second(24, partners) <= 2.0 * per_second(3, 2), "{partners} partners");
    }
}

#[tokio::test]
async fn unused_connection_is_detached_and_keeps_later_messages() {
    let (queue, stats) = queue(100, 100_000);
    let (near, mut far) = connection().await;
    queue.connected(near, Bytes::new());
    queue.detach_when_unused(Duration::from_millis(1)).await;
    assert_eq!(far.read_to_end(&mut Vec::new()).await.unwrap(), 0);
    queue.push([heartbeat(1, 2, 1)]);
    std::future::poll_fn(|cx| queue.poll_waiting(cx)).await;
    assert_eq!(stats.totals(), LinkTotals::default());
}

#[tokio::test]
async fn missing_keepalive_causes_reconnect() {
    let node = node_set(5, 1, fast_keepalives(Duration::from_millis(1))).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    node.links.connect(Peer { node: NodeId(2), address });
    let _first = listener.accept().await.unwrap();
    let (mut second, _) = listener.accept().await.unwrap();
    node.links.stop().await;
    // Stopping closes the connection, although the links are not dropped.
    second.read_to_end(&mut Vec::new()).await.unwrap();
}

#[tokio::test]
async fn refusal_reason_survives_other_errors() {
    let (near, mut far) = connection().await;
    near.try_write(&[7; 1000]).unwrap();
    far.readable().await.unwrap();
    far.write_all(&[0, b'n', b'o', 1]).await.unwrap();
    // Closing with unread bytes causes a reset.
    drop(far);
    let received = std::cell::Cell::new(0);
    let on_keepalive = |_| received.set(received.get() + 1);
    let ended = outbound::read_keepalives(&near, Duration::from_secs(60), on_keepalive).await;
    assert_eq!((ended.to_string().as_str(), received.get()), ("no", 1));
}

#[tokio::test]
async fn owner_task_finishes_partial_frames() {
    let (queue, _) = queue(100_000, 100 << 20);
    let (near, mut far) = connection().await;
    queue.connected(near, Bytes::new());
    // Without a reader, the socket eventually accepts only part of a frame.
    let count = 4000;
    (0..count).for_each(|_| _ = queue.push([append(7000)]));
    let reads = async {
        let mut frames = 0;
        let mut received = 0;
        while received < count {
            let mut frame = vec![0; far.read_u32().await.unwrap() as usize];
            far.read_exact(&mut frame).await.unwrap();
            received += PeerFrame::decode(&frame[..]).unwrap().messages.len();
            frames += 1;
        }
        frames
    };
    tokio::select! {
        frames = reads => assert_eq!(frames, count, "each message fills a frame"),
        error = queue.carry(|| {}) => panic!("{error}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_writers_keep_frames_intact() {
    let (a, mut b) = (node(5, 1).await, node(5, 2).await);
    a.knows(&b);
    b.knows(&a);
    b.wait_for_liveness(true).await;
    let senders = (1..=3_u64).map(|shard| {
        let links = a.links.clone();
        std::thread::spawn(move || {
            for round in 0..2000 {
                let message = match round % 50 {
                    0 => append(40_000),
                    _ => heartbeat(1, 2, round),
                };
                links.send(NodeId(2), vec![PeerMessage { shard: ShardId(shard), ..message }]);
            }
        })
    });
    let senders: Vec<_> = senders.collect();
    let received = b.receive(6000).await;
    senders.into_iter().for_each(|sender| sender.join().unwrap());
    for shard in 1..=3 {
        let of_one = received.iter().filter(|message| message.shard == ShardId(shard));
        let rounds = of_one.filter_map(|message| match &message.body {
            PeerBody::Raft(Message { body: Body::Heartbeat { round, .. }, .. }) => Some(*round),
            _ => None,
        });
        assert!(rounds.eq((0..2000).filter(|round| round % 50 != 0)), "shard {shard}");
    }
}
