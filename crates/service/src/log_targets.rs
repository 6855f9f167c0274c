//! Keeps a `log_level` working that names a module as a released build has it.

/// The beginning of a released name, and what it is now. A module may have moved to several crates.
const MOVED: [(&str, &str); 9] = [
    ("atoll_client::", "atoll_client_lite::"),
    ("atoll_client::rpc", "atoll_client_connection"),
    ("atoll_service", "atoll_runtime"),
    ("atoll_service", "atoll_gateway"),
    ("atoll_service::rpc", "atoll_gateway::"),
    ("atoll_service::rpc::", "atoll_gateway::"),
    ("atoll_service::gateway", "atoll_gateway_"),
    ("atoll_service::gateway::", "atoll_gateway_"),
    ("atoll_service::gateway::accept", "atoll_gateway::accept"),
];

/// The files that releases have directly below `atoll_service::driver` and that write to the log, and
/// their modules below `atoll_runtime::driver`.
const MOVED_DRIVER_FILES: &[(&str, &str)] = &[
    ("balance", "background::balance"),
    ("in_sync", "background::in_sync"),
    ("bootstrap_catalog", "bootstrap::catalog"),
    ("bootstrap_check", "bootstrap::check"),
    ("founding", "bootstrap::founding"),
    ("join", "bootstrap::join"),
    ("damaged_engine", "disk::damaged_engine"),
    ("format", "disk::format"),
    ("guarded", "disk::guarded"),
    ("node_health", "health"),
    ("quotas", "limits::quotas"),
    ("response_router", "queues::response_router"),
];

/// Adds to a filter the directives for the places that its modules have moved to.
pub(crate) fn with_current_names(filter: &str) -> String {
    let mut directives = Vec::new();
    for directive in filter.split(',') {
        // The oldest releases have these modules in the binary `atoll`.
        let directive = match directive.strip_prefix("atoll::") {
            Some(rest) => format!("atoll_service::{rest}"),
            None => directive.to_owned(),
        };
        for (released, current) in MOVED {
            if let Some(rest) = directive.strip_prefix(released) {
                directives.push(format!("{current}{rest}"));
            }
        }
        for (released, current) in MOVED_DRIVER_FILES {
            if let Some(rest) =
                directive.strip_prefix(&format!("atoll_service::driver::{released}"))
            {
                directives.push(format!("atoll_runtime::driver::{current}{rest}"));
            }
        }
        directives.push(directive);
    }
    // Of two directives for one name the later counts, so the user's own come last.
    directives.push(filter.to_owned());
    directives.join(",")
}

#[cfg(test)]
mod tests {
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
}
