//! The progress of nodes that are catching up.

use atoll_base::NodeId;
use atoll_cluster::usage::{ClusterUsage, NodeCatchUp};
use atoll_text::finding::Finding;
use indicatif::{HumanBytes, HumanDuration};

/// Returns a warning for each node that is catching up.
pub fn check(usage: &ClusterUsage) -> impl Iterator<Item = Finding> {
    usage.catch_ups.iter().map(|(node, it)| Finding::warn("catch-up", describe(*node, it)))
}

fn describe(node: NodeId, it: &NodeCatchUp) -> String {
    let time = match it.time_left {
        _ if it.left_bytes == 0 => "installing".to_owned(),
        Some(time) => format!("about {}", HumanDuration(time)),
        None if it.bytes_per_second == 0 => "waiting".to_owned(),
        None => "not faster than the writes".to_owned(),
    };
    format!(
        "node {node} is catching up on {} of {} shards: {} done, {} left, {time}",
        it.shards_left,
        it.shards,
        HumanBytes(it.done_bytes),
        HumanBytes(it.left_bytes),
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn text_has_the_time_or_why_it_is_unknown() {
        let mut it = NodeCatchUp::default();
        it.shards = 8;
        it.shards_left = 3;
        it.done_bytes = 3 << 30;
        it.left_bytes = 1 << 30;
        let text = "node 3 is catching up on 3 of 8 shards: 3.00 GiB done, 1.00 GiB left";
        assert_eq!(describe(NodeId(3), &it), format!("{text}, waiting"));
        it.bytes_per_second = 1;
        assert_eq!(describe(NodeId(3), &it), format!("{text}, not faster than the writes"));
        it.time_left = Some(Duration::from_secs(20));
        assert_eq!(describe(NodeId(3), &it), format!("{text}, about 20 seconds"));
    }
}
