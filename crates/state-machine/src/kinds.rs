//! The kinds of records in the tree `Messages`; see `docs/formats/commands.md`.
//!
//! A key there begins with the name of a stream or with a key of the shard, so a split moves no
//! record. The next byte is its kind. Messages have the kind 0, and dead letters the kind 1.

use atoll_base::ordkey::KeyReader;

/// An entry of the index of keys by expiry time.
pub(crate) const EXPIRING_KEY: u8 = 2;
/// The number of a subject's messages, and their first and last offsets.
pub(crate) const SUBJECT_SUMMARY: u8 = 3;
/// An entry of the index of messages by subject.
pub(crate) const SUBJECT_ENTRY: u8 = 4;
/// The message that has an id.
pub(crate) const ID_INDEX: u8 = 5;
/// The id of the message at an offset.
pub(crate) const ID_QUEUE: u8 = 6;
/// A change record of a segment.
pub(crate) const SEGMENT: u8 = 7;
/// A record of a consumer's deferred messages.
pub(crate) const BACKLOG: u8 = 8;
/// An entry of the index of messages by the end of their time to live.
pub(crate) const EXPIRING_MESSAGE: u8 = 9;
/// A record of a stream's schedules.
pub(crate) const SCHEDULE: u8 = 18;
/// The offsets of the jobs that have a name.
pub(crate) const JOBS_BY_NAME: u8 = 19;
/// The name of the job at an offset.
pub(crate) const JOB_NAME: u8 = 20;

/// Whether a key has one of these kinds.
pub(crate) fn is_any(key: &[u8], kinds: &[u8]) -> bool {
    let mut r = KeyReader::new(key);
    r.string().is_some() && r.u8().is_some_and(|kind| kinds.contains(&kind))
}
