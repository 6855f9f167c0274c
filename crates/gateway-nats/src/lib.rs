//! Publish-subscribe over the NATS protocol.
//!
//! It has a port of its own, since here the server sends first. Each connection is one task: it
//! reads operations (`parser`), executes them (`connection`) and writes the client's buffer,
//! which other connections fill (`client`).
//!
//! Where this differs from nats-server: a PING is answered when the other nodes know of the
//! connection's subscriptions, too. [`jetstream`] translates JetStream's API onto streams.
//! [`monitor`] serves the HTTP endpoints that NATS's monitoring tools read.

mod client;
mod connection;
mod connection_stats;
mod handshake;
mod info;
pub mod jetstream;
pub mod monitor;
mod open_pulls;
mod parser;
mod port_state;
mod version;

use std::io::Write;
use std::sync::Arc;

use atoll_gateway::accept::accept_all;
use atoll_runtime::diagnostics::Port;
use futures_util::future::BoxFuture;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

pub use self::handshake::Handshake;
pub use self::info::advertised;
pub use self::port_state::PortState;

use self::connection::{Connection, Ended};
use self::jetstream::Session;

/// Serves NATS clients until the node stops.
///
/// The future is boxed, so that this crate compiles the code of connections, and not its caller.
pub fn serve(
    handshake: Handshake,
    port: Arc<PortState>,
    listener: TcpListener,
    connections_max: usize,
    stop: watch::Receiver<bool>,
) -> BoxFuture<'static, ()> {
    Box::pin(accept_until_stop(handshake, port, listener, connections_max, stop))
}

async fn accept_until_stop(
    handshake: Handshake,
    port: Arc<PortState>,
    listener: TcpListener,
    connections_max: usize,
    stop: watch::Receiver<bool>,
) {
    let (handshake, mut number) = (Arc::new(handshake), 0);
    let dispatchers = port.dispatchers.clone();
    let bind = jetstream::bind_subscriptions(dispatchers.clone());
    let serve = |stream, address| {
        number += 1;
        let (handshake, dispatchers, stop) = (handshake.clone(), dispatchers.clone(), stop.clone());
        let port = port.clone();
        async move {
            let started =
                tokio::time::timeout(handshake::HANDSHAKE_TIMEOUT, handshake.run(stream, number));
            let ended = match started.await.map_err(std::io::Error::from).flatten() {
                Ok((stream, login, info)) => {
                    let (queue, requests) = jetstream::queue();
                    let ctx = &handshake.access.ctx;
                    let remote = login.remote().clone();
                    let connection = Connection::new(ctx, stream, login, info, queue);
                    let client = connection.client();
                    let session = Session::new(dispatchers, client.clone());
                    let served = async {
                        let _listed = port.list(number, address, client.clone());
                        let ended = remote.serve(Port::Nats, Box::pin(connection.run(stop))).await;
                        // Publishers may still hold the buffer, and with it the socket.
                        client.outbox.disconnected();
                        ended
                    };
                    tokio::join!(served, session.run(requests)).0.unwrap_or(Ok(()))
                }
                Err(error) => Err(error.into()),
            };
            if let Err(reason) = ended {
                if matches!(reason, Ended::TooSlow) {
                    port.count_slow_consumer();
                }
                tracing::debug!(%address, %reason, "a NATS connection ended");
            }
        }
    };
    let what = "a NATS connection";
    tokio::select! {
        () = accept_all(listener, what, connections_max, stop.clone(), refuse, serve) => {}
        () = bind => {}
    }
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
