//! The files of a backup, as `docs/formats/backup.md` describes them.

pub mod blocks;
pub mod folder;
pub mod manifest;
#[cfg(test)]
mod tests;
