//! Finds out what listens at an address that is not the client port that a client expects.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::accept::PREFACE;
use crate::resolve::connect_tcp;
use crate::tls::{H2, Tls};

/// A wrong port fails an attempt within this time. It also limits [`describe`].
pub const TIMEOUT: Duration = Duration::from_secs(1);

/// The first bytes of a TLS alert (RFC 8446, 5.1).
const ALERT: &[u8] = &[21, 3];

/// Returns why no session can be opened at `address`, if its port serves another protocol.
/// `tls` has the client's certificates. The probes send no credentials other than those.
pub async fn describe(address: &str, tls: Option<&Tls>) -> Option<&'static str> {
    tokio::time::timeout(TIMEOUT, probe(address, tls)).await.ok()?
}

async fn probe(address: &str, tls: Option<&Tls>) -> Option<&'static str> {
    const HTTP: &str = "this is an HTTP port; clients use the client port";
    let connect = async || connect_tcp(address, TIMEOUT).await.ok();
    match (&first_bytes(connect().await?, PREFACE).await[..], tls) {
        (b"INFO ", _) => Some("this is a NATS port; clients use the client port"),
        (b"HTTP/", _) => Some(HTTP),
        // An HTTP server may close the connection, but so does a node that is stopping.
        ([], _) => {
            let response = first_bytes(connect().await?, b"HEAD / HTTP/1.0\r\n\r\n").await;
            (response == b"HTTP/").then_some(HTTP)
        }
        (bytes, _) if !bytes.starts_with(ALERT) => None,
        (_, None) => Some("this port requires TLS, but no certificates are configured (--tls-dir)"),
        (_, Some(tls)) => {
            let host = address.rsplit_once(':')?.0.trim_matches(['[', ']']);
            let stream = tls.connect(host, H2, connect().await?).await.ok()??;
            let is_closed = first_bytes(stream, PREFACE).await.is_empty();
            is_closed.then_some("closed after the TLS handshake, as a peer port does to clients")
        }
    }
}

/// Returns the first five bytes of the response, or fewer if the connection ends before.
async fn first_bytes(mut stream: impl AsyncRead + AsyncWrite + Unpin, request: &[u8]) -> Vec<u8> {
    let mut response = Vec::new();
    // A reset is like the end of the connection.
    let _ = stream.write_all(request).await;
    let _ = stream.take(5).read_to_end(&mut response).await;
    response
}
