//! Replicas of one node hold disjoint ranges of keys, also while shards split.
//!
//! Source: invariant SHARD-1 (`atoll_node`, module `split`): keys are stored once per node,
//! whatever shard they belong to, so a replica that is made or rebuilt over another one's keys
//! destroys them.

use atoll_api::KeyRange;
use atoll_base::{KeyspaceId, NodeId, ShardId};

use super::Violation;

/// The range of one replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Range {
    /// Its shard.
    pub shard: ShardId,
    /// Its keyspace.
    pub keyspace: KeyspaceId,
    /// Its keys.
    pub keys: KeyRange,
}

/// Checks all replicas of `node`.
///
/// # Errors
/// The first two replicas that overlap.
pub fn check(node: NodeId, mut held: Vec<Range>) -> Result<(), Violation> {
    held.sort_by(|a, b| (a.keyspace, &a.keys.start).cmp(&(b.keyspace, &b.keys.start)));
    for pair in held.windows(2) {
        let [one, next] = pair else { continue };
        let ends_before = one.keys.end.as_ref().is_some_and(|end| *end <= next.keys.start);
        if one.keyspace == next.keyspace && !ends_before {
            let what = format!("node {node} holds keys twice: {one:?} and {next:?}");
            return Err(Violation::new("ranges", what));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(shard: u64, start: &'static str, end: Option<&'static str>) -> Range {
        let keys = KeyRange { start: start.into(), end: end.map(Into::into) };
        Range { shard: ShardId(shard), keyspace: KeyspaceId(2), keys }
    }

    #[test]
    fn replicas_that_share_a_key_are_caught() {
        let whole = vec![range(3, "m", None), range(2, "", Some("m"))];
        assert_eq!(check(NodeId(1), whole), Ok(()));
        let shared = vec![range(3, "m", None), range(2, "", Some("m\0"))];
        assert!(check(NodeId(1), shared).is_err());
        let elsewhere = Range { keyspace: KeyspaceId(3), ..range(4, "", None) };
        assert_eq!(check(NodeId(1), vec![range(2, "", None), elsewhere]), Ok(()));
    }
}
