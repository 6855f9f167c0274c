//! The console of a cluster with users.

use std::time::Duration;

use atoll_client::{Action, KeyEnd, KeyspaceSpec, Permission};
use serde_json::{Value, json};

use super::browser::{Browser, ENTER, TAB};
use crate::auth::{PASSWORD, enable, grant_guest, revoke_shared};
use crate::harness::{Cluster, DevCluster, command, eventually, http_get, http_json};

fn send(console: &str, token: &str, request: &str, body: &Value) -> (u16, Value) {
    let headers = format!("atoll-console: 1\r\nauthorization: {token}\r\n");
    http_json(console, request, &headers, body).expect("a response")
}

/// A body that every route for data accepts.
fn about(keyspace: &str, key: &str) -> Value {
    json!({ "keyspace": keyspace, "prefix": key, "key": key, "mod_revision": "0", "change": "delete" })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_checks_permissions() {
    let cluster = Cluster::start(1, &[]).await;
    let client = enable(&cluster).await;
    let console = &cluster.http_address(1);
    let [app, root] = ["app", "root"].map(|user| {
        let credentials = json!({ "user": user, "password": PASSWORD });
        let (_, body) = send(console, "", "POST /api/login", &credentials);
        format!("Bearer {}", body["token"].as_str().expect("a token"))
    });
    client.keyspace("default").put("admin", "").await.unwrap();
    for route in ["keys", "key", "history", "edit", "watch", "locks", "streams"] {
        let cases = [
            ("", "default", "app/", 401),
            ("Bearer wrong", "default", "app/", 401),
            (&app, "default", "app/", 200),
            (&app, "default", "shared/", if route == "edit" { 403 } else { 200 }),
            (&app, "default", "a", 403),
            (&app, "atoll.jobs", "app/", 403),
            (&root, "default", "a", 200),
            (&root, "system", "auth/", 400),
        ];
        for (token, keyspace, key, expected) in cases {
            let (status, body) =
                send(console, token, &format!("POST /api/{route}"), &about(keyspace, key));
            assert_eq!(status, expected, "{route} {keyspace} {key}: {body}");
        }
    }
    let before_prefix = json!({ "keyspace": "default", "prefix": "app/", "from": "a" });
    assert_eq!(send(console, &app, "POST /api/keys", &before_prefix).1["rows"], json!([]));
    let statuses = |request| ["", &app, &root].map(|t| send(console, t, request, &Value::Null).0);
    assert_eq!(statuses("GET /api/cluster"), [401, 200, 200]);
    assert_eq!(statuses("GET /api/readable"), [401, 200, 200]);
    assert_eq!(
        send(console, &app, "GET /api/readable", &Value::Null).1,
        json!({ "default": "app/" })
    );
    assert_eq!(statuses("GET /api/jobs"), [401, 403, 200]);
    assert_eq!(http_get(console, "/caught-up").unwrap().0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn page_logs_in_and_loses_a_revoked_watch() {
    let Some(page) = Browser::start().await else { return };
    let certs = tempfile::tempdir().unwrap();
    let created = command(certs.path()).args(["certs", "create", ".", "--node=localhost"]).output();
    assert!(created.unwrap().status.success());
    let tls = format!("--tls-dir={}/localhost", certs.path().display());
    let cluster = Cluster::start(1, &[&tls, "--insecure-listen"]).await;
    let root = enable(&cluster).await;
    page.open(&format!("https://{}/#watch?prefix=shared/", cluster.http_address(1)));
    page.press_on("#user", &format!("app{TAB}wrong{ENTER}")).await;
    page.shows("#login-error", "password").await;
    page.audit("login");
    page.press(&format!("{PASSWORD}{ENTER}"));
    page.shows("#notice", "Waiting for changes").await;
    root.keyspace("default").put("shared/1", "visible").await.unwrap();
    page.shows("#watch-rows", "visible").await;
    root.change_auth(&revoke_shared("default")).await.unwrap();
    page.shows("#error", "user app has no read permission").await;
    page.audit("denied");
    let token = page.script("return sessionStorage.token");
    page.press_on("#logout", ENTER).await;
    page.shows("#login", "Log in").await;
    let token = format!("Bearer {}", token.as_str().unwrap());
    assert_eq!(send(&cluster.http_address(1), &token, "GET /api/readable", &Value::Null).0, 401);
    assert_eq!(page.script("return sessionStorage.length + document.cookie.length"), 0);

    root.create_keyspace(&KeyspaceSpec::new("orders")).await.unwrap();
    // The tab opens at the prefix that the user may read.
    let (start, end) = ("1".into(), KeyEnd::Until("2".into()));
    grant_guest(&root, Permission { keyspace: "orders".into(), start, end, action: Action::Read })
        .await;
    root.keyspace("orders").put_with_ttl("17", "paid", Duration::from_secs(86_000)).await.unwrap();
    page.script("history.replaceState(null, '', '#keys')");
    page.press_on("#user", &format!("guest{TAB}{PASSWORD}{ENTER}")).await;
    page.shows("#keys-rows", "paid").await;
    page.press_on("#keys-rows button", ENTER).await;
    page.shows("#key-facts", "expires in 23 h").await;

    // A new password interrupts the edit, which goes on after the login.
    page.press(" in full");
    let password = atoll_client::password::hash(&atoll_client::Secret::new(PASSWORD)).unwrap();
    root.change_auth(&atoll_client::AuthChange::SetPassword { user: "guest".into(), password })
        .await
        .unwrap();
    page.press_on("#user", &format!("guest{TAB}{PASSWORD}{ENTER}")).await;
    page.shows("#value", "paid in full").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_console_with_users_serves_no_data() {
    let dev = DevCluster::start(1).await;
    std::fs::write(dev.folder.path().join("password"), PASSWORD).unwrap();
    dev.run("auth enable --new-password-file password");
    let (status, body) = send(&dev.console, "", "POST /api/keys", &about("default", ""));
    assert!(status == 403 && body.to_string().contains("log in at a node"), "{status} {body}");
    eventually("the map shows a leader", Duration::from_secs(20), async || {
        let sample = super::api::sample(&dev.console).await;
        super::api::leader(&sample).ok_or_else(|| sample.to_string())
    })
    .await;
}
