//! Erases from all nodes the messages that JetStream's clients have deleted with that wish.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use atoll_client::erase::erase_deleted;
use atoll_client::{Client, Failure, NodeId};
use atoll_runtime::driver::NodeContext;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

/// An erasure rewrites the files of all nodes, so it first waits for further deletes.
const DELAY: Duration = Duration::from_secs(10 * 60);
const DELAY_MAX: Duration = Duration::from_hours(24);

pub(super) async fn run(ctx: Arc<NodeContext>, client: Client) {
    let (wanted, mut changes) = (&ctx.erasures.keyspaces, ctx.erasures.keyspaces.subscribe());
    change_file(&ctx, |ctx| ctx.erasures.add_keyspaces(&[])).await;
    // What an earlier run has left has waited already.
    let mut delay = if wanted.borrow().is_empty() { DELAY } else { Duration::ZERO };
    drop(ctx.catalog.readiness().wait_for(|it| it.is_bootstrapped).await);
    while changes.wait_for(|names| !names.is_empty()).await.is_ok() {
        sleep(delay).await;
        let began = Instant::now();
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
        change_file(&ctx, |ctx| ctx.erasures.forget_erased()).await;
        // A large cluster must not spend most of its time on erasures.
        delay = (10 * began.elapsed()).clamp(DELAY, DELAY_MAX);
    }
}

async fn change_file(ctx: &Arc<NodeContext>, change: fn(&NodeContext) -> io::Result<()>) {
    let ctx = ctx.clone();
    if let Ok(Err(error)) = spawn_blocking(move || change(&ctx)).await {
        tracing::warn!(%error, "the list of keyspaces to erase can't be read or written");
    }
}

/// Erases these keyspaces on the nodes that are not in `erased`, and adds those that succeed.
async fn erase(
    client: &Client,
    names: &BTreeSet<String>,
    erased: &mut BTreeSet<NodeId>,
) -> Result<(), Failure> {
    let catalog = client.newest_catalog().await?;
    let existing = names.iter().filter(|name| catalog.keyspace(name).is_some());
    let (keyspaces, mut outcome) =
        (Vec::from_iter(existing.map(|name| client.keyspace(name))), Ok(()));
    erase_deleted(client, &keyspaces, &erased.clone(), |node, result| match result {
        Ok(()) => drop(erased.insert(node)),
        failed => outcome = failed,
    })
    .await?;
    outcome
}
