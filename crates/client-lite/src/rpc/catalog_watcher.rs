//! Keeps the shard map up to date: reads the catalog from any node that has it, then watches it.
//!
//! ```text
//!   read (any replica, or the leader when asked to refresh) ──> watch from the next revision
//!        ^                                                        │ lost, lagging, or refresh
//!        └────────────────────────────────────────────────────────┘
//! ```
//!
//! A refresh asks the leader only for its revision and for the changes that the map lacks
//! (SCALE-4). All records are read again after a watch or read has failed, and when the first
//! readable key differs: both happen when the client's rights change.
//!
//! Invariants:
//! - MAP-1 The map's revision never decreases: a response from a lagging replica is dropped.
//! - MAP-2 A read completes only the refreshes requested before it began, so that "does not exist"
//!   is never based on a stale map.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::{KeyEnd, RangePage, RangeQuery};
use atoll_base::{Backoff, Code, Epoch, Failure, Revision, ShardId};
use atoll_client_connection::ids::random;
use atoll_client_connection::link::BoxFuture;
use atoll_client_connection::node_connection::{CallSpec, WatchItem, WatchStream};
use atoll_cluster::call::is_unreachable;
use atoll_cluster::{
    Catalog, Consistency, Include, RequestBody, ResponseBody, WatchEvents, WatchSpec, routing,
};
use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::Instant;

use super::call::Inner;
use super::map::{NodeSessions, Outcome, Route, ShardMap};

/// How long one node may take for one page of the catalog or for starting a watch.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a refresh waits for the missing changes before it reads all records.
const CATCH_UP_MAX: Duration = Duration::from_millis(200);
/// How long the first read waits for a node to connect while another one is connected.
const CONNECT_WAIT: Duration = Duration::from_millis(250);
const CONNECT_POLL: Duration = Duration::from_millis(20);
/// Leader hints that a read follows: to a leader that is silent, and from there to its successor.
const HINTS_MAX: usize = 2;
/// Maximum backoff while no node responds.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// The task that follows the catalog.
pub(crate) struct CatalogWatcher {
    pub(crate) inner: Arc<Inner>,
    pub(crate) outcome: watch::Sender<Outcome>,
}

/// The first key that the last complete read returned; `None` if the next read must be complete.
type FirstKey = Option<Bytes>;

impl CatalogWatcher {
    /// Runs until it is aborted.
    pub(crate) async fn run(self) {
        let mut backoff = Backoff::new(Duration::from_millis(10), PAUSE_MAX, random());
        let mut first_key = None;
        loop {
            let requested = self.inner.refreshes_requested();
            match self.load_catalog(requested, &mut first_key).await {
                Ok(at) => {
                    self.report(requested, None);
                    backoff.reset();
                    self.watch(&at, &mut first_key).await;
                }
                Err(failure) => {
                    tracing::debug!(%failure, "catalog cannot be read");
                    first_key = None;
                    self.report(requested, Some(failure));
                    self.read_in_region().await;
                    tokio::time::sleep(backoff.pause()).await;
                }
            }
        }
    }

    /// Reads the catalog. The first read is a stale one, which works without a leader and provides
    /// the node addresses. A requested refresh is linearizable.
    async fn load_catalog(
        &self,
        requested: u64,
        first_key: &mut FirstKey,
    ) -> Result<Arc<NodeSessions>, Failure> {
        let map = self.inner.map.load_full();
        // With swapped addresses, the way to the leader is as unknown as without a catalog.
        let is_wrong = |address| self.inner.network.leads_to_other_node(address);
        let is_known = map.catalog.cluster().is_some()
            && !map.catalog.reachable_nodes().any(|it| is_wrong(&it.client_address));
        if !is_known || requested == 0 {
            let node = self.read(Consistency::Stale { max: None }, first_key).await?;
            if requested == 0 {
                return Ok(node);
            }
        }
        self.read(Consistency::Linearizable, first_key).await
    }

    fn report(&self, served: u64, failure: Option<Failure>) {
        self.outcome.send_replace(Outcome { served, failure });
    }

    /// The nodes to try: the likely leader of shard 1 first, the seeds last.
    fn candidates(&self) -> Vec<Arc<NodeSessions>> {
        let map = self.inner.map.load();
        let mut candidates: Vec<Arc<NodeSessions>> = Vec::new();
        if let Ok(descriptor) = map.shard(ShardId::SYSTEM) {
            let leader = map.route(descriptor).ok().map(|p| p.node);
            let members = descriptor.members.iter().map(|m| m.node);
            let nodes = leader
                .into_iter()
                .chain(members)
                .chain(routing::candidates(&map.catalog, descriptor));
            candidates.extend(nodes.filter_map(|n| map.node(n).ok()).cloned());
        }
        // If the nodes have swapped their addresses, only a seed can fetch the catalog that says so.
        candidates.retain(|it| !self.inner.network.leads_to_other_node(&it.address));
        candidates.extend(map.seeds.iter().cloned());
        let mut seen = std::collections::BTreeSet::new();
        candidates.retain(|c| seen.insert(c.address.clone()));
        candidates
    }

    /// Reads the catalog from the first node that serves it, and returns that node.
    async fn read(
        &self,
        consistency: Consistency,
        first_key: &mut FirstKey,
    ) -> Result<Arc<NodeSessions>, Failure> {
        let mut last = Failure::new(Code::Unreachable, "no node is known");
        let mut candidates = VecDeque::from(self.candidates());
        while let Some(mut node) = candidates.pop_front() {
            for _ in 0..=HINTS_MAX {
                let is_stale = consistency != Consistency::Linearizable;
                let read = tokio::select! {
                    read = self.read_from(&node, consistency, first_key) => read,
                    other = connected_instead(&node, &candidates), if is_stale => {
                        candidates.swap(0, other);
                        candidates.push_back(node);
                        break;
                    }
                };
                match read {
                    Ok((catalog, _)) if catalog.cluster().is_none() => {
                        let text = format!("node at {} has no catalog yet", node.address);
                        last = Failure::new(Code::NoLeader, text);
                        break;
                    }
                    // Another node may have a later catalog. A node's own client takes an old one,
                    // because a witness needs its addresses to elect the leader that upgrades it.
                    Ok((catalog, _))
                        if self.inner.own_node.is_none()
                            && let Err(failure) = catalog.format().check_supported() =>
                    {
                        last = failure;
                        break;
                    }
                    Ok((catalog, first)) => {
                        let is_installed = self.install(catalog);
                        *first_key = first.filter(|_| is_installed);
                        if consistency == Consistency::Linearizable {
                            self.prefer(&node);
                        }
                        return Ok(node);
                    }
                    Err(failure) => {
                        let leader = failure.leader;
                        // An error from a node is more informative than a connection error.
                        if is_unreachable(&last) || !is_unreachable(&failure) {
                            last = failure;
                        }
                        let map = self.inner.map.load();
                        match leader.and_then(|l| map.node(l).ok()) {
                            Some(leader) => node = Arc::clone(leader),
                            None => break,
                        }
                    }
                }
            }
        }
        Err(last)
    }

    /// Without the catalog's leader, takes what the nodes of the client's region know: their
    /// followers refuse a client with an older epoch (REGION-4).
    async fn read_in_region(&self) {
        let map = self.inner.map.load_full();
        let Some(region) = map.location().map(|it| &it.region) else { return };
        let stale = Consistency::Stale { max: None };
        let first = RangeQuery::new(Bytes::new(), KeyEnd::ToEnd);
        let first = RangeQuery { limit: Some(1), keys_only: true, ..first };
        let local = map.catalog.balance().regions().filter(|(_, it)| *it == region);
        let nodes: Vec<_> = local.filter_map(|(node, _)| map.node(node).ok()).collect();
        // One at a time, since a node may be silent.
        let Some(node) = nodes.get(random() as usize % nodes.len().max(1)) else { return };
        if let Ok(page) = self.read_page(node, first, stale).await
            && page.revision > map.catalog.revision()
            && let Ok((catalog, _)) = self.read_from(node, stale, &None).await
        {
            self.install(catalog);
        }
    }

    /// Sends the next requests to the node that responded, not to a former leader that is silent.
    fn prefer(&self, node: &NodeSessions) {
        let map = self.inner.map.load();
        if let Ok(route) = map.shard(ShardId::SYSTEM).and_then(|system| map.route(system))
            && let Some(node) = map.node_at(&node.address)
        {
            route.state.learn_leader(Some(node));
        }
    }

    async fn read_from(
        &self,
        node: &NodeSessions,
        consistency: Consistency,
        first_key: &FirstKey,
    ) -> Result<(Catalog, FirstKey), Failure> {
        let mut query = RangeQuery::new(Bytes::new(), KeyEnd::ToEnd);
        if first_key.is_some() {
            let first = RangeQuery { limit: Some(1), keys_only: true, ..query.clone() };
            let page = self.read_page(node, first, consistency).await?;
            if page.kvs.first().map(|kv| &kv.key) == first_key.as_ref()
                && let Some(catalog) = self.catch_up(node, page.revision).await
            {
                return Ok((catalog, first_key.clone()));
            }
        }
        let (mut catalog, mut first_key) = (self.inner.map.load().catalog.emptied(), None);
        loop {
            let page = self.read_page(node, query.clone(), consistency).await?;
            first_key = first_key.or_else(|| Some(Bytes::copy_from_slice(&page.kvs.first()?.key)));
            for kv in &page.kvs {
                if let Err(error) = catalog.put(&kv.key, &kv.value, kv.mod_revision) {
                    tracing::warn!(%error, "catalog record ignored");
                }
            }
            query.at = Some(page.revision);
            match page.more {
                Some(next) => query.start = next,
                None => {
                    catalog.advance(page.revision);
                    return Ok((catalog, first_key));
                }
            }
        }
    }

    /// A linearizable read ends early if another node than `node` turns out to lead.
    async fn read_page(
        &self,
        node: &NodeSessions,
        query: RangeQuery,
        consistency: Consistency,
    ) -> Result<RangePage, Failure> {
        let body = RequestBody::Range { query, consistency, user: None };
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let request = CallSpec { shard: ShardId::SYSTEM, epoch: Epoch::ZERO, deadline, body };
        let response =
            match self.route_to(node).filter(|_| consistency == Consistency::Linearizable) {
                Some(route) => {
                    let new_leader = || Box::pin(self.inner.new_leader(&route)) as BoxFuture<'_, _>;
                    node.session().call_leader(request, new_leader).await
                }
                None => node.session().call(request).await,
            };
        match response? {
            ResponseBody::Range { page, .. } => Ok(page),
            other => Err(super::call::unexpected("a range", &other)),
        }
    }

    fn route_to(&self, node: &NodeSessions) -> Option<Route> {
        let map = self.inner.map.load();
        let route = map.route(map.shard(ShardId::SYSTEM).ok()?).ok()?;
        Some(Route { node: map.node_at(&node.address)?, ..route })
    }

    /// The map's catalog with the changes up to `revision`, if the node sends them soon.
    async fn catch_up(&self, node: &NodeSessions, revision: Revision) -> Option<Catalog> {
        let mut catalog = self.inner.map.load().catalog.clone();
        if catalog.revision() >= revision {
            // A leader with an older revision has another history.
            return (catalog.revision() == revision).then_some(catalog);
        }
        // Changes that this client may not read arrive as progress.
        let stream = self.start_watch(node, Include::Yes)?;
        let deadline = Instant::now() + CATCH_UP_MAX;
        while catalog.revision() < revision {
            match tokio::time::timeout_at(deadline, stream.next()).await.ok()? {
                WatchItem::Started(_) => {}
                WatchItem::Batch(batch) => apply(&mut catalog, &batch),
                _ => return None,
            }
        }
        Some(catalog)
    }

    /// Installs the catalog unless it is older than the current one (MAP-1). True if it did.
    fn install(&self, catalog: Catalog) -> bool {
        let inner = &self.inner;
        let old = inner.map.load();
        let known = old.catalog.cluster().is_some();
        if known && catalog.revision() < old.catalog.revision() {
            return false;
        }
        inner.network.set_nodes(catalog.reachable_nodes());
        let new: ShardMap = old.next(catalog, &inner.links, &inner.options);
        inner.map.store(Arc::new(new));
        true
    }

    /// Applies catalog changes until the watch fails or a refresh is requested.
    async fn watch(&self, node: &Arc<NodeSessions>, first_key: &mut FirstKey) {
        let mut candidates = self.candidates();
        candidates.insert(0, Arc::clone(node));
        for node in candidates {
            let Some(stream) = self.start_watch(&node, Include::No) else { continue };
            loop {
                let item = tokio::select! {
                    item = stream.next() => item,
                    () = self.inner.refresh.notified() => return,
                };
                match item {
                    WatchItem::Started(_) => {}
                    WatchItem::Batch(batch) => self.apply_events(&batch),
                    WatchItem::Lagging | WatchItem::Compacted(_) | WatchItem::Observed(_) => {
                        *first_key = None;
                        return;
                    }
                    WatchItem::Ended(failure) => {
                        tracing::debug!(%failure, "watch of the catalog ended");
                        // A replica that has lost its leader says nothing about the client's rights.
                        first_key.take_if(|_| failure.code != Code::NoLeader);
                        break;
                    }
                }
            }
        }
        // No node accepted the watch: read again after a pause, or on request.
        let _ = tokio::time::timeout(PAUSE_MAX, self.inner.refresh.notified()).await;
    }

    fn start_watch(&self, node: &NodeSessions, progress: Include) -> Option<WatchStream> {
        let from = self.inner.map.load().catalog.revision().next();
        let spec = WatchSpec::new(Bytes::new(), KeyEnd::ToEnd, Some(from));
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let body = RequestBody::Watch(WatchSpec { progress, ..spec });
        node.session()
            .watch(CallSpec { shard: ShardId::SYSTEM, epoch: Epoch::ZERO, deadline, body })
            .ok()
    }

    fn apply_events(&self, batch: &WatchEvents) {
        let mut catalog = self.inner.map.load().catalog.clone();
        apply(&mut catalog, batch);
        if !batch.events.is_empty() {
            self.install(catalog);
            let served = self.outcome.borrow().served;
            self.report(served, None); // wakes `wait_for_revision`
        }
    }
}

fn apply(catalog: &mut Catalog, batch: &WatchEvents) {
    for event in &batch.events {
        if let Err(error) = catalog.apply(event) {
            tracing::warn!(%error, "catalog record ignored");
        }
    }
    catalog.advance(batch.through);
}

/// Completes with the place of a node that has connected, if `node` has not for a while.
async fn connected_instead(node: &NodeSessions, others: &VecDeque<Arc<NodeSessions>>) -> usize {
    tokio::time::sleep(CONNECT_WAIT).await;
    while node.handshake().is_none() {
        if let Some(other) = others.iter().position(|it| it.handshake().is_some()) {
            return other;
        }
        tokio::time::sleep(CONNECT_POLL).await;
    }
    std::future::pending().await
}

/// Waits until the map includes `revision` of shard 1.
pub(crate) async fn wait_for_revision(inner: &Inner, revision: Revision) {
    let is_reached = |_: &_| inner.map.load().catalog.revision() >= revision;
    if inner.outcome.clone().wait_for(is_reached).await.is_err() {
        std::future::pending().await
    }
}
