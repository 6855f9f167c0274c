//! Keyspaces that keep history for a shorter time than an operator has asked for.

use std::collections::BTreeSet;

use atoll_base::ClusterFormat;
use atoll_cluster::Catalog;
use atoll_cluster::scrub::ScrubRequest;
use atoll_text::finding::Finding;

use crate::client::Client;

/// Other checks report nodes that are down.
pub(super) async fn check(client: &Client, catalog: &Catalog) -> Vec<Finding> {
    if catalog.format() < ClusterFormat::V5 {
        return Vec::new();
    }
    let lanes = client.lane_usage(ScrubRequest::Usage).await.unwrap_or_default();
    let short = lanes.iter().flat_map(|lane| &lane.replicas).filter(|it| it.has_short_history);
    let names =
        short.filter_map(|it| catalog.keyspace_name(catalog.live_shard(it.shard)?.keyspace));
    let warning = |name| {
        let text = format!(
            "writes leave keyspace {name} less history than was asked for; see atoll keyspace \
             history {name}, and raise its --max-bytes"
        );
        Finding::warn("history", text)
    };
    names.collect::<BTreeSet<_>>().into_iter().map(warning).collect()
}
