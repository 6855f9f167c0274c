//! Serves one HTTP/2 connection.
//!
//! One task drives the connection and the calls of the batched path (`batch`). Every other call gets
//! its own task.
//!
//! An idle connection is pinged and closed if nothing arrives. Any received byte counts, so slow
//! readers stay connected.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll};
use std::time::Duration;

use atoll_transport::limits::{WINDOW_BYTES, WireLimits};
use atoll_transport::{Accepted, rarely_ready};
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::future::Either;
use futures_util::stream::FuturesUnordered;
use h2::{Ping, PingPong};
use tokio::sync::watch;
use tokio::time::{Instant, Sleep};

use super::authority::Authorities;
use super::batch;
use super::service::Service;
use super::silence_limits::ShortestLimit;
use super::stream::{IncomingBody, IncomingCall};
use super::waiting_calls::WaitingCalls;

/// Size limit of a request's headers.
const HEAD_BYTES_MAX: u32 = 16 << 10;
/// Send buffer per stream. A response body is not polled while it is full.
const SEND_BYTES_MAX: usize = 400 << 10;
/// The connection is closed after this many stream resets for the peer's protocol errors.
const STREAM_ERRORS_MAX: usize = 1024;
/// After so many bytes of responses the connection writes, and lets other tasks run.
const ENCODED_BYTES_MAX: usize = 1 << 20;

/// Serves a connection until it closes. After `stop`, finishes the calls in progress.
pub(super) async fn serve(
    accepted: Accepted,
    service: Service,
    limits: &WireLimits,
    stop: watch::Receiver<bool>,
) {
    let received = Arc::new(AtomicBool::new(true));
    let io = Authorities::new(accepted, received.clone());
    let mut builder = h2::server::Builder::new();
    builder
        .initial_window_size(WINDOW_BYTES)
        .initial_connection_window_size(2 * WINDOW_BYTES)
        .max_concurrent_streams(limits.streams_max)
        .max_header_list_size(HEAD_BYTES_MAX)
        .max_send_buffer_size(SEND_BYTES_MAX)
        .max_pending_accept_reset_streams(limits.streams_max as usize)
        // A client goes on sending to a refused call until it sees the refusal. That is no error.
        .max_concurrent_reset_streams(limits.streams_max as usize)
        .reset_stream_duration(limits.keepalive_timeout)
        .max_local_error_reset_streams(Some(STREAM_ERRORS_MAX));
    // The acceptor has already seen the first bytes.
    let Ok(mut http) = builder.handshake::<_, Bytes>(io).await else { return };
    let Some(ping) = http.ping_pong() else { return };
    let mut keepalive =
        Keepalive::new(ping, received, limits, service.remote.silence_limits.shortest());
    let waiting = WaitingCalls::new(limits.streams_max);
    let service = Arc::new(service);
    // The set wakes its task once more if it has polled all of its entries. This one prevents that.
    let mut calls = FuturesUnordered::from_iter([Either::Left(std::future::pending::<usize>())]);
    let mut stopped = rarely_ready(super::deadline::stopped(stop));
    let mut is_stopping = false;
    std::future::poll_fn(|cx| {
        if !is_stopping && Pin::new(&mut stopped).poll(cx).is_ready() {
            is_stopping = true;
            http.graceful_shutdown();
        }
        if keepalive.poll(cx).is_ready() {
            return Poll::Ready(());
        }
        let mut encoded_bytes = 0;
        loop {
            while encoded_bytes < ENCODED_BYTES_MAX
                && let Poll::Ready(Some(bytes)) = calls.poll_next_unpin(cx)
            {
                encoded_bytes += bytes;
            }
            let calls_before = calls.len();
            // This also sends the responses.
            while let Poll::Ready(accepted) = http.poll_accept(cx) {
                // Protocol errors and disconnects are routine and not logged.
                let Some(Ok((request, respond))) = accepted else { return Poll::Ready(()) };
                let (head, body) = request.into_parts();
                let call = IncomingCall { head, body: IncomingBody(body), respond };
                match batch::admit(&service, &call.head) {
                    Some(admitted) => {
                        calls.push(Either::Right(batch::serve(&service, call, admitted)))
                    }
                    None => waiting.spawn(&service, call),
                }
            }
            if encoded_bytes >= ENCODED_BYTES_MAX {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            if calls.len() == calls_before {
                return Poll::Pending;
            }
        }
    })
    .await;
}

/// Detects a dead peer with pings.
struct Keepalive {
    ping: PingPong,
    received: Arc<AtomicBool>,
    next: Pin<Box<Sleep>>,
    interval: Duration,
    timeout: Duration,
    /// The interval and the timeout of a connection without workers.
    defaults: (Duration, Duration),
    silence_limit: ShortestLimit,
    /// Nothing was received since the last ping.
    is_ping_pending: bool,
}

impl Keepalive {
    fn new(
        ping: PingPong,
        received: Arc<AtomicBool>,
        limits: &WireLimits,
        silence_limit: ShortestLimit,
    ) -> Self {
        let (interval, timeout) = (limits.keepalive_interval, limits.keepalive_timeout);
        let next = Box::pin(tokio::time::sleep(interval));
        let defaults = (interval, timeout);
        Self {
            ping,
            received,
            next,
            interval,
            timeout,
            defaults,
            silence_limit,
            is_ping_pending: false,
        }
    }

    /// With a limit, the peer times out after a silence of 1 to 1.2 times that limit.
    fn follow_silence_limit(&mut self) {
        let times = self.silence_limit.read().map(|limit| (limit / 5, limit - limit / 5));
        let times = times.unwrap_or(self.defaults);
        if times != (self.interval, self.timeout) {
            (self.interval, self.timeout) = times;
            self.is_ping_pending = false;
            self.next.as_mut().reset(Instant::now() + self.interval);
        }
    }

    /// Returns `Ready` when the peer has timed out.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.silence_limit.has_changed() {
            self.follow_silence_limit();
        }
        if self.is_ping_pending && self.received.swap(false, Relaxed) {
            self.is_ping_pending = false;
            self.next.as_mut().reset(Instant::now() + self.interval);
        }
        while self.next.as_mut().poll(cx).is_ready() {
            let pause = if self.received.swap(false, Relaxed) {
                self.interval
            } else if self.is_ping_pending {
                return Poll::Ready(());
            } else {
                // Only one ping can be outstanding. Without a pong, the previous one remains.
                let _ = self.ping.poll_pong(cx);
                let _ = self.ping.send_ping(Ping::opaque());
                self.is_ping_pending = true;
                self.timeout
            };
            self.next.as_mut().reset(Instant::now() + pause);
        }
        Poll::Pending
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;
    use crate::silence_limits::SilenceLimits;
    use atoll_runtime::spawn::{Scope, spawn};

    const LONG: Duration = Duration::from_secs(20);
    const SOON: Duration = Duration::from_millis(5);
    /// Types of frames, a flag, and the length of a frame's head (RFC 9113).
    const PING: u8 = 6;
    const ACK: u8 = 1;
    const FRAME_HEAD: usize = 9;

    /// Runs the server side of a connection until its keepalive times out.
    async fn watched(near: DuplexStream, timeout: Duration) {
        let received = Arc::new(AtomicBool::new(false));
        let io = Authorities::new(near, received.clone());
        let mut http = h2::server::handshake(io).await.unwrap();
        let limits = WireLimits {
            keepalive_interval: SOON,
            keepalive_timeout: timeout,
            ..WireLimits::default()
        };
        let (ping, none) = (http.ping_pong().unwrap(), SilenceLimits::default());
        let mut keepalive = Keepalive::new(ping, received, &limits, none.shortest());
        std::future::poll_fn(|cx| {
            assert!(
                !matches!(http.poll_accept(cx), Poll::Ready(Some(Ok(_)))),
                "no request is sent"
            );
            keepalive.poll(cx)
        })
        .await;
    }

    async fn greet(far: &mut DuplexStream) {
        far.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        far.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.unwrap();
    }

    #[tokio::test]
    async fn responsive_peer_is_pinged_again() {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let watched = spawn(Scope::Isolated, watched(near, LONG));
        let answered = async {
            greet(&mut far).await;
            let mut pings = 0;
            while pings < 3 {
                let mut head = [0; FRAME_HEAD];
                far.read_exact(&mut head).await.unwrap();
                let mut payload = vec![0; usize::from(head[2])];
                far.read_exact(&mut payload).await.unwrap();
                if head[3] == PING && head[4] != ACK {
                    pings += 1;
                    head[4] = ACK;
                    far.write_all(&[&head[..], &payload].concat()).await.unwrap();
                }
            }
        };
        tokio::time::timeout(LONG, answered).await.expect("three pings are sent");
        assert!(!watched.is_finished());
        watched.abort();
    }

    #[tokio::test]
    async fn silent_peer_is_disconnected() {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        greet(&mut far).await;
        tokio::time::timeout(LONG, watched(near, SOON)).await.expect("the keepalive times out");
    }
}
