//! The receiving side of the peer port.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{ClusterFormat, NodeId};
use atoll_cluster::auth::Secret;
use atoll_cluster::subjects::ConnectionNumber;
use atoll_replica::{PeerBody, PeerMessage};
use atoll_wire::peer::decode;
use atoll_wire::peer_v1::{
    FoundingReply, FoundingRequest, Hello, NodeTokenReply, NodeTokenRequest, PeerFrame,
};
use bytes::BytesMut;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::codec::{Decoder, LengthDelimitedCodec};
use tonic::service::Routes;
use tonic::{Request, Response, Status};

use super::founding::IsNew;
use super::foundings::OTHER_CLUSTER;
use super::liveness::Liveness;
use super::outbound::Links;
use super::partners::{KeepaliveRate, Partners};
use super::stats::add;
use crate::accept::{AcceptLimits, Accepted, AcceptedProtocols, LINK, Protocol, accept};
use crate::limits::WireLimits;
use crate::rarely_ready::rarely_ready;
use crate::stub::peer_v1::peer_server::{self, Peer};
use crate::tls::Callers;

/// Timeout for reading a peer's hello, and for sending it the reason for a refusal.
const GREETING_MAX: Duration = Duration::from_secs(10);

const CLOSED: &str = "this single node enforces users and has no TLS, so its peer port is closed: as \
    root, run atoll cluster admit ID for a new node, or restart this one with --insecure-listen";

/// The reports of a long frame in one `silence_max`.
const LONG_FRAME_REPORTS: u32 = 8;

/// A hello is far smaller.
const HELLO_BYTES_MAX: usize = 1 << 10;
/// Size of the read buffer, unless a frame needs more.
const READ_BYTES: usize = 8 << 10;
/// Size of the read buffer for publish-subscribe, where many small messages arrive together.
const SUBJECTS_READ_BYTES: usize = 64 << 10;

/// Receives peer messages and passes them to the node's [`PeerSink`](super::PeerSink).
#[derive(Clone)]
pub struct Receiver {
    links: Arc<Links>,
    is_new: Option<IsNew>,
    node_token: Secret,
    routes: Routes,
    is_closed: Arc<dyn Fn() -> bool + Send + Sync>,
    caller_check: Option<CallerCheck>,
}

/// Decides on a connection by its remote and its local address. It may block.
pub type CallerCheck = fn(SocketAddr, SocketAddr) -> bool;

impl Receiver {
    /// Creates the receiver for the node that owns `links`.
    #[must_use]
    pub fn new(links: Arc<Links>) -> Self {
        Self {
            links,
            is_new: None,
            node_token: Secret::default(),
            routes: Routes::default(),
            is_closed: Arc::new(|| false),
            caller_check: None,
        }
    }

    /// Closes each connection that fails this check.
    #[must_use]
    pub fn checking_callers(self, check: CallerCheck) -> Self {
        Self { caller_check: Some(check), ..self }
    }

    /// Refuses links and gives out no token while `is_closed` returns true.
    #[must_use]
    pub fn closed_while(self, is_closed: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { is_closed: Arc::new(is_closed), ..self }
    }

    /// Sets the token returned to peers that request one.
    #[must_use]
    pub fn with_node_token(self, node_token: Secret) -> Self {
        Self { node_token, ..self }
    }

    /// Sets what serves the gRPC calls that are not part of the service `Peer`.
    #[must_use]
    pub fn with_routes(self, routes: Routes) -> Self {
        Self { routes, ..self }
    }

    /// Responds to the bootstrap checks of initial members with the result of `is_new`.
    #[must_use]
    pub fn telling(mut self, is_new: IsNew) -> Self {
        self.is_new = Some(is_new);
        self
    }

    /// Serves all connections of `listener`. Dropping the future closes all inbound links.
    pub async fn serve(self, listener: TcpListener) {
        let limits =
            AcceptLimits { spoken: AcceptedProtocols::Http2AndLink, ..AcceptLimits::default() };
        let tls = self.links.tls.clone().map(|tls| (tls, Callers::Nodes));
        let mut incoming = std::pin::pin!(accept(listener, limits, tls, Arc::default()));
        let (calls, called) = mpsc::channel(1);
        let mut routes = self.routes.clone();
        peer_server::service(Arc::new(self.clone())).add_to(&mut routes);
        let server = WireLimits::default().server().add_routes(routes);
        let mut links = JoinSet::new();
        links.spawn(crate::fatal::supervised("the gRPC server for peers", async move {
            if let Err(error) = server.serve_with_incoming(ReceiverStream::new(called)).await {
                tracing::error!(%error, "gRPC server of the peer port failed");
            }
        }));
        loop {
            let accepted = tokio::select! {
                accepted = incoming.next() => accepted,
                Some(ended) = links.join_next() => {
                    if let Err(error) = ended && error.is_panic() {
                        tracing::error!(%error, "an inbound peer link's task panicked");
                    }
                    continue;
                }
            };
            match accepted {
                Some(Ok(accepted)) => {
                    links.spawn(self.clone().serve_connection(accepted, calls.clone()));
                }
                Some(failed) => drop(calls.send(failed).await),
                None => return,
            }
        }
    }

    /// Serves a link, or passes a connection with calls to the gRPC server.
    async fn serve_connection(self, accepted: Accepted, calls: mpsc::Sender<io::Result<Accepted>>) {
        if let Some(check) = self.caller_check {
            let Some((remote, local)) = accepted.remote_address().zip(accepted.local_address())
            else {
                return;
            };
            if !tokio::task::spawn_blocking(move || check(remote, local)).await.unwrap_or(false) {
                return;
            }
        }
        if accepted.protocol() == Protocol::Link {
            self.serve_link(accepted).await;
        } else {
            drop(calls.send(Ok(accepted)).await);
        }
    }

    /// Serves one link until it ends. If this side closes it, sends the peer the reason.
    async fn serve_link(self, mut link: Accepted) {
        let mut isolation = self.links.isolated.subscribe();
        let ended = tokio::select! {
            // Check isolation first, or the first frames of a new connection would get through.
            biased;
            _ = rarely_ready(isolation.wait_for(|isolated| *isolated)) => return,
            ended = self.take_all(&mut link) => ended,
        };
        let Err(why) = ended else { return };
        tracing::debug!(%why, "a link from a peer ended");
        let tells = async {
            link.write_all(why.to_string().as_bytes()).await?;
            link.shutdown().await
        };
        let _ = timeout(GREETING_MAX, tells).await;
    }

    async fn take_all(&self, link: &mut Accepted) -> Result<(), Ended> {
        let (frames, hello) = timeout(GREETING_MAX, self.greet(link)).await??;
        if (self.is_closed)() {
            return Err(Ended::Refused(CLOSED.to_owned()));
        }
        let mut foundings = self.links.foundings().subscribe();
        let refused = async {
            let (mut own, mut why) = (None, None);
            let refuses = |known: &super::Foundings| {
                why = match own.replace(known.own) == Some(known.own) {
                    true => known.refusal_of_folder(&hello),
                    false => known.refusal(&hello),
                };
                why.is_some()
            };
            let _ = foundings.wait_for(refuses).await;
            why
        };
        tokio::select! {
            // Before the first frame, and again when this node learns an id.
            biased;
            why = rarely_ready(tokio::task::coop::unconstrained(refused)) => {
                Err(Ended::Refused(why.unwrap_or_default()))
            }
            ended = self.take_frames(link, frames, hello) => ended,
        }
    }

    async fn take_frames(
        &self,
        link: &mut Accepted,
        mut frames: Frames,
        hello: Hello,
    ) -> Result<(), Ended> {
        let settings = &self.links.settings;
        let from = NodeId(hello.from);
        if hello.subjects != 0 {
            return self.take_subjects(link, frames, hello).await;
        }
        // The connection for snapshot chunks does not count for liveness.
        let mut opened = (!hello.is_bulk).then(|| Opened::new(self.links.alive.clone(), from));
        let mut partners = self.links.partners.subscribe();
        let mut rate = rate_of(&hello, &partners.borrow_and_update());
        // When the first bytes of an incomplete frame arrived, or when it was last reported.
        let mut incomplete_since = None;
        loop {
            let mut keepalive_at = Instant::now();
            let mut wanted = rarely_ready(other_rate(&hello, &mut partners, rate));
            // Postponing a timer is much cheaper than starting one for each frame.
            let mut silence = std::pin::pin!(sleep(rate.silence_max(settings)));
            rate = loop {
                // A task that never has to wait for bytes would not notice an isolation otherwise.
                if *self.links.isolated.borrow() {
                    return Ok(());
                }
                while let Some(frame) = frames.next()? {
                    self.take(frame, from)?;
                    incomplete_since = None;
                }
                if !hello.is_bulk && !frames.held.is_empty() {
                    self.report_long_frame(from, incomplete_since.get_or_insert_with(Instant::now));
                }
                self.keep_alive(link, rate, &mut keepalive_at).await?;
                silence.as_mut().reset(Instant::now() + rate.silence_max(settings));
                let read = async {
                    tokio::select! {
                        biased;
                        more = frames.read(link) => return Ok(more),
                        () = &mut silence => opened.iter_mut().for_each(|it| it.count(false)),
                    }
                    timeout(settings.idle_timeout(), frames.read(link)).await
                };
                let more = tokio::select! {
                    biased;
                    more = read => more??,
                    wanted = &mut wanted => break wanted,
                };
                if more == 0 {
                    return Ok(());
                }
                opened.iter_mut().for_each(|it| it.count(true));
            };
        }
    }

    /// Reports an incomplete frame if that is due (LINK-6).
    fn report_long_frame(&self, from: NodeId, since: &mut Instant) {
        if since.elapsed() >= self.links.settings.silence_max / LONG_FRAME_REPORTS {
            *since = Instant::now();
            self.links.alive.sink.on_long_frame_from(from);
        }
    }

    /// Reads the frames of a peer's publish-subscribe connection.
    async fn take_subjects(
        &self,
        link: &mut Accepted,
        mut frames: Frames,
        hello: Hello,
    ) -> Result<(), Ended> {
        let settings = &self.links.settings;
        let no_sink = || {
            let us = self.links.identity().node;
            Ended::Refused(format!("node {us} has not enabled publish-subscribe yet"))
        };
        let sink = self.links.subjects.get().ok_or_else(no_sink)?;
        let connection = ConnectionNumber(hello.subjects);
        let mut peer = sink.peer_opened(NodeId(hello.from), connection);
        frames.read_bytes = SUBJECTS_READ_BYTES;
        let mut keepalive_at = Instant::now();
        loop {
            if *self.links.isolated.borrow() {
                return Ok(());
            }
            while let Some(frame) = frames.next()? {
                if let Some(subjects) = frame.subjects {
                    peer.take(subjects);
                }
            }
            // May wait for slow subscribers, which applies backpressure to the peer.
            peer.end_batch().await;
            // A connection that the peer has given up may arrive late and replace its successor.
            // The peer must then connect again, or its subscriptions would stay unknown.
            if peer.is_replaced() {
                return Ok(());
            }
            self.keep_alive(link, KeepaliveRate::Fast, &mut keepalive_at).await?;
            if timeout(settings.idle_timeout(), frames.read(link)).await?? == 0 {
                return Ok(());
            }
        }
    }

    /// Sends a keepalive that asks for `rate` if one is due, and schedules the next.
    async fn keep_alive(
        &self,
        link: &mut Accepted,
        rate: KeepaliveRate,
        due: &mut Instant,
    ) -> io::Result<()> {
        if Instant::now() >= *due {
            link.write_all(&[rate as u8]).await?;
            link.flush().await?;
            *due = Instant::now() + self.links.settings.wire.keepalive_interval;
        }
        Ok(())
    }

    /// Reads the preface and the hello.
    async fn greet(&self, link: &mut Accepted) -> Result<(Frames, Hello), Ended> {
        link.read_exact(&mut [0; LINK.len()]).await?;
        let mut frames = Frames::new(HELLO_BYTES_MAX);
        let first = loop {
            if let Some(frame) = frames.next()? {
                break frame;
            }
            if frames.read(link).await? == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
        };
        let no_hello = || Ended::Refused("the first frame of a peer has no hello".to_owned());
        let hello = first.hello.ok_or_else(no_hello)?;
        self.check(hello)?;
        if self.links.generations().on_hello(hello.recipient_generation) {
            let why = format!("node {} runs on an older copy of its data folder", hello.to);
            return Err(Ended::Refused(why));
        }
        self.take_vitals(&first, NodeId(hello.from));
        frames.codec.set_max_frame_length(self.links.settings.wire.message_bytes_max);
        Ok((frames, hello))
    }

    fn take_vitals(&self, frame: &PeerFrame, from: NodeId) {
        if let Some(vitals) = frame.vitals {
            if let Some(generation) = vitals.generation {
                self.links.generations().on_report(from, generation);
            }
            self.links.alive.sink.on_vitals(from, atoll_wire::vitals::decode(vitals));
        }
    }

    fn take(&self, frame: PeerFrame, from: NodeId) -> Result<(), Ended> {
        self.take_vitals(&frame, from);
        let stats = self.links.stats();
        add(&stats.frames_received, 1);
        add(&stats.messages_received, frame.messages.len());
        let mut messages = Vec::with_capacity(frame.messages.len());
        for message in frame.messages {
            match decode(message) {
                Ok(message) => messages.push(checked(message, from)?),
                Err(error) => {
                    // A message of a newer build: skip it and keep the rest of the frame.
                    add(&stats.unreadable, 1);
                    tracing::debug!(peer = %from, %error, "a message from a peer was skipped");
                }
            }
        }
        if !messages.is_empty() {
            self.links.alive.sink.deliver(from, messages);
        }
        Ok(())
    }

    /// Checks a peer's hello (LINK-3).
    fn check(&self, hello: Hello) -> Result<(), Ended> {
        let us = self.links.identity();
        let (format, newest) = (ClusterFormat(hello.format.into()), ClusterFormat::NEWEST);
        if format < ClusterFormat::OLDEST || format > newest {
            return Err(Ended::Refused(format!(
                "peer link refused: node {} uses cluster format {format}, the build of node {} \
                 supports {} to {newest}",
                hello.from,
                us.node,
                ClusterFormat::OLDEST
            )));
        }
        if hello.cluster != us.cluster {
            return Err(Ended::Refused(format!(
                "peer link refused: node {} belongs to cluster {:016x}, node {} to cluster {:016x} \
                 {OTHER_CLUSTER}",
                hello.from, hello.cluster, us.node, us.cluster
            )));
        }
        if hello.to != us.node.0 {
            return Err(Ended::Refused(format!(
                "peer link refused: node {} looked for node {} at the address of node {}",
                hello.from, hello.to, us.node
            )));
        }
        let from = NodeId(hello.from);
        if !self.links.knows(from) {
            return Err(Ended::Refused(format!(
                "peer link refused: node {from} is not a member that node {} knows",
                us.node
            )));
        }
        Ok(())
    }
}

/// The node that has opened a link, once the first bytes of the connection contain its hello.
#[must_use]
pub fn sender_of_link(greeting: &[u8]) -> Option<NodeId> {
    let mut frames = Frames::new(HELLO_BYTES_MAX);
    frames.held.extend_from_slice(greeting.strip_prefix(LINK)?);
    Some(NodeId(frames.next().ok()??.hello?.from))
}

/// The keepalives that this node needs on a link.
fn rate_of(hello: &Hello, partners: &Partners) -> KeepaliveRate {
    partners.rate_from(NodeId(hello.from))
}

/// Waits until the link needs another rate than `rate`. Cancel safe: yes.
async fn other_rate(
    hello: &Hello,
    partners: &mut watch::Receiver<Partners>,
    rate: KeepaliveRate,
) -> KeepaliveRate {
    while partners.changed().await.is_ok() {
        let wanted = rate_of(hello, &partners.borrow_and_update());
        if wanted != rate {
            return wanted;
        }
    }
    std::future::pending().await
}

/// Splits the bytes of a link into frames.
struct Frames {
    codec: LengthDelimitedCodec,
    held: BytesMut,
    /// Space for one read.
    read_bytes: usize,
}

impl Frames {
    fn new(bytes_max: usize) -> Self {
        let codec = LengthDelimitedCodec::builder().max_frame_length(bytes_max).new_codec();
        Self { codec, held: BytesMut::new(), read_bytes: READ_BYTES }
    }

    /// Reads into the buffer and returns the number of bytes, 0 at EOF. Cancel safe: yes.
    async fn read(&mut self, link: &mut Accepted) -> io::Result<usize> {
        if self.held.capacity() - self.held.len() < self.read_bytes / 4 {
            self.held.reserve(self.read_bytes);
        }
        link.read_buf(&mut self.held).await
    }

    /// Returns the next frame, if it is complete.
    fn next(&mut self) -> io::Result<Option<PeerFrame>> {
        let Some(frame) = self.codec.decode(&mut self.held)? else { return Ok(None) };
        Ok(Some(PeerFrame::decode(frame.freeze())?))
    }
}

/// Why this side ended a link.
#[derive(Debug, thiserror::Error)]
enum Ended {
    #[error("{0}")]
    Refused(String),
    #[error("peer link broken: {0}")]
    Broken(#[from] io::Error),
    #[error("peer link broken: read timed out")]
    Silent(#[from] Elapsed),
}

/// Checks that the sender in a Raft message is the node that sent the hello.
fn checked(message: PeerMessage, from: NodeId) -> Result<PeerMessage, Ended> {
    if let PeerBody::Raft(raft) = &message.body
        && raft.from != from
    {
        return Err(Ended::Refused(format!(
            "message for shard {} came from node {from} but names node {} as its sender",
            message.shard, raft.from
        )));
    }
    Ok(message)
}

/// Counts an open link of a peer for as long as it exists and is not silent.
struct Opened {
    alive: Arc<Liveness>,
    node: NodeId,
    counts: bool,
}

impl Opened {
    fn new(alive: Arc<Liveness>, node: NodeId) -> Self {
        alive.inbound(node, true);
        Self { alive, node, counts: true }
    }

    fn count(&mut self, is_heard: bool) {
        if std::mem::replace(&mut self.counts, is_heard) != is_heard {
            self.alive.inbound(self.node, is_heard);
        }
    }
}

impl Drop for Opened {
    fn drop(&mut self) {
        self.count(false);
    }
}

impl Peer for Receiver {
    async fn node_token(
        &self,
        _: Request<NodeTokenRequest>,
    ) -> Result<Response<NodeTokenReply>, Status> {
        if (self.is_closed)() {
            return Err(Status::permission_denied(CLOSED));
        }
        Ok(Response::new(NodeTokenReply { token: self.node_token.expose().to_owned() }))
    }

    async fn founding(
        &self,
        request: Request<FoundingRequest>,
    ) -> Result<Response<FoundingReply>, Status> {
        let us = self.links.identity();
        let FoundingRequest { cluster, from } = request.into_inner();
        if cluster != us.cluster {
            return Err(Status::failed_precondition(format!(
                "node {from} belongs to cluster {cluster:016x}, node {} to cluster {:016x}",
                us.node, us.cluster
            )));
        }
        let Some(is_new) = &self.is_new else {
            return Err(Status::unimplemented("this node serves no bootstrap checks"));
        };
        Ok(Response::new(FoundingReply { cluster, is_new: is_new().await }))
    }
}
