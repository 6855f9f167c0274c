//! What a backup reads of streams, and how a restore loads them.

pub(super) mod load;
pub(super) mod view;
