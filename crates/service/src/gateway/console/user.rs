//! Logins, and the check of permissions before a handler gets access to data.

use std::sync::Arc;

use atoll_client::{Action, Client, Code, Jobs, KeyEnd, Keys, Keyspace, Secret};
use atoll_cluster::quota::Readable;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::response::Json;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Live;
use super::error::ApiError;
use crate::rpc::access::Login;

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
    /// Opens a keyspace for `action` on `keys`. The catalog is refused: it holds password hashes.
    pub(super) fn open(
        &self,
        name: &str,
        action: Action,
        keys: &Keys,
    ) -> Result<Keyspace, ApiError> {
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

    /// Returns a client, and the user whom it must name to the service `Diagnostics`.
    pub(super) fn as_viewer(&self) -> Result<(&Client, Option<String>), ApiError> {
        Ok((&self.client, self.login.as_ref().map(Login::name_for_relay).transpose()?.flatten()))
    }

    /// The keys that the caller may read, and a client that may read at least those.
    pub(super) async fn readable(&self) -> Result<(&Client, Readable), ApiError> {
        let mut readable = self.client.readable().await?;
        self.login.iter().try_for_each(|login| login.narrow(&mut readable))?;
        Ok((&self.client, readable))
    }

    pub(super) fn jobs(&self) -> Result<Jobs, ApiError> {
        if let Some(login) = &self.login {
            login.check_root(CALL)?;
        }
        Ok(self.client.jobs())
    }
}

impl FromRequestParts<Arc<Live>> for ConsoleUser {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, live: &Arc<Live>) -> Result<Self, ApiError> {
        if let login @ Some(_) = parts.extensions.remove() {
            return Ok(Self { client: live.client().clone(), login });
        }
        let unchecked = || ApiError::new(Code::Internal, "the console has no access check");
        let Anonymous(endpoints) = parts.extensions.remove().ok_or_else(unchecked)?;
        Ok(Self { client: Client::connect(endpoints).await?, login: None })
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
