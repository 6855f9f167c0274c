//! Verifies the files of all nodes. This comes first, because a read that meets damage may
//! restart its node. Damaged nodes restart one at a time instead.

use std::collections::{BTreeMap, BTreeSet};

use atoll_base::{Failure, NodeId, Role, ShardId};
use atoll_cluster::report::Reports;
use atoll_cluster::scrub::{CheckOutcome, ScrubRequest, ScrubResponse};
use atoll_cluster::{Catalog, Descriptor, Protocol};
use tokio::time::Instant;

use super::replicas::copies;
use super::{ClusterCheck, PAUSE, REPAIR_TIMEOUT};

/// Any id addresses a lane; it must be the same for all steps.
const LANE: ShardId = ShardId::SYSTEM;
/// What a rebuild needs for flushes, and for replicas whose old space it has yet to free.
const MOVE_BUFFER_BYTES: u64 = 64 << 20;

type Findings = BTreeMap<NodeId, (CheckOutcome, String)>;

impl ClusterCheck {
    pub(super) async fn check_files(&mut self) -> Result<(), Failure> {
        let nodes = self.client.known_nodes().iter().map(|node| node.id).collect();
        let found = self.verify(nodes).await?;
        for (node, (outcome, message)) in found.clone() {
            self.report.add(outcome, (None, Some(node)), message);
        }
        for (at, (node, (outcome, _))) in found.into_iter().enumerate() {
            if outcome == CheckOutcome::Damaged && self.repairs {
                match self.replace_engine(node).await? {
                    None => self.report.findings[at].outcome = CheckOutcome::Repaired,
                    Some(why) => self.report.findings[at].message += &format!("; {why}"),
                }
            }
        }
        Ok(())
    }

    /// Reports the placeholders of lost values, which pass checksums and comparisons. A node knows
    /// them once its replicas were read.
    pub(super) async fn check_lost_values(&mut self) -> Result<(), Failure> {
        let mut nodes: Vec<NodeId> = self.client.known_nodes().iter().map(|it| it.id).collect();
        nodes.retain(|node| self.unreadable.iter().all(|(reported, _)| reported != node));
        for (node, response) in self.ask(LANE, nodes, ScrubRequest::DamagedValue(0)).await? {
            if matches!(response, Ok(ScrubResponse::Damaged(..))) {
                // No key is named, since the report is recorded for other users too.
                let text = "it has lost values; write or delete the keys that atoll doctor names";
                self.report.add(CheckOutcome::Damaged, (None, Some(node)), text.to_owned());
            }
        }
        Ok(())
    }

    /// Returns the first finding of each node that has one.
    async fn verify(&mut self, mut nodes: BTreeSet<NodeId>) -> Result<Findings, Failure> {
        self.unreadable.retain(|(node, _)| !nodes.contains(node));
        let (step, mut found) =
            (ScrubRequest::VerifyFiles(atoll_client_connection::ids::random()), Findings::new());
        while !nodes.is_empty() {
            for (node, response) in self.ask(LANE, nodes.clone(), step.clone()).await? {
                match response {
                    Ok(ScrubResponse::Pending(_)) => {}
                    Ok(ScrubResponse::Damaged(file, keyspace)) => {
                        self.unreadable.insert((node, keyspace));
                        found.entry(node).or_insert((CheckOutcome::Damaged, file));
                    }
                    Ok(_) => _ = nodes.remove(&node),
                    Err(failure) => {
                        nodes.remove(&node);
                        self.unreadable.insert((node, None));
                        found.entry(node).or_insert((CheckOutcome::Unchecked, failure.message));
                    }
                }
            }
        }
        Ok(found)
    }

    /// Restarts a node with a new engine. Returns why it is not repaired, if it is not.
    async fn replace_engine(&mut self, node: NodeId) -> Result<Option<String>, Failure> {
        let catalog = self.client.catalog();
        let reports = self.client.reports().await;
        let shards: Vec<&Descriptor> =
            catalog.descriptors().filter(|d| !d.dropped && d.role_of(node).is_some()).collect();
        for shard in shards.iter().copied() {
            let report = |node| reports.get(&node)?.replicas.get(&shard.shard);
            let is_ready = |node| report(node).is_some_and(|it| it.is_ready);
            if !self.survives(&catalog, shard, node, is_ready) {
                return Ok(Some(format!("shard {} has no other intact copy", shard.shard)));
            }
            if self.keeps_available && !serves_without(&catalog, shard, node, is_ready) {
                return Ok(Some(format!(
                    "shard {} would not serve during its restart",
                    shard.shard
                )));
            }
            if self.has_sole_updates(shard, node).await? {
                return Ok(Some(format!("shard {} has writes that are only there", shard.shard)));
            }
            let mut voters = shard.members.iter().filter(|m| m.role.votes());
            if let Some(down) = voters.find(|m| !reports.contains_key(&m.node)) {
                return Ok(Some(format!("it is not restarted while node {} is down", down.node)));
            }
        }
        let status = self.client.cluster_status().await?;
        let facts = status.nodes.iter().filter(|it| it.node.id == node).flat_map(|it| &it.facts);
        let mut space = facts
            .map(|it| (space_needed(&shards, &reports, it.disk_used_bytes), it.disk_free_bytes));
        if let Some((needed, free)) = space.find(|(needed, free)| needed > free) {
            return Ok(Some(format!("a new engine needs {needed} bytes, {free} are free")));
        }
        // The node may be the one that runs this check.
        self.record().await;
        let ordered = Instant::now();
        self.ask(LANE, [node], ScrubRequest::ReplaceEngine).await?;
        while ordered.elapsed() < REPAIR_TIMEOUT {
            tokio::time::sleep(4 * PAUSE).await;
            if !self.is_rebuilt(node, ordered).await {
                continue;
            }
            match self.verify([node].into()).await?.remove(&node) {
                // A node that has just started refuses this until it reaches the catalog's leader.
                Some((CheckOutcome::Unchecked, _)) => {}
                found => return Ok(found.map(|(_, why)| why)),
            }
        }
        self.unreadable.insert((node, None));
        Ok(Some(format!("it restarts with a new engine, and is not done after {REPAIR_TIMEOUT:?}")))
    }

    /// Whether `shard` keeps an intact copy if `node` drops its damaged replicas.
    fn survives(
        &self,
        catalog: &Catalog,
        shard: &Descriptor,
        node: NodeId,
        is_ready: impl Fn(NodeId) -> bool,
    ) -> bool {
        let can_lead = |other| {
            shard.role_of(other) == Some(Role::Voter)
                && catalog.in_sync(shard.shard).is_none_or(|it| it.nodes.contains(&other))
        };
        self.is_readable(node, shard.keyspace)
            || copies(shard)
                .any(|it| self.is_readable(it, shard.keyspace) && can_lead(it) && is_ready(it))
    }

    /// Whether a damaged leaderless replica may have updates that no intact one has (SCRUB-3).
    async fn has_sole_updates(
        &mut self,
        shard: &Descriptor,
        node: NodeId,
    ) -> Result<bool, Failure> {
        if shard.protocol != Protocol::Leaderless || self.is_readable(node, shard.keyspace) {
            return Ok(false);
        }
        let step = ScrubRequest::Begin(self.id);
        let own = self.ask(shard.shard, [node], step.clone()).await?.pop();
        let Some((_, Ok(ScrubResponse::At(own)))) = own else { return Ok(true) };
        // Its newest updates are still in transit.
        tokio::time::sleep(4 * PAUSE).await;
        let others: Vec<_> =
            copies(shard).filter(|it| self.is_readable(*it, shard.keyspace)).collect();
        let views = self.ask(shard.shard, others, step).await?;
        Ok(!views.iter().any(|(_, view)| {
            matches!(view, Ok(ScrubResponse::At(at)) if at.updates.covers(&own.updates))
        }))
    }

    /// Whether the node has restarted after `since`, and all its replicas have their state.
    async fn is_rebuilt(&self, node: NodeId, since: Instant) -> bool {
        let Ok(status) = self.client.cluster_status().await else { return false };
        let Some(it) = status.nodes.iter().find(|it| it.node.id == node) else { return false };
        it.facts.as_ref().is_ok_and(|facts| facts.uptime < since.elapsed())
            && it.replicas.as_ref().is_ok_and(|all| !all.iter().any(|it| it.state().is_copying()))
    }
}

/// An estimate of the free bytes that a node needs to move its replicas to a new engine: the
/// largest one, and the buffers of the move.
fn space_needed(shards: &[&Descriptor], reports: &Reports, used: u64) -> u64 {
    let bytes = |shard: &&Descriptor| {
        let measured = reports.values().find_map(|it| it.replicas.get(&shard.shard)?.size);
        let in_keyspace = || shards.iter().filter(|it| it.keyspace == shard.keyspace).count();
        measured.map_or_else(|| used / in_keyspace() as u64, |size| size.bytes)
    };
    let with_data = shards.iter().filter(|it| it.shard != ShardId::SYSTEM);
    used.min(MOVE_BUFFER_BYTES + with_data.map(bytes).max().unwrap_or(0))
}

/// Whether the other replicas that are ready can serve `shard`.
fn serves_without(
    catalog: &Catalog,
    shard: &Descriptor,
    node: NodeId,
    is_ready: impl Fn(NodeId) -> bool,
) -> bool {
    let stays = |other: NodeId| other != node && is_ready(other);
    let voters = || shard.members.iter().filter(|m| m.role.votes());
    match catalog.in_sync(shard.shard) {
        Some(set) => set.nodes.iter().filter(|it| stays(**it)).count() >= set.min_in_sync as usize,
        None => voters().filter(|m| stays(m.node)).count() * 2 > voters().count(),
    }
}
