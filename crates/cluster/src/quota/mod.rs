//! Enforces the quotas of keyspaces. `docs/quotas.md` describes them for users.
//!
//! Each node decides alone, before a request reaches a lane, from what it has last heard of the
//! others. Twice a second it makes a [`QuotaReport`] and fetches those of all nodes.
//!
//! ```text
//!   request ─> Limiter::admit ─> lane                     the lanes' sizes ─> Limiter::report
//!                    ^                                                              │
//!                    └── Limiter::on_reports <── the reports of all nodes <─────────┘
//! ```
//!
//! - **QUOTA-1** A keyspace at its byte quota refuses requests that add keys or messages. Requests
//!   that help to free space have a reserve, and those that only free it always pass.
//! - **QUOTA-2** A node admits the rate that max-min fairness would give it if it wanted more than
//!   any other. So one node can use the whole rate, and busy nodes together use no more.
//! - **QUOTA-3** No quota refuses a keepalive, an acknowledgement, a release or a step that
//!   resolves a transaction, and the rate does not refuse the commit of prepared parts.
//! - **QUOTA-4** A shard that is not measured has its last size, plus what it has grown since. If
//!   the size of each shard is not known, as after a split or a restart, their last sum stands in
//!   until they are measured. After a restart that lasts at most an hour.
//! - **QUOTA-5** A quota compacts no history while the keyspace is full without it, and for an hour
//!   it spares the history that it has found. So a mistyped quota can be corrected without loss.

mod cost;
mod limiter;
mod rate;
mod size;
#[cfg(test)]
mod tests;

use std::time::Duration;

use atoll_api::KeyRange;
use atoll_base::{KeyspaceId, ShardId};

pub use cost::is_delete_marker;
pub use limiter::Limiter;

use crate::usage::StoredSize;

/// How long a connection is exempt after it has asked for that.
pub const EXEMPT_FOR: Duration = Duration::from_secs(10);

/// A request to a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuotaRequest {
    /// Asks for the node's last report.
    Report,
    /// Exempts the connection from rate quotas for [`EXEMPT_FOR`]. Backups send it.
    Exempt,
    /// Exempts the connection from byte quotas for [`EXEMPT_FOR`]. Rewinds send it. Nodes of
    /// earlier builds refuse it as unknown.
    ExemptFromBytes,
    /// Asks which keys the caller may read, and thus whose usage it is shown.
    Readable,
}

/// The response to the request of the same name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QuotaResponse {
    /// The node's last report.
    Report(QuotaReport),
    /// The connection is exempt, as either request has asked.
    Exempt,
    /// The keys that the caller may read.
    Readable(Readable),
}

/// The keyspaces in which a caller may read, by name, each with ascending ranges of keys.
pub type Readable = Vec<(String, Vec<KeyRange>)>;

/// What one node knows of the keyspaces that have a quota.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct QuotaReport {
    /// The requests per second that have arrived here, refused ones too.
    pub rates: Vec<(KeyspaceId, u64)>,
    /// The shards that it leads, and its leaderless replicas; `None` while one is counted.
    pub sizes: Vec<(ShardId, Option<StoredSize>)>,
    /// The bytes by which those shards have grown or shrunk since their last sizes. Nodes of earlier
    /// builds report none.
    pub growth: Vec<(ShardId, i64)>,
}
