//! A link over the network: one bidirectional gRPC stream of request and response frames.
//!
//! If a node's client address can't be reached, another node tries its peer address. Then any client
//! asks the nodes that it is connected to for a relayed session, and uses that until the direct way
//! works again.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use atoll_base::{ClusterFormat, Code, Failure, NodeId, Time};
use atoll_cluster::catalog::NodeRecord;
use atoll_cluster::{CallerId, RequestBody, ShardRequest};
use atoll_transport::call::{decode_answer, encode_call};
use atoll_transport::limits::{
    CLUSTER, FOLLOWS_SPLITS, MESSAGE_BYTES_MAX, NODE, RELAY_TO, WireLimits,
};
use atoll_transport::resolve::resolve;
use atoll_transport::status::from_status;
use atoll_transport::stub::etcdserverpb::auth_client::AuthClient;
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_transport::stub::v1::session_client::SessionClient;
use atoll_transport::{Tls, connect, root_cause, wrong_port};
use atoll_wire::etcd::etcdserverpb::AuthStatusRequest;
use atoll_wire::v1::{ClientFrame, ClusterStatusRequest, ServerFrame};
use bytes::Bytes;
use futures_util::future::{join_all, select_ok};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::directory::Directory;
use super::{
    AnswerSource, BoxFuture, Call, CallSink, Connection, Connector, Credentials, Link, NodeInfo,
    Reply, USERS_OF_CALLS,
};
use crate::address::has_port;
use crate::observer::as_reply;

/// Frames that may wait for flow control. Small, because calls are batched only while they are
/// still in the connection's queue.
const FRAMES_QUEUED: usize = 2;
/// Target size of a frame.
const FRAME_BYTES: usize = 1 << 20;
/// Framing overhead per call, in bytes.
const CALL_OVERHEAD: usize = 16;
/// How long a connection attempt has before the next way is tried beside it (as in RFC 8305).
const HEAD_START: Duration = Duration::from_millis(250);
/// How often the direct way is tried while a session is relayed.
const DIRECT_RETRY: Duration = Duration::from_secs(10);

/// Connects to nodes by `host:port`.
#[derive(Clone)]
pub struct RemoteLinks {
    limits: WireLimits,
    tls: Option<Tls>,
    credentials: Credentials,
    directory: Arc<Directory>,
}

impl RemoteLinks {
    /// Returns the user that the client's certificate names, if it has one.
    #[doc(hidden)]
    #[must_use]
    pub fn certified_name(&self) -> Option<String> {
        self.tls.as_ref()?.common_name()
    }

    /// Creates a connector with a message size limit and a connect timeout.
    #[must_use]
    pub fn new(message_bytes_max: usize, connect_timeout: Duration) -> Self {
        let limits = WireLimits { message_bytes_max, connect_timeout, ..WireLimits::default() };
        Self { limits, tls: None, credentials: Credentials::default(), directory: Arc::default() }
    }

    /// Sends these credentials with all calls.
    #[must_use]
    pub fn with_credentials(self, credentials: Credentials) -> Self {
        Self { credentials: credentials.for_any_cluster(), ..self }
    }

    /// Encrypts the connections, if there are certificates.
    #[must_use]
    pub fn with_tls(mut self, tls: Option<Tls>) -> Self {
        self.tls = tls;
        self
    }

    /// Sets the cluster's nodes, so that a node can be reached at its peer port or through a relay.
    #[doc(hidden)]
    pub fn set_nodes<'a>(&self, mut nodes: impl Iterator<Item = &'a NodeRecord>) {
        self.directory.set_nodes(&mut nodes);
    }

    /// As [`Connector::link`]. If a node is given, the link refuses any other.
    #[doc(hidden)]
    pub fn link_to(&self, node: Option<NodeId>, address: &str) -> Result<Arc<dyn Link>, Failure> {
        let refused = |why: &dyn std::fmt::Display| {
            let text = format!("\"{address}\" is not host:port, for example 127.0.0.1:7400: {why}");
            Failure::new(Code::InvalidArgument, text)
        };
        if !has_port(address) {
            return Err(refused(&"it has no port from 1 to 65535"));
        }
        self.limits.endpoint(address).map_err(|error| refused(&error))?;
        let (links, address) = (self.clone(), address.to_owned());
        Ok(Arc::new(RemoteLink { links, address, node, direct: Arc::default() }))
    }

    /// Whether this address of a node has last led to another node.
    #[doc(hidden)]
    #[must_use]
    pub fn leads_to_other_node(&self, address: &str) -> bool {
        self.directory.leads_to_other_node(address)
    }

    /// Returns the node that has this client address, by the catalog.
    #[doc(hidden)]
    #[must_use]
    pub fn node_at(&self, address: &str) -> Option<NodeId> {
        Some(self.directory.node(address)?.0)
    }

    /// Whether a node of another cluster than this client's responds at the address.
    #[doc(hidden)]
    pub async fn leads_to_other_cluster(&self, address: &str) -> bool {
        let Ok(channel) = self.connect(address).await else { return false };
        let request = self.credentials.without_login().request(AuthStatusRequest {});
        let refusal = AuthClient::new(channel).auth_status(request).await.err();
        refusal.is_some_and(|status| status.metadata().contains_key(CLUSTER))
    }

    /// Asks the node at `address` to open a session with each of `nodes`, as it does for its own calls.
    /// Returns why it can't, for each node that it does not reach within `timeout`.
    #[doc(hidden)]
    pub async fn unreached_from(
        &self,
        address: &str,
        nodes: &[NodeId],
        timeout: Duration,
    ) -> Vec<(NodeId, String)> {
        let (links, address) = (self.clone(), address.to_owned());
        let link = RemoteLink { links, address, node: None, direct: Arc::default() };
        // A node that this client can't reach has a finding of its own.
        let Ok(channel) = self.connect(&link.address).await else { return Vec::new() };
        let why_not = async |node: &NodeId| match tokio::time::timeout(
            timeout,
            link.open(&channel, Some(*node)),
        )
        .await
        {
            Ok(opened) => Some((*node, opened.err()?.message)),
            Err(_) => Some((*node, format!("no response within {timeout:?}"))),
        };
        join_all(nodes.iter().map(why_not)).await.into_iter().flatten().collect()
    }

    /// Connects to the node with this client address. The error is the cause.
    async fn connect(&self, address: &str) -> Result<Channel, String> {
        let at = async |address: &str| {
            let endpoint = self.limits.endpoint(address).map_err(|error| root_cause(&error))?;
            connect(&endpoint, self.tls.as_ref()).await.map_err(|error| root_cause(&error))
        };
        let node = self.directory.node(address).filter(|_| self.credentials.is_node());
        let peer_port = async { at(&node?.1).await.ok() };
        let destination = self.directory.destination(address);
        first_of(at(&destination), HEAD_START, peer_port).await
    }
}

/// Runs `preferred`, and also `other` once that has failed or has taken `head_start`. Returns the
/// first success, or else the error of `preferred`.
async fn first_of<T, E>(
    preferred: impl Future<Output = Result<T, E>>,
    head_start: Duration,
    other: impl Future<Output = Option<T>>,
) -> Result<T, E> {
    let (mut preferred, mut other) = (pin!(preferred), pin!(other));
    let result = match tokio::time::timeout(head_start, &mut preferred).await {
        Ok(result) => result,
        Err(_) => tokio::select! {
            biased;
            result = &mut preferred => result,
            found = &mut other => return match found {
                Some(found) => Ok(found),
                None => preferred.await,
            },
        },
    };
    match result {
        Ok(found) => Ok(found),
        Err(error) => other.await.ok_or(error),
    }
}

impl Connector for RemoteLinks {
    fn link(&self, address: &str) -> Result<Arc<dyn Link>, Failure> {
        self.link_to(None, address)
    }

    fn credentials(&self) -> Credentials {
        self.credentials.clone()
    }

    fn channel<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<Channel, Failure>> {
        Box::pin(async move {
            // Unlike a session, the caller makes no later attempt that could use a slow answer.
            let _ = resolve(&self.directory.destination(address)).await;
            self.connect(address).await.map_err(|cause| {
                Failure::new(Code::Unreachable, format!("connect to {address} failed: {cause}"))
            })
        })
    }

    fn facts<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<NodeInfo, Failure>> {
        Box::pin(async move {
            let unreachable = |cause| Failure::new(Code::Unreachable, cause);
            let channel = self.connect(address).await.map_err(unreachable)?;
            let admin = AdminClient::new(channel.clone());
            let credentials = self.credentials().for_node(self.node_at(address));
            let call = credentials.call(&channel, |token| async {
                let (sent_ms, request) =
                    (wall_clock_ms(), token.request(ClusterStatusRequest { all: false }));
                Ok((sent_ms, admin.clone().cluster_status(request).await?.into_inner()))
            });
            let (sent_ms, status) = call.await?;
            let own = status.nodes.into_iter().next().ok_or_else(|| {
                Failure::new(Code::Internal, format!("node at {address} returned no status"))
            })?;
            // Versions that only support format 1 leave these fields at 0.
            let format = |number: u32| ClusterFormat(u64::from(number.max(1)));
            Ok(NodeInfo {
                version: own.version,
                format_max: format(own.format_max),
                format: format(own.format),
                uptime: Duration::from_millis(own.uptime_ms),
                clock_offset_ms: clock_offset_ms(own.clock_ms, sent_ms, wall_clock_ms()),
                disk_used_bytes: own.disk_used_bytes,
                disk_free_bytes: own.disk_free_bytes,
                memory_bytes: own.memory_bytes,
            })
        })
    }
}

fn wall_clock_ms() -> i64 {
    std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_millis() as i64)
}

/// The distance of a node's clock from the interval in which it was read, so that a slow response
/// is not mistaken for an offset.
fn clock_offset_ms(clock_ms: i64, sent_ms: i64, received_ms: i64) -> Option<i64> {
    (clock_ms > 0).then(|| clock_ms - clock_ms.max(sent_ms).min(received_ms))
}

/// Calls one node over the network.
#[derive(Clone)]
pub struct RemoteLink {
    links: RemoteLinks,
    address: String,
    /// The node that is meant. The link of a seed takes any.
    node: Option<NodeId>,
    /// The direct session that has ended a relayed one, for the next connection.
    direct: Arc<Mutex<Option<Connection>>>,
}

impl Link for RemoteLink {
    fn connect(&self) -> BoxFuture<'_, Result<Connection, Failure>> {
        Box::pin(async {
            let opened = self.direct.lock().unwrap_or_else(PoisonError::into_inner).take();
            match opened {
                Some(connection) => Ok(connection),
                None => first_of(self.connect_directly(), HEAD_START * 2, self.find_relay()).await,
            }
        })
    }
}

impl RemoteLink {
    /// Only an open session shows that the way works: a proxy may accept any connection.
    async fn connect_directly(&self) -> Result<Connection, Failure> {
        let start = std::time::Instant::now();
        let attempt = async {
            let channel = self.links.connect(&self.address).await.map_err(|cause| {
                Failure::new(Code::Unreachable, format!("connect failed: {cause}"))
            })?;
            Ok((self.open(&channel, None).await?, channel))
        };
        let ((calls, stream), channel) = match attempt.await {
            Ok(opened) => opened,
            Err(failure) => return Err(self.explain(failure, start).await),
        };
        let _channel = self.links.directory.on_connected(&self.address, channel);
        let answers = RemoteResponses { stream, _channel };
        Ok(Connection { calls: Box::new(calls), answers: Box::new(answers) })
    }

    /// Names the certificate or the port, if that made the attempt fail which began at `start`.
    async fn explain(&self, mut failure: Failure, start: std::time::Instant) -> Failure {
        let tls = self.links.tls.as_ref();
        // The catalog has the right ports, so only an address that the user gave can be wrong.
        let may_be_wrong = self.links.directory.node(&self.address).is_none()
            && matches!(failure.code, Code::Unreachable | Code::Indeterminate | Code::Internal)
            && start.elapsed() < wrong_port::TIMEOUT;
        if let Some(reason) = tls.and_then(|tls| tls.refusal_since(start)) {
            failure.message = reason;
        } else if may_be_wrong && let Some(port) = wrong_port::describe(&self.address, tls).await {
            port.clone_into(&mut failure.message);
        }
        failure
    }

    async fn find_relay(&self) -> Option<Connection> {
        let node = self.node.or_else(|| Some(self.links.directory.node(&self.address)?.0))?;
        let relays = self.links.directory.relays(&self.address);
        if relays.is_empty() {
            return None;
        }
        let attempts = relays.iter().map(|relay| Box::pin(self.open(relay, Some(node))));
        let ((mut calls, stream), _) = select_ok(attempts).await.ok()?;
        tracing::debug!(address = self.address, "the session is relayed");
        let unrepeatable = calls.unrepeatable.insert(Arc::default()).clone();
        let direct = Box::pin(self.clone().await_direct(unrepeatable.clone()));
        let answers = RelayedResponses { stream, direct, unrepeatable };
        Some(Connection { calls: Box::new(calls), answers: Box::new(answers) })
    }

    /// Completes when a direct session is open, and the relayed one can end without harm.
    async fn await_direct(self, unrepeatable: Arc<Unrepeatable>) {
        loop {
            tokio::time::sleep(DIRECT_RETRY).await;
            if let Ok(connection) = self.connect_directly().await
                && unrepeatable.lock().unwrap_or_else(PoisonError::into_inner).is_empty()
            {
                *self.direct.lock().unwrap_or_else(PoisonError::into_inner) = Some(connection);
                return;
            }
        }
    }

    /// Opens a session with the node of `channel`, or through it with the node `relay_to`.
    async fn open(
        &self,
        channel: &Channel,
        relay_to: Option<NodeId>,
    ) -> Result<(RemoteCalls, Streaming<ServerFrame>), Failure> {
        let bytes_max = self.links.limits.message_bytes_max;
        let client = SessionClient::new(channel.clone())
            .max_decoding_message_size(bytes_max)
            .max_encoding_message_size(bytes_max);
        let call = self.links.credentials.call(channel, |token| async {
            let (frames, receiver) = mpsc::channel(FRAMES_QUEUED);
            let mut request = token.request(ReceiverStream::new(receiver));
            request.metadata_mut().insert(FOLLOWS_SPLITS, 1_u16.into());
            if let Some(node) = relay_to {
                request.metadata_mut().insert(RELAY_TO, node.0.into());
            }
            Ok((frames, client.clone().open(request).await?))
        });
        let (frames, opened) = call.await?;
        self.links.credentials.stay_with_cluster(opened.metadata())?;
        let reached = opened.metadata().get(NODE).and_then(|it| it.to_str().ok()?.parse().ok());
        if let (None, Some(meant), Some(reached)) = (relay_to, self.node, reached.map(NodeId)) {
            self.links.directory.on_reached(&self.address, reached == meant);
            if reached != meant {
                let text = format!("the address of node {meant} leads to node {reached}");
                return Err(Failure::new(Code::Unreachable, text));
            }
        }
        if relay_to.is_some() && !opened.metadata().contains_key(RELAY_TO) {
            return Err(Failure::new(Code::Unsupported, "the node's build relays no sessions"));
        }
        let theirs = opened.metadata().get(MESSAGE_BYTES_MAX).and_then(|v| v.to_str().ok());
        let bytes_max = bytes_max.min(theirs.and_then(|v| v.parse().ok()).unwrap_or(usize::MAX));
        let calls = RemoteCalls { frames, bytes_max, started: Instant::now(), unrepeatable: None };
        Ok((calls, opened.into_inner()))
    }
}

/// The ids of the open calls of a relayed session whose outcome would be unknown if it ended.
type Unrepeatable = Mutex<BTreeSet<u64>>;

struct RemoteCalls {
    unrepeatable: Option<Arc<Unrepeatable>>,
    frames: mpsc::Sender<ClientFrame>,
    bytes_max: usize,
    /// Zero of the clock on which deadlines are encoded.
    started: Instant,
}

impl RemoteCalls {
    /// Encodes a call and checks its size.
    fn encode(&self, call: Call, now: Time) -> Result<Bytes, Failure> {
        let deadline = call.deadline.saturating_duration_since(self.started);
        let request = ShardRequest {
            origin: CallerId(0),
            id: call.id,
            shard: call.shard,
            epoch: call.epoch,
            deadline: Time::ZERO.after(deadline),
            body: call.body,
        };
        let mut encoded = encode_call(request, now)?;
        if let Ok(Some(user)) = USERS_OF_CALLS.try_with(|users| users.get(&encoded.id).copied()) {
            encoded.user = Some(user.0);
        }
        let wire = encoded.encode_to_vec();
        let bytes = wire.len() + CALL_OVERHEAD;
        if bytes > self.bytes_max {
            let max = self.bytes_max;
            let text = format!("the call has {bytes} bytes, the message size limit is {max}");
            return Err(Failure::new(Code::TooLarge, text));
        }
        Ok(wire.into())
    }

    async fn send_frame(&self, calls: Vec<Bytes>) -> Result<(), Failure> {
        let closed = |_| Failure::new(Code::Indeterminate, "the stream was closed");
        self.frames.send(ClientFrame { calls }).await.map_err(closed)
    }
}

impl CallSink for RemoteCalls {
    fn send<'a>(
        &'a mut self,
        calls: &'a mut Vec<Call>,
        refused: &'a mut Vec<Reply>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let now = Time::ZERO.after(self.started.elapsed());
            let frame_max = FRAME_BYTES.min(self.bytes_max);
            let (mut frame, mut size) = (Vec::with_capacity(calls.len()), 0);
            for call in calls.drain(..) {
                let (id, is_leaderless) =
                    (call.id, matches!(call.body, RequestBody::Leaderless(_)));
                let wire = match self.encode(call, now) {
                    Ok(wire) => wire,
                    Err(failure) => {
                        refused.push((id, Err(failure)));
                        continue;
                    }
                };
                if let Some(open) = self.unrepeatable.as_ref().filter(|_| is_leaderless) {
                    open.lock().unwrap_or_else(PoisonError::into_inner).insert(id);
                }
                let bytes = wire.len() + CALL_OVERHEAD;
                if size + bytes > frame_max && !frame.is_empty() {
                    self.send_frame(std::mem::take(&mut frame)).await?;
                    size = 0;
                }
                size += bytes;
                frame.push(wire);
            }
            if !frame.is_empty() {
                self.send_frame(frame).await?;
            }
            Ok(())
        })
    }
}

struct RemoteResponses {
    stream: Streaming<ServerFrame>,
    /// Keeps the connection in the directory.
    _channel: Arc<Channel>,
}

impl AnswerSource for RemoteResponses {
    fn receive<'a>(&'a mut self, out: &'a mut Vec<Reply>) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(receive(&mut self.stream, out))
    }
}

struct RelayedResponses {
    stream: Streaming<ServerFrame>,
    /// Completes when the relay is no longer needed.
    direct: BoxFuture<'static, ()>,
    unrepeatable: Arc<Unrepeatable>,
}

impl AnswerSource for RelayedResponses {
    fn receive<'a>(&'a mut self, out: &'a mut Vec<Reply>) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            tokio::select! {
                received = receive(&mut self.stream, out) => {
                    let mut open = self.unrepeatable.lock().unwrap_or_else(PoisonError::into_inner);
                    out.iter().for_each(|(id, _)| _ = open.remove(id));
                    received
                }
                () = &mut self.direct => {
                    self.direct = Box::pin(std::future::pending());
                    Err(Failure::new(Code::Indeterminate, "a direct connection replaces the relay"))
                }
            }
        })
    }
}

async fn receive(stream: &mut Streaming<ServerFrame>, out: &mut Vec<Reply>) -> Result<(), Failure> {
    let frame = stream.message().await.map_err(|status| from_status(&status))?;
    let closed = || Failure::new(Code::Indeterminate, "the node closed the connection");
    let ServerFrame { answers, stages } = frame.ok_or_else(closed)?;
    out.extend(answers.into_iter().map(decode_answer).chain(stages.iter().map(as_reply)));
    Ok(())
}
