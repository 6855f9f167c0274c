//! TLS for every port: the certificates of a node or client, and the identity of the other side.
//!
//! A folder holds `tls.crt`, `tls.key` and `ca.crt`, as a Kubernetes TLS secret does. Clients may
//! use TLS 1.2 or 1.3, nodes only 1.3. Nodes identify each other by a certificate for one shared
//! name, [`NODE_NAME`] by default, regardless of their address. A node that calls a client port
//! requests that name (SNI), and both sides then verify each other as on the peer port.

mod certificate;
mod folder;

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};
use std::{fmt, io};

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::{Acceptor, ParsedCertificate};
use tokio::net::TcpStream;
use tokio_rustls::{LazyConfigAcceptor, TlsConnector, client, server};

use self::certificate::Certificate;
pub(crate) use self::certificate::explain;
pub(crate) use self::folder::H2;
#[cfg(feature = "links")]
pub(crate) use self::folder::LINK;
use self::folder::{Folder, Purpose};
pub use self::folder::{RELOAD_INTERVAL, TlsError};

/// The default name for which the certificate of every node is valid, beside its own.
pub const NODE_NAME: &str = "node.atoll";
/// The first byte of a TLS connection (RFC 8446, 5.1).
const HANDSHAKE: u8 = 22;
/// How long a refused connection stays open: a reset would discard the alert with the reason.
const LINGER: Duration = Duration::from_secs(1);
/// At most one refused handshake is logged in this time.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// The callers of a port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Callers {
    /// Clients of HTTP/1.1; no certificate is requested.
    Http,
    /// Clients with or without a certificate, and nodes.
    Clients,
    /// Nodes only.
    Nodes,
}

/// What a connection proves about its caller.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TlsIdentity {
    /// Nothing: it is not encrypted.
    Plain,
    /// Nothing: the caller has no certificate.
    Anonymous,
    /// The caller has a certificate with this common name.
    Named(String),
    /// The caller is a node of this cluster.
    Node,
}

/// The certificates of a client or a node. Renewed files apply to new connections.
#[derive(Clone)]
pub struct Tls {
    clients: Arc<Folder>,
    peers: Arc<Folder>,
    /// Set on nodes.
    node_name: Option<ServerName<'static>>,
    allows_plain: bool,
    /// When a refused handshake was last logged.
    warned_at: Arc<Mutex<Option<Instant>>>,
    /// When and why a server last refused a connection after the handshake.
    refusal: Arc<Mutex<Option<(Instant, String)>>>,
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Tls")
    }
}

impl Tls {
    /// Reads a client's folder: `ca.crt`, and `tls.crt` with `tls.key` if it has a certificate.
    ///
    /// # Errors
    /// Names the file that is missing, malformed or expired.
    pub fn load(folder: &Path) -> Result<Self, TlsError> {
        let clients = Folder::open(folder, Purpose::Client)?;
        Ok(Self::new(clients.clone(), clients, None))
    }

    /// Reads a node's folders for clients and for peers, which may be the same.
    ///
    /// # Errors
    /// As [`Tls::load`], and when other nodes would refuse the certificate for `node_name`.
    pub fn load_node(folder: &Path, peer_folder: &Path, node_name: &str) -> Result<Self, TlsError> {
        let name = server_name(node_name).map_err(|error| {
            folder::refused(peer_folder, "tls.crt", &format!("node name {node_name:?}: {error}"))
        })?;
        let peers = Folder::open(peer_folder, Purpose::Peer(name.clone()))?;
        let clients = match folder == peer_folder {
            true => peers.clone(),
            false => Folder::open(folder, Purpose::Server)?,
        };
        Ok(Self::new(clients, peers, Some(name)))
    }

    fn new(clients: Arc<Folder>, peers: Arc<Folder>, name: Option<ServerName<'static>>) -> Self {
        let (warned_at, refusal) = Default::default();
        Self { clients, peers, node_name: name, allows_plain: false, warned_at, refusal }
    }

    /// Also accepts plain connections, and falls back to them for nodes without TLS.
    #[must_use]
    pub fn or_plain(self) -> Self {
        Self { allows_plain: true, ..self }
    }

    /// Returns whether plain connections are allowed.
    #[must_use]
    pub fn allows_plain(&self) -> bool {
        self.allows_plain
    }

    /// Reads the files again; blocks. An invalid set is logged and the previous one stays in use.
    pub fn reload(&self) {
        self.peers.reload();
        if !Arc::ptr_eq(&self.clients, &self.peers) {
            self.clients.reload();
        }
    }

    /// Returns when the first certificate in use expires: one in a `tls.crt`, or its authority.
    #[must_use]
    pub fn expires_at(&self) -> Option<SystemTime> {
        self.clients.configs().expires_at.min(self.peers.configs().expires_at)
    }

    /// The common name in `tls.crt`, if there is one.
    #[doc(hidden)]
    #[must_use]
    pub fn common_name(&self) -> Option<String> {
        Some(Certificate::parse(self.clients.configs().certificate()?)?.common_name)
    }

    /// Whether clients that connect to `host` accept the name in this node's certificate.
    #[doc(hidden)]
    #[must_use]
    pub fn is_valid_for(&self, host: &str) -> bool {
        let configs = self.clients.configs();
        server_name(host).is_ok_and(|name| identify(configs.certificate(), Some(&name)).is_ok())
    }

    /// Returns why a server has refused a connection since `start`. If the refusal arrives before
    /// the first call is sent, that call only sees a closed connection.
    #[must_use]
    pub fn refusal_since(&self, start: Instant) -> Option<String> {
        let refusal = self.refusal.lock().unwrap_or_else(PoisonError::into_inner).clone();
        refusal.filter(|(at, _)| *at >= start).map(|(_, reason)| reason)
    }

    pub(crate) fn on_read_error(&self, error: io::Error) -> io::Error {
        let error = explain(error);
        if error.kind() == io::ErrorKind::InvalidData {
            let refusal = Some((Instant::now(), error.to_string()));
            *self.refusal.lock().unwrap_or_else(PoisonError::into_inner) = refusal;
        }
        error
    }

    /// Returns whether a new connection is plain and allowed to be. May wait for its first byte.
    pub async fn accepts_as_plain(&self, stream: &TcpStream) -> bool {
        let mut first = [0];
        self.allows_plain && stream.peek(&mut first).await.is_ok() && first != [HANDSHAKE]
    }

    /// Performs the server's side of the handshake.
    ///
    /// # Errors
    /// `PermissionDenied` when a side refuses the other's certificate; others without TLS.
    pub async fn accept(
        &self,
        stream: TcpStream,
        callers: Callers,
    ) -> io::Result<(server::TlsStream<TcpStream>, TlsIdentity)> {
        let address = stream.peer_addr()?;
        let denied = |reason: String| {
            let mut warned_at = self.warned_at.lock().unwrap_or_else(PoisonError::into_inner);
            if warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
                *warned_at = Some(Instant::now());
                tracing::warn!(%address, reason, "TLS handshake failed");
            }
            io::Error::new(io::ErrorKind::PermissionDenied, reason)
        };
        let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
        let node_name = self.node_name.as_ref().filter(|name| match callers {
            Callers::Http => false,
            Callers::Clients => start.client_hello().server_name() == Some(&*name.to_str()),
            Callers::Nodes => true,
        });
        let configs = if node_name.is_some() { &self.peers } else { &self.clients }.configs();
        let server = configs.server.as_ref();
        let server =
            server.ok_or_else(|| io::Error::other("certificates of a client can't serve"))?;
        let config = match (callers, node_name) {
            (Callers::Http, _) => &server.http,
            (Callers::Clients, None) => &server.clients,
            _ => &server.nodes,
        };
        let stream = match start.into_stream(config.clone()).into_fallible().await {
            Ok(stream) => stream,
            Err((error, mut stream)) if error.kind() == io::ErrorKind::InvalidData => {
                let mut sink = tokio::io::sink();
                let _ = tokio::time::timeout(LINGER, tokio::io::copy(&mut stream, &mut sink)).await;
                return Err(denied(explain(error).to_string()));
            }
            Err((error, _)) => return Err(error),
        };
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let identity = identify(certificate, node_name)
            .map_err(|why| denied(format!("certificate of the other side refused: {why}")))?;
        Ok((stream, identity))
    }

    /// Performs the client's side of the handshake with `host`. Returns `None` if the other side
    /// has no TLS and the caller may connect again without.
    pub(crate) async fn connect(
        &self,
        host: &str,
        protocol: &[u8],
        stream: TcpStream,
    ) -> io::Result<Option<client::TlsStream<TcpStream>>> {
        use io::ErrorKind::{ConnectionReset, UnexpectedEof};
        let name = self.node_name.clone().map_or_else(|| server_name(host), Ok)?;
        let connector = TlsConnector::from(self.peers.configs().client.clone());
        match connector.with_alpn(vec![protocol.to_vec()]).connect(name, stream).await {
            Ok(stream) => Ok(Some(stream)),
            Err(error) if !matches!(error.kind(), ConnectionReset | UnexpectedEof) => {
                Err(explain(error))
            }
            Err(_) if self.allows_plain => Ok(None),
            Err(_) => {
                Err(io::Error::other("closed in the TLS handshake: the node may have no TLS"))
            }
        }
    }
}

/// Returns when the authority that signed `certificate` expires; `None` if none of `authorities`
/// signed it. Both are in PEM format.
#[must_use]
pub fn authority_expires_at(certificate: &[u8], authorities: &[u8]) -> Option<SystemTime> {
    folder::authority_end(&folder::parse_pem(certificate), &folder::parse_pem(authorities))
}

fn server_name(host: &str) -> io::Result<ServerName<'static>> {
    ServerName::try_from(host.to_owned()).map_err(io::Error::other)
}

/// Returns the owner of a verified certificate, which must be a node if `node_name` is given.
fn identify(
    certificate: Option<&CertificateDer<'_>>,
    node_name: Option<&ServerName<'_>>,
) -> Result<TlsIdentity, String> {
    let Some(der) = certificate else {
        return node_name.map_or(Ok(TlsIdentity::Anonymous), |_| Err("it has none".to_owned()));
    };
    // rustls does not check the time again when it resumes a session.
    let certificate = Certificate::parse_current(der)?;
    let Some(name) = node_name else { return Ok(TlsIdentity::Named(certificate.common_name)) };
    ParsedCertificate::try_from(der)
        .and_then(|parsed| rustls::client::verify_server_name(&parsed, name))
        .map_err(|error| certificate::reason(&error))?;
    Ok(TlsIdentity::Node)
}
