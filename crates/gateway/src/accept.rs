//! The accept loop of the HTTP and NATS ports.

use std::net::SocketAddr;
use std::time::Duration;

use atoll_runtime::spawn::{Scope, spawn_in};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Serves each connection in a task until `stop`, then waits for the tasks. Connections beyond the
/// limit go to `refuse`. `what` names a connection in the log.
pub async fn accept_all<F: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    what: &str,
    connections_max: usize,
    stop: watch::Receiver<bool>,
    refuse: fn(TcpStream),
    mut serve: impl FnMut(TcpStream, SocketAddr) -> F,
) {
    let mut connections = JoinSet::new();
    let mut stopped = std::pin::pin!(crate::deadline::stopped(stop));
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            () = &mut stopped => break,
            Some(_) = connections.join_next() => continue,
        };
        // Only open connections count against the limit.
        while connections.try_join_next().is_some() {}
        match accepted {
            Ok((stream, address)) if connections.len() < connections_max => {
                spawn_in(&mut connections, Scope::Isolated, serve(stream, address));
            }
            Ok((stream, address)) => {
                tracing::debug!(connections_max, %address, "{what} is refused");
                refuse(stream);
            }
            Err(error) => {
                // Out of file descriptors, or the client disconnected: both are transient.
                tracing::warn!(%error, "{what} could not be accepted");
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
    while connections.join_next().await.is_some() {}
}
