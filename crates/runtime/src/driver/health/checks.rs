//! The checks that a node makes of itself. `/ready`, the health routes of etcd and gRPC, the metrics
//! and `atoll doctor` all report these.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use atoll_base::{NodeId, Timestamp};
use atoll_cluster::request::NodeHealth;
use atoll_cluster::{RequestBody, ResponseBody, ShardRequest, ShardResponse};
use atoll_node::Input;
use atoll_node::health::Observation;

use super::clock::Clock;
use super::monitor::{Fault, LAST_RUN_FILE};
use crate::diagnostics::Kind;
use crate::driver::node_context::NodeContext;
use crate::mutex::lock;

const LAST_RUN_INTERVAL_MS: u64 = 30 * 60 * 1000;

impl NodeContext {
    /// Runs the health monitor until it is aborted. `had_peers` counts until the catalog is known.
    pub(crate) async fn monitor_health(self: Arc<Self>, had_peers: bool) {
        let (interval, mut recorded) = (self.health.interval(), Timestamp(0));
        loop {
            let now = self.health.time();
            let is_due = now.0.abs_diff(recorded.0) > LAST_RUN_INTERVAL_MS;
            if is_due
                && self.catalog.readiness().borrow().is_bootstrapped
                && self.health.is_time_trusted()
            {
                recorded = now;
                let path = self.health.folder.join(LAST_RUN_FILE);
                // The disk may hang. Without the file, the next start only believes its clock.
                tokio::task::spawn_blocking(move || std::fs::write(path, now.0.to_string()));
            }
            let _ = tokio::time::timeout(interval, self.health.observation_due.notified()).await;
            let (peers, is_known) =
                (self.peers(), self.catalog.readiness().borrow().is_bootstrapped);
            self.observe_health(if is_known { !peers.is_empty() } else { had_peers });
            let lacks_peer = peers.iter().any(|(_, is_up)| !is_up);
            self.health.lacks_peer.send_if_modified(|it| std::mem::replace(it, lacks_peer) != *it);
        }
    }

    pub(crate) fn observe_health(&self, has_peers: bool) {
        let mut log = *lock(&self.health.log);
        log.is_busy |= self.log.has_items();
        log.is_lane_blocked = self.lanes.has_blocked_lane();
        let is_out_of_connections = self.health.clients.is_exhausted();
        let before = Fault::ALL.map(|(fault, _)| self.health.has(fault));
        let (wall, backlog) = (Clock::wall(), self.engine.backlog().percent());
        let seen = Observation { wall, log, is_out_of_connections, backlog, has_peers };
        let (load, delays_writers) = self.catalog.with(|catalog| {
            let queue = lock(&self.catch_up_queue);
            (queue.load(self.now(), catalog), queue.delays_writers(self.now(), catalog))
        });
        self.snapshots.is_suspended.store(delays_writers, Relaxed);
        let changed = self.health.observe(seen, load);
        let correction = self.health.time().0.wrapping_sub(Clock::wall().0).cast_signed();
        // Two readings of a good clock differ by a little.
        let correction = if correction.abs() > 1000 { correction } else { 0 };
        self.diagnostics.events.clock_correction_ms.store(correction, Relaxed);
        if self.health.wants_sync.load(Relaxed) {
            self.log.nudge();
        }
        let Some(health) = changed else { return };
        self.lanes.broadcast(|| Input::Health(health.clone()));
        for ((fault, label), had) in Fault::ALL.into_iter().zip(before) {
            self.report_fault(fault, label, had);
        }
    }

    /// Logs the beginning and the end of a fault, and records them as events.
    fn report_fault(&self, fault: Fault, label: &str, had: bool) {
        let text = match self.health.describe(fault) {
            Some(what) if !had => {
                tracing::warn!(fault = label, "this node has a fault: {what}");
                format!("node {} has a fault: {what}", self.node)
            }
            None if had => {
                tracing::info!(fault = label, "a fault of this node has ended");
                format!("node {} no longer has the fault {label}", self.node)
            }
            _ => return,
        };
        self.diagnostics.events.add(Kind::Node, &text);
        self.catalog.notify_readiness();
    }

    /// The fault because of which clients should go to other nodes, if there is one.
    pub fn disabling_fault(&self) -> Option<String> {
        let disk = self.health.describe(Fault::HangingDisk);
        disk.filter(|_| self.health.is_disk_given_up())
            .or_else(|| self.health.describe(Fault::OutOfConnections))
    }

    /// Why clients should not be sent to this node; `None` when it is ready.
    pub fn why_not_ready(&self) -> Option<String> {
        self.why_disabled().or_else(|| {
            let is_ready = self.catalog.readiness().borrow().is_ready();
            (!is_ready).then(|| "shard 1 has no leader that this node knows of".to_owned())
        })
    }

    /// Why this node can serve no client, whatever the other nodes do.
    pub fn why_disabled(&self) -> Option<String> {
        let ready = *self.catalog.readiness().borrow();
        let why = if self.is_stopping() {
            "this node is stopping"
        } else if let Some(fault) = self.disabling_fault() {
            return Some(fault);
        } else if !ready.is_bootstrapped {
            "this node has no catalog yet: a new cluster needs all of its initial members, and \
             later a majority"
        } else {
            return None;
        };
        Some(why.to_owned())
    }

    /// The other nodes, and whether the link to each is up.
    pub fn peers(&self) -> Vec<(NodeId, bool)> {
        let nodes: Vec<NodeId> = self.catalog.with(|it| it.nodes().map(|node| node.id).collect());
        let others = nodes.into_iter().filter(|node| *node != self.node);
        others.map(|node| (node, self.links.is_alive(node))).collect()
    }

    /// The other nodes to which the link is up.
    pub fn reached_peers(&self) -> Vec<NodeId> {
        self.peers().into_iter().filter(|(_, is_up)| *is_up).map(|(node, _)| node).collect()
    }

    /// How far the engine has lately lagged behind its writes, in percent.
    pub fn engine_backlog(&self) -> u8 {
        self.health.own_vitals().backlog
    }

    fn node_health(&self) -> NodeHealth {
        let faults = self.health.current().borrow().faults.clone();
        let full = faults.into_iter().filter(|(_, it)| it.is_out_of_connections);
        let is_unknown = |node: &NodeId| self.catalog.with(|it| it.node(*node).is_none());
        NodeHealth {
            only_in_bootstrap: self.changed_bootstrap.iter().copied().filter(is_unknown).collect(),
            reached: self.reached_peers(),
            not_ready: self.why_not_ready(),
            slow_disk: self.health.describe(Fault::SlowDisk),
            hanging_disk: self.health.describe(Fault::HangingDisk),
            backlog_percent: self.engine_backlog().into(),
            damaged_values: self.engine.damaged_values().len() as u32,
            damaged_table: self.engine.damaged_table(),
            out_of_connections: full.map(|(node, _)| node).collect(),
        }
    }

    /// Responds to the requests for this node's health, which concern no lane, and removes them.
    pub(crate) fn answer_health(&self, requests: &mut Vec<ShardRequest>) {
        for request in requests.extract_if(.., |it| matches!(it.body, RequestBody::NodeHealth)) {
            let body = Ok(ResponseBody::NodeHealth(self.node_health()));
            let response =
                ShardResponse { origin: request.origin, id: request.id, body, place: None };
            self.origins
                .route(&mut vec![response], Vec::new())
                .into_iter()
                .for_each(|slow| self.detach(slow));
        }
    }
}
