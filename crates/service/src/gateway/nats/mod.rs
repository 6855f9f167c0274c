//! Publish-subscribe over the NATS protocol.
//!
//! It has a port of its own, since here the server sends first. Each connection is one task: it
//! reads operations ([`parser`]), executes them ([`connection`]) and writes the client's buffer,
//! which other connections fill ([`client`]).
//!
//! Where this differs from nats-server: a PING is answered when the other nodes know of the
//! connection's subscriptions, too. There is no JetStream.

mod client;
mod connection;
mod handshake;
mod info;
mod parser;

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;

pub(super) use self::handshake::Handshake;
pub(super) use self::info::advertised;

use self::connection::Connection;

/// How long a client may take for TLS, and then for its login.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves NATS clients until the node stops.
pub(super) async fn serve(
    handshake: Handshake,
    listener: TcpListener,
    connections_max: usize,
    stop: watch::Receiver<bool>,
) {
    let places = Arc::new(Semaphore::new(connections_max));
    let handshake = Arc::new(handshake);
    let numbers = AtomicU64::new(1);
    let mut connections = JoinSet::new();
    let mut stopped = std::pin::pin!(crate::rpc::deadline::stopped(stop.clone()));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = &mut stopped => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
        };
        let (stream, address) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                // Out of file descriptors, or the client disconnected: both are transient.
                tracing::warn!(%error, "a NATS connection could not be accepted");
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            }
        };
        let Ok(place) = places.clone().try_acquire_owned() else {
            tracing::debug!(connections_max, %address, "a NATS connection is refused");
            refuse(stream);
            continue;
        };
        let (handshake, number) = (handshake.clone(), numbers.fetch_add(1, Relaxed));
        let stop = stop.clone();
        connections.spawn(async move {
            let _place = place;
            let started = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake.run(stream, number));
            let ended = match started.await.map_err(std::io::Error::from).flatten() {
                Ok((stream, login, info)) => {
                    Connection::new(&handshake.access.ctx, stream, login, info).run(stop).await
                }
                Err(error) => Err(error.into()),
            };
            if let Err(reason) = ended {
                tracing::debug!(%address, %reason, "a NATS connection ended");
            }
        });
    }
    while connections.join_next().await.is_some() {}
}

/// Sends the reason on a best-effort basis, without blocking.
fn refuse(stream: TcpStream) {
    // `try_write` would fail: the runtime has not yet seen the new socket as writable.
    let Ok(mut stream) = stream.into_std() else { return };
    let _ = stream.write(b"-ERR 'maximum connections exceeded'\r\n");
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;

    #[tokio::test]
    async fn refused_connection_receives_the_reason() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        refuse(listener.accept().await.unwrap().0);
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "-ERR 'maximum connections exceeded'\r\n");
    }
}
