//! Keeps a `log_level` working that names a module as a released build has it.

/// A module of a release, and where it is now. The modules below it have moved with it, unless they
/// have a line of their own. Only modules that write to the log need a line.
const MOVED: &[(&str, &str)] = &[
    ("atoll_client", "atoll_client_lite"),
    ("atoll_client::rpc::link", "atoll_client_connection::link"),
    ("atoll_client::rpc::node_connection", "atoll_client_connection::node_connection"),
    ("atoll_service::diagnostics", "atoll_runtime::diagnostics"),
    ("atoll_service::driver", "atoll_runtime::driver"),
    ("atoll_service::driver::balance", "atoll_runtime::driver::background::balance"),
    ("atoll_service::driver::bootstrap_catalog", "atoll_runtime::driver::bootstrap::catalog"),
    ("atoll_service::driver::bootstrap_check", "atoll_runtime::driver::bootstrap::check"),
    ("atoll_service::driver::damaged_engine", "atoll_runtime::driver::disk::damaged_engine"),
    ("atoll_service::driver::format", "atoll_runtime::driver::disk::format"),
    ("atoll_service::driver::founding", "atoll_runtime::driver::bootstrap::founding"),
    ("atoll_service::driver::guarded", "atoll_runtime::driver::disk::guarded"),
    ("atoll_service::driver::in_sync", "atoll_runtime::driver::background::in_sync"),
    ("atoll_service::driver::join", "atoll_runtime::driver::bootstrap::join"),
    ("atoll_service::driver::node_health", "atoll_runtime::driver::health"),
    ("atoll_service::driver::quotas", "atoll_runtime::driver::limits::quotas"),
    ("atoll_service::driver::response_router", "atoll_runtime::driver::queues::response_router"),
    ("atoll_service::gateway::accept", "atoll_gateway::accept"),
    ("atoll_service::gateway::atoll", "atoll_gateway_atoll"),
    ("atoll_service::gateway::atoll::old_clients", "atoll_gateway_atoll::compat"),
    ("atoll_service::gateway::etcd", "atoll_gateway_etcd"),
    ("atoll_service::gateway::nats", "atoll_gateway_nats"),
    ("atoll_service::job", "atoll_runtime::job"),
    ("atoll_service::rpc::access", "atoll_gateway::access"),
];

/// Adds to a filter the directives for the places that its modules have moved to.
pub(crate) fn with_current_names(filter: &str) -> String {
    let mut directives: Vec<(String, &str)> = filter.split(',').map(parse).collect();
    // Of two directives for one name the later counts, so the more specific one comes last.
    directives.sort_by_key(|(target, _)| target.len());
    let mut added = Vec::new();
    for (target, level) in directives.iter().filter(|(target, _)| !target.is_empty()) {
        added.push(format!("{target}{level}"));
        for (released, current) in MOVED {
            // A directive for the current name has precedence over one for the released name.
            let is_named = directives.iter().any(|(other, _)| {
                current.starts_with(other.as_str()) && !released.starts_with(other.as_str())
            });
            // A filter compares the beginnings of names, so a target also selects all that is below it.
            match target.strip_prefix(released) {
                Some(rest) => added.push(format!("{current}{rest}{level}")),
                None if released.starts_with(target.as_str()) && !is_named => {
                    added.push(format!("{current}{level}"));
                }
                None => {}
            }
        }
    }
    added.push(filter.to_owned());
    added.join(",")
}

/// Splits a directive into its target and the rest.
fn parse(directive: &str) -> (String, &str) {
    let (target, level) = directive.split_at(directive.find(['=', '[']).unwrap_or(directive.len()));
    // The oldest releases have the modules of the service in the binary `atoll`.
    match target.strip_prefix("atoll::") {
        Some(module) => (format!("atoll_service::{module}"), level),
        None => (target.to_owned(), level),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use tracing::Level;
    use tracing_subscriber::filter::Targets;

    use super::*;

    fn logs(module: &str, target: &str) -> bool {
        let filter: Targets = with_current_names(&format!("warn,{module}=debug")).parse().unwrap();
        filter.would_enable(target, &Level::DEBUG)
    }

    #[test]
    fn released_names_select_the_moved_modules() {
        for target in ["atoll_service::dev", "atoll_runtime::driver", "atoll_gateway_nats"] {
            assert!(logs("atoll_service", target), "{target}");
        }
        assert!(logs("atoll_service::driver::join", "atoll_runtime::driver::bootstrap::join"));
        assert!(logs("atoll::driver", "atoll_runtime::driver::node"));
        assert!(logs("atoll_service::rpc::access", "atoll_gateway::access::login"));
        assert!(logs("atoll_service::gateway", "atoll_gateway_etcd::watch"));
        assert!(logs("atoll_service::gateway::nats", "atoll_gateway_nats::connection"));
        assert!(logs("atoll_client::locks", "atoll_client_lite::locks::lease"));
        assert!(!logs("atoll_service::gateway::nats", "atoll_gateway_etcd::watch"));
        assert!(logs("atoll_service::gateway::atoll::kv", "atoll_gateway_atoll::kv"));
        assert!(!logs("atoll_service::rpc", "atoll_gateway_nats::connection"));
        assert!(!logs("atoll_service", "atoll_node::lane"));
    }

    #[test]
    fn each_parent_of_a_moved_module_selects_it() {
        for (released, current) in MOVED {
            let ends = released.match_indices("::").map(|(at, _)| at).chain([released.len()]);
            for parent in ends.map(|end| &released[..end]) {
                assert!(logs(parent, current), "{parent} does not select {current}");
            }
        }
    }

    #[test]
    fn more_specific_and_current_names_have_precedence() {
        for filter in [
            "atoll_service::gateway=off,atoll_service=debug",
            "atoll_gateway=off,atoll_service=debug",
            "atoll=debug,atoll_service::gateway=off",
        ] {
            let targets: Targets = with_current_names(filter).parse().unwrap();
            assert!(!targets.would_enable("atoll_gateway::accept", &Level::WARN), "{filter}");
            assert!(targets.would_enable("atoll_runtime::driver", &Level::DEBUG), "{filter}");
        }
    }

    /// `released_log_targets.txt` lists the modules that write to the log in a release.
    #[test]
    fn each_released_module_selects_one_that_exists() {
        let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
        for released in include_str!("released_log_targets.txt").lines() {
            let exists = |module: &str| {
                let mut names = module.strip_prefix("atoll_").unwrap().split("::");
                let source = crates.join(names.next().unwrap().replace('_', "-")).join("src");
                let path = names.fold(source, |path, name| path.join(name));
                path.is_dir() || path.with_extension("rs").is_file()
            };
            assert!(with_current_names(released).split(',').any(exists), "{released} has moved");
        }
    }
}
