//! Keyspaces that keep history for a shorter time than an operator has asked for.

use std::collections::BTreeSet;

use atoll_cluster::Catalog;
use atoll_cluster::usage::LaneUsage;
use atoll_text::finding::Finding;

pub(super) fn check(catalog: &Catalog, lanes: &[LaneUsage]) -> Vec<Finding> {
    let short = lanes.iter().flat_map(|lane| &lane.replicas).filter(|it| it.has_short_history);
    let names =
        short.filter_map(|it| catalog.keyspace_name(catalog.live_shard(it.shard)?.keyspace));
    let warning = |name: &str| {
        let text = format!(
            "writes leave keyspace {name} less history than was asked for; see atoll keyspace \
             history {name}, and set all its limits again with a larger --max-bytes"
        );
        Finding::warn("history", text).about(name)
    };
    names.collect::<BTreeSet<_>>().into_iter().map(warning).collect()
}
