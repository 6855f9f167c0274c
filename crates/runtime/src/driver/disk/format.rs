//! Applies the cluster format and the founding id: first to the data folder, then to links and
//! lanes. So no lane writes data that an older build could still try to open.

use std::sync::Arc;

use atoll_base::ClusterFormat;
use atoll_cluster::catalog::Founding;
use atoll_node::Input;
use atoll_storage::EngineError;

use super::identity::DataFolder;
use crate::driver::node_context::NodeContext;

impl NodeContext {
    /// The format that this node writes.
    pub fn format(&self) -> ClusterFormat {
        self.links.format()
    }

    /// The cluster's format. This node writes it as soon as its data folder records it.
    pub fn cluster_format(&self) -> ClusterFormat {
        self.format().max(self.catalog.readiness().borrow().format)
    }

    /// Switches to `format`, which the data folder must already record.
    pub(crate) fn set_format(&self, format: ClusterFormat) {
        self.links.set_format(format);
        self.engine.set_format(format);
        self.lanes.broadcast(|| Input::Format(format));
    }
}

/// Follows the catalog's format until the task is aborted.
pub(crate) async fn follow(ctx: Arc<NodeContext>, folder: Arc<DataFolder>) {
    let mut readiness = ctx.catalog.readiness();
    loop {
        readiness.mark_unchanged();
        let (format, found) = ctx.catalog.with(|catalog| (catalog.format(), catalog.founding()));
        let (format, own) = (format.max(ctx.format()), ctx.founding());
        // A catalog that is being replayed may be from before the upgrade.
        let founding = found.filter(|it| it.is_id() || !own.is_id()).unwrap_or(own);
        if (format, founding) != (ctx.format(), own) {
            if let Err(why) = raise(format, founding, &ctx, &folder).await {
                ctx.fatal_error.send_replace(Some(why));
                return;
            }
            ctx.set_founding(founding);
            ctx.set_format(format);
            tracing::info!(format = format.0, "cluster format raised, with {founding}");
        }
        if readiness.changed().await.is_err() {
            return;
        }
    }
}

async fn raise(
    format: ClusterFormat,
    founding: Founding,
    ctx: &NodeContext,
    folder: &Arc<DataFolder>,
) -> Result<(), String> {
    let own = ctx.founding();
    if own.is_id() && own != founding {
        return Err(format!(
            "the data folder has files of two clusters: IDENTITY has {own}, the catalog {founding}"
        ));
    }
    if format > ClusterFormat::NEWEST {
        let newest = ClusterFormat::NEWEST;
        return Err(format!(
            "the cluster has format {format}, this build supports up to {newest}: start the node \
             with a newer one"
        ));
    }
    let (folder, engine) = (folder.clone(), ctx.engine.clone());
    let written = tokio::task::spawn_blocking(move || {
        // After a restart, only the catalog shows which peers may still lack the id.
        match engine.persist() {
            Ok(()) | Err(EngineError::DiskFull { .. }) => {}
            Err(error) => return Err(error.to_string()),
        }
        folder.raise_format(format, founding).map_err(|error| error.to_string())
    });
    written.await.map_err(|panic| panic.to_string())?
}
