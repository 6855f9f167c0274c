//! Managing users, roles and permissions.

use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure, NodeId, Revision, ShardId};
use atoll_client_connection::link::BoxFuture;
use atoll_client_connection::link::Connector as _;
use atoll_cluster::auth::{Auth, AuthChange, AuthMode, MODE_KEY, Secret};
use atoll_cluster::plan::Change;
use atoll_cluster::{Consistency, RequestBody};
use atoll_transport::status::from_status;
use atoll_transport::stub::etcdserverpb::auth_client::AuthClient;
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_wire::etcd::etcdserverpb::AuthStatusRequest;
use atoll_wire::v1::ChangePasswordRequest;
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{sleep, timeout, timeout_at};

use super::password::random_secret;
use crate::client::Client;

/// How long a change waits for all nodes. Shorter than the 5 s after which etcdctl stops waiting.
const APPLY_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The result of a committed change of users or roles.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct AuthResponse {
    /// The number of records that were written or deleted.
    pub records: usize,
    /// The nodes that enforce the change.
    pub applied: Vec<NodeId>,
    /// The nodes that have not confirmed it. They use the previous rights until they catch up.
    pub pending: Vec<NodeId>,
}

impl Client {
    /// Returns all users and roles.
    ///
    /// # Errors
    /// `PermissionDenied` without the role `root`, unless access control is off.
    pub async fn auth(&self) -> Result<Arc<Auth>, Failure> {
        self.check_reads_users().await?;
        Ok(self.newest_catalog().await?.auth().clone())
    }

    /// A read of the whole catalog would skip what the caller may not see.
    pub(crate) async fn check_reads_users(&self) -> Result<(), Failure> {
        let consistency = Consistency::Linearizable;
        let mode = RequestBody::Get { key: MODE_KEY.into(), at: None, consistency };
        self.ask_leader(ShardId::SYSTEM, mode).await.map(drop)
    }

    /// Changes users or roles, and waits up to 3 s until all nodes enforce the change.
    ///
    /// # Errors
    /// As [`Client::auth`], and when the change does not apply.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example(client: atoll_client_lite::Client) -> Result<(), atoll_client_lite::Failure> {
    /// use atoll_client_lite::{AuthChange, Secret, password};
    /// let password = password::hash(&Secret::new("correct horse"))?;
    /// let roles = vec!["reader".into()];
    /// client.change_auth(&AuthChange::AddUser { user: "app".into(), password, roles }).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn change_auth(&self, change: &AuthChange) -> Result<AuthResponse, Failure> {
        let (change, mut records) = (Change::Users(change.clone()), 0);
        loop {
            // This does not wait for the client's own map: the change may have locked it out.
            let done = self.request_change(&change, self.default_deadline()).await?;
            // Each transaction also rewrites the mode.
            records += done.records.saturating_sub(1);
            if !done.has_more {
                return Ok(AuthResponse { records, ..self.await_auth(done.revision).await });
            }
        }
    }

    /// Changes the password of the user that this client is logged in as; it needs no role. The
    /// change ends the user's logins, so connect again with the new password.
    ///
    /// # Errors
    /// `PermissionDenied` if `old` is wrong, `PreconditionFailed` without a login.
    /// After a timeout or a broken connection, either password may be in force.
    pub async fn change_own_password(
        &self,
        old: &Secret,
        new: &Secret,
    ) -> Result<AuthResponse, Failure> {
        let (inner, deadline) = (self.inner(), self.default_deadline());
        let (old_password, new_password) = (old.expose().to_owned(), new.expose().to_owned());
        let request = ChangePasswordRequest { old_password, new_password };
        let channel = self.catalog_leader(deadline).await?;
        let credentials = inner.links.credentials();
        let call = credentials.call(&channel, |token| async {
            AdminClient::new(channel.clone()).change_password(token.request(request.clone())).await
        });
        let late = |_| Failure::new(Code::DeadlineExceeded, "the node did not respond in time");
        let done = timeout_at(deadline, call).await.map_err(late)??.into_inner();
        let [applied, pending] =
            [done.applied, done.pending].map(|all| all.into_iter().map(NodeId).collect());
        Ok(AuthResponse { records: 1, applied, pending })
    }

    /// Sets the access control mode.
    ///
    /// # Errors
    /// As [`Client::auth`]; `PreconditionFailed` unless a user `root` has the role `root`.
    pub async fn set_auth_mode(&self, mode: AuthMode) -> Result<AuthResponse, Failure> {
        self.change_auth(&AuthChange::SetMode { mode, token_key: random_secret() }).await
    }

    /// Returns the mode of the first node that responds. Any user may call it.
    ///
    /// # Errors
    /// When no node responds.
    pub async fn auth_mode(&self) -> Result<AuthMode, Failure> {
        self.ready().await?;
        for node in self.known_nodes() {
            let mode = self.auth_mode_at(&node.client_address, Revision::default());
            if let Ok(Ok(mode)) = timeout(APPLY_TIMEOUT, mode).await {
                return Ok(mode);
            }
        }
        Err(Failure::new(Code::Unreachable, "no node reported whether users are enabled"))
    }

    /// Returns the records of all users and roles, with password hashes, for a backup.
    ///
    /// # Errors
    /// As [`Client::auth`].
    pub async fn export_users(&self) -> Result<Vec<(Bytes, Bytes)>, Failure> {
        Ok(self.auth().await?.export())
    }

    /// Adds those of the exported users and roles that don't exist, and returns their number.
    ///
    /// # Errors
    /// As [`Client::auth`]; `InvalidArgument` for a malformed record, before any is added.
    pub async fn import_users(&self, records: &[(Bytes, Bytes)]) -> Result<usize, Failure> {
        if records.is_empty() {
            return Ok(0);
        }
        Ok(self.change_auth(&AuthChange::Import { records: records.to_vec() }).await?.records)
    }

    /// Boxed, so that only this crate compiles it.
    fn await_auth(&self, revision: Revision) -> BoxFuture<'_, AuthResponse> {
        Box::pin(async move {
            let (nodes, mut response) = (self.known_nodes(), AuthResponse::default());
            let modes = nodes.iter().map(|node| self.auth_mode_at(&node.client_address, revision));
            for (node, mode) in
                nodes.iter().zip(join_all(modes.map(|it| timeout(APPLY_TIMEOUT, it))).await)
            {
                match mode {
                    Ok(Ok(_)) => response.applied.push(node.id),
                    _ => response.pending.push(node.id),
                }
            }
            response
        })
    }

    /// Returns a node's mode once it has applied the change of `revision`.
    async fn auth_mode_at(&self, address: &str, revision: Revision) -> Result<AuthMode, Failure> {
        let mut node = AuthClient::new(self.inner().links.channel(address).await?);
        let token = self.credentials_at(address).without_login();
        loop {
            let status = node.auth_status(token.clone().request(AuthStatusRequest {})).await;
            match status.map_err(|status| from_status(&status))?.into_inner() {
                status if status.auth_revision < revision.0 => sleep(POLL_INTERVAL).await,
                status if status.observe => return Ok(AuthMode::Observe),
                status if status.enabled => return Ok(AuthMode::On),
                _ => return Ok(AuthMode::Off),
            }
        }
    }
}
