//! Sweeps the fencing marks of the shards whose leaders on this node ask for it, one at a time.

use std::sync::Arc;

use atoll_client::Client;
use atoll_runtime::driver::NodeContext;

pub(super) async fn run(ctx: Arc<NodeContext>, client: Client) {
    let mut requests = ctx.marks_to_sweep.subscribe();
    while requests.wait_for(|shards| !shards.is_empty()).await.is_ok() {
        for shard in ctx.marks_to_sweep.send_replace(Default::default()) {
            // The leader asks again within a minute.
            if let Err(failure) = client.sweep_marks(shard).await {
                tracing::debug!(shard = shard.0, %failure, "fencing marks were not swept");
            }
        }
    }
}
