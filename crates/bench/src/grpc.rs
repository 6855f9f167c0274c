//! A lightweight gRPC client for all loads over etcd's API.
//!
//! The load generator shares a host with the servers, so its CPU use distorts the result. This
//! client uses HTTP/2 streams directly: prebuilt headers, one buffer per request, responses decoded
//! in place. One task drives a connection and batches the requests and window updates of callers
//! that woke together. A broken or idle connection fails its calls; the next call reconnects.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{Instant, Sleep, sleep};
use tonic::codegen::http::{HeaderMap, Request, header};
use tonic::{Code, Status};

/// The connect timeout, and the idle timeout of a connection. A timer per call would add a few
/// percent to its cost.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The receive windows of a stream and of a connection.
const WINDOW_BYTES: u32 = 2 << 20;
const WINDOW_BYTES_ALL: u32 = 16 << 20;
/// Bytes before a message: whether it is compressed, and its length.
const PREFIX: usize = 5;
/// The largest message accepted.
const MESSAGE_BYTES_MAX: usize = 64 << 20;

/// A connection to a server on this machine. Clones share it.
#[derive(Clone)]
pub(crate) struct Connection {
    port: u16,
    open: Arc<Mutex<Open>>,
}

struct Open {
    sender: SendRequest<Bytes>,
    driver: JoinHandle<()>,
}

impl Drop for Open {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

/// The request headers of one method.
#[derive(Clone)]
pub(crate) struct Call {
    head: Request<()>,
}

impl Call {
    /// Builds the headers; `path` is `/package.Service/Method`.
    pub(crate) fn new(port: u16, path: &'static str) -> Result<Self> {
        let head = Request::post(format!("http://127.0.0.1:{port}{path}"))
            .header(header::CONTENT_TYPE, "application/grpc")
            .header(header::TE, "trailers");
        Ok(Self { head: head.body(())? })
    }
}

impl Connection {
    /// Opens a connection.
    pub(crate) async fn open(port: u16) -> Result<Self> {
        Ok(Self { port, open: Arc::new(Mutex::new(Open::new(port).await?)) })
    }

    /// Makes a unary call. A server error is a [`Status`]. Cancel safe: the stream is reset.
    pub(crate) async fn unary<A: Message + Default>(
        &self,
        call: &Call,
        message: &impl Message,
    ) -> Result<A> {
        let (mut stream, response) = self.begin(call).await?;
        stream.send_data(framed(message), true)?;
        let mut responses = Responses::to(response, stream).await?;
        let answer = responses.next().await?.context("a call was answered with no message")?;
        ensure!(responses.next::<A>().await?.is_none(), "a call was answered twice");
        Ok(answer)
    }

    /// Sends all messages, leaves the stream open and returns its responses.
    pub(crate) async fn stream(
        &self,
        call: &Call,
        messages: impl Iterator<Item = impl Message>,
    ) -> Result<Responses> {
        let (mut stream, response) = self.begin(call).await?;
        for message in messages {
            stream.send_data(framed(&message), false)?;
        }
        Responses::to(response, stream).await
    }

    async fn begin(&self, call: &Call) -> Result<(SendStream<Bytes>, ResponseFuture)> {
        // A fresh handle has no pending request, so it is ready at once.
        let mut sender = self.sender().await?;
        let (response, stream) = sender.send_request(call.head.clone(), false)?;
        Ok((stream, response))
    }

    async fn sender(&self) -> Result<SendRequest<Bytes>> {
        let mut open = self.open.lock().await;
        if open.driver.is_finished() {
            *open = Open::new(self.port).await?;
        }
        Ok(open.sender.clone())
    }
}

impl Open {
    async fn new(port: u16) -> Result<Self> {
        let opened = async {
            let stream = TcpStream::connect(("127.0.0.1", port)).await?;
            stream.set_nodelay(true)?;
            let builder = h2::client::Builder::new()
                .initial_window_size(WINDOW_BYTES)
                .initial_connection_window_size(WINDOW_BYTES_ALL)
                .enable_push(false)
                .handshake(Plain::new(stream, IDLE_TIMEOUT));
            Ok::<_, anyhow::Error>(builder.await?)
        };
        let opened = tokio::time::timeout(IDLE_TIMEOUT, opened).await;
        let (sender, connection) = opened.context("a connection took too long to open")??;
        let driver = tokio::spawn(async move {
            // Calls in progress receive the error.
            let _ = connection.await;
        });
        Ok(Self { sender, driver })
    }
}

/// The responses of one stream.
pub(crate) struct Responses {
    body: RecvStream,
    /// Received bytes not yet decoded.
    held: Bytes,
    /// Dropping this ends the stream.
    _requests: SendStream<Bytes>,
}

impl Responses {
    async fn to(response: ResponseFuture, requests: SendStream<Bytes>) -> Result<Self> {
        let (head, body) = response.await?.into_parts();
        ensure!(head.status.is_success(), "a call was answered with HTTP status {}", head.status);
        if head.headers.contains_key(Status::GRPC_STATUS) {
            succeeded(&head.headers)?;
        }
        Ok(Self { body, held: Bytes::new(), _requests: requests })
    }

    /// The next message; `None` once the stream has ended with status OK.
    pub(crate) async fn next<A: Message + Default>(&mut self) -> Result<Option<A>> {
        if !self.hold(PREFIX).await? {
            ensure!(self.held.is_empty(), "a response ends after {} bytes", self.held.len());
            let trailers = self.body.trailers().await?;
            succeeded(&trailers.context("a call ended without a status")?)?;
            return Ok(None);
        }
        let is_compressed = self.held.get_u8() != 0;
        let length = self.held.get_u32() as usize;
        ensure!(!is_compressed, "unexpected compressed response");
        ensure!(length <= MESSAGE_BYTES_MAX, "a message of {length} bytes: {MESSAGE_BYTES_MAX}");
        ensure!(self.hold(length).await?, "a response of {length} bytes is truncated");
        Ok(Some(A::decode(self.held.split_to(length))?))
    }

    /// Reads until `length` bytes are buffered; false when the stream ends first.
    async fn hold(&mut self, length: usize) -> Result<bool> {
        if self.held.is_empty() && length > 0 {
            let Some(piece) = self.piece().await? else { return Ok(false) };
            self.held = piece;
        }
        if self.held.len() >= length {
            return Ok(true);
        }
        let mut whole = BytesMut::with_capacity(length);
        whole.extend_from_slice(&self.held);
        let mut is_enough = false;
        while !is_enough && let Some(piece) = self.piece().await? {
            whole.extend_from_slice(&piece);
            is_enough = whole.len() >= length;
        }
        self.held = whole.freeze();
        Ok(is_enough)
    }

    /// The next non-empty chunk.
    async fn piece(&mut self) -> Result<Option<Bytes>> {
        while let Some(piece) = self.body.data().await {
            let piece = piece?;
            if !piece.is_empty() {
                self.body.flow_control().release_capacity(piece.len())?;
                return Ok(Some(piece));
            }
        }
        Ok(None)
    }
}

/// Checks the gRPC status in the trailers.
fn succeeded(trailers: &HeaderMap) -> Result<()> {
    if trailers.get(Status::GRPC_STATUS).is_some_and(|status| status == "0") {
        return Ok(());
    }
    match Status::from_header_map(trailers) {
        Some(status) if status.code() == Code::Ok => Ok(()),
        Some(status) => Err(status.into()),
        None => bail!("a call ended without a status"),
    }
}

fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("requests have far less than 4 GiB"));
    message.encode(&mut bytes).expect("the buffer has the encoded length");
    bytes.freeze()
}

/// A TCP stream without vectored writes, which makes `h2` coalesce frames of up to a kilobyte.
/// Reads fail after the idle timeout.
struct Plain {
    stream: TcpStream,
    idle_timeout: Duration,
    look_at: Pin<Box<Sleep>>,
    /// Bytes were sent or received since the timer was set.
    is_used: bool,
}

impl Plain {
    fn new(stream: TcpStream, idle_timeout: Duration) -> Self {
        Self { stream, idle_timeout, look_at: Box::pin(sleep(idle_timeout)), is_used: false }
    }
}

impl AsyncRead for Plain {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, buf);
        self.is_used |= read.is_ready();
        while read.is_pending() && self.look_at.as_mut().poll(cx).is_ready() {
            if !std::mem::take(&mut self.is_used) {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
            let next = Instant::now() + self.idle_timeout;
            self.look_at.as_mut().reset(next);
        }
        read
    }
}

impl AsyncWrite for Plain {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        piece: &[u8],
    ) -> Poll<io::Result<usize>> {
        // Idle time before a request must not count against it.
        self.is_used = true;
        Pin::new(&mut self.stream).poll_write(cx, piece)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests;
