//! The client and its builder.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{Code, Failure, NodeId, ShardId};
use atoll_client_connection::address::{self, HasTls};
use atoll_client_connection::link::{Connector, Credentials, Link, RemoteLinks};
use atoll_client_connection::options::Options;
use atoll_cluster::auth::Secret;
use atoll_cluster::call::is_unreachable;
use atoll_cluster::catalog::region::Region;
use atoll_cluster::routing::Location;
use atoll_cluster::{RequestBody, ResponseBody};
use atoll_transport::Tls;
use atoll_transport::resolve::resolve;
use futures_util::future::join_all;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::locks::LeaseKeeper;
use crate::rpc::call::{Inner, Where};
use crate::rpc::catalog_watcher::CatalogWatcher;
use crate::rpc::map::{NodeSessions, Outcome, ShardMap};
use crate::rpc::overlay::Overlay;
use crate::stream::Publishers;
use crate::subjects::SubjectConnection;

/// How long `close` takes at most, and the part of that time that workers have to leave.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);

/// A client of one cluster. Cloning is cheap; all clones share connections, shard map and limits.
/// Everything stops when the last clone, and the last handle made from one, is dropped.
#[derive(Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
}

pub(crate) struct Shared {
    pub(crate) inner: Arc<Inner>,
    lease_keeper: Arc<LeaseKeeper>,
    subjects: SubjectConnection,
    publishers: Publishers,
    /// Tells the workers of consumers to leave, and whether the program has crashed. Each keeps its
    /// receiver until it has left.
    workers: watch::Sender<bool>,
    catalog_watcher: JoinHandle<()>,
    keepalive_task: JoinHandle<()>,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.catalog_watcher.abort();
        self.keepalive_task.abort();
    }
}

impl Client {
    /// Connects to a cluster through any of its nodes, `host:port` or `http://host:port` each, with
    /// default [`Options`].
    ///
    /// One reachable node is enough; the others are discovered. Must be called within a tokio
    /// runtime.
    ///
    /// # Errors
    /// `InvalidArgument` for a malformed address; the last connection error if no node responds
    /// within [`Options::timeout`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example() -> Result<(), atoll_client_lite::Failure> {
    /// let client = atoll_client_lite::Client::connect(["127.0.0.1:7400", "127.0.0.1:7410"]).await?;
    /// client.keyspace("default").put("greeting", "hello").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn connect<A: AsRef<str>>(
        addresses: impl IntoIterator<Item = A>,
    ) -> Result<Self, Failure> {
        Self::builder().addresses(addresses).connect().await
    }

    /// Returns a builder for a client with custom settings.
    #[must_use]
    pub fn builder() -> ClientBuilder {
        ClientBuilder::default()
    }

    /// Closes the workers of this client and its clones, which gives their messages back without a
    /// failure. Then ends the sessions, which releases their locks and cancels their lock requests,
    /// and waits for committed transactions to release their locks. Call it before exiting;
    /// otherwise locks are held until their TTL expires. Takes at most two seconds.
    ///
    /// Cancel safe: yes; once it was polled, it continues in the background.
    pub async fn close(&self) {
        self.shared.workers.send_replace(false);
        self.end_sessions().await;
    }

    /// As [`Client::close`], for a program that ends with an error: the messages that it has fail.
    #[doc(hidden)]
    pub async fn close_after_crash(&self) {
        self.shared.workers.send_replace(true);
        self.end_sessions().await;
    }

    async fn end_sessions(&self) {
        // The task may outlive this call, and must not revoke a session that begins later.
        let revoked = self.lease_keeper().close(Arc::clone(self.inner()));
        let client = self.clone();
        let sessions = self.inner().runtime.spawn(async move {
            let _ = tokio::time::timeout(LEAVE_TIMEOUT, client.shared.workers.closed()).await;
            let _ = tokio::time::timeout(CLOSE_TIMEOUT, revoked).await;
        });
        let all = async { tokio::join!(sessions, self.transactions_ended()) };
        let _ = tokio::time::timeout(CLOSE_TIMEOUT, all).await;
    }

    /// Returns what changes when the client is closed. `close` waits until it is dropped.
    pub(crate) fn register_worker(&self) -> watch::Receiver<bool> {
        self.shared.workers.subscribe()
    }

    /// What connects this client to nodes.
    #[doc(hidden)]
    #[must_use]
    pub fn connector(&self) -> &dyn Connector {
        &*self.inner().links
    }

    /// The addresses with which this client was started.
    #[doc(hidden)]
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.inner().map.load().seeds.iter().map(|seed| seed.address.clone()).collect()
    }

    /// The connector over the network, unless the program has given one of its own.
    #[doc(hidden)]
    #[must_use]
    pub fn remote_links(&self) -> Option<&RemoteLinks> {
        self.inner().links.network.as_ref()
    }

    /// The credentials for calls that only the node with this client address may serve.
    #[doc(hidden)]
    #[must_use]
    pub fn credentials_at(&self, address: &str) -> Credentials {
        self.connector().credentials().for_node(self.inner().network.node_at(address))
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.shared.inner
    }

    pub(crate) fn lease_keeper(&self) -> &Arc<LeaseKeeper> {
        &self.shared.lease_keeper
    }

    pub(crate) fn subjects(&self) -> &SubjectConnection {
        &self.shared.subjects
    }

    pub(crate) fn publishers(&self) -> &Publishers {
        &self.shared.publishers
    }

    pub(crate) fn default_deadline(&self) -> Instant {
        Instant::now() + self.inner().options.timeout
    }
}

/// Configures a [`Client`].
#[derive(Default)]
pub struct ClientBuilder {
    addresses: Vec<String>,
    options: Options,
    local: BTreeMap<String, Arc<dyn Link>>,
    links: Option<Arc<dyn Connector>>,
    network: Option<RemoteLinks>,
    tls: Option<Tls>,
    credentials: Credentials,
    name: Option<String>,
    is_node: bool,
    silence_max: Option<Duration>,
    region: Option<Region>,
    node: Option<NodeId>,
}

impl ClientBuilder {
    /// Adds seed nodes, as `host:port` or `http://host:port`. Blank entries are ignored.
    #[must_use]
    pub fn addresses<A: AsRef<str>>(mut self, addresses: impl IntoIterator<Item = A>) -> Self {
        self.addresses.extend(addresses.into_iter().map(|a| a.as_ref().to_owned()));
        self
    }

    /// Sets timeouts and limits.
    #[must_use]
    pub fn options(mut self, options: Options) -> Self {
        self.options = options;
        self
    }

    /// Names the region that this program runs in: reads prefer its replicas. By default it is the
    /// region of the seed that connects fastest. Has no effect in a cluster without regions.
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example() -> Result<(), atoll_client_lite::Failure> {
    /// let builder = atoll_client_lite::Client::builder().addresses(["db1.lan:7400"]);
    /// let client = builder.region(Some("eu".parse()?)).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn region(mut self, region: Option<Region>) -> Self {
        self.region = region;
        self
    }

    /// Names this client in `atoll clients` and in the slow log. The default is the variable
    /// `ATOLL_CLIENT_NAME`, or else the program's name and process id.
    #[must_use]
    pub fn name(mut self, name: impl Into<String>) -> Self {
        self.name = Some(name.into());
        self
    }

    /// For a client that is part of a node: within its region, it prefers that node and its zone.
    #[doc(hidden)]
    #[must_use]
    pub fn on_node(mut self, node: NodeId) -> Self {
        self.node = Some(node);
        self
    }

    /// Uses `link` instead of the network for the node at `address`, and makes it the first seed.
    /// Nodes use this to call themselves.
    #[must_use]
    pub fn local(mut self, address: &str, link: Arc<dyn Link>) -> Self {
        self.addresses.insert(0, address.to_owned());
        self.local.insert(address.to_owned(), link);
        self
    }

    /// Uses this connector instead of the network for all other nodes.
    #[must_use]
    pub fn links(mut self, links: Arc<dyn Connector>) -> Self {
        self.links = Some(links);
        self
    }

    /// Uses these links over the network, and keeps them informed of the cluster's nodes.
    #[doc(hidden)]
    #[must_use]
    pub fn network(mut self, links: RemoteLinks) -> Self {
        self.network = Some(links);
        self
    }

    /// Enables TLS with these certificates. Has no effect together with [`ClientBuilder::links`].
    ///
    /// # Examples
    /// ```no_run
    /// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
    /// use atoll_client_lite::{Client, Tls};
    /// let tls = Tls::load("certs/app".as_ref())?;
    /// let client = Client::builder().addresses(["db1.lan:7400"]).tls(Some(tls)).connect().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[must_use]
    pub fn tls(mut self, tls: Option<Tls>) -> Self {
        self.tls = tls;
        self
    }

    /// Logs in as a user, and again whenever the token becomes invalid. Takes precedence over the
    /// name in a certificate. Has no effect while access control is off.
    #[must_use]
    pub fn login(mut self, user: impl Into<String>, password: Secret) -> Self {
        self.credentials = Credentials::password(user.into(), password);
        self
    }

    /// Calls with the rights of a node. That needs certificates from [`Tls::load_node`] or, in a
    /// cluster without TLS, access to the peer ports.
    #[must_use]
    pub fn as_node(mut self) -> Self {
        self.is_node = true;
        self
    }

    /// Makes [`ClientBuilder::connect`] fail after this time if no node is reachable, instead of
    /// after [`Options::timeout`]. Useful for interactive programs.
    #[must_use]
    pub fn silence_max(mut self, silence_max: Duration) -> Self {
        self.silence_max = Some(silence_max);
        self
    }

    /// Starts the client without waiting for the cluster: calls wait until the shard map is known.
    /// Must be called within a tokio runtime.
    ///
    /// # Errors
    /// `InvalidArgument` if an address is malformed or all are blank.
    pub fn start(self) -> Result<Client, Failure> {
        let has_tls = if self.tls.is_some() { HasTls::Yes } else { HasTls::No };
        let addresses = addresses(&self.addresses, has_tls)?;
        let options = self.options;
        let network = self.network.unwrap_or_else(|| {
            let links = RemoteLinks::new(options.message_bytes_max, options.connect_timeout);
            let credentials =
                if self.is_node { Credentials::node(self.tls.clone()) } else { self.credentials };
            let credentials = credentials.named(self.name).in_region(self.region.as_ref());
            links.with_tls(self.tls).with_credentials(credentials)
        });
        let used_network = self.links.is_none().then(|| network.clone());
        let remote = self.links.unwrap_or_else(|| Arc::new(network.clone()));
        let links = Arc::new(Overlay { local: self.local, remote, network: used_network });
        let seed =
            |address: &String| NodeSessions::start(None, address, &links, &options).map(Arc::new);
        let seeds = addresses.iter().map(seed).collect::<Result<Vec<_>, _>>()?;
        let (sender, outcome) = watch::channel(Outcome::NONE);
        let mut map =
            ShardMap::new(seeds, self.region.map(|region| Location::new(region, self.node)));
        if self.node.is_some() {
            // The node may adopt this catalog, and pass it on to its clients.
            map.catalog = atoll_cluster::Catalog::with_pages();
        }
        let inner = Arc::new(Inner::new(options, (links, network), self.node, map, outcome));
        let catalog_watcher = CatalogWatcher { inner: Arc::clone(&inner), outcome: sender };
        let catalog_watcher = tokio::spawn(catalog_watcher.run());
        let lease_keeper = Arc::new(LeaseKeeper::default());
        let keepalive_task = tokio::spawn(Arc::clone(&lease_keeper).run(Arc::clone(&inner)));
        let subjects = SubjectConnection::new(Arc::clone(&inner), addresses);
        let publishers = Publishers::default();
        Ok(Client {
            shared: Arc::new(Shared {
                inner,
                lease_keeper,
                subjects,
                publishers,
                workers: watch::Sender::new(false),
                catalog_watcher,
                keepalive_task,
            }),
        })
    }

    /// Starts the client and waits until the shard map is loaded.
    ///
    /// # Errors
    /// As [`Client::connect`]; `NotFound` for a region that the cluster's nodes don't name.
    pub async fn connect(self) -> Result<Client, Failure> {
        let silence_max = self.silence_max;
        let client = self.start()?;
        match silence_max {
            None => client.ready().await?,
            Some(max) => tokio::select! {
                ready = client.ready() => ready?,
                failure = client.await_unreachable(max) => return Err(failure),
            },
        }
        client.check_region().await?;
        Ok(client)
    }
}

/// Normalizes the seed addresses to `host:port`.
fn addresses(given: &[String], has_tls: HasTls) -> Result<Vec<String>, Failure> {
    let mut addresses = Vec::new();
    for one in given {
        let address = address::plain(one, has_tls)?;
        if !address.is_empty() {
            addresses.push(address.to_owned());
        }
    }
    if addresses.is_empty() && !given.is_empty() {
        let text = "all node addresses are blank";
        return Err(Failure::new(Code::InvalidArgument, text));
    }
    Ok(addresses)
}

impl Client {
    /// Waits until the shard map is loaded.
    ///
    /// # Errors
    /// The last error from reading the catalog, after [`Options::timeout`].
    pub async fn ready(&self) -> Result<(), Failure> {
        let inner = self.inner();
        let mut outcome = inner.outcome.clone();
        let is_known = || inner.map.load().catalog.cluster().is_some();
        let is_refused =
            |it: &Failure| matches!(it.code, Code::Unauthenticated | Code::Unsupported);
        let decided =
            outcome.wait_for(|last| is_known() || last.failure.as_ref().is_some_and(is_refused));
        let _ = tokio::time::timeout_at(self.default_deadline(), decided).await;
        if is_known() {
            return Ok(());
        }
        let last = inner.outcome.borrow().failure.clone();
        Err(last.unwrap_or_else(|| {
            let limit = inner.options.timeout;
            let seeds = inner.map.load().seeds.clone();
            let seeds: Vec<_> = seeds.iter().map(|seed| seed.address.as_str()).collect();
            let seeds = seeds.join(", ");
            let text = format!("no node returned the shard map within {limit:?}; tried {seeds}");
            Failure::new(Code::Unreachable, text)
        }))
    }

    /// The region that this client prefers: the given one, or that of its fastest seed. `None` in
    /// a cluster without regions.
    #[must_use]
    pub fn region(&self) -> Option<Region> {
        Some(self.inner().map.load().location()?.region.clone())
    }

    /// Refuses a region that the cluster lacks. One that is inferred may need a connection first.
    async fn check_region(&self) -> Result<(), Failure> {
        let deadline = Instant::now() + self.inner().options.connect_timeout;
        loop {
            let map = self.inner().map.load_full();
            match map.location() {
                Some(location) => return location.check(&map.catalog),
                None if !map.has_regions || Instant::now() >= deadline => return Ok(()),
                None => tokio::time::sleep(Duration::from_millis(2)).await,
            }
        }
    }

    /// Resolves to the connection error once `max` has passed and no node is reachable.
    async fn await_unreachable(&self, max: Duration) -> Failure {
        let (began, seeds) = (Instant::now(), self.inner().map.load().seeds.clone());
        join_all(seeds.iter().map(|seed| resolve(&seed.address))).await;
        // A slow resolver says nothing about the nodes. The attempts that have waited for it
        // have failed, and the pause before the next one has grown meanwhile.
        tokio::time::sleep(max + began.elapsed()).await;
        let mut outcome = self.inner().outcome.clone();
        let silent = outcome.wait_for(|o| o.failure.as_ref().is_some_and(is_unreachable)).await;
        match silent.map(|outcome| outcome.failure.clone()) {
            Ok(Some(failure)) => failure,
            _ => std::future::pending().await,
        }
    }

    /// Sends a raw read request to a shard's leader, with retries until [`Options::timeout`].
    /// Intended for gateways; applications use [`Keyspace`](crate::Keyspace). Cancel safe: yes.
    ///
    /// # Errors
    /// The shard's error, or a connection error or timeout.
    pub async fn ask_leader(
        &self,
        shard: ShardId,
        request: RequestBody,
    ) -> Result<ResponseBody, Failure> {
        let deadline = self.default_deadline();
        Ok(self.inner().read(Where::Shard(shard), request, deadline).await?.1)
    }
}
