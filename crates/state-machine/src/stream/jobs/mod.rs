//! Shows and changes single jobs of a queue. Since format 6.

pub(super) mod commands;
pub(super) mod find;
pub(super) mod name_index;
pub(super) mod named;
pub(super) mod read;
pub(super) mod unopened;
pub(super) mod waiting;
