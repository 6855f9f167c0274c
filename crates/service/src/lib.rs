//! A running node: the threads, listeners and background tasks around the pure `atoll_node`.
//!
//! A module imports only those below it.
//!
//! | module | what it is |
//! |---|---|
//! | [`serve`], [`dev`] | one node in a process; three nodes in a process |
//! | `instance` | starts and stops all parts of a node |
//! | `gateway` | Atoll's gRPC services, etcd's, NATS, and the console |
//! | `rpc` | HTTP/2 connections, gRPC frames, access control |
//! | `tasks`, `job` | background work: operations, recovery, scrubs; MapReduce tasks |
//! | `driver` | the threads of the lanes and the log, the data folder, links to peers |
//! | `diagnostics` | records of requests, clients and events, for operators |
//! | `config` | settings |

mod backoff;
mod config;
pub mod described;
pub mod dev;
mod diagnostics;
pub mod doctor;
mod driver;
mod fnv;
mod gateway;
mod instance;
mod jetstream_code;
mod job;
mod mutex;
mod open_files;
mod remote_catalog;
mod restart;
mod rpc;
pub mod serve;
mod spawn;
mod systemd;
mod tasks;

pub use config::ConfigError;
