//! What a replica with damaged data tells its lane (`lane::damaged_shards`).

use std::time::Duration;

/// How soon a replica applies its log again after a failed read.
pub(crate) const READ_RETRY_PAUSE: Duration = Duration::from_millis(500);

/// Whether a replica could be rebuilt from another node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Source {
    /// Another voter is up, and has the state.
    Ready,
    /// Other voters can take the updates that they lack from the log of this leaderless replica.
    CatchingUp,
    /// The other members are down or behind.
    Missing,
    /// The shard has no other copy. A rebuild keeps it, unless it has a damaged table.
    OnlyCopy,
    /// The shard has no replica here.
    None,
}
