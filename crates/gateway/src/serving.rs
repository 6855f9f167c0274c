//! The accept loop of the gRPC port.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use atoll_runtime::diagnostics::Port;
use atoll_runtime::spawn::{Scope, spawn_in};
use atoll_transport::limits::WireLimits;
use atoll_transport::{Accepted, Protocol};
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tonic::transport::server::Connected as _;

use super::connection;
use super::service::Service;

/// An HTTP/1 connection is closed after this time without a request. It is no usual keepalive
/// interval of leases, so that their requests don't meet the close.
const HTTP1_IDLE_MAX: Duration = Duration::from_secs(55);

/// Accepts connections until `stop`, then shuts them down gracefully and waits for them.
///
/// The future is boxed, so that this crate compiles the code of connections, and not its caller.
pub fn serve(
    limits: WireLimits,
    incoming: BoxStream<'static, io::Result<Accepted>>,
    service: Arc<Service>,
    stop: watch::Receiver<bool>,
) -> BoxFuture<'static, ()> {
    Box::pin(accept_until_stop(limits, incoming, service, stop))
}

async fn accept_until_stop(
    limits: WireLimits,
    mut incoming: BoxStream<'static, io::Result<Accepted>>,
    service: Arc<Service>,
    stop: watch::Receiver<bool>,
) {
    let limits = Arc::new(limits);
    let mut connections = JoinSet::new();
    let mut stopped = std::pin::pin!(super::deadline::stopped(stop.clone()));
    loop {
        let accepted = tokio::select! {
            accepted = incoming.next() => accepted,
            () = &mut stopped => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => continue,
        };
        let Some(accepted) = accepted else { break };
        // The acceptor has logged the error.
        let Ok(accepted) = accepted else { continue };
        let (service, limits, stop) =
            (service.for_caller(accepted.connect_info()), limits.clone(), stop.clone());
        spawn_in(&mut connections, Scope::Isolated, async move {
            let remote = service.remote.clone();
            let serve = async {
                match accepted.protocol() {
                    Protocol::Get => serve_http1(accepted, service, stop).await,
                    _ => connection::serve(accepted, service, &limits, stop).await,
                }
            };
            remote.serve(Port::Client, Box::pin(serve)).await;
        });
    }
    while connections.join_next().await.is_some() {}
}

/// Serves an HTTP/1 connection.
async fn serve_http1(accepted: Accepted, service: Service, stop: watch::Receiver<bool>) {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(HTTP1_IDLE_MAX);
    // A copy of a response would not count against the memory for responses.
    builder.writev(true);
    let connection = builder.serve_connection(TokioIo::new(accepted), service);
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        // Protocol errors and disconnects are routine and not logged.
        _ = connection.as_mut() => return,
        () = super::deadline::stopped(stop) => {}
    }
    connection.as_mut().graceful_shutdown();
    let _ = connection.await;
}
