//! Keeps clusters apart that began with the same bootstrap list (see [`Founding`]).
//!
//! - **FOUND-1** A node exchanges messages, calls and catalogs only with its own cluster.
//! - **FOUND-2** An initial member has no replica but that of shard 1 until its catalog record is
//!   marked. It stores the id before that, so a folder with users' data names its cluster.
//! - **FOUND-3** A node stops if another cluster has replaced the majority of its own, because the
//!   clients of that cluster would read from it.
//! - **FOUND-4** A node stops if another data folder has joined with its id, because the two would
//!   act as one voter. Until then it can't change the record, and peers refuse its links.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{Command, Op};
use atoll_base::{Code, Failure, NodeId, Revision, ShardId};
use atoll_client::link::{Credentials, RemoteLinks};
use atoll_client::{Client, ClientBuilder, Options};
use atoll_cluster::catalog::Founding;
use atoll_cluster::{Catalog, RequestBody, plan};
use atoll_transport::limits::{ANY_CLUSTER, CLUSTER, NODE};
use atoll_transport::link::MEMBER_METADATA;
use axum::http::{HeaderMap, HeaderValue};

use crate::config::NodeConfig;
use crate::driver::node_context::{LocalCaller, NodeContext};

/// Timeout of an attempt to write the id, and the pause after it.
const ATTEMPT: Duration = Duration::from_secs(1);

impl NodeContext {
    /// What this node's data folder records.
    pub fn founding(&self) -> Founding {
        self.links.foundings().borrow().own
    }

    /// The join revision that this node's data folder records.
    pub fn join_revision(&self) -> Revision {
        self.links.foundings().borrow().join_revision
    }

    pub(crate) fn set_founding(&self, founding: Founding) {
        self.links.foundings().send_modify(|known| known.own = founding);
    }

    /// Waits until the data folder records something other than `old`, and returns it.
    pub async fn founding_after(&self, old: Founding) -> Founding {
        // Cannot fail: `self` owns the sender.
        let _ = self.links.foundings().subscribe().wait_for(|known| known.own != old).await;
        self.founding()
    }

    /// A builder of clients with this node's rights, which other clusters refuse (FOUND-1).
    pub fn client_builder(&self, config: &NodeConfig) -> ClientBuilder {
        let (cluster, node, known) = (self.cluster, self.node, self.links.foundings().subscribe());
        let member = move || format!("{cluster:x} {:x} {:x}", known.borrow().own.0, node.0);
        let credentials = Credentials::member(
            config.tls.clone(),
            member,
            (config.own_peer_address().to_owned(), self.node_token.clone()),
        );
        let (credentials, options) =
            (credentials.in_region(config.region.as_ref()), Options::default());
        let links = RemoteLinks::new(options.message_bytes_max, options.connect_timeout)
            .with_tls(config.tls.clone())
            .with_credentials(credentials);
        // Until the client has its own catalog.
        let members = config.bootstrap.members.iter();
        let mut nodes: Vec<_> = members.map(|it| it.record(self.founding())).collect();
        nodes.extend(self.catalog.with(|it| it.reachable_nodes().cloned().collect::<Vec<_>>()));
        links.set_nodes(nodes.iter());
        let builder = Client::builder().region(config.region.clone()).on_node(node);
        builder.tls(config.tls.clone()).network(links)
    }

    /// The value of the header [`CLUSTER`] that names this node's cluster, if it knows one.
    pub fn cluster_header(&self) -> Option<HeaderValue> {
        // A new data folder stores the id a moment after the catalog has arrived.
        let stored = Some(self.founding()).filter(|it| it.is_id());
        let id = stored.or_else(|| self.catalog.with(Catalog::founding)).filter(|it| it.is_id())?;
        Some(id.0.into())
    }

    /// Refuses a call that is meant for another node.
    pub fn check_node(&self, headers: &HeaderMap) -> Result<(), Failure> {
        let meant = headers.get(NODE).and_then(|it| it.to_str().ok()?.parse().ok()).map(NodeId);
        let Some(meant) = meant.filter(|it| *it != self.node) else { return Ok(()) };
        let text = format!("call refused: the address of node {meant} leads to node {}", self.node);
        Err(Failure::new(Code::Unreachable, text))
    }

    /// Refuses a call from a client that has met another cluster before.
    pub fn check_client(&self, headers: &HeaderMap) -> Result<(), Failure> {
        let Some(theirs) = headers.get(CLUSTER).filter(|it| *it != ANY_CLUSTER) else {
            return Ok(());
        };
        let why = match self.cluster_header() {
            Some(own) if own == theirs => return Ok(()),
            Some(_) => {
                "belongs to another cluster than the one that this client met first; if that \
                 cluster was replaced, restart the program"
            }
            // Its cluster may be a new one, and a session would outlast the doubt.
            None => "has no catalog yet",
        };
        Err(Failure::new(Code::Unreachable, format!("call refused: node {} {why}", self.node)))
    }

    /// Refuses a call from a node of another cluster (FOUND-1).
    pub fn check_member(&self, headers: &HeaderMap) -> Result<(), Failure> {
        let Some(member) = headers.get(MEMBER_METADATA) else { return Ok(()) };
        let (cluster, theirs, node) = member_of(member.to_str().unwrap_or_default());
        if self.isolation.separates([node, self.node]) {
            let text = format!("call refused: node {node} is cut off from node {}", self.node);
            return Err(Failure::new(Code::Unreachable, text));
        }
        let own = self.founding();
        let is_admitted = theirs == own || self.catalog.with(|c| c.admits(node, theirs));
        if cluster == self.cluster && is_admitted {
            return Ok(());
        }
        let text = format!(
            "call refused: node {node} of cluster {cluster:016x} has {theirs}, node {} of cluster \
             {:016x} has {own}; to enter the other's cluster, a node needs a new data folder",
            self.node, self.cluster
        );
        Err(Failure::new(Code::Unreachable, text))
    }
}

/// The cluster, the founding id and the node that a node names in the header of its calls.
pub fn member_of(header: &str) -> (u64, Founding, NodeId) {
    let mut numbers = header.split(' ').map(|word| u64::from_str_radix(word, 16).ok());
    let [cluster, founding, node] = [(); 3].map(|()| numbers.next().flatten().unwrap_or(0));
    (cluster, Founding(founding), NodeId(node))
}

/// Draws an id. The hasher's keys come from the operating system.
pub(crate) fn draw() -> Founding {
    Founding::from_random(RandomState::new().hash_one(std::time::SystemTime::now()))
}

/// Gives the catalog of an earlier release this build's oldest format and a founding id, if this
/// node leads shard 1 before it has both.
pub(crate) async fn upgrade_catalog(ctx: &Arc<NodeContext>) {
    let mut readiness = ctx.catalog.readiness();
    loop {
        let leads = readiness.borrow_and_update().leads_system;
        if leads && let Some(txn) = ctx.catalog.with(|c| plan::upgrade_data(c, draw())) {
            let body = RequestBody::Command(Command::anonymous(Op::Txn(txn)));
            let response = LocalCaller::new(ctx.clone()).call(ShardId::SYSTEM, body, ATTEMPT).await;
            if let Err(failure) = response.body {
                tracing::info!(%failure, "can't upgrade the catalog, will retry");
            }
            tokio::time::sleep(ATTEMPT).await;
        } else if readiness.changed().await.is_err() {
            return;
        }
    }
}

/// FOUND-4. The folder gets no mark, so each start asks the catalog again.
pub(crate) async fn stop_if_id_is_taken(ctx: &NodeContext) {
    if ctx.catalog.readiness().wait_for(|r| r.is_id_taken).await.is_err() {
        return;
    }
    ctx.fatal_error.send_replace(Some(format!(
        "data folder {} no longer belongs to node {}: another data folder has joined the cluster \
         with that id. Start the node with that folder, or join with a new folder and an id that was \
         never used (atoll serve --node-id NEW --join HOST:PORT)",
        ctx.data_folder.display(),
        ctx.node
    )));
}

/// FOUND-3. `initial` are the voters of shard 1 while the catalog is unknown.
pub(crate) async fn stop_if_replaced(ctx: &NodeContext, initial: Vec<NodeId>) {
    let mut known = ctx.links.foundings().subscribe();
    loop {
        let foreign = known.borrow_and_update().foreign.clone();
        let voters = ctx.catalog.with(|catalog| {
            let members = catalog.live_shard(ShardId::SYSTEM)?.members.iter();
            Some(members.filter(|m| m.role.votes()).map(|m| m.node).collect())
        });
        let voters: Vec<NodeId> = voters.unwrap_or_else(|| initial.clone());
        let replaced = voters.iter().filter(|node| foreign.contains(node));
        let replaced: Vec<String> = replaced.map(NodeId::to_string).collect();
        if replaced.len() * 2 > voters.len() {
            ctx.fatal_error.send_replace(Some(format!(
                "node {} has {}, and another cluster runs at the addresses of nodes {}, which \
                 were started with other data folders. This folder may hold the only copy of its \
                 data: keep it. Restore the folders of those nodes, or give this node a new \
                 folder to make it part of their cluster",
                ctx.node,
                ctx.founding(),
                replaced.join(", ")
            )));
            return;
        }
        if known.changed().await.is_err() {
            return;
        }
    }
}
