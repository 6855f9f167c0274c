//! The start of a NATS connection: INFO in plain text, then TLS, then the credentials of CONNECT.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure};
use atoll_cluster::auth::{AuthMode, Secret};
use atoll_cluster::subjects::MESSAGE_BYTES_MAX;
use atoll_gateway::access::{Access, Login, Remote, Stage};
use atoll_transport::canonical;
use atoll_transport::{SharedStream, Tls};
use axum::http::HeaderMap;
use serde::Deserialize;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use super::info::Info;

/// How long a client may take for TLS, and then for its login.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// What the handshakes of one port share.
pub struct Handshake {
    /// Checks logins.
    pub access: Arc<Access>,
    /// The certificates, if the port uses TLS.
    pub tls: Option<Tls>,
}

/// The credentials in CONNECT.
#[derive(Deserialize, Default)]
struct Credentials {
    user: Option<String>,
    pass: Option<String>,
    auth_token: Option<String>,
}

impl Handshake {
    pub(super) async fn run(
        &self,
        mut stream: TcpStream,
        number: u64,
    ) -> io::Result<(SharedStream, Login, Info)> {
        // Without it, small messages wait for the acknowledgement of earlier ones.
        stream.set_nodelay(true)?;
        let (local, remote) =
            (canonical(stream.local_addr()?), stream.peer_addr().ok().map(canonical));
        let ctx = &self.access.ctx;
        let mut info = serde_json::json!({
            "server_id": format!("ATOLL-{:016x}-{}", ctx.cluster, ctx.node),
            "server_name": super::info::server_name(ctx.node),
            "version": super::version::ANNOUNCED,
            "proto": 1,
            "go": "",
            "host": local.ip().to_string(),
            "port": local.port(),
            "headers": true,
            "max_payload": MESSAGE_BYTES_MAX,
            "client_id": number,
            "jetstream": true,
        });
        // Also in the mode `observe`: some clients send credentials only then.
        if self.access.mode() != AuthMode::Off {
            info["auth_required"] = true.into();
        }
        if let Some(tls) = &self.tls {
            info[if tls.allows_plain() { "tls_available" } else { "tls_required" }] = true.into();
        }
        let mut info = Info::new(info, ctx, local);
        stream.write_all(info.line().as_bytes()).await?;
        let (stream, identity) = SharedStream::from_client(stream, self.tls.as_ref()).await?;
        let login = Remote::new(self.access.clone(), remote, identity).login(&HeaderMap::new());
        login.node_started().await;
        let started = login.await_stage(Stage::Unconfirmed).await;
        started.inspect_err(|failure| login.audit_unchecked(failure)).map_err(io::Error::other)?;
        Ok((stream, login, info))
    }
}

/// Names the connection after the options of CONNECT: by its name, or else by its library.
pub(super) fn set_name(login: &Login, options: &[u8]) {
    let options: serde_json::Value = serde_json::from_slice(options).unwrap_or_default();
    let field = |name| options[name].as_str().filter(|text| !text.is_empty());
    let name = field("name").or_else(|| field("lang")).unwrap_or_default();
    login.remote().connection.set_name(|| name.as_bytes());
}

/// Returns the login that the options of CONNECT stand for.
pub(super) async fn log_in(login: &Login, options: &[u8]) -> Result<Login, Failure> {
    let Credentials { user, pass, auth_token } =
        serde_json::from_slice(options).unwrap_or_default();
    let given = |text: Option<String>| text.filter(|text| !text.is_empty());
    let token = match (given(user), given(auth_token)) {
        (Some(user), _) if login.mode() != AuthMode::Off => {
            let token = login.authenticate_in_turn(&user, Secret::new(pass.unwrap_or_default()));
            tokio::time::timeout(HANDSHAKE_TIMEOUT, token).await.map_err(|_| {
                let text = format!("the login waited {HANDSHAKE_TIMEOUT:?} behind other logins");
                Failure::new(Code::Overloaded, text)
            })??
        }
        (_, Some(token)) => Secret::new(token),
        (_, None) => return Ok(login.clone()),
    };
    Ok(login.with_token(&token))
}
