//! Pull consumers, and the queries with which JetStream's API reads a stream. Begin with `commands.rs`.

pub(super) mod commands;
mod count;
mod delays;
mod last_of_each;
pub(super) mod read;
mod report;
pub(super) mod state;
