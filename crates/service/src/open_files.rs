//! The limit of open files. Connections are capped so that the log and the engine always have
//! enough.

use atoll_runtime::config::NodeConfig;
use atoll_storage::engine::cached_files_max;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Files that a node keeps for its log, its links and its engine, beside the cached tables.
const OWN_FILES: u64 = 272;

/// macOS reports an unlimited hard limit, but may refuse a soft limit above this.
const MACOS_OPEN_MAX: u64 = 10_240;

/// A limit below this many client connections gets a warning.
const FEW_CONNECTIONS: usize = 1000;

/// Raises the soft limit, often 1,024, to the hard limit. Returns the resulting limit; `None` if
/// unlimited.
pub(crate) fn raise_limit() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    let raise = |current| setrlimit(Resource::Nofile, Rlimit { current, ..limit });
    let fallback = limit.current.map(|current| current.max(MACOS_OPEN_MAX));
    if let Err(error) = raise(limit.maximum).or_else(|_| raise(fallback)) {
        tracing::warn!(%error, "the limit of open files can't be raised");
    }
    getrlimit(Resource::Nofile).current
}

/// Lowers the connection limits to fit `limit` open files, shared by the `nodes` in this process.
pub(crate) fn fit(config: &mut NodeConfig, limit: Option<u64>, nodes: u64) {
    let Some(limit) = limit else { return };
    let own = OWN_FILES + cached_files_max(Some(limit));
    let left = (limit / nodes.max(1)).saturating_sub(own).max(16);
    let http = (left / 8).max(4) as usize;
    // `connections_max` applies to the client port and to the NATS port separately.
    let ports = if config.nats_listen.is_empty() { 1 } else { 2 };
    // Likewise, `http_connections_max` also applies to the monitoring port of NATS.
    let http_ports = if config.nats_monitor_listen.is_empty() { 1 } else { 2 };
    let clients = (left as usize).saturating_sub(http * http_ports) / ports;
    if clients < config.connections_max.min(FEW_CONNECTIONS) {
        tracing::warn!("the limit of {limit} open files allows only {clients} client connections");
    }
    for (name, allowed, fits) in [
        ("connections_max", &mut config.connections_max, clients),
        ("http_connections_max", &mut config.http_connections_max, http),
    ] {
        if *allowed > fits {
            tracing::info!(setting = name, fits, open_files = limit, "lowered to the file limit");
            *allowed = fits;
            for text in config.texts.iter_mut().filter(|it| it.name == name) {
                text.value = fits.to_string();
                "the limit of open files".clone_into(&mut text.source);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_files_for_the_node() {
        let with = |limit, nodes| {
            let mut config = NodeConfig {
                connections_max: 10_000,
                http_connections_max: 256,
                ..NodeConfig::default()
            };
            fit(&mut config, limit, nodes);
            (config.connections_max, config.http_connections_max)
        };
        assert_eq!(with(None, 1), (10_000, 256));
        assert_eq!(with(Some(1 << 20), 3), (10_000, 256));
        let (clients, http) = with(Some(1024), 1);
        assert!(clients > 500 && clients + http + 400 <= 1024, "{clients}, {http}");
    }

    #[test]
    fn nats_connections_and_cached_tables_count_against_the_limit() {
        let mut config = NodeConfig {
            connections_max: 10_000,
            http_connections_max: 1024,
            nats_listen: ":4222".to_owned(),
            ..NodeConfig::default()
        };
        fit(&mut config, Some(8192), 1);
        let connections = 2 * config.connections_max + config.http_connections_max;
        assert!((7000..=8192 - 900 - 272).contains(&connections), "{connections}");
    }
}
