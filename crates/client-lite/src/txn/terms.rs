//! What the attempts of a transaction share.

use atoll_api::{CommandId, PartKey};
use atoll_cluster::reservation::Tries;
use tokio::time::Instant;

use super::contention::Priority;
use super::routing::ChosenPartitions;

/// How a plan is committed.
#[derive(Clone, Copy)]
pub(crate) struct Terms<'a> {
    /// If the client has already selected a branch: whether the caller's conditions held. The
    /// plan's conditions then only validate reads.
    pub(crate) selected: Option<bool>,
    /// Whether a commit is reported as a failure if the results of its steps are lost.
    pub(crate) needs_results: bool,
    /// Whether a node in another region may coordinate it.
    pub(crate) may_delegate: bool,
    /// The user of a gateway.
    pub(crate) user: Option<&'a str>,
    /// The caller's id, and the key whose shard records its outcome.
    pub(crate) once: Option<(CommandId, &'a PartKey)>,
    /// Whether that shard records the results too.
    pub(crate) stores_results: bool,
    /// Set if the attempt reserves its keys first.
    pub(crate) priority: Option<&'a Priority>,
    /// The earlier tries of a gateway's caller.
    pub(crate) tries: Option<Tries>,
    /// Where each attempt notes the partitions of its messages, if the caller wants their job ids.
    pub(crate) partitions: Option<&'a ChosenPartitions>,
    pub(crate) deadline: Instant,
}

impl Terms<'_> {
    pub(crate) fn until(deadline: Instant) -> Self {
        Self {
            selected: None,
            needs_results: true,
            may_delegate: true,
            user: None,
            once: None,
            stores_results: false,
            priority: None,
            tries: None,
            partitions: None,
            deadline,
        }
    }
}
