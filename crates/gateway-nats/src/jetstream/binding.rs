//! Finds the push consumers of new subscriptions. A client that reconnects only subscribes again,
//! so the node must ask the shards of its user's keyspace which consumers deliver to that subject.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_base::Failure;
use atoll_client::pull::TARGETS_MAX;
use atoll_cluster::Catalog;
use atoll_runtime::backoff;
use atoll_runtime::diagnostics::Requester;
use atoll_runtime::mutex::lock;
use bytes::Bytes;
use futures_util::future::join_all;

use super::consumer::Consumer;
use super::dispatchers::Dispatchers;
use super::error::is_denial;
use super::inbox::Inbox;

/// The pause after a lookup, during which subjects gather for the next.
const LOOKUP_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Starts the dispatchers for this node's subscriptions, until it is dropped.
pub(crate) async fn bind_subscriptions(node: Arc<Dispatchers>) {
    let mut users = node.ctx.catalog.auth.subscribe();
    let mut backoff = backoff::up_to(RETRY_INTERVAL);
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
                tokio::time::sleep(backoff.pause()).await;
            }
        }
    }
}

async fn bind(node: &Arc<Dispatchers>, subjects: &BTreeSet<String>) -> Result<(), Failure> {
    let mut by_keyspace = BTreeMap::<String, BTreeSet<&str>>::new();
    for subject in subjects {
        for inbox in Inbox::matching(&node.ctx.subjects, subject) {
            let keyspace = lock(&inbox.client.login).jetstream_keyspace();
            match keyspace {
                Ok(keyspace) => _ = by_keyspace.entry(keyspace).or_default().insert(subject),
                // Its connection is ending.
                Err(failure) if is_denial(&failure) => {}
                Err(failure) => return Err(failure),
            }
        }
    }
    let mut lookups = Vec::new();
    for (keyspace, subjects) in &by_keyspace {
        lookups.push(bind_in(node, keyspace, subjects));
    }
    join_all(lookups).await.into_iter().collect()
}

async fn bind_in(
    node: &Arc<Dispatchers>,
    name: &str,
    subjects: &BTreeSet<&str>,
) -> Result<(), Failure> {
    // Without such streams, clients that only publish and subscribe cost the shards nothing.
    let has_streams = |catalog: &Catalog| {
        let mut streams = catalog.stream_subjects().iter();
        streams.any(|((it, _), _)| it == name)
    };
    if !(node.ctx.catalog.with(has_streams) || has_streams(&node.streams.newest_catalog().await?)) {
        return Ok(());
    }
    let subjects: Vec<_> =
        subjects.iter().map(|it| Bytes::copy_from_slice(it.as_bytes())).collect();
    for chunk in subjects.chunks(TARGETS_MAX) {
        for (consumer, subject) in node.streams.push_consumers(name, chunk.to_vec()).await? {
            let subject = String::from_utf8_lossy(&subject);
            let user = user_of(node, &consumer, &subject);
            if !node.bind(&consumer, user.as_ref()) {
                node.ctx.subjects.lookups.add(&subject);
            }
        }
    }
    Ok(())
}

/// A subscriber to whom a push consumer may deliver. Without one, its dispatcher ends soon.
fn user_of(node: &Dispatchers, consumer: &Consumer, subject: &str) -> Option<Arc<Requester>> {
    let mut inboxes = Inbox::matching(&node.ctx.subjects, subject);
    let inbox = inboxes.find(|it| it.check_rights(&consumer.stream).is_ok())?;
    let login = lock(&inbox.client.login).clone();
    Some(login.requester())
}
