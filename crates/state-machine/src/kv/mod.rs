//! Keys and values with etcd's revisions, per shard.
//!
//! `Current` holds the newest version of every key that exists. A version that is overwritten or
//! deleted moves unchanged to `History` under `(key, its revision descending)`; a delete adds a
//! tombstone there at its own revision. A new key writes nothing to `History`. So a plain read is
//! one lookup, and a read at revision R returns
//!
//! ```text
//!   the current version, if its revision <= R,
//!   else the newest in History at or below R (a tombstone or nothing: no such key)
//!
//!   put 5, put 7, delete 9, put 12      Current: 12      History: 9 x   7   5
//!   at 4: none   at 6: 5   at 8: 7   at 10: none   at 12: 12
//! ```
//!
//! Every change also goes into a change record (`change`) with its key and the revision of the
//! previous version. Watches resume from these records in order (APPLY-4). They are also the
//! worklist of garbage collection: reads below the compact revision C are refused, so a change
//! below C needs neither its previous version nor its tombstone. Changes at C keep their previous
//! values, so that a watch may start at C. Collection does a bounded amount of work per entry,
//! never per batch (APPLY-1). `retention` measures the history, so that the leader can limit it,
//! and `past` leads from a time to revisions.

mod budget;
mod change;
mod collect;
mod history;
mod increment;
mod key_history;
mod move_changes;
mod past;
mod preview;
pub(crate) mod read;
mod retention;
mod segments;
mod sizes;
mod time_correction;
mod txn;
mod undo_window;
mod write;

use atoll_api::KeyEnd;
use atoll_base::{Code, Failure, Revision};

use crate::keys::Scope;
use crate::shape::Shape;
use crate::state::State;
pub(crate) use change::{Change, ChangeKind, ChangeLog, ChangeWriter, TxnTimes};
pub(crate) use read::{Found, read_at, read_current, read_expiring_range, read_version};
pub(crate) use retention::Retention;
pub(crate) use segments::Segments;
pub use sizes::KeySize;
pub(crate) use txn::holds_in_range;
pub use undo_window::replacement_bytes;
pub(crate) use write::{KvBatch, LostPrevious};

/// Refuses compacted and future revisions.
pub(crate) fn check_readable(
    state: &State,
    shape: &Shape,
    start: &[u8],
    end: &KeyEnd,
    at: Option<Revision>,
) -> Result<(), Failure> {
    let Some(at) = at else { return Ok(()) };
    if at > state.revision {
        let message = format!("revision {at} is in the future, the shard is at {}", state.revision);
        return Err(Failure::new(Code::FutureRevision, message));
    }
    let oldest = shape.oldest(state, start, end);
    if at < oldest {
        let message = format!("revision {at} is compacted, the oldest kept is {oldest}");
        return Err(Failure::new(Code::Compacted, message));
    }
    Ok(())
}

/// Refuses a key outside the shard.
pub(crate) fn check_holds(scope: &Scope, key: &[u8]) -> Result<(), Failure> {
    if scope.range.contains(key) {
        return Ok(());
    }
    Err(Failure::new(Code::StaleEpoch, format!("shard {} does not hold the key", scope.shard)))
}

/// Refuses a range that is not wholly inside the shard, since the result would be incomplete.
pub(crate) fn check_covers(scope: &Scope, start: &[u8], end: &KeyEnd) -> Result<(), Failure> {
    if scope.range.covers(start, end) {
        return Ok(());
    }
    let message = format!("shard {} does not hold all of the range", scope.shard);
    Err(Failure::new(Code::StaleEpoch, message))
}
