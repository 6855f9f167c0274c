//! Access checks for the console's routes.
//!
//! Another site's page can send requests to this port from a user's browser. A required custom
//! header stops cross-site requests, since this server never allows it through CORS. A check of the
//! `Host` header stops DNS rebinding.

use std::net::IpAddr;
use std::sync::Arc;

use atoll_gateway::access::Login;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, HOST};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};

use super::Live;
use super::live::name_of;

/// The header that only the console's own page sends.
const OWN_HEADER: &str = "atoll-console";

/// Rejects requests that do not come from the console's page.
pub(super) async fn check(State(live): State<Arc<Live>>, request: Request, next: Next) -> Response {
    if request.headers().get(OWN_HEADER).is_none_or(|value| value != "1") {
        return refused("request refused: not from this console; JSON goes to the client port");
    }
    let host = request.headers().get(HOST).and_then(|host| host.to_str().ok()).map(name_of);
    // Another site has no token, so with users any name may be used, such as that of a proxy.
    let has_users = request.extensions().get::<Login>().is_some_and(Login::is_enforced);
    if !has_users && !host.is_some_and(|host| is_own(host) || live.is_host_of_cluster(host)) {
        return refused("request refused: the host is neither an address nor one of this cluster");
    }
    ([(CACHE_CONTROL, "no-store")], next.run(request).await).into_response()
}

fn refused(why: &'static str) -> Response {
    (StatusCode::FORBIDDEN, why).into_response()
}

fn is_own(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_lose_their_port() {
        let hosts = [
            ("127.0.0.1:7402", "127.0.0.1"),
            ("[::1]:7402", "::1"),
            ("localhost", "localhost"),
            ("db1.example:80", "db1.example"),
        ];
        for (address, host) in hosts {
            assert_eq!(name_of(address), host);
        }
        assert!(is_own("::1") && is_own("LOCALHOST") && !is_own("evil.example"));
    }
}
