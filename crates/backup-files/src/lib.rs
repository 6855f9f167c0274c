//! The files of a backup, as `docs/formats/backup.md` describes them.
//!
//! It is a part of `atoll-client-lite`, and has no stable interface of its own.

pub mod blocks;
pub mod chain;
pub mod destination;
pub mod encryption;
pub mod error;
pub mod folder;
pub mod local;
pub mod manifest;
pub mod merge;
pub mod names;
mod packing;
pub mod saved_stream;
pub mod schedule_file;
pub mod series;
#[cfg(test)]
mod tests;
