//! Accepts connections and bounds the cost of idle, slow and unknown clients.
//!
//! A connection counts against the limit from accept to close; excess connections are closed at
//! once. The server gets a connection only after its first bytes match an accepted protocol. Other
//! bytes close it; a silent client costs one socket until the greeting timeout.
//!
//! Small writes are buffered until a flush or the next large write. An HTTP/2 response has several
//! frames, and this puts the frames of many responses into one packet.
//!
//! With certificates ([`Tls`]) all this happens inside of TLS.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, BytesMut};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_rustls::server::TlsStream;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::either::Either;

use crate::tls::{Callers, Tls, TlsIdentity};

/// The HTTP/2 connection preface (RFC 9113, 3.4).
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Prefixes of HTTP/1 requests.
const HTTP1: [&[u8]; 7] =
    [b"GET ", b"HEAD ", b"POST ", b"PUT ", b"DELETE ", b"OPTIONS ", b"PATCH "];
/// The preface of a peer link (`crate::link`).
pub(crate) const LINK: &[u8] = b"ATOLL LINK 1\r\n";
/// HTTP/1 has no pings, so TCP detects the dead client of an idle watch.
const HTTP1_KEEPALIVE: TcpKeepalive =
    TcpKeepalive::new().with_time(Duration::from_secs(30)).with_interval(Duration::from_secs(5));
/// A client that does not read its response for this long is disconnected.
#[cfg(target_os = "linux")]
const HTTP1_UNREAD_MAX: Duration = Duration::from_secs(60);
/// Delay before peeking at an incomplete preface again.
const PEEK_AGAIN: Duration = Duration::from_millis(20);

/// The pause after the operating system has refused a connection.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// Writes of this size bypass the buffer.
const LARGE: usize = 4 << 10;
/// Capacity of the write buffer, in bytes.
const HELD_MAX: usize = 16 << 10;

/// Bounds of one listener.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AcceptLimits {
    /// Maximum number of open connections.
    pub connections_max: usize,
    /// How long a client may take to send its preface.
    pub greeting_timeout: Duration,
    /// The accepted protocols.
    pub spoken: AcceptedProtocols,
}

/// Shows whether a listener can take another connection.
#[derive(Default, Debug)]
pub struct Capacity {
    places: OnceLock<Arc<Semaphore>>,
    /// The operating system has refused the last connection, usually for lack of file descriptors.
    is_failing: AtomicBool,
}

impl Capacity {
    /// Whether the next client would be refused.
    #[must_use]
    pub fn is_exhausted(&self) -> bool {
        self.is_failing.load(Relaxed)
            || self.places.get().is_some_and(|places| places.available_permits() == 0)
    }
}

/// The protocols that a listener accepts.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AcceptedProtocols {
    /// HTTP/2 only.
    Http2,
    /// HTTP/2 and HTTP/1.
    Http2AndGet,
    /// HTTP/2, and links between nodes.
    Http2AndLink,
}

/// The protocol of a connection, detected from its first bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    /// HTTP/2, whose keepalive detects dead clients.
    Http2,
    /// HTTP/1.
    Get,
    /// A link from another node.
    Link,
}

/// The result of protocol detection.
enum Detection {
    Known(Protocol),
    /// More bytes are needed.
    Incomplete,
}

impl AcceptedProtocols {
    /// Detects the protocol from the first bytes; `None` if no accepted protocol matches.
    fn detect(self, bytes: &[u8]) -> Option<Detection> {
        let (prefixes, other): (&[&[u8]], _) = match self {
            Self::Http2 => (&[], Protocol::Http2),
            Self::Http2AndGet => (&HTTP1, Protocol::Get),
            Self::Http2AndLink => (&[LINK], Protocol::Link),
        };
        let others = prefixes.iter().map(|prefix| (*prefix, other));
        let mut may_be = false;
        for (words, protocol) in others.chain([(PREFACE, Protocol::Http2)]) {
            if bytes.starts_with(words) {
                return Some(Detection::Known(protocol));
            }
            may_be |= words.starts_with(bytes) && !bytes.is_empty();
        }
        may_be.then_some(Detection::Incomplete)
    }
}

impl Default for AcceptLimits {
    fn default() -> Self {
        Self {
            connections_max: 10_000,
            greeting_timeout: Duration::from_secs(10),
            spoken: AcceptedProtocols::Http2,
        }
    }
}

/// A connection, plain or encrypted.
type Socket = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// A connection that counts against the limit until it is dropped.
#[derive(Debug)]
pub struct Accepted {
    stream: Socket,
    identity: TlsIdentity,
    /// Bytes read from TLS for protocol detection, which the next read returns.
    unread: BytesMut,
    /// The write buffer.
    held: BytesMut,
    protocol: Protocol,
    _permit: OwnedSemaphorePermit,
}

/// Returns the listener's connections, for `serve_with_incoming`. With `tls` they are encrypted and
/// restricted to the given callers. Dropping the stream stops accepting.
pub fn accept(
    listener: TcpListener,
    limits: AcceptLimits,
    tls: Option<(Tls, Callers)>,
    capacity: Arc<Capacity>,
) -> impl Stream<Item = io::Result<Accepted>> + Send + 'static {
    let (tx, rx) = mpsc::channel(64);
    let accepts = accept_all(listener, limits, tls, capacity, tx);
    tokio::spawn(crate::fatal::supervised("a listener", accepts));
    ReceiverStream::new(rx)
}

async fn accept_all(
    listener: TcpListener,
    limits: AcceptLimits,
    tls: Option<(Tls, Callers)>,
    capacity: Arc<Capacity>,
    tx: mpsc::Sender<io::Result<Accepted>>,
) {
    let places = capacity.places.get_or_init(|| Arc::new(Semaphore::new(limits.connections_max)));
    let mut is_full = false;
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = tx.closed() => return,
            // No client is waiting any more.
            () = tokio::time::sleep(RETRY_PAUSE), if capacity.is_failing.load(Relaxed) => {
                capacity.is_failing.store(false, Relaxed);
                continue;
            }
        };
        let was_failing = capacity.is_failing.swap(accepted.is_err(), Relaxed);
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                // Out of file descriptors, or the client disconnected: keep accepting.
                if !was_failing {
                    tracing::warn!(%error, "a connection could not be accepted");
                }
                tokio::time::sleep(RETRY_PAUSE).await;
                continue;
            }
        };
        let Ok(permit) = places.clone().try_acquire_owned() else {
            if !is_full {
                let limit = limits.connections_max;
                tracing::warn!(limit, "connections are refused: the limit is reached");
            }
            is_full = true;
            continue;
        };
        is_full = false;
        let (tx, tls) = (tx.clone(), tls.clone());
        tokio::spawn(async move {
            let greeting = greet(stream, limits.spoken, tls, permit);
            match tokio::time::timeout(limits.greeting_timeout, greeting).await {
                Ok(Ok(accepted)) => drop(tx.send(Ok(accepted)).await),
                Ok(Err(error)) => tracing::debug!(%error, "a connection was refused"),
                Err(_) => {}
            }
        });
    }
}

/// Waits for the complete preface of an accepted protocol.
async fn greet(
    stream: TcpStream,
    spoken: AcceptedProtocols,
    tls: Option<(Tls, Callers)>,
    permit: OwnedSemaphorePermit,
) -> io::Result<Accepted> {
    stream.set_nodelay(true)?;
    let (mut stream, identity) = match tls {
        Some((tls, callers)) if !tls.accepts_as_plain(&stream).await => {
            tls.accept(stream, callers).await?
        }
        _ => {
            let protocol = greeting(&stream, spoken).await?;
            return Accepted::new(Either::Left(stream), protocol, permit);
        }
    };
    let mut unread = BytesMut::with_capacity(PREFACE.len());
    loop {
        if stream.read_buf(&mut unread).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        match spoken.detect(&unread) {
            Some(Detection::Known(protocol)) => {
                let accepted = Accepted::new(Either::Right(Box::new(stream)), protocol, permit)?;
                return Ok(Accepted { identity, unread, ..accepted });
            }
            Some(Detection::Incomplete) => {}
            None => return Err(unsupported_protocol()),
        }
    }
}

fn unsupported_protocol() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "unsupported protocol on this port")
}

/// Detects the protocol of a plain connection without consuming any bytes.
async fn greeting(stream: &TcpStream, spoken: AcceptedProtocols) -> io::Result<Protocol> {
    let mut first = [0; PREFACE.len()];
    loop {
        let n = stream.peek(&mut first).await?;
        match spoken.detect(&first[..n]) {
            Some(Detection::Known(protocol)) => return Ok(protocol),
            // A socket with unread bytes is always readable, so poll on a timer.
            Some(Detection::Incomplete) => tokio::time::sleep(PEEK_AGAIN).await,
            None => return Err(unsupported_protocol()),
        }
    }
}

impl Accepted {
    fn new(stream: Socket, protocol: Protocol, permit: OwnedSemaphorePermit) -> io::Result<Self> {
        let (unread, held, identity) = (BytesMut::new(), BytesMut::new(), TlsIdentity::Plain);
        let this = Self { stream, identity, unread, held, protocol, _permit: permit };
        if protocol == Protocol::Get {
            SockRef::from(this.tcp()).set_tcp_keepalive(&HTTP1_KEEPALIVE)?;
            #[cfg(target_os = "linux")]
            SockRef::from(this.tcp()).set_tcp_user_timeout(Some(HTTP1_UNREAD_MAX))?;
        }
        Ok(this)
    }

    fn tcp(&self) -> &TcpStream {
        match &self.stream {
            Either::Left(stream) => stream,
            Either::Right(stream) => stream.get_ref().0,
        }
    }

    /// Returns what the connection proves about its caller.
    #[must_use]
    pub fn identity(&self) -> &TlsIdentity {
        &self.identity
    }

    /// Returns the caller's address.
    #[must_use]
    pub fn remote_address(&self) -> Option<SocketAddr> {
        self.tcp().peer_addr().ok().map(canonical)
    }

    /// Returns the address that the caller has connected to.
    #[must_use]
    pub fn local_address(&self) -> Option<SocketAddr> {
        self.tcp().local_addr().ok()
    }

    /// Returns the detected protocol.
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Sends the write buffer.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.held.is_empty() {
            let sent = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.held))?;
            self.sent(sent)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Removes `sent` bytes from the front of the write buffer.
    fn sent(&mut self, sent: usize) -> io::Result<()> {
        if sent == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.held.advance(sent);
        Ok(())
    }
}

/// The caller's address and identity, which tonic adds to the extensions of each request.
pub type ConnectInfo = (Option<SocketAddr>, TlsIdentity);

#[cfg(feature = "links")]
impl tonic::transport::server::Connected for Accepted {
    type ConnectInfo = ConnectInfo;

    fn connect_info(&self) -> ConnectInfo {
        (self.remote_address(), self.identity.clone())
    }
}

impl AsyncRead for Accepted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            let length = self.unread.len().min(buf.remaining());
            buf.put_slice(&self.unread.split_to(length));
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        piece: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = &mut *self;
        if piece.len() < LARGE && this.held.len() + piece.len() <= HELD_MAX {
            this.held.extend_from_slice(piece);
            return Poll::Ready(Ok(piece.len()));
        }
        while !this.held.is_empty() {
            let both = [io::IoSlice::new(&this.held), io::IoSlice::new(piece)];
            let sent = ready!(Pin::new(&mut this.stream).poll_write_vectored(cx, &both))?;
            if let Some(of_piece) = sent.checked_sub(this.held.len())
                && of_piece > 0
            {
                this.held.clear();
                return Poll::Ready(Ok(of_piece));
            }
            this.sent(sent)?;
        }
        Pin::new(&mut this.stream).poll_write(cx, piece)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_send(cx))?;
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    /// False makes HTTP/2 coalesce small frames itself.
    fn is_write_vectored(&self) -> bool {
        false
    }
}

/// Returns an IPv4 address in its usual form, which a socket that listens on `[::]` does not.
#[must_use]
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_stream::StreamExt;

    use super::*;

    const LONG: Duration = Duration::from_secs(10);

    #[tokio::test]
    async fn unknown_or_partial_preface_is_disconnected() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let greeting_timeout = Duration::from_millis(200);
        let spoken = AcceptedProtocols::Http2AndGet;
        let limits = AcceptLimits { greeting_timeout, spoken, ..AcceptLimits::default() };
        let mut incoming = std::pin::pin!(accept(listener, limits, None, Arc::default()));
        let mut strangers = Vec::new();
        for sent_bytes in [&b""[..], &PREFACE[..10], b"GE", b"EHLO localhost\r\n"] {
            let mut stream = TcpStream::connect(address).await.unwrap();
            stream.write_all(sent_bytes).await.unwrap();
            strangers.push(stream);
        }
        // A preface that arrives in two parts is accepted.
        let mut slow = TcpStream::connect(address).await.unwrap();
        slow.write_all(&PREFACE[..10]).await.unwrap();
        slow.flush().await.unwrap();
        slow.write_all(&PREFACE[10..]).await.unwrap();
        let first = tokio::time::timeout(LONG, incoming.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(first.protocol(), Protocol::Http2);
        assert!(!SockRef::from(first.tcp()).keepalive().unwrap(), "HTTP/2 has its own keepalive");
        let mut getter = TcpStream::connect(address).await.unwrap();
        getter.write_all(b"GET /health HTTP/1.1\r\n").await.unwrap();
        let second = tokio::time::timeout(LONG, incoming.next()).await.unwrap().unwrap().unwrap();
        assert_eq!(second.protocol(), Protocol::Get);
        assert!(SockRef::from(second.tcp()).keepalive().unwrap());
        for mut stranger in strangers {
            let read = tokio::time::timeout(LONG, stranger.read(&mut [0; 8])).await;
            // Either EOF or a reset.
            assert!(matches!(read.unwrap(), Ok(0) | Err(_)), "the connection was closed");
        }
    }

    async fn pair() -> (Accepted, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let far = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (near, _) = listener.accept().await.unwrap();
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
        (Accepted::new(Either::Left(near), Protocol::Http2, permit).unwrap(), far)
    }

    #[tokio::test]
    async fn small_writes_are_coalesced() {
        let (mut near, mut far) = pair().await;
        near.write_all(b"one ").await.unwrap();
        near.write_all(b"two").await.unwrap();
        let none = far.try_read(&mut [0; 8]).unwrap_err();
        assert_eq!(none.kind(), io::ErrorKind::WouldBlock, "nothing was flushed");
        near.flush().await.unwrap();
        let mut received = [0; 7];
        far.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"one two");
        near.write_all(b"head").await.unwrap();
        near.write_all(&[7; LARGE]).await.unwrap();
        let mut received = [0; LARGE + 4];
        tokio::time::timeout(LONG, far.read_exact(&mut received)).await.unwrap().unwrap();
        assert_eq!((&received[..4], &received[4..]), (&b"head"[..], &[7; LARGE][..]));
    }

    #[tokio::test]
    async fn slow_reader_receives_everything_in_order() {
        let (mut near, mut far) = pair().await;
        let mut rng = atoll_base::Rng::new(7);
        let sizes: Vec<usize> = (0..400)
            .map(|_| match rng.below(3) {
                0 => rng.below(40),
                1 => rng.below(2 * LARGE as u64),
                _ => rng.below(200_000),
            })
            .map(|size| size as usize + 1)
            .collect();
        let all: usize = sizes.iter().sum();
        let bytes = |at: usize| (at % 251) as u8;
        let write = async {
            let mut at = 0;
            for (turn, size) in sizes.iter().enumerate() {
                let piece: Vec<u8> = (at..at + size).map(bytes).collect();
                near.write_all(&piece).await.unwrap();
                at += size;
                if turn % 7 == 0 {
                    near.flush().await.unwrap();
                }
            }
            near.shutdown().await.unwrap();
        };
        let read = async {
            let mut received = Vec::new();
            far.read_to_end(&mut received).await.unwrap();
            received
        };
        let ((), received) =
            tokio::time::timeout(LONG, async { tokio::join!(write, read) }).await.unwrap();
        assert_eq!(received.len(), all);
        assert!(received.iter().enumerate().all(|(at, byte)| *byte == bytes(at)));
    }
}
