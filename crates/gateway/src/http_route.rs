//! The description of every route of the HTTP port. The tests fail for one that is not listed.

/// The properties of one route.
#[derive(Clone, Copy)]
pub struct HttpRoute {
    pub(crate) right: HttpRight,
    /// Whether the response goes on, and counts against its user's share of the console's views.
    pub(crate) is_view: bool,
}

/// Who may use a route. Public routes read no data of users, and have no record.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum HttpRight {
    Public,
    /// Any user. The handler gets only what the user may access.
    User,
    Root,
}

impl HttpRoute {
    /// What applies to a route that is not described (ACCESS-1).
    pub(crate) const UNKNOWN: Self = Self { right: HttpRight::Root, is_view: false };

    /// Returns the description of the route with this path, if it has one.
    pub fn describe(path: &str) -> Option<Self> {
        let public = Self { right: HttpRight::Public, is_view: false };
        let user = Self { right: HttpRight::User, is_view: false };
        Some(match path {
            "/health" | "/ready" | "/livez" | "/readyz" | "/metrics" | "/version" => public,
            "/" | "/api/login" | "/caught-up" | "/serving" => public,
            // It checks its token itself. Other responses are cut off when their login ends.
            "/api/logout" => public,
            _ if path.starts_with("/console/") => public,
            "/api/cluster" | "/api/watch" => Self { is_view: true, ..user },
            "/api/keys" | "/api/key" | "/api/history" | "/api/edit" | "/api/locks" => user,
            "/api/streams" | "/api/messages" | "/api/redrive" => user,
            "/api/queue" | "/api/queue-action" => user,
            "/api/activity" | "/api/close-client" => user,
            "/api/usage" | "/api/prefixes" | "/api/readable" => user,
            "/api/jobs" => Self { right: HttpRight::Root, is_view: false },
            _ => return None,
        })
    }
}
