//! A whole node: it starts `atoll_runtime`, the gateways, the console and the background tasks.
//!
//! A module imports only those below it.
//!
//! | module | what it is |
//! |---|---|
//! | [`serve`], [`dev`] | one node in a process; three nodes in a process |
//! | `instance` | starts and stops all parts of a node |
//! | `gateway` | opens the ports for clients; the console, `/metrics` and `/health` |
//! | `tasks` | background work: backups, scrubs, compaction of history |

pub mod described;
pub mod dev;
pub mod doctor;
mod gateway;
mod init;
mod instance;
mod memory;
mod open_files;
mod remote_catalog;
pub mod serve;
mod systemd;
mod tasks;

pub use atoll_runtime::config::ConfigError;
