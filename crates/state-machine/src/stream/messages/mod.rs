//! The sequence of messages: appending, deduplicating, reading and removing them.

pub(super) mod clean;
mod compat;
pub(super) mod gaps;
pub(super) mod ids;
pub(super) mod origin;
pub(super) mod publish;
pub(super) mod read;
pub(super) mod stored_ids;
