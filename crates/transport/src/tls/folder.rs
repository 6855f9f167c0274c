//! One folder of certificates, read again when its files change.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use rustls::client::danger::ServerCertVerifier as _;
use rustls::client::{WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig, version};

use super::certificate::{Certificate, reason};

/// How often the files are read again.
pub const RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// The protocols, as ALPN names them.
pub(crate) const H2: &[u8] = b"h2";
pub(crate) const LINK: &[u8] = b"atoll-link";
const HTTP1: &[u8] = b"http/1.1";

/// Why a file of certificates can't be used.
#[derive(Debug, thiserror::Error)]
#[error("{path} refused: {reason}")]
pub struct TlsError {
    path: PathBuf,
    reason: String,
}

/// Sessions that a port remembers for resumption.
const SESSIONS_MAX: usize = 4096;

/// The use that the files must be valid for.
pub(super) enum Purpose {
    /// Connecting; `ca.crt` is enough.
    Client,
    /// Serving clients.
    Server,
    /// Connections between nodes, which have this name.
    Peer(ServerName<'static>),
}

pub(super) struct Folder {
    path: PathBuf,
    purpose: Purpose,
    state: Mutex<State>,
}

struct State {
    configs: Arc<Configs>,
    read_at: Instant,
    /// The last error that was logged.
    error: Option<String>,
}

/// The rustls configurations built from one valid set of files.
pub(super) struct Configs {
    files: Files,
    pub(super) client: Arc<ClientConfig>,
    pub(super) server: Option<ServerConfigs>,
    pub(super) expires_at: Option<SystemTime>,
}

pub(super) struct ServerConfigs {
    /// Requests no certificate, so that browsers don't prompt for one.
    pub(super) http: Arc<ServerConfig>,
    /// Verifies the client's certificate if it has one.
    pub(super) clients: Arc<ServerConfig>,
    /// As `clients`, but without TLS 1.2.
    pub(super) nodes: Arc<ServerConfig>,
}

#[derive(PartialEq)]
struct Files {
    authorities: Vec<CertificateDer<'static>>,
    own: Option<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>,
}

impl Folder {
    pub(super) fn open(path: &Path, purpose: Purpose) -> Result<Arc<Self>, TlsError> {
        let configs = Arc::new(Configs::new(path, Files::read(path, &purpose)?, &purpose)?);
        let state = Mutex::new(State { configs, read_at: Instant::now(), error: None });
        Ok(Arc::new(Self { path: path.to_owned(), purpose, state }))
    }

    /// Returns the last valid set. A client has no task that reloads, so it does that here.
    pub(super) fn configs(&self) -> Arc<Configs> {
        if matches!(self.purpose, Purpose::Client)
            && self.lock().read_at.elapsed() >= RELOAD_INTERVAL
        {
            self.reload();
        }
        self.lock().configs.clone()
    }

    pub(super) fn reload(&self) {
        let files = Files::read(&self.path, &self.purpose);
        let read = files.and_then(|files| Configs::new(&self.path, files, &self.purpose));
        let mut state = self.lock();
        state.read_at = Instant::now();
        match read {
            Ok(configs) => {
                state.error = None;
                // Unchanged files keep their configuration, and with it their sessions.
                if configs.files != state.configs.files {
                    state.configs = Arc::new(configs);
                    tracing::info!(folder = %self.path.display(), "certificates reloaded");
                }
            }
            Err(error) => {
                let text = error.to_string();
                if state.error.replace(text.clone()) != Some(text) {
                    tracing::error!("{error}; the previous certificates stay in use");
                }
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Files {
    fn read(folder: &Path, purpose: &Purpose) -> Result<Self, TlsError> {
        let authorities = read_pem(folder, "ca.crt", "certificate")?;
        let has_own = ["tls.crt", "tls.key"].iter().any(|name| folder.join(name).exists());
        if !has_own && matches!(purpose, Purpose::Client) {
            return Ok(Self { authorities, own: None });
        }
        let chain = read_pem(folder, "tls.crt", "certificate")?;
        let key = read_pem(folder, "tls.key", "unencrypted private key")?.swap_remove(0);
        Ok(Self { authorities, own: Some((chain, key)) })
    }
}

impl Configs {
    pub(super) fn certificate(&self) -> Option<&CertificateDer<'static>> {
        self.files.own.as_ref()?.0.first()
    }

    fn new(folder: &Path, files: Files, purpose: &Purpose) -> Result<Self, TlsError> {
        let bad_authority = |error: &dyn Display| refused(folder, "ca.crt", error);
        let bad_own = |error: rustls::Error| refused(folder, "tls.crt", &reason(&error));
        let mut roots = RootCertStore::empty();
        for root in &files.authorities {
            roots.add(root.clone()).map_err(|error| bad_authority(&error))?;
        }
        let (roots, provider) = (Arc::new(roots), Arc::new(provider()));
        let servers = WebPkiServerVerifier::builder_with_provider(roots.clone(), provider.clone());
        let servers = servers.build().map_err(|error| bad_authority(&error))?;
        let clients = WebPkiClientVerifier::builder_with_provider(roots, provider.clone());
        let clients = clients.allow_unauthenticated().build().map_err(|e| bad_authority(&e))?;
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&version::TLS13])
            .map_err(bad_own)?
            .with_webpki_verifier(servers.clone());
        let Some((chain, key)) = &files.own else {
            let client = Arc::new(client.with_no_client_auth());
            return Ok(Self { files, client, server: None, expires_at: None });
        };
        Certificate::parse_current(&chain[0]).map_err(|why| refused(folder, "tls.crt", &why))?;
        provider.key_provider.load_private_key(key.clone_key()).map_err(|_| {
            let kinds = "use RSA with 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519";
            refused(folder, "tls.key", &format!("its type of key is not supported: {kinds}"))
        })?;
        let ends = chain.iter().filter_map(|der| Some(Certificate::parse(der)?.not_after));
        let expires_at = ends.chain(authority_end(chain, &files.authorities)).min();
        if let Purpose::Peer(name) = purpose {
            // The checks that other nodes will make, while the cause can still be reported here.
            let now = UnixTime::now();
            clients.verify_client_cert(&chain[0], &chain[1..], now).map_err(bad_own)?;
            servers.verify_server_cert(&chain[0], &chain[1..], name, &[], now).map_err(bad_own)?;
        }
        let client = client.with_client_auth_cert(chain.clone(), key.clone_key());
        let client = Arc::new(client.map_err(bad_own)?);
        let server = |verifier, versions: &[_], protocols: &[&[u8]]| {
            let mut config = ServerConfig::builder_with_provider(provider.clone())
                .with_protocol_versions(versions)?
                .with_client_cert_verifier(verifier)
                .with_single_cert(chain.clone(), key.clone_key())?;
            config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
            config.session_storage = rustls::server::ServerSessionMemoryCache::new(SESSIONS_MAX);
            Ok(Arc::new(config))
        };
        // etcd's Go clients from 3.5.0 to 3.5.7 offer nothing newer than TLS 1.2.
        let (both, newest) = ([&version::TLS13, &version::TLS12], [&version::TLS13]);
        let anonymous = WebPkiClientVerifier::no_client_auth();
        let server = match purpose {
            Purpose::Client => None,
            Purpose::Server | Purpose::Peer(_) => Some(ServerConfigs {
                http: server(anonymous, &both, &[HTTP1]).map_err(bad_own)?,
                clients: server(clients.clone(), &both, &[H2, HTTP1, LINK]).map_err(bad_own)?,
                nodes: server(clients, &newest, &[H2, HTTP1, LINK]).map_err(bad_own)?,
            }),
        };
        Ok(Self { files, client, server, expires_at })
    }
}

/// Returns when the authority that signed `chain` expires, or the last one if several match.
/// `None` if it is not among `authorities`.
pub(super) fn authority_end(
    chain: &[CertificateDer<'_>],
    authorities: &[CertificateDer<'_>],
) -> Option<SystemTime> {
    let (own, intermediates) = chain.split_first()?;
    let (provider, now) = (Arc::new(provider()), UnixTime::now());
    let end_if_signer = |authority: &CertificateDer<'_>| {
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone()).ok()?;
        let parsed = ParsedCertificate::try_from(own).ok()?;
        let algorithms = provider.signature_verification_algorithms.all;
        // A certificate may be valid for only one of the two uses.
        if verify_server_cert_signed_by_trust_anchor(
            &parsed,
            &roots,
            intermediates,
            now,
            algorithms,
        )
        .is_err()
        {
            let clients =
                WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
            clients.build().ok()?.verify_client_cert(own, intermediates, now).ok()?;
        }
        Some(Certificate::parse(authority)?.not_after)
    };
    authorities.iter().filter_map(end_if_signer).max()
}

#[allow(deprecated, reason = "the provider with post-quantum algorithms needs a large C library")]
fn provider() -> CryptoProvider {
    ring::default_provider()
}

/// Returns at least one item. The parser's error is left out: it may quote a line of a key.
fn read_pem<T: PemObject>(folder: &Path, name: &str, what: &str) -> Result<Vec<T>, TlsError> {
    // Not as a string: comments between the items may have any encoding.
    let mut text =
        std::fs::read(folder.join(name)).map_err(|error| refused(folder, name, &error))?;
    // PEM is ASCII, so this drops a byte order mark and decodes UTF-16.
    text.retain(|byte| (1..0x80).contains(byte));
    let items = parse_pem(&text);
    if items.is_empty() {
        return Err(refused(folder, name, &format!("it holds no {what} in PEM format")));
    }
    Ok(items)
}

/// Returns no items if the text is malformed.
pub(super) fn parse_pem<T: PemObject>(text: &[u8]) -> Vec<T> {
    T::pem_slice_iter(text).collect::<Result<_, _>>().unwrap_or_default()
}

pub(super) fn refused(folder: &Path, name: &str, reason: &dyn Display) -> TlsError {
    if let Err(refusal) = atoll_base::secret::check(&folder.to_string_lossy()) {
        return TlsError { path: "the folder of certificates".into(), reason: refusal.message };
    }
    TlsError { path: folder.join(name), reason: reason.to_string() }
}
