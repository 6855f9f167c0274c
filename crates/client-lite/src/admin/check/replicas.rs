//! Compares the replicas of each shard. Shards are visited by key, so that splits and merges during
//! the check leave no key out.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::KeyRange;
use atoll_base::{Backoff, Code, Failure, KeyspaceId, NodeId, Role};
use atoll_cluster::call::is_unreachable;
use atoll_cluster::scrub::{CheckOutcome, ScrubPosition, ScrubRequest, ScrubResponse, right_hash};
use atoll_cluster::{Descriptor, Protocol, RequestBody};
use bytes::Bytes;
use tokio::time::Instant;

use super::{ClusterCheck, PAUSE, REPAIR_TIMEOUT, scrub_response};

/// The replicas of a shard at one position.
#[derive(Default)]
struct Comparison {
    hashes: BTreeMap<NodeId, u64>,
    /// Their range there, which may differ from the descriptor's.
    range: Option<KeyRange>,
    failed: BTreeMap<NodeId, Failure>,
}

/// The members that hold data.
pub(super) fn copies(shard: &Descriptor) -> impl Iterator<Item = NodeId> {
    shard.members.iter().filter(|m| m.role != Role::Witness).map(|m| m.node)
}

impl ClusterCheck {
    pub(super) async fn check_range(
        &mut self,
        keyspace: KeyspaceId,
        range: KeyRange,
    ) -> Result<(), Failure> {
        let mut next = Some(range.start.clone());
        while let Some(key) = next.filter(|key| range.contains(key)) {
            next = self.check_shard_at(keyspace, &key).await?;
        }
        Ok(())
    }

    /// Compares and repairs the shard whose range has `key`. Returns where the next one begins.
    async fn check_shard_at(
        &mut self,
        keyspace: KeyspaceId,
        key: &Bytes,
    ) -> Result<Option<Bytes>, Failure> {
        let (mut deadline, mut rebuilt) = (None, BTreeSet::new());
        let mut backoff = Backoff::new(PAUSE, 20 * PAUSE, 0);
        loop {
            let map = self.client.inner().map.load_full();
            let mut shards = map.catalog.shards_in(keyspace, b"", None);
            let Some(shard) = shards.find(|it| it.range().contains(key)) else { return Ok(None) };
            let mut found = self.compare(shard, key).await?;
            let right = right_hash(&found.hashes, copies(shard).count(), self.trusted);
            let differs = |hash| self.repairs && right.is_some_and(|right| hash != right);
            let wrong =
                found.hashes.iter().filter(|(n, it)| differs(**it) && !rebuilt.contains(*n));
            let wrong: Vec<NodeId> = wrong.map(|(node, _)| *node).collect();
            let range = found.range.clone().unwrap_or_else(|| shard.range());
            // All at once: none may get its snapshot from another one that differs.
            let orders = self.ask(shard.shard, wrong, ScrubRequest::Rebuild(range.clone())).await?;
            let is_final = orders.is_empty() && found.failed.values().all(is_unreachable);
            for (node, response) in orders {
                match response {
                    Ok(_) => {
                        rebuilt.insert(node);
                        deadline = Some(Instant::now() + REPAIR_TIMEOUT);
                    }
                    Err(failure) => _ = found.failed.insert(node, failure),
                }
            }
            let deadline = *deadline.get_or_insert_with(|| self.client.default_deadline());
            if is_final || Instant::now() >= deadline {
                self.conclude(shard, &found, right, &rebuilt);
                return Ok(range.end);
            }
            tokio::time::sleep(backoff.full_pause()).await;
        }
    }

    async fn compare(&mut self, shard: &Descriptor, key: &Bytes) -> Result<Comparison, Failure> {
        let mut found = Comparison::default();
        let nodes: Vec<_> =
            copies(shard).filter(|it| self.is_readable(*it, shard.keyspace)).collect();
        let mut views = BTreeMap::new();
        for (node, response) in self.ask(shard.shard, nodes, ScrubRequest::Begin(self.id)).await? {
            match response {
                Ok(ScrubResponse::At(at)) => _ = views.insert(node, at),
                other => _ = found.failed.insert(node, failure_of(other)),
            }
        }
        let step = match self.common_position(shard, &views).await {
            Ok(at) => ScrubRequest::Read(self.id, at),
            Err(failure) => {
                found.failed.extend(views.keys().map(|node| (*node, failure.clone())));
                return Ok(found);
            }
        };
        let deadline = self.client.default_deadline();
        let mut reading: Vec<NodeId> = views.into_keys().collect();
        while !reading.is_empty() {
            let (before, nodes) = (self.report.bytes, std::mem::take(&mut reading));
            for (node, response) in self.ask(shard.shard, nodes, step.clone()).await? {
                match response {
                    Ok(ScrubResponse::Pending(bytes)) if bytes > 0 || Instant::now() < deadline => {
                        reading.push(node);
                    }
                    Ok(ScrubResponse::Hash(hash, range)) if range.contains(key) => {
                        found.hashes.insert(node, hash);
                        found.range = Some(range);
                    }
                    other => _ = found.failed.insert(node, failure_of(other)),
                }
            }
            if self.report.bytes == before && !reading.is_empty() {
                tokio::time::sleep(PAUSE / 5).await;
            }
        }
        Ok(found)
    }

    /// A position that all views have or can reach (SCRUB-1).
    async fn common_position(
        &self,
        shard: &Descriptor,
        views: &BTreeMap<NodeId, ScrubPosition>,
    ) -> Result<ScrubPosition, Failure> {
        let mut common = views.values().next().cloned().unwrap_or_default();
        views.values().for_each(|at| common.updates.merge(&at.updates));
        if shard.protocol == Protocol::Leaderless || views.values().all(|at| *at == common) {
            return Ok(common);
        }
        let marked = self.client.ask_leader(shard.shard, RequestBody::Scrub(ScrubRequest::Mark));
        match marked.await.and_then(scrub_response) {
            Ok(ScrubResponse::At(at)) => Ok(at),
            other => Err(failure_of(other)),
        }
    }

    /// Adds the findings of a shard's last comparison to the report.
    fn conclude(
        &mut self,
        shard: &Descriptor,
        found: &Comparison,
        right: Option<u64>,
        rebuilt: &BTreeSet<NodeId>,
    ) {
        let id = shard.shard;
        self.report.shards += u64::from(!found.hashes.is_empty());
        if right.is_none() && !found.hashes.is_empty() {
            let hashes = found.hashes.iter().map(|(node, it)| format!("node {node}: {it:016x}"));
            let text = format!(
                "its replicas differ without a majority ({}); choose one with atoll cluster check \
                 --shard {id} --trust NODE",
                hashes.collect::<Vec<_>>().join(", ")
            );
            self.report.add(CheckOutcome::Damaged, (Some(id), None), text);
        }
        for node in copies(shard) {
            let is_right = right.and_then(|right| Some(*found.hashes.get(&node)? == right));
            let differed = is_right == Some(false) || rebuilt.contains(&node);
            let failure = found.failed.get(&node);
            let outcome = match failure {
                _ if differed && is_right == Some(true) => CheckOutcome::Repaired,
                _ if differed => CheckOutcome::Damaged,
                Some(failure) if failure.code == Code::Damaged => CheckOutcome::Damaged,
                Some(_) => CheckOutcome::Unchecked,
                None => continue,
            };
            let causes = differed.then_some("its data differed from that of the other replicas");
            let causes: Vec<_> = causes.into_iter().chain(failure.map(|it| &*it.message)).collect();
            self.report.add(outcome, (Some(id), Some(node)), causes.join("; "));
        }
    }
}

/// Why a step did not bring a replica's hash nearer.
fn failure_of(response: Result<ScrubResponse, Failure>) -> Failure {
    match response {
        Err(failure) => failure,
        Ok(ScrubResponse::Pending(_)) => Failure::new(Code::Conflict, "it is behind the others"),
        Ok(_) => Failure::new(Code::StaleEpoch, "it is being split or merged"),
    }
}
