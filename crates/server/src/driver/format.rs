//! Applies the cluster format: first to the data folder, then to links and lanes. So no lane writes
//! data that an older build could still try to open.

use std::sync::Arc;

use atoll_base::ClusterFormat;
use atoll_node::Input;

use super::identity::DataFolder;
use super::node_context::NodeContext;
use super::subjects::SubjectLinks;

impl NodeContext {
    /// The format that this node writes.
    pub(crate) fn format(&self) -> ClusterFormat {
        self.links.format()
    }

    /// Switches to `format`, which the data folder must already record.
    pub(super) fn set_format(&self, format: ClusterFormat) {
        self.links.set_format(format);
        if format >= ClusterFormat::V2 {
            // Older builds would misinterpret these connections.
            self.links.carry_subjects(Arc::new(SubjectLinks(self.subjects.clone())));
        }
        self.lanes.broadcast(|| Input::Format(format));
    }
}

/// Follows the catalog's format until the task is aborted.
pub(super) async fn follow(ctx: Arc<NodeContext>, folder: Arc<DataFolder>) {
    let mut readiness = ctx.catalog.readiness();
    loop {
        let known = ctx.format();
        let Ok(newer) = readiness.wait_for(|r| r.format > known).await.map(|r| r.format) else {
            return;
        };
        if let Err(why) = raise(newer, &folder).await {
            ctx.fatal_error.send_replace(Some(why));
            return;
        }
        ctx.set_format(newer);
        tracing::info!(format = newer.0, "cluster format raised");
    }
}

async fn raise(format: ClusterFormat, folder: &Arc<DataFolder>) -> Result<(), String> {
    if format > ClusterFormat::NEWEST {
        let newest = ClusterFormat::NEWEST;
        return Err(format!(
            "the cluster has format {format}, this build supports up to {newest}: start the node \
             with a newer one"
        ));
    }
    let folder = folder.clone();
    let written = tokio::task::spawn_blocking(move || folder.raise_format(format));
    written.await.map_err(|panic| panic.to_string())?.map_err(|error| error.to_string())
}
