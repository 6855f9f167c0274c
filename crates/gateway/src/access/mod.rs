//! Authentication and authorization of calls.
//!
//! ```text
//!   Access (node) ─> Remote (connection) ─> Login (call: its token) ─> CallerRights (right now)
//! ```
//!
//! A call is checked once, by the node that the client is connected to, before it reaches its
//! service: `grpc` and `http` read the description of its path. Sessions (`session`), etcd's watches
//! and the NATS port check each request of their stream. Behind the check a node has all rights.
//!
//! Invariants:
//! - ACCESS-1 A path without a description needs the role `root`.
//! - ACCESS-2 A node serves no client until its users are as new as before its restart (`floor`).
//! - ACCESS-3 Open streams are checked again after each change of users.
//! - ACCESS-4 Until shard 1 has confirmed its users, a node serves only calls that need no leader.

mod audit;
mod body;
mod confirm;
mod floor;
pub mod grpc;
pub mod http;
mod leases;
mod login;
mod own_password;
mod quotas;
mod scraper;
mod session;
mod stream_subjects;
mod subjects;
mod token;
mod verified;
mod viewer;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use atoll_base::{Code, Failure};
use atoll_client::Client;
use atoll_cluster::auth::{Auth, AuthMode, Rights, UserRecord};
use atoll_runtime::config::NodeConfig;
use atoll_runtime::driver::NodeContext;
use atoll_runtime::mutex::lock;
use atoll_runtime::shares::{Budget, Holder};
use prometheus_client::registry::Registry;
use tokio::sync::{Semaphore, watch};

use self::audit::Audit;
pub use self::confirm::Stage;
use self::floor::Floor;
pub use self::leases::{LeftOut, in_order};
pub use self::login::{Login, Remote};
pub use self::session::{SessionAccess, Verdict};
use self::verified::Verified;
pub use self::viewer::Viewer;

/// Limits on concurrent and queued password hashes.
const HASHES_RUNNING_MAX: usize = 2;
const HASHES_WAITING_MAX: usize = 64;
/// How many of them may belong to NATS logins, which wait for their turn and so could take all.
const NATS_HASHES_MAX: usize = 8;

/// The access control state of one node.
pub struct Access {
    /// The node.
    pub ctx: Arc<NodeContext>,
    /// A client with all rights.
    pub client: Client,
    peer_address: String,
    pub(crate) etcd_keyspace: String,
    unconfirmed_writes: bool,
    tls_allow_anonymous: bool,
    /// No service accepts a larger message.
    message_bytes_max: usize,
    floor: Floor,
    stage: watch::Sender<Stage>,
    /// Stands in for the catalog on a node that has never seen users.
    no_users: Arc<Auth>,
    merged: Mutex<MergedRights>,
    hashes_admitted: Semaphore,
    hashes_running: Arc<Semaphore>,
    nats_hashes: Semaphore,
    /// Logins count by the name that they claim, so that many programs with an outdated password
    /// don't fill the queue. Unknown names count too, so a refusal does not tell which users exist.
    hash_shares: Arc<Budget>,
    nats_shares: Arc<Budget>,
    verified: Arc<Verified>,
    audit: Audit,
}

/// The rights of the users that have called since the last change.
#[derive(Default)]
struct MergedRights {
    auth: Arc<Auth>,
    users: BTreeMap<String, Arc<Rights>>,
}

impl Access {
    /// Creates the state, and registers its metrics.
    pub fn new(
        config: &NodeConfig,
        ctx: Arc<NodeContext>,
        client: Client,
        registry: &mut Registry,
    ) -> Arc<Self> {
        Arc::new(Self {
            ctx,
            client,
            peer_address: config.own_peer_address().to_owned(),
            unconfirmed_writes: config.unconfirmed_writes,
            tls_allow_anonymous: config.tls_allow_anonymous,
            etcd_keyspace: config.etcd_keyspace.clone(),
            message_bytes_max: config.message_bytes_max.max(config.etcd_request_bytes_max),
            floor: Floor::read(&config.data),
            stage: watch::Sender::new(Stage::Starting),
            no_users: Arc::default(),
            merged: Mutex::default(),
            hashes_admitted: Semaphore::new(HASHES_RUNNING_MAX + HASHES_WAITING_MAX),
            hashes_running: Arc::new(Semaphore::new(HASHES_RUNNING_MAX)),
            nats_hashes: Semaphore::new(NATS_HASHES_MAX),
            hash_shares: Arc::new(Budget::new(HASHES_RUNNING_MAX + HASHES_WAITING_MAX)),
            nats_shares: Arc::new(Budget::new(NATS_HASHES_MAX)),
            verified: Arc::new(Verified::new()),
            audit: Audit::new(registry),
        })
    }

    /// Runs the background work until it is dropped.
    pub async fn run(self: Arc<Self>) {
        tokio::join!(
            self.floor.follow(self.ctx.catalog.auth.subscribe()),
            self.audit.run(),
            self.confirm()
        );
    }

    /// Returns the users in force, or `NoLeader` while they are unknown (ACCESS-2).
    pub fn auth(&self) -> Result<Arc<Auth>, Failure> {
        let view = self.ctx.catalog.auth.borrow();
        if !self.floor.admits(view.as_deref()) {
            let text = format!(
                "node {} has no catalog yet, or an outdated one: a new cluster needs all of its \
                 initial members, and later a majority",
                self.ctx.node
            );
            return Err(Failure::new(Code::NoLeader, text));
        }
        Ok(view.as_ref().unwrap_or(&self.no_users).clone())
    }

    /// Returns the mode; `On` while it is unknown.
    pub fn mode(&self) -> AuthMode {
        self.auth().map_or(AuthMode::On, |auth| auth.mode)
    }

    fn rights_of(&self, auth: &Arc<Auth>, name: &str, user: &UserRecord) -> Arc<Rights> {
        let mut merged = lock(&self.merged);
        if !Arc::ptr_eq(&merged.auth, auth) {
            *merged = MergedRights { auth: auth.clone(), users: BTreeMap::new() };
        }
        merged.users.entry(name.to_owned()).or_insert_with(|| auth.rights_of(user).into()).clone()
    }

    /// Hashes the password of `user` on a worker thread, or fails with `Overloaded`.
    pub async fn hash<T: Send + 'static>(
        &self,
        user: &str,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let _share = self.hash_shares.take(Holder::user(Some(user)), None, 1).map_err(|share| {
            let text =
                format!("login refused: {} are waiting, which is the share of one user", share.own);
            Failure::new(Code::Overloaded, text)
        })?;
        let _admitted = self.hashes_admitted.try_acquire().map_err(|_| {
            let text =
                format!("login refused: {HASHES_WAITING_MAX} are waiting, which is the limit");
            Failure::new(Code::Overloaded, text)
        })?;
        let running = self.hashes_running.clone().acquire_owned().await;
        // The thread owns the permit: it continues when its caller disconnects.
        let hashed = tokio::task::spawn_blocking(move || {
            let _running = running;
            work()
        });
        hashed.await.map_err(|error| Failure::new(Code::Internal, error.to_string()))
    }
}
