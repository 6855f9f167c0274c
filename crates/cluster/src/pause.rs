//! The messages between a [barrier](crate::barrier) and the leaders that it pauses.

use std::time::Duration;

use atoll_api::{KeyRange, OpenTxn, TxnId};
use atoll_base::{LogIndex, Term, Timestamp};

/// The longest pause that a leader grants.
pub const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Asks a leader to propose no writes for a while.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Pause {
    /// Tells it from the other pauses of the shard.
    pub id: u64,
    /// Keys that the shard must hold.
    pub range: KeyRange,
    /// When the pause ends without a [`Resume`].
    pub time: Duration,
}

/// The state of a paused shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Paused {
    /// The last entry that it has applied.
    pub applied: (Term, LogIndex),
    /// All keys that it holds.
    pub held: KeyRange,
    /// The prepared transactions that write keys of the pause's range.
    pub intents: Vec<OpenTxn>,
    /// The transactions that it has committed as their anchor, with their commit times.
    pub decisions: Vec<(OpenTxn, Option<Timestamp>)>,
}

/// Ends a pause. The response has the shard's revision after the `commits`. It is a `Conflict` if
/// the shard has changed since it was paused.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Resume {
    /// That of the pause.
    pub id: u64,
    /// As in the response to the pause.
    pub applied: (Term, LogIndex),
    /// The intents to resolve first, with their commit times.
    pub commits: Vec<(TxnId, Option<Timestamp>)>,
}
