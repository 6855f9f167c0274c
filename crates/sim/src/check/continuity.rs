//! Splits and merges are invisible to the one client that uses a key, a lock and a stream.
//!
//! Source: no state is lost (SHARD-3), a command takes effect once (SHARD-4), no watch misses a
//! change (SHARD-5). The client repeats each command until it has a result, so it knows the state.

use atoll_base::Revision;

use super::Violation;

/// The state that one client expects.
#[derive(Default, Debug)]
pub struct Continuity {
    /// The revision of each put of its key.
    puts: Vec<Revision>,
    token: u64,
    /// Tokens up to this one were refused as guards.
    refused: u64,
    published: u64,
}

/// Reports `what` unless `holds`.
///
/// # Errors
/// If it does not hold.
pub fn ensure(holds: bool, what: impl FnOnce() -> String) -> Result<(), Violation> {
    if holds { Ok(()) } else { Err(Violation::new("continuity", what())) }
}

impl Continuity {
    /// The revisions of its puts.
    #[must_use]
    pub fn puts(&self) -> &[Revision] {
        &self.puts
    }

    /// A put replaced version `replaced`.
    ///
    /// # Errors
    /// If a put was lost or repeated, or the key's revision went back.
    pub fn put(&mut self, replaced: u64, revision: Revision) -> Result<(), Violation> {
        self.read(None, replaced)?;
        let last = self.puts.last().copied().unwrap_or_default();
        self.puts.push(revision);
        ensure(revision > last, || format!("a put has revision {revision} after {last}"))
    }

    /// A series of `count` puts ended at revision `last`. Later puts and reads check its versions.
    ///
    /// # Errors
    /// If its revisions don't all follow those of the earlier puts.
    pub fn put_series(&mut self, count: u64, last: Revision) -> Result<(), Violation> {
        let mut revisions = (0..count).rev().map(|later| Revision(last.0.saturating_sub(later)));
        revisions.try_for_each(|revision| self.put(self.puts.len() as u64, revision))
    }

    /// A historical or current read returned this version.
    ///
    /// # Errors
    /// If that is not the number of puts until then.
    pub fn read(&self, at: Option<Revision>, version: u64) -> Result<(), Violation> {
        let puts = self.puts.partition_point(|put| at.is_none_or(|at| *put <= at)) as u64;
        ensure(version == puts, || format!("version {version} after {puts} puts, at {at:?}"))
    }

    /// Its lock was granted.
    ///
    /// # Errors
    /// If the token did not grow.
    pub fn acquired(&mut self, token: u64) -> Result<(), Violation> {
        let last = std::mem::replace(&mut self.token, token);
        ensure(token > last, || format!("token {token} was granted after {last}"))
    }

    /// A write under this token was refused.
    pub fn guard_refused(&mut self, token: u64) {
        self.refused = self.refused.max(token);
    }

    /// A write under this token was accepted.
    ///
    /// # Errors
    /// If the token was known to be stale.
    pub fn guard_accepted(&self, token: u64) -> Result<(), Violation> {
        ensure(token > self.refused, || format!("token {token} was refused, and later accepted"))
    }

    /// A message was appended.
    ///
    /// # Errors
    /// If one was lost or repeated.
    pub fn published(&mut self, offset: u64) -> Result<(), Violation> {
        self.published += 1;
        ensure(offset == self.published, || {
            format!("message {} has offset {offset}", self.published)
        })
    }
}
