//! Opening gRPC connections, with or without TLS.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint, Error};
use tower::service_fn;

use crate::resolve::connect_tcp;
use crate::tls::{H2, Tls};

/// Connects to `endpoint`. With `tls`, verifies the server's certificate.
///
/// The future is boxed, or each crate that awaits it would compile an HTTP/2 client of its own.
///
/// # Errors
/// When it can't be reached, or its certificate is not valid for its address.
pub fn connect<'a>(
    endpoint: &'a Endpoint,
    tls: Option<&'a Tls>,
) -> Pin<Box<dyn Future<Output = Result<Channel, Error>> + Send + 'a>> {
    Box::pin(open_channel(endpoint, tls))
}

async fn open_channel(endpoint: &Endpoint, tls: Option<&Tls>) -> Result<Channel, Error> {
    let (tls, time_limit) = (tls.cloned(), endpoint.get_connect_timeout().unwrap_or(Duration::MAX));
    let connector = service_fn(move |uri: Uri| {
        let tls = tls.clone();
        async move {
            let address = uri.authority().map_or("", |it| it.as_str());
            let tcp = connect_tcp(address, time_limit).await?;
            let Some(tls) = tls else { return Ok(TokioIo::new(Either::Right(tcp))) };
            let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
            let stream = match tls.connect(host, H2, tcp).await? {
                Some(stream) => Either::Left(Explained(stream, tls)),
                None => Either::Right(connect_tcp(address, time_limit).await?),
            };
            Ok::<_, io::Error>(TokioIo::new(stream))
        }
    });
    endpoint.connect_with_connector(connector).await
}

/// Returns the message of the innermost error. That of tonic is only "transport error".
#[must_use]
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

/// Rewords errors of reads: in TLS 1.3 a client learns only there that its certificate is refused.
struct Explained(TlsStream<TcpStream>, Tls);

impl AsyncRead for Explained {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer).map_err(|error| self.1.on_read_error(error))
    }
}

impl AsyncWrite for Explained {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
