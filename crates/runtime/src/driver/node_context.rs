//! State shared by the threads and tasks of one node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use atoll_api::Event;
use atoll_base::{Code, Epoch, Failure, KeyspaceId, LaneId, NodeId, ShardId, Time};
use atoll_cluster::{CallerId, Catalog, RequestBody, ShardRequest, ShardResponse};
use atoll_node::Input;
use atoll_replica::{PeerMessage, Vitals};
use atoll_storage::Engine;
use atoll_transport::link::{Links, PeerSink};

use super::background::in_sync::InSyncRequests;
use super::background::settle::Reports;
use super::catalog::CatalogView;
use super::dev_faults::isolation::Isolation;
use super::dev_faults::pause::Pause;
use super::disk::disk_full::{DiskFullState, Observer};
use super::disk::disk_reserve::{Change, DiskReserve};
use super::health::clock::Clock;
use super::health::monitor::HealthState;
use super::limits::quota_state::QuotaState;
use super::limits::snapshot_pacer::SnapshotPacer;
use super::metrics::counts::RaftCounts;
use super::metrics::node_metrics::Metrics;
use super::metrics::replica_stats::ReplicaStats;
use super::metrics::stream_stats::StreamStats;
use super::queues::lanes::Lanes;
use super::queues::mailbox::Mailbox;
use super::queues::response_router::{Attached, ResponseRouter};
use super::queues::work::{LogJob, MaintenanceJob};
use super::subjects::Subjects;
use crate::diagnostics::Diagnostics;
use crate::shares::RequestBudget;

/// The queues, registries and counters of one node. Nothing here blocks.
pub struct NodeContext {
    /// The node's id.
    pub node: NodeId,
    /// The cluster's id.
    pub cluster: u64,
    /// Identifies other nodes on the client port where there is no TLS.
    pub node_token: atoll_client::Secret,
    pub(crate) reserve: DiskReserve,
    /// The node's clocks.
    pub clock: Clock,
    /// What the node knows of its own health.
    pub health: Arc<HealthState>,
    /// The input queues of the lanes.
    pub lanes: Arc<Lanes>,
    /// The links to peers.
    pub links: Arc<Links>,
    pub(super) log: Mailbox<LogJob>,
    pub(super) log_segment_bytes: u64,
    pub(super) log_keep_bytes: u64,
    pub(super) maintenance: Mailbox<MaintenanceJob>,
    /// Abandoned transactions that lanes report.
    pub(super) unsettled: Reports,
    /// Shards whose leaders have asked for a sweep of their fencing marks.
    pub marks_to_sweep: tokio::sync::watch::Sender<BTreeSet<ShardId>>,
    pub(super) in_sync: InSyncRequests,
    /// The storage engine.
    pub engine: Arc<dyn Engine>,
    /// The nodes in the setting `bootstrap`, if the cluster was not founded with that list.
    pub(super) changed_bootstrap: Vec<NodeId>,
    pub(super) data_folder: std::path::PathBuf,
    pub(super) damaged_shards: std::sync::Mutex<atoll_node::DamagedShards>,
    pub(super) catch_up_queue: std::sync::Mutex<atoll_node::CatchUpQueue>,
    pub(crate) origins: ResponseRouter,
    /// The node's view of the catalog.
    pub catalog: CatalogView,
    /// The memory for clients' requests.
    pub request_budget: Arc<RequestBudget>,
    /// Whether the disk is full.
    pub disk_full: DiskFullState,
    /// The node's metrics.
    pub metrics: Metrics,
    /// The records of requests, clients and events.
    pub diagnostics: Arc<Diagnostics>,
    /// The Raft counters of all lanes.
    pub raft_counts: RaftCounts,
    /// The health of the node's replicas.
    pub replica_stats: ReplicaStats,
    /// Publish-subscribe.
    pub subjects: Arc<Subjects>,
    /// Lets `atoll dev` pause the lanes.
    pub pause: Pause,
    /// The nodes that `atoll dev` has isolated.
    pub isolation: Isolation,
    pub(super) quotas: QuotaState,
    /// The requests to erase deleted values.
    pub erasures: super::erasures::Erasures,
    /// The metrics of streams.
    pub stream_stats: StreamStats,
    /// Limits the rate of outgoing snapshots.
    pub snapshots: SnapshotPacer,
    /// Free disk space plus this node's files, in bytes; 0 until it is known.
    pub(super) disk_capacity: AtomicU64,
    pub(super) stopping: AtomicBool,
    /// The bootstrap check has not passed yet.
    pub(super) bootstrap_check_pending: tokio::sync::watch::Sender<bool>,
    /// The damaged file because of which this node stops to get a new engine.
    pub damaged_file: std::sync::OnceLock<String>,
    /// The error that stops this node.
    pub(super) fatal_error: tokio::sync::watch::Sender<Option<String>>,
}

impl NodeContext {
    /// Removes the files of the log that hold anything which was written before this call.
    ///
    /// # Errors
    /// If the disk is full, or a replica keeps its entries.
    pub async fn erase_log(&self) -> Result<(), Failure> {
        let result = self.erasures.request();
        self.log.nudge();
        result.await
    }

    /// Whether the node has begun to shut down.
    pub fn is_stopping(&self) -> bool {
        self.stopping.load(Relaxed)
    }

    pub(super) fn is_bootstrap_check_pending(&self) -> bool {
        *self.bootstrap_check_pending.borrow()
    }

    /// Waits until the bootstrap check has passed.
    pub async fn bootstrap_check_passed(&self) {
        // Cannot fail: `self` owns the sender.
        let _ = self.bootstrap_check_pending.subscribe().wait_for(|on| !on).await;
    }

    /// Waits for an error that requires stopping the node, and returns it.
    pub async fn wait_fatal_error(&self) -> String {
        let mut fatal_error = self.fatal_error.subscribe();
        loop {
            if let Some(why) = fatal_error.borrow_and_update().clone() {
                return why;
            }
            let _ = fatal_error.changed().await;
        }
    }

    /// The node's clock.
    pub fn now(&self) -> Time {
        self.clock.now()
    }

    /// Checks free disk space and notifies all lanes if the disk-full state changes.
    pub(super) fn check_disk_space(&self) {
        // A flush writes its data twice: to the redo file and to tables.
        let check = self.reserve.check(2 * self.engine.unflushed_bytes());
        self.metrics.disk_free.set(check.free_bytes);
        match check.change {
            None => {}
            Some(Change::Full(failure)) => {
                tracing::error!("new data is refused: {}", failure.message);
                self.disk_full.set(Observer::Maintenance, Some(failure), &self.lanes);
            }
            Some(Change::Free) => {
                tracing::info!(free_bytes = check.free_bytes, "disk space recovered");
                self.disk_full.set(Observer::Maintenance, None, &self.lanes);
            }
        }
    }

    /// While the disk is full, has the engine free space and renews the figures in the refusal.
    pub(super) fn reclaim_disk_space(&self) {
        self.disk_full.set(Observer::Maintenance, self.reserve.refusal(), &self.lanes);
        if self.disk_full.is_full() {
            self.engine.reclaim_space();
        }
    }

    /// Bytes of the engine and the log on disk.
    pub fn disk_used_bytes(&self) -> u64 {
        self.engine.disk_bytes().unwrap_or(0) + self.log_bytes()
    }

    /// See [`Input::LogBudget`].
    pub(super) fn log_budget(&self) -> usize {
        // Snapshots of all shards would be smaller than a log that is longer than the data.
        let (data, log) = (self.engine.disk_bytes().unwrap_or(0), self.log_bytes());
        let room = self.metrics.disk_free.get().saturating_add(log) / 4;
        (self.log_keep_bytes.min(data).min(room) / self.log_segment_bytes) as usize
    }

    fn log_bytes(&self) -> u64 {
        self.metrics.log_segments.get().max(0) as u64 * self.log_segment_bytes
    }

    /// Applies a catalog fetched from other nodes.
    pub fn adopt(&self, catalog: Catalog) {
        self.catalog.adopt(catalog, &self.links, &self.lanes);
        self.catalog.with(|catalog| self.diagnostics.on_catalog(catalog));
        self.catalog.with(|catalog| self.subjects.on_catalog(catalog));
    }

    /// Registers a caller.
    pub fn attach(&self) -> Attached {
        let attached = self.origins.attach();
        self.metrics.callers.set(self.origins.len() as i64);
        attached
    }

    /// Unregisters a caller and cancels its watches.
    pub fn detach(&self, origin: CallerId) {
        self.origins.detach(origin);
        self.metrics.callers.set(self.origins.len() as i64);
        self.lanes.caller_gone(origin);
    }

    /// Submits flow-control credits. Never rejected, since a watch has only a few credits.
    pub fn credit(&self, credits: Vec<WatchCredit>) {
        let request = |WatchCredit { origin, watch, shard }| {
            let (epoch, body) = (Epoch::ZERO, RequestBody::WatchCredit { watch });
            ShardRequest { origin, id: watch, shard, epoch, deadline: self.now(), body }
        };
        self.lanes.submit_always(credits.into_iter().map(request).collect());
    }

    /// Applies catalog events of the local replica.
    pub(super) fn on_catalog(&self, events: Vec<Event>) {
        self.catalog.on_events(events, &self.links, &self.lanes);
        self.catalog.with(|catalog| self.diagnostics.on_catalog(catalog));
        self.catalog.with(|catalog| self.subjects.on_catalog(catalog));
    }

    /// Records that `lane` released these keyspaces. Their data is deleted once all lanes have.
    pub(super) fn on_dropped(&self, lane: LaneId, keyspaces: Vec<KeyspaceId>) {
        for keyspace in self.catalog.on_dropped(lane, keyspaces, self.lanes.count()) {
            self.maintenance.push(MaintenanceJob::Drop(keyspace));
        }
    }

    /// Records leader changes.
    pub(super) fn on_leaders(&self, leaders: Vec<(ShardId, Option<NodeId>)>) {
        for (shard, leader) in &leaders {
            tracing::debug!(shard = shard.0, leader = leader.map(|node| node.0), "leader");
            if *leader == Some(self.node) {
                self.diagnostics.events.on_elected(*shard);
            }
        }
        let leading = self.catalog.on_leaders(leaders, self.node);
        self.metrics.leader_replicas.set(leading as i64);
    }

    /// Enqueues all requests for their lanes, or none.
    ///
    /// # Errors
    /// `Overloaded` or `ShuttingDown`; nothing happened.
    pub fn submit(&self, mut requests: Vec<ShardRequest>) -> Result<(), Failure> {
        let count = requests.len() as u64;
        let result = if self.is_stopping() {
            Err(Failure::new(Code::ShuttingDown, format!("node {} is stopping", self.node)))
        } else {
            self.answer_health(&mut requests);
            self.submit_within_quotas(requests)
        };
        match &result {
            Ok(()) => self.metrics.requests.inc_by(count),
            Err(_) => self.metrics.requests_rejected.inc_by(count),
        };
        result
    }
}

/// Lets a watch send another batch of events.
pub struct WatchCredit {
    /// The caller that owns the watch.
    pub origin: CallerId,
    /// The id of its call.
    pub watch: u64,
    /// The shard of the watch.
    pub shard: ShardId,
}

/// Receives messages from peers.
pub(super) struct PeerInbox {
    pub(super) lanes: Arc<Lanes>,
    pub(super) metrics: Metrics,
    pub(super) subjects: Arc<Subjects>,
    pub(super) diagnostics: Arc<Diagnostics>,
    pub(super) health: Arc<HealthState>,
}

impl PeerSink for PeerInbox {
    fn deliver(&self, from: NodeId, messages: Vec<PeerMessage>) {
        let dropped = self.lanes.deliver(from, messages);
        if dropped > 0 {
            self.metrics.peer_dropped.inc_by(dropped as u64);
        }
    }

    fn liveness(&self, node: NodeId, alive: bool) {
        let state = if alive { "up" } else { "down" };
        tracing::info!(peer = node.0, state, "peer");
        self.diagnostics.events.on_peer(node, alive);
        self.lanes.broadcast(|| Input::PeerLiveness { node, alive });
        self.subjects.peer_alive(node, alive);
        self.health.on_liveness(node, alive);
    }

    fn on_long_frame_from(&self, peer: NodeId) {
        self.lanes.broadcast(|| Input::LongFrameFrom(peer));
    }

    fn on_long_frame_to(&self, peer: NodeId) {
        self.lanes.broadcast(|| Input::LongFrameTo(peer));
    }

    fn own_vitals(&self) -> Option<Vitals> {
        Some(self.health.own_vitals())
    }

    fn on_vitals(&self, from: NodeId, vitals: Vitals) {
        self.health.on_vitals(from, vitals);
    }
}

/// An in-process caller with one request in flight at a time.
pub struct LocalCaller {
    ctx: Arc<NodeContext>,
    attached: Attached,
    next: u64,
}

impl LocalCaller {
    /// Creates a caller on this node.
    pub fn new(ctx: Arc<NodeContext>) -> Self {
        let attached = ctx.attach();
        Self { ctx, attached, next: 1 }
    }

    /// Sends a request to the local replica of `shard` and waits for the response. Cancel safe:
    /// yes; a late response is dropped.
    pub async fn call(
        &mut self,
        shard: ShardId,
        body: RequestBody,
        timeout: Duration,
    ) -> ShardResponse {
        self.call_at((shard, Epoch::ZERO), body, timeout).await
    }

    /// As [`Self::call`], for a caller that knows the shard at this epoch.
    pub async fn call_at(
        &mut self,
        (shard, epoch): (ShardId, Epoch),
        body: RequestBody,
        timeout: Duration,
    ) -> ShardResponse {
        let (origin, id) = (self.attached.origin, self.next);
        self.next += 1;
        let deadline = self.ctx.now().after(timeout);
        let request = ShardRequest { origin, id, shard, epoch, deadline, body };
        let failed = |failure| ShardResponse { origin, id, body: Err(failure), place: None };
        if let Err(failure) = self.ctx.submit(vec![request]) {
            return failed(failure);
        }
        let wait = async {
            while let Some(batch) = self.attached.answers.recv().await {
                if let Some(answer) = batch.answers.into_iter().find(|a| a.id == id) {
                    return answer;
                }
            }
            failed(
                Failure::new(Code::ShuttingDown, "this node is stopping")
                    .with_happened(atoll_base::Happened::Maybe),
            )
        };
        // A fallback in case the lane does not respond by the deadline.
        match tokio::time::timeout(timeout * 2, wait).await {
            Ok(answer) => answer,
            Err(_) => failed(Failure::new(
                Code::DeadlineExceeded,
                format!("shard {shard} did not respond within {timeout:?}"),
            )),
        }
    }
}

impl Drop for LocalCaller {
    fn drop(&mut self) {
        self.ctx.detach(self.attached.origin);
    }
}
