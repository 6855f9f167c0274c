//! Settings of a node: flags, environment, `atoll.toml`, defaults, in this order of precedence.
//!
//! Flags, variables, file keys, the help text and `docs/configuration.md` are all generated from
//! `table::SETTINGS`. The setting `peer_listen` is the flag `--peer-listen`, the variable
//! `ATOLL_PEER_LISTEN` and the key `peer_listen`. Values are validated at startup; an error names
//! the setting, the value, its source and the allowed values.

mod bootstrap;
pub mod buckets;
mod load;
mod retention;
mod table;
mod value;

pub use bootstrap::{Bootstrap, Member};
pub use load::load;
pub use load::{
    ConfigError, Source, check_variables, is_loopback, load_flags, load_trial, matches_of,
};
pub use retention::Retention;
#[cfg(test)]
pub(crate) use table::SETTINGS;
pub use table::{LogFormat, MEMORY_BYTES_MIN, NodeConfig, SettingText};

#[cfg(test)]
mod tests;
