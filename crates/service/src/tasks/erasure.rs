//! Erases from all nodes the messages that JetStream's clients have deleted with that wish.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_client::erase::erase_deleted;
use atoll_client::{Client, Failure, NodeId};
use atoll_runtime::driver::NodeContext;
use tokio::time::sleep;

/// An erasure rewrites the files of all nodes, so it first waits for further deletes.
const DELAY: Duration = Duration::from_secs(10 * 60);

pub(super) async fn run(ctx: Arc<NodeContext>, client: Client) {
    let (wanted, mut changes) = (&ctx.erasures.keyspaces, ctx.erasures.keyspaces.subscribe());
    while changes.wait_for(|names| !names.is_empty()).await.is_ok() {
        sleep(DELAY).await;
        let (names, mut erased) = (wanted.send_replace(BTreeSet::new()), BTreeSet::new());
        while let Err(failure) = erase(&client, &names, &mut erased).await {
            tracing::warn!(%failure, "deleted messages are not erased yet");
            sleep(DELAY).await;
            if !wanted.borrow().is_empty() {
                // All nodes have more to erase, which must not wait for the one that fails.
                wanted.send_modify(|all| all.extend(names));
                break;
            }
        }
    }
}

/// Erases these keyspaces on the nodes that are not in `erased`, and adds those that succeed.
async fn erase(
    client: &Client,
    names: &BTreeSet<String>,
    erased: &mut BTreeSet<NodeId>,
) -> Result<(), Failure> {
    let existing = names.iter().filter(|name| client.catalog().keyspace(name).is_some());
    let (keyspaces, mut outcome) =
        (Vec::from_iter(existing.map(|name| client.keyspace(name))), Ok(()));
    erase_deleted(client, &keyspaces, &erased.clone(), |node, result| match result {
        Ok(()) => drop(erased.insert(node)),
        failed => outcome = failed,
    })
    .await?;
    outcome
}
