//! etcd's client API, served on the client port.
//!
//! An etcd store is a keyspace with one shard, whose revision is the store's. The default is
//! `etcd_keyspace`, created on first use; the metadata `atoll-keyspace` selects another. This
//! module only validates and translates: the shard's state machine executes requests. Errors use
//! etcd's codes and texts, because its clients match on them.
//!
//! ```text
//!   kv, watch, lease, lock, election, cluster, maintenance, auth     one file per service
//!       check (request validation)
//!       range, txn                           etcd_store (status, routing of reads)
//!       queue, lock_queues (for locks, elections)   http (`/version`, `/health`), metrics
//!   client library -> node
//! ```
//!
//! `docs/etcd.md` lists the supported calls and the differences from etcd.

mod auth;
mod bbolt;
mod check;
mod cluster;
mod election;
mod etcd_store;
pub mod http;
mod kv;
mod lease;
mod lock;
mod lock_queues;
mod maintenance;
pub mod metrics;
mod page_counts;
mod queue;
mod range;
mod range_stream;
mod snapshot;
mod turns;
mod txn;
mod watch;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use atoll_base::{Code, Failure};
use atoll_client::{Client, Keyspace, KeyspaceSpec, ShardOptions, Watch, WatchBuilder};
use atoll_cluster::plan::can_split;
use atoll_cluster::routing::as_follower_read;
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_gateway::cut_off::{Awaited, cut_off};
use atoll_gateway::deadline::request_timeout;
use atoll_gateway::etcd::refusal;
use atoll_gateway::etcd::translate::{KEYSPACE_HEADER, KEYSPACE_METADATA};
use atoll_runtime::config::NodeConfig;
use atoll_runtime::driver::NodeContext;
use atoll_runtime::mutex::lock;
use atoll_transport::grpc_service::GrpcService;
use atoll_transport::pin_in_place;
use atoll_transport::stub::etcdserverpb as stub;
use atoll_transport::stub::v3electionpb::election_server;
use atoll_transport::stub::v3lockpb::lock_server;
use atoll_wire::etcd::etcdserverpb as pb;
use tokio::sync::watch as signal;
use tonic::codegen::http::HeaderName;
use tonic::{Request, Status};

use self::etcd_store::EtcdStore;
use self::lock_queues::LockQueues;
use self::watch::Feed;
use crate::etcd_store::LOCAL_READ_TIMEOUT;

/// The reported etcd version. Clients use it to detect features.
const VERSION: &str = "3.5.13";
/// Set to `true` by clients that want to fail fast without a leader.
static LEADER_HEADER: HeaderName = HeaderName::from_static("hasleader");
/// The request timeout, as in etcd.
const TIMEOUT: Duration = Duration::from_secs(7);
/// Polls for a store's leader before reporting none; together they cover an election.
const LEADER_POLLS_MAX: usize = 150;
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Allowance for gRPC overhead above the request size limit.
const OVERHEAD_BYTES: usize = 512 << 10;

/// Implements all of etcd's services. Clones share the stores.
#[derive(Clone)]
pub struct Etcd {
    ctx: Arc<NodeContext>,
    client: Client,
    keyspace: String,
    /// The data folder, for temporary files.
    data: std::path::PathBuf,
    limits: check::Limits,
    /// Of the members' URLs: `https` with TLS.
    scheme: &'static str,
    stop: signal::Receiver<bool>,
    /// The open stores. `open` sets the timeout of each call.
    stores: Arc<Mutex<BTreeMap<String, CallContext>>>,
}

/// The context of one call: its store with the shared watch feed and lock queues, and its timeout.
#[derive(Clone)]
struct CallContext {
    store: Arc<EtcdStore>,
    feed: Arc<Feed>,
    lock_queues: Arc<LockQueues>,
    client: Client,
    keyspace: Keyspace,
    timeout: Duration,
}

impl Etcd {
    /// Creates the gateway of one node.
    pub fn new(
        config: &NodeConfig,
        ctx: Arc<NodeContext>,
        client: Client,
        stop: signal::Receiver<bool>,
    ) -> Arc<Self> {
        let limits = check::Limits {
            txn_ops_max: config.etcd_txn_ops_max,
            request_bytes_max: config.etcd_request_bytes_max,
        };
        Arc::new(Self {
            ctx,
            client,
            keyspace: config.etcd_keyspace.clone(),
            data: config.data.clone(),
            limits,
            scheme: if config.tls.is_some() { "https" } else { "http" },
            stop,
            stores: Arc::default(),
        })
    }

    /// Returns etcd's services.
    pub fn services(self: &Arc<Self>) -> Vec<GrpcService> {
        let bytes_max = self.limits.request_bytes_max + OVERHEAD_BYTES;
        vec![
            stub::kv_server::service(self.clone()).request_bytes_max(bytes_max),
            stub::lease_server::service(self.clone()),
            stub::watch_server::service(self.clone()),
            stub::cluster_server::service(self.clone()),
            stub::maintenance_server::service(self.clone()),
            stub::auth_server::service(self.clone()),
            lock_server::service(self.clone()),
            election_server::service(self.clone()),
        ]
    }

    /// The size limit of a JSON request, with room for Base64 and the names of fields.
    pub fn json_bytes_max(&self) -> usize {
        2 * (self.limits.request_bytes_max + OVERHEAD_BYTES)
    }

    /// Returns the status that ends a call once this node is cut off from the call's store. It is not
    /// etcd's `no leader`, after which a client would give a watch up instead of resuming it.
    fn cut_off(&self, call: &CallContext) -> impl Future<Output = Status> + use<> {
        let awaited = Awaited::Shard(call.store.shard);
        let failure = cut_off(self.ctx.clone(), self.client.clone(), awaited);
        async move { Status::unavailable(format!("etcdserver: {}", failure.await.message)) }
    }

    /// Awaits an unbounded wait, but fails when the node stops or is cut off.
    async fn or_stopped<T>(
        &self,
        call: &CallContext,
        waited_for: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        tokio::select! {
            done = waited_for => done,
            status = self.cut_off(call) => Err(status),
            () = atoll_gateway::deadline::stopped(self.stop.clone()) => Err(refusal::stopped()),
        }
    }

    /// The default store, if it is open.
    fn default_store(&self) -> Option<Arc<EtcdStore>> {
        lock(&self.stores).get(&self.keyspace).map(|known| known.store.clone())
    }

    /// The store that a request is for.
    async fn open<T>(&self, request: &Request<T>) -> Result<CallContext, Status> {
        let metadata = request.metadata().as_ref();
        let name = match metadata.get(&KEYSPACE_HEADER) {
            None => &self.keyspace,
            Some(name) => name.to_str().map_err(|_| {
                Status::invalid_argument(format!("{KEYSPACE_METADATA} is not a keyspace name"))
            })?,
        };
        let timeout = request_timeout(request).map_or(TIMEOUT, |t| t.min(TIMEOUT));
        let known = lock(&self.stores).get(name).cloned();
        let wants_leader = metadata.get(&LEADER_HEADER).is_some_and(|v| v == "true");
        let call = match known {
            Some(known) if !known.is_replaced() => known,
            _ => Box::pin(self.find(name)).await.map_err(|f| refusal::while_starting(&f))?,
        };

        if wants_leader && !call.store.has_leader() && !Box::pin(finds_leader(&call.store)).await {
            return Err(refusal::no_leader());
        }
        Ok(call.with_timeout(timeout))
    }

    /// Opens a keyspace as a store. Creates the default one if it does not exist.
    async fn find(&self, name: &str) -> Result<CallContext, Failure> {
        let client = &self.client;
        let info = match client.describe_keyspace(name).await {
            Err(failure) if failure.code == Code::NotFound && name == self.keyspace => {
                let mut spec = KeyspaceSpec::new(name);
                spec.shards = Some(1);
                spec.options = ShardOptions {
                    history_revisions: ShardOptions::ALL_HISTORY,
                    ..ShardOptions::default()
                };
                match client.create_keyspace(&spec).await {
                    Err(failure) if failure.code == Code::AlreadyExists => {
                        client.describe_keyspace(name).await?
                    }
                    other => other?,
                }
            }
            other => other?,
        };
        if info.keyspace.protocol.is_hashed() {
            let holder = format!("keyspace {name}");
            return Err(atoll_cluster::leaderless::unsupported(holder, "revisions"));
        }
        let [shard] = &info.shards[..] else {
            let count = info.shards.len();
            let text = format!("keyspace {name} has {count} shards, etcd's api needs one");
            return Err(Failure::new(Code::Unsupported, text));
        };
        if name == self.keyspace
            && can_split(name, info.keyspace.protocol)
            && client.catalog().balance().keyspace(shard.keyspace).auto_split
        {
            // The balancer knows this from its settings. A rewind must find it in the catalog.
            client.balance_keyspace(name, |policy| policy.auto_split = false).await?;
        }
        // A new store has no leader at first.
        etcd_store::await_leader(&client.keyspace(name).with_timeout(TIMEOUT)).await?;
        let store = Arc::new(EtcdStore::new(self.ctx.clone(), shard.shard, shard.keyspace));
        finds_leader(&store).await;
        let mut stores = lock(&self.stores);
        stores.retain(|_, known| !known.is_replaced());
        let known = stores.entry(name.to_owned()).or_insert_with(|| {
            etcd_store::follow(&store, client.keyspace(name));
            let (feed, lock_queues) = (Arc::default(), Arc::default());
            let (client, keyspace) = (client.clone(), client.keyspace(name));
            CallContext { store, feed, lock_queues, client, keyspace, timeout: TIMEOUT }
        });
        Ok(known.clone())
    }
}

/// Waits briefly until this node knows the store's leader.
async fn finds_leader(store: &EtcdStore) -> bool {
    for _ in 0..LEADER_POLLS_MAX {
        store.refresh_status().await;
        if store.has_leader() {
            return true;
        }
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }
    false
}

impl CallContext {
    /// Records `revision` and returns a response header for it.
    fn header(&self, revision: atoll_base::Revision) -> Option<pb::ResponseHeader> {
        self.store.observe_revision(revision);
        Some(self.store.header(revision))
    }

    /// Whether the store's keyspace was dropped, replaced or renamed. The internal client may learn
    /// of that before the node does.
    fn is_replaced(&self) -> bool {
        self.keyspace.known_id() != Some(self.store.keyspace) || self.store.is_dropped()
    }

    /// Starts a watch of the store. A keyspace that has taken its name has other revisions.
    async fn start_watch(&self, watch: WatchBuilder) -> Result<Watch, Failure> {
        let watch = watch.start().await?;
        if self.is_replaced() {
            let text = format!("keyspace {} was replaced", self.keyspace.name());
            return Err(Failure::new(Code::Compacted, text));
        }
        Ok(watch)
    }

    fn with_timeout(self, timeout: Duration) -> Self {
        Self { keyspace: self.keyspace.with_timeout(timeout), timeout, ..self }
    }

    /// Sends a read-only request. Cancel safe: yes.
    pub(crate) async fn ask(&self, body: RequestBody) -> Result<ResponseBody, Failure> {
        if let Some(body) = as_follower_read(&body)
            && self.store.reads_locally()
        {
            let (node, shard) = (self.store.ctx.node, self.store.shard);
            let timeout = self.timeout.min(LOCAL_READ_TIMEOUT);
            match self.client.ask_node(node, shard, body, timeout).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => self.store.on_local_failure(&failure),
            }
        }
        pin_in_place(|| self.keyspace.ask(body)).await
    }
}
