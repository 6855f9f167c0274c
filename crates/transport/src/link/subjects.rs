//! The connection to a peer that carries publish-subscribe.
//!
//! Many publishers write to it, so it uses an [`Outbox`] of the [`SubjectSink`]. This module
//! attaches connections to that outbox and detaches them.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use atoll_base::NodeId;
use atoll_cluster::subjects::ConnectionNumber;
use atoll_wire::peer_v1::SubjectsFrame;
use tokio::time::interval;

use crate::outbox::{Appended, Outbox};
use crate::shared_stream::SharedStream;

/// An empty frame: a length prefix of zero.
const KEEPALIVE: [u8; 4] = [0; 4];

/// The interface from links to publish-subscribe. Called from network tasks: must not block.
pub trait SubjectSink: Send + Sync + 'static {
    /// Returns the write buffer for this peer.
    fn outbox(&self, peer: NodeId) -> Arc<Outbox>;
    /// The outbox is connected to this peer; the sink must send it all interests of this node.
    fn link_opened(&self, peer: NodeId, connection: ConnectionNumber);
    /// The connection ended, or could not be opened.
    fn link_closed(&self, peer: NodeId);
    /// A peer opened a connection to this node, which ends when the returned value is dropped.
    fn peer_opened(&self, peer: NodeId, connection: ConnectionNumber) -> Box<dyn PeerSubjects>;
}

/// Handles the frames of one inbound connection.
pub trait PeerSubjects: Send {
    /// Handles a frame.
    fn take(&mut self, frame: SubjectsFrame);
    /// Whether another connection of the peer has replaced this one.
    fn is_replaced(&self) -> bool;
    /// Ends a batch of frames. The next batch is read once the future is ready.
    fn end_batch(&mut self) -> Pin<Box<dyn Future<Output = ()> + Send + '_>>;
}

/// The publish-subscribe link to one peer, across reconnects.
#[derive(Clone)]
pub(super) struct SubjectLink {
    peer: NodeId,
    sink: Arc<dyn SubjectSink>,
    outbox: Arc<Outbox>,
    connection: ConnectionNumber,
}

impl SubjectLink {
    pub(super) fn new(peer: NodeId, sink: Arc<dyn SubjectSink>) -> Self {
        let outbox = sink.outbox(peer);
        Self { peer, sink, outbox, connection: ConnectionNumber(0) }
    }

    /// Assigns the number of the next connection.
    pub(super) fn next_connection(&mut self) -> ConnectionNumber {
        self.connection = new_connection_number();
        self.connection
    }

    pub(super) fn connected(&self, stream: Arc<SharedStream>, first: Vec<u8>) {
        self.outbox.connected(stream, first);
        self.sink.link_opened(self.peer, self.connection);
    }

    /// The connection ended, or could not be opened.
    pub(super) fn disconnected(&self) {
        self.outbox.disconnected();
        self.sink.link_closed(self.peer);
    }

    /// Writes until the connection breaks.
    pub(super) async fn carry(&self, keepalive_interval: Duration) -> io::Error {
        let keepalive = async {
            let mut interval = interval(keepalive_interval);
            loop {
                interval.tick().await;
                let appended = self.outbox.append_always(|b| b.extend_from_slice(&KEEPALIVE));
                if appended == Appended::First {
                    self.outbox.flush();
                }
            }
        };
        tokio::select! {
            error = self.outbox.carry() => error,
            () = keepalive => io::ErrorKind::Other.into(),
        }
    }
}

/// A number that no connection of this node had before, in this process or an earlier one.
fn new_connection_number() -> ConnectionNumber {
    static LAST: AtomicU64 = AtomicU64::new(0);
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = now.as_nanos() as u64 | 1;
    let next = |last: u64| now.max(last + 1);
    ConnectionNumber(next(LAST.update(Relaxed, Relaxed, next)))
}
