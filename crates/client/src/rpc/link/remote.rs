//! A link over the network: one bidirectional gRPC stream of request and response frames.

use std::sync::Arc;
use std::time::Duration;

use atoll_base::{ClusterFormat, Code, Failure, Happened, Time};
use atoll_cluster::{CallerId, ShardRequest};
use atoll_transport::call::{decode_answer, encode_call};
use atoll_transport::limits::{FOLLOWS_SPLITS, MESSAGE_BYTES_MAX, WireLimits};
use atoll_transport::status::from_status;
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_transport::stub::v1::session_client::SessionClient;
use atoll_transport::{Tls, connect};
use atoll_wire::v1::{ClientFrame, ClusterStatusRequest, ServerFrame};
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use super::credentials::root_cause;
use super::{
    AnswerSource, BoxFuture, Call, CallSink, Connection, Connector, Credentials, Link, NodeInfo,
    Reply,
};
use crate::rpc::address::has_port;

/// Frames that may wait for flow control. Small, because calls are batched only while they are
/// still in the connection's queue.
const FRAMES_QUEUED: usize = 2;
/// Target size of a frame.
const FRAME_BYTES: usize = 1 << 20;
/// Framing overhead per call, in bytes.
const CALL_OVERHEAD: usize = 16;

/// Connects to nodes by `host:port`.
pub struct RemoteLinks {
    limits: WireLimits,
    tls: Option<Tls>,
    credentials: Credentials,
}

impl RemoteLinks {
    /// Creates a connector with a message size limit and a connect timeout.
    #[must_use]
    pub fn new(message_bytes_max: usize, connect_timeout: Duration) -> Self {
        let limits = WireLimits { message_bytes_max, connect_timeout, ..WireLimits::default() };
        Self { limits, tls: None, credentials: Credentials::default() }
    }

    /// Sends these credentials with all calls.
    #[must_use]
    pub fn with_credentials(self, credentials: Credentials) -> Self {
        Self { credentials, ..self }
    }

    /// Encrypts the connections, if there are certificates.
    #[must_use]
    pub fn with_tls(mut self, tls: Option<Tls>) -> Self {
        self.tls = tls;
        self
    }
}

impl Connector for RemoteLinks {
    fn link(&self, address: &str) -> Result<Arc<dyn Link>, Failure> {
        let refused = |why: &dyn std::fmt::Display| {
            let text = format!("\"{address}\" is not host:port, for example 127.0.0.1:7400: {why}");
            Failure::new(Code::InvalidArgument, text)
        };
        if !has_port(address) {
            return Err(refused(&"it has no port from 1 to 65535"));
        }
        let endpoint = self.limits.endpoint(address).map_err(|error| refused(&error))?;
        Ok(Arc::new(RemoteLink {
            endpoint,
            limits: self.limits,
            tls: self.tls.clone(),
            credentials: self.credentials(),
        }))
    }

    fn credentials(&self) -> Credentials {
        self.credentials.clone()
    }

    fn channel<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<Channel, Failure>> {
        Box::pin(async move {
            let unreachable = |error: tonic::transport::Error| {
                let text = format!("connect to {address} failed: {}", root_cause(&error));
                Failure::new(Code::Unreachable, text)
            };
            let endpoint = self.limits.endpoint(address).map_err(unreachable)?;
            connect(&endpoint, self.tls.as_ref()).await.map_err(unreachable)
        })
    }

    fn facts<'a>(&'a self, address: &'a str) -> BoxFuture<'a, Result<NodeInfo, Failure>> {
        Box::pin(async move {
            let unreachable =
                |e: tonic::transport::Error| Failure::new(Code::Unreachable, root_cause(&e));
            let endpoint = self.limits.endpoint(address).map_err(unreachable)?;
            let channel = connect(&endpoint, self.tls.as_ref()).await.map_err(unreachable)?;
            let admin = AdminClient::new(channel.clone());
            let call = self.credentials.call(&channel, |token| async {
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
pub struct RemoteLink {
    endpoint: Endpoint,
    limits: WireLimits,
    tls: Option<Tls>,
    credentials: Credentials,
}

impl Link for RemoteLink {
    fn connect(&self) -> BoxFuture<'_, Result<Connection, Failure>> {
        Box::pin(async {
            let start = std::time::Instant::now();
            let refusal = || self.tls.as_ref()?.refusal_since(start);
            let channel = connect(&self.endpoint, self.tls.as_ref()).await.map_err(|error| {
                let cause = refusal().unwrap_or_else(|| root_cause(&error));
                Failure::new(Code::Unreachable, format!("connect failed: {cause}"))
            })?;
            let bytes_max = self.limits.message_bytes_max;
            let client = SessionClient::new(channel.clone())
                .max_decoding_message_size(bytes_max)
                .max_encoding_message_size(bytes_max);
            let call = self.credentials.call(&channel, |token| async {
                let (frames, receiver) = mpsc::channel(FRAMES_QUEUED);
                let mut request = token.request(ReceiverStream::new(receiver));
                request.metadata_mut().insert(FOLLOWS_SPLITS, 1_u16.into());
                Ok((frames, client.clone().open(request).await?))
            });
            let (frames, opened) = call.await.map_err(|mut failure| {
                if let Some(reason) = refusal() {
                    failure.message = reason;
                } else if self.tls.is_none() && failure.happened == Happened::Maybe {
                    failure.message += " (a node with TLS closes plain connections)";
                }
                failure
            })?;
            let theirs = opened.metadata().get(MESSAGE_BYTES_MAX).and_then(|v| v.to_str().ok());
            let theirs = theirs.and_then(|v| v.parse().ok()).unwrap_or(usize::MAX);
            let stream = opened.into_inner();
            let bytes_max = bytes_max.min(theirs);
            let calls = RemoteCalls { frames, bytes_max, started: Instant::now() };
            Ok(Connection { calls: Box::new(calls), answers: Box::new(RemoteResponses { stream }) })
        })
    }
}

struct RemoteCalls {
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
        let wire = encode_call(request, now)?.encode_to_vec();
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
                let id = call.id;
                let wire = match self.encode(call, now) {
                    Ok(wire) => wire,
                    Err(failure) => {
                        refused.push((id, Err(failure)));
                        continue;
                    }
                };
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
}

impl AnswerSource for RemoteResponses {
    fn receive<'a>(&'a mut self, out: &'a mut Vec<Reply>) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let frame = self.stream.message().await.map_err(|status| from_status(&status))?;
            let closed = || Failure::new(Code::Indeterminate, "the node closed the connection");
            out.extend(frame.ok_or_else(closed)?.answers.into_iter().map(decode_answer));
            Ok(())
        })
    }
}
