//! A near cache returns nothing older than it guarantees (CACHE-1 to CACHE-3).

use atoll_base::{Revision, Time};
use bytes::Bytes;

use super::Violation;

/// A completed call.
#[derive(Clone, Debug)]
pub struct Call {
    /// The kind of call.
    pub kind: Kind,
    /// Its key.
    pub key: Bytes,
    /// The revision of the write, or of the write that was read.
    pub revision: Revision,
    /// When it began.
    pub began: Time,
    /// When it returned.
    pub ended: Time,
}

/// The kinds of calls.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A get that must contain the writes acknowledged before this time.
    Get(Time),
    /// A write through the cache.
    OwnWrite,
    /// A write of another client.
    OtherWrite,
}

/// Checks the calls of one cache and the writes of all clients.
///
/// # Errors
/// The first get that is too old.
pub fn check(history: &[Call]) -> Result<(), Violation> {
    for get in history {
        let Kind::Get(oldest) = get.kind else { continue };
        for newer in history.iter().filter(|it| it.revision > get.revision && it.key == get.key) {
            let invariant = match newer.kind {
                Kind::OtherWrite if newer.ended < oldest && oldest < get.began => "CACHE-1",
                Kind::OtherWrite if newer.ended < oldest => "CACHE-2",
                Kind::Get(_) | Kind::OwnWrite if newer.ended < get.began => "CACHE-3",
                _ => continue,
            };
            return Err(Violation::new("cache", format!("{invariant}: {get:?} after {newer:?}")));
        }
    }
    Ok(())
}
