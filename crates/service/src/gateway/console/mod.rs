//! The web console and its API.
//!
//! The page is plain HTML, CSS and JavaScript in `crates/service/console`, without a build step.
//! Everything below `/api/` goes through [`guard`], so that pages of other sites can neither read
//! nor change anything. Text of users reaches the page as JSON and is shown as text.

mod activity;
mod checked;
mod error;
mod escape;
mod guard;
mod keys;
mod lists;
mod live;
mod locks;
mod messages;
mod plot;
mod queue;
mod sample;
mod usage;
mod user;
mod watch;

use std::sync::Arc;

use atoll_gateway::access::{Login, Stage};
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderName};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Router, middleware};

pub(super) use self::error::ApiError;
pub(crate) use self::live::Live;
pub(crate) use self::user::Anonymous;
use self::user::ConsoleUser;

/// The content security policy: the page may load only its own files.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; \
     connect-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'; \
     require-trusted-types-for 'script'";

/// The largest request: a key and a value, both escaped.
const BODY_BYTES_MAX: usize = 6 * keys::VALUE_BYTES_MAX;
/// The largest request before a login.
const LOGIN_BYTES_MAX: usize = 16 << 10;

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The page's files: path, type, content.
const FILES: &[(&str, &str, &str)] = &[
    ("/", "text/html; charset=utf-8", include_str!("../../../console/index.html")),
    ("/console/style.css", "text/css; charset=utf-8", include_str!("../../../console/style.css")),
    ("/console/icon.svg", "image/svg+xml", include_str!("../../../console/icon.svg")),
    ("/console/activity.js", SCRIPT, include_str!("../../../console/activity.js")),
    ("/console/api.js", SCRIPT, include_str!("../../../console/api.js")),
    ("/console/cluster.js", SCRIPT, include_str!("../../../console/cluster.js")),
    ("/console/dom.js", SCRIPT, include_str!("../../../console/dom.js")),
    ("/console/keys.js", SCRIPT, include_str!("../../../console/keys.js")),
    ("/console/lists.js", SCRIPT, include_str!("../../../console/lists.js")),
    ("/console/main.js", SCRIPT, include_str!("../../../console/main.js")),
    ("/console/messages.js", SCRIPT, include_str!("../../../console/messages.js")),
    ("/console/plots.js", SCRIPT, include_str!("../../../console/plots.js")),
    ("/console/queue.js", SCRIPT, include_str!("../../../console/queue.js")),
    ("/console/usage.js", SCRIPT, include_str!("../../../console/usage.js")),
    ("/console/watch.js", SCRIPT, include_str!("../../../console/watch.js")),
];

/// The page and its API.
pub(crate) fn routes(live: Arc<Live>) -> Router {
    let api = Router::new()
        .route("/api/login", post(user::log_in).layer(DefaultBodyLimit::max(LOGIN_BYTES_MAX)))
        .route("/api/logout", post(user::log_out))
        .route("/api/activity", get(activity::list))
        .route("/api/close-client", post(activity::close))
        .route("/api/cluster", get(cluster))
        .route("/api/readable", get(lists::readable))
        .route("/api/keys", post(keys::list))
        .route("/api/key", post(keys::get))
        .route("/api/history", post(keys::history))
        .route("/api/edit", post(keys::edit).layer(DefaultBodyLimit::max(BODY_BYTES_MAX)))
        .route("/api/watch", post(watch::start))
        .route("/api/locks", post(locks::list))
        .route("/api/streams", post(lists::streams))
        .route("/api/messages", post(messages::list))
        .route("/api/redrive", post(messages::redrive))
        .route("/api/queue", post(queue::list))
        .route("/api/queue-action", post(queue::act))
        .route("/api/usage", get(usage::keyspaces))
        .route("/api/prefixes", post(usage::prefixes))
        .route("/api/jobs", get(lists::jobs))
        .with_state(live.clone());
    FILES.iter().fold(guarded(api, live), |router, (path, kind, content)| {
        router.route(path, get(move || async move { file(kind, content) }))
    })
}

/// Lets only the console of this cluster use these routes.
pub(crate) fn guarded(api: Router, live: Arc<Live>) -> Router {
    api.layer(middleware::from_fn_with_state(live, guard::check))
}

fn file(kind: &'static str, content: &'static str) -> Response {
    let headers = [
        (CONTENT_TYPE, kind),
        (CACHE_CONTROL, "no-cache"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (HeaderName::from_static("x-content-type-options"), "nosniff"),
        (HeaderName::from_static("referrer-policy"), "no-referrer"),
    ];
    (headers, content).into_response()
}

/// The cluster's state, a line of JSON for each sample.
async fn cluster(State(live): State<Arc<Live>>, request: Request) -> Result<Response, ApiError> {
    // The console of `atoll dev` has no login. A view ends when its user's rights change.
    let login = request.extensions().get::<Login>();
    let viewer = login.map(|it| it.viewer(Stage::Starting)).transpose()?;
    let mut samples = live.samples();
    live.view(|lines| async move {
        while samples.changed().await.is_ok() {
            let sample = samples.borrow_and_update().clone();
            let Some(sample) = sample else { continue };
            let line = sample.line(|name| viewer.as_ref().is_none_or(|it| it.sees_keyspace(name)));
            if lines.send(line).await.is_err() {
                return;
            }
        }
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn files_fit_in_64_kib() {
        let bytes: usize = super::FILES.iter().map(|(_, _, content)| content.len()).sum();
        assert!(bytes < 64 << 10, "{bytes}");
    }
}
