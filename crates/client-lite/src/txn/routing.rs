//! Sends the stream steps of a transaction to their partitions.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};

use atoll_api::{StreamReply, TxnResult};
use atoll_base::{Failure, KeyspaceId};
use atoll_client_connection::ids::random;
use atoll_cluster::catalog::partitions::{PartitionedStreams, partition_of, partition_of_name};
use atoll_cluster::txn::Plan;
use tokio::time::Instant;

use crate::client::Client;
use crate::rpc::call::Inner;
use crate::stream::PublishedJob;

/// The partitions of a stream among which a transaction's messages without a key take turns. Each is
/// a further shard of the transaction.
const SPREAD_MAX: u64 = 32;

/// For each step of the last attempt, in both branches, the partition to which it publishes.
#[derive(Default)]
pub(crate) struct ChosenPartitions(Mutex<Vec<Option<u32>>>);

impl ChosenPartitions {
    /// The jobs among the results of the plan's steps from `first_step` on, through both branches.
    pub(super) async fn jobs(
        &self,
        client: &Client,
        (plan, first_step): (&Plan, usize),
        results: &[TxnResult],
        deadline: Instant,
    ) -> Vec<PublishedJob> {
        let partitions = self.0.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let steps = plan.then.iter().chain(&plan.otherwise).zip(partitions).skip(first_step);
        let mut jobs = Vec::new();
        for (((keyspace, step), partition), result) in steps.zip(results) {
            if let Some(step) = step.on_stream()
                && let TxnResult::Stream(StreamReply::Published(all)) = result
                && let Some(appended) = all.first()
            {
                jobs.push((*keyspace, step.stream(), PublishedJob::new(partition, *appended)));
            }
        }
        let ids = jobs.iter_mut().map(|(keyspace, stream, job)| (*keyspace, *stream, &mut job.id));
        client.identify_jobs(ids.collect(), deadline).await;
        jobs.into_iter().map(|(.., job)| job).collect()
    }
}

impl Inner {
    /// The plan with its steps sent to their partitions.
    pub(super) fn route_stream_steps(
        &self,
        plan: &Plan,
        streams: &PartitionedStreams,
        chosen: Option<&ChosenPartitions>,
    ) -> Result<Plan, Failure> {
        let map = self.map.load();
        // The shards of a plan with two branches are counted only when one is selected.
        let fits = |plan: &Plan| {
            [&plan.then, &plan.otherwise].into_iter().all(|steps| {
                let then = steps.iter().filter(|(_, it)| it.nested().is_none()).cloned().collect();
                let branch = Plan { compares: plan.compares.clone(), then, ..Plan::default() };
                branch.then.is_empty()
                    || branch.divide(|keyspace, key| map.find_strict(keyspace, key)).is_ok()
            })
        };
        let mut spread = SPREAD_MAX;
        let (routed, partitions) = loop {
            let (routed, partitions) = to_partitions(plan, streams, spread)?;
            if spread == 1 || partitions.iter().flatten().count() <= 1 || fits(&routed) {
                break (routed, partitions);
            }
            spread /= 2;
        };
        if let Some(chosen) = chosen {
            *chosen.0.lock().unwrap_or_else(PoisonError::into_inner) = partitions;
        }
        Ok(routed)
    }

    /// Fails unless the cluster's format has all stream steps of the plan.
    pub(super) async fn require_stream_steps(
        &self,
        plan: &Plan,
        deadline: Instant,
    ) -> Result<(), Failure> {
        for (_, step) in plan.then.iter().chain(&plan.otherwise) {
            if let Some(feature) = step.on_stream().and(step.describe().feature) {
                self.require_feature(feature, deadline).await?;
            }
        }
        Ok(())
    }
}

/// Whether the plan publishes to a stream that has no partitions, as far as this client knows.
pub(super) fn has_unrouted_publish(plan: &Plan, streams: &PartitionedStreams) -> bool {
    plan.then.iter().chain(&plan.otherwise).any(|(keyspace, step)| {
        let publish = step.on_stream().filter(|it| it.message().is_some());
        publish.is_some_and(|it| streams.visible(*keyspace, it.stream()).is_none())
    })
}

/// Returns the routed plan, and the partition to which each step publishes.
fn to_partitions(
    plan: &Plan,
    streams: &PartitionedStreams,
    spread: u64,
) -> Result<(Plan, Vec<Option<u32>>), Failure> {
    let mut plan = plan.clone();
    let first = random() / 2;
    let mut turns = BTreeMap::<KeyspaceId, u64>::new();
    let mut partitions = Vec::new();
    for step in plan.then.iter_mut().chain(&mut plan.otherwise) {
        let mut partition = None;
        if let Some(publish) = step.1.on_stream()
            && let Some(message) = publish.message()
            && let Some(record) = streams.visible(step.0, publish.stream())
        {
            let turn = turns.entry(record.keyspace).or_default();
            let next = (first + *turn % spread) % u64::from(record.count);
            let own = match publish.job_name() {
                Some(name) => partition_of_name(name, record.count),
                None => partition_of(message, record.count, next),
            };
            *turn += u64::from(u64::from(own) == next);
            partition = Some(own);
        }
        if let Some(routed) = streams.route(step, partition.map_or(0, u64::from))? {
            *step = routed;
        }
        partitions.push(partition);
    }
    Ok((plan, partitions))
}
