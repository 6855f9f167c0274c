//! The commands that `atoll dev` suggests. They reach it, whichever cluster the user's saved context
//! and variables lead to.

use std::env;
use std::io::{self, IsTerminal as _};
use std::net::SocketAddr;

use atoll_text::{note, show};

use super::control::CONSOLE;

/// These variables were set for another cluster, since a new one has no TLS, users, keyspaces or locks.
const FOREIGN_VARIABLES: [&str; 5] =
    ["ATOLL_CONTEXT", "ATOLL_TLS_DIR", "ATOLL_USER", "ATOLL_KEYSPACE", "ATOLL_GUARD"];

/// `context` has the name and the endpoints of the context that commands use without flags.
pub(super) fn print(
    clients: &[SocketAddr],
    console: Option<SocketAddr>,
    context: Option<(String, Vec<String>)>,
) {
    let Some(first) = clients.first() else { return };
    let variable = || {
        let endpoints = env::var("ATOLL_ENDPOINTS").ok()?.split(',').map(str::to_owned).collect();
        Some(("ATOLL_ENDPOINTS".to_owned(), endpoints))
    };
    let chosen = context.map(|(name, endpoints)| (format!("context {name}"), endpoints));
    let chosen = chosen.or_else(variable);
    let is_own = |endpoint: &String| {
        let endpoint = endpoint.trim().replace("localhost:", "127.0.0.1:");
        clients.iter().any(|it| it.to_string() == endpoint)
    };
    if let Some((source, endpoints)) = &chosen
        && !endpoints.iter().all(is_own)
    {
        let endpoints = endpoints.join(",");
        note!("warning: {source} sends commands to {endpoints}, not to this cluster");
    }

    let foreign: Vec<_> =
        FOREIGN_VARIABLES.into_iter().filter(|name| env::var_os(name).is_some()).collect();
    let without: String = foreign.iter().map(|name| format!("-u {name} ")).collect();
    let program = if foreign.is_empty() { "atoll" } else { &format!("env {without}atoll") };
    // The commands are typed in another terminal, whose variables may lead elsewhere.
    show!("try:  {program} put --endpoints {first} hello world");
    show!("      {program} get --endpoints {first} hello");

    // Only the first node, because the tours rely on where a command goes.
    let mut exports = format!("export ATOLL_ENDPOINTS={first}");
    let controlled = env::var("ATOLL_DEV_CONSOLE").unwrap_or_else(|_| CONSOLE.to_owned());
    let console = console.filter(|it| it.to_string() != controlled);
    exports.extend(console.map(|it| format!(" ATOLL_DEV_CONSOLE={it}")));
    if !foreign.is_empty() {
        exports = format!("unset {}; {exports}", foreign.join(" "));
    }
    // A script needs no advice.
    if !foreign.is_empty() || chosen.is_some() || io::stderr().is_terminal() {
        note!("to use this cluster in another terminal, first run:\n      {exports}");
    }
}
