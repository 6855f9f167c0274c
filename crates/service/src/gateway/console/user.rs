//! Logins, and the handles that a handler gets once its permissions are checked. A handle does not
//! check the action again, and a [`Stream`] still has the rights of a node.

use atoll_api::stream_home;
use atoll_client::{
    Action, Client, Code, KeyEnd, Keys, Keyspace, KeyspaceUsage, MapReduce, Prefixes, Secret,
    Stream, diagnostics,
};
use atoll_cluster::quota::Readable;
use atoll_gateway::access::Login;
use atoll_wire::v1 as pb;
use axum::response::Json;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};

use super::checked::{CheckedKey, CheckedRange};
use super::error::ApiError;

/// The name of the console's requests in the audit log.
const CALL: &str = "console";

/// The sender of a request.
pub(super) struct ConsoleUser {
    client: Client,
    /// Present when `client` has the rights of a node.
    login: Option<Login>,
}

/// A request extension for a console outside a node: each request connects to these endpoints
/// without credentials, and the nodes check it.
#[derive(Clone)]
pub(crate) struct Anonymous(pub(crate) Vec<String>);

#[derive(Deserialize)]
pub(super) struct Credentials {
    user: String,
    password: String,
}

impl ConsoleUser {
    /// A user of a node's console, whose requests the node sends with its own `client`.
    pub(super) fn logged_in(client: Client, login: Login) -> Self {
        Self { client, login: Some(login) }
    }

    pub(super) async fn anonymous(Anonymous(endpoints): Anonymous) -> Result<Self, ApiError> {
        Ok(Self { client: Client::connect(endpoints).await?, login: None })
    }

    /// Opens a range of keys, locks and streams for reading.
    pub(super) fn range(&self, keyspace: &str, keys: Keys) -> Result<CheckedRange, ApiError> {
        Ok(CheckedRange::new(self.open(keyspace, Action::Read, &keys)?, keys))
    }

    pub(super) fn key(
        &self,
        keyspace: &str,
        key: Bytes,
        action: Action,
    ) -> Result<CheckedKey, ApiError> {
        Ok(CheckedKey::new(self.open(keyspace, action, &Keys::one(key.clone()))?, key))
    }

    /// Opens a stream. Dead letters have the permissions of their stream.
    pub(super) fn stream(
        &self,
        keyspace: &str,
        name: Bytes,
        action: Action,
    ) -> Result<Stream, ApiError> {
        Ok(self.open(keyspace, action, &Keys::one(stream_home(&name)))?.stream(name))
    }

    /// Checks `action` on `keys`. The catalog is refused: it holds password hashes.
    fn open(&self, name: &str, action: Action, keys: &Keys) -> Result<Keyspace, ApiError> {
        if name == "system" {
            return Err(ApiError::new(
                Code::Unsupported,
                "the console does not open keyspace system",
            ));
        }
        if let Some(login) = &self.login {
            let end = keys.end().cloned().map_or(KeyEnd::ToEnd, KeyEnd::Until);
            login.check_keys(CALL, action, name, keys.start(), &end)?;
        }
        let user = self.login.as_ref().and_then(Login::user).unwrap_or_default();
        Ok(self.client.keyspace(name).on_behalf_of(&user))
    }

    /// Returns the records of the service `Diagnostics` that the user may see.
    pub(super) async fn inspect(
        &self,
        mut request: pb::InspectRequest,
    ) -> Result<pb::InspectResponse, ApiError> {
        request.viewer = self.viewer()?;
        Ok(diagnostics::inspect(&self.client, request).await?)
    }

    /// Closes a connection, if the user may see it.
    pub(super) async fn close_client(&self, node: u64, connection: u64) -> Result<(), ApiError> {
        let viewer = self.viewer()?;
        let request = pb::CloseClientRequest { node, connection, viewer, forwarded: false };
        Ok(diagnostics::close_client(&self.client, None, request).await?)
    }

    /// The user whom a node must name to the service `Diagnostics`.
    fn viewer(&self) -> Result<Option<String>, ApiError> {
        Ok(self.login.as_ref().map(Login::name_for_relay).transpose()?.flatten())
    }

    /// The keys that the user may read.
    pub(super) async fn readable(&self) -> Result<Readable, ApiError> {
        let mut readable = self.client.readable().await?;
        if let Some(login) = &self.login {
            login.narrow(&mut readable)?;
        }
        Ok(readable)
    }

    /// The usage of the keyspaces in which the user may read.
    pub(super) async fn usage(&self) -> Result<Vec<KeyspaceUsage>, ApiError> {
        let readable = self.readable().await?;
        Ok(self.client.usage_within(&readable).await?)
    }

    /// The largest prefixes below `prefix`, of the keys that the user may read.
    pub(super) async fn prefixes(
        &self,
        keyspace: &str,
        prefix: Bytes,
    ) -> Result<Prefixes, ApiError> {
        let readable = self.readable().await?;
        Ok(self.client.prefixes_within(&readable, keyspace, prefix).await?)
    }

    pub(super) fn jobs(&self) -> Result<MapReduce, ApiError> {
        if let Some(login) = &self.login {
            login.check_root(CALL)?;
        }
        Ok(self.client.jobs())
    }
}

pub(super) async fn log_in(
    caller: ConsoleUser,
    Json(Credentials { user, password }): Json<Credentials>,
) -> Result<Json<Value>, ApiError> {
    let no_login = || ApiError::new(Code::Unsupported, "only the console of a node has a login");
    let token =
        caller.login.ok_or_else(no_login)?.authenticate(&user, Secret::new(password)).await?;
    Ok(Json(json!({ "token": token.expose() })))
}

pub(super) async fn log_out(caller: ConsoleUser) -> Result<Json<()>, ApiError> {
    if let Some(login) = caller.login {
        login.log_out().await?;
    }
    Ok(Json(()))
}
