//! Finds the push consumers of new subscriptions. A client that reconnects only subscribes again,
//! so the node must ask the shards which consumers deliver to that subject.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_base::{ClusterFormat, Failure};
use atoll_client::pull::TARGETS_MAX;
use atoll_cluster::Catalog;
use bytes::Bytes;

use super::super::client::KEYSPACE;
use super::consumer::Consumer;
use super::dispatchers::Dispatchers;
use crate::backoff::Backoff;

/// The pause after a lookup, during which subjects gather for the next.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the dispatchers for this node's subscriptions, until it is dropped.
pub(in super::super) async fn bind_subscriptions(node: Arc<Dispatchers>) {
    let mut users = node.ctx.catalog.auth.subscribe();
    let mut backoff = Backoff::up_to(RETRY_INTERVAL);
    loop {
        let subjects = tokio::select! {
            subjects = node.ctx.subjects.next_lookups() => subjects,
            // A subscriber may have been given the right to consume.
            Ok(()) = users.changed() => {
                node.ctx.subjects.lookups.add_all();
                continue;
            }
        };
        match bind(&node, &subjects).await {
            Ok(()) => {
                backoff.reset();
                tokio::time::sleep(LOOKUP_INTERVAL).await;
            }
            Err(failure) => {
                tracing::debug!(%failure, "push consumers could not be looked up");
                subjects.iter().for_each(|it| node.ctx.subjects.lookups.add(it));
                backoff.wait().await;
            }
        }
    }
}

async fn bind(node: &Arc<Dispatchers>, subjects: &BTreeSet<String>) -> Result<(), Failure> {
    // Without such streams, clients that only publish and subscribe cost the shards nothing.
    let has_streams = |catalog: &Catalog| {
        let mut streams = catalog.stream_subjects().iter();
        catalog.format() >= ClusterFormat::V3 && streams.any(|((it, _), _)| it == KEYSPACE)
    };
    if subjects.is_empty()
        || !(node.ctx.catalog.with(has_streams)
            || has_streams(&node.keyspace.client().newest_catalog().await?))
    {
        return Ok(());
    }
    let subjects: Vec<_> = subjects.iter().map(|it| Bytes::from(it.clone())).collect();
    for chunk in subjects.chunks(TARGETS_MAX) {
        for target in node.keyspace.push_targets(chunk.to_vec()).await? {
            let stream = node.keyspace.stream(target.stream);
            if !node.bind(&Consumer { stream, name: target.consumer }) {
                node.ctx.subjects.lookups.add(&String::from_utf8_lossy(&target.subject));
            }
        }
    }
    Ok(())
}
