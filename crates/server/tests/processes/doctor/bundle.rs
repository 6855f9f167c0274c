//! `atoll doctor --bundle`.

use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use atoll_client::{NewMessage, StreamOptions};
use serde_json::Value;

use crate::auth::{PASSWORD, enable, expect_local};
use crate::harness::{Cluster, eventually};

/// Runs the command as a user, and returns its exit code and the bundle.
async fn collect(cluster: &Cluster, user: &str, name: &str) -> (i32, Value) {
    let (user, file) = (format!("--user={user}"), format!("--bundle={name}"));
    let (code, said) = cluster.run(&["doctor", &user, "--password-file=pw", &file]).await;
    let text = std::fs::read(cluster.folder().join(name)).unwrap_or_else(|_| panic!("{said}"));
    (code, serde_json::from_slice(&text).expect("JSON"))
}

fn missing(bundle: &Value) -> Vec<&str> {
    bundle["missing"].as_object().expect("an object").keys().map(String::as_str).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bundle_has_settings_and_metrics_but_no_values_or_secrets() {
    let mut cluster = Cluster::prepare(1, &["--insecure-listen", "--tls-dir=certs/localhost"]);
    expect_local(&cluster, "certs create certs --node=localhost", 0, "");
    let variables = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"];
    let mut variables = Vec::from(variables.map(|it| (it.to_owned(), "planted-s3".to_owned())));
    variables.push(("ATOLL_ZONE".into(), "rack-7".into()));
    cluster.set_variables(1, variables);
    cluster.start_all();
    cluster.ready().await;
    let root = enable(&cluster).await;
    std::fs::write(cluster.folder().join("pw"), PASSWORD).unwrap();
    root.keyspace("default").put("planted-key", "planted-value").await.unwrap();
    root.split("default", "m").await.unwrap();
    root.stream("mail").create(StreamOptions::default()).await.unwrap();
    let headers = vec![("name".into(), "planted-header".into())];
    let message = NewMessage { headers, body: "planted-body".into(), ..Default::default() };
    root.stream("mail").publish(message).await.unwrap();

    let (_, bundle) = collect(&cluster, "root", "root.json").await;
    assert_eq!(missing(&bundle), [""; 0]);
    assert_eq!(bundle["cluster"]["nodes"][0]["facts"]["version"], bundle["program"]["version"]);
    let node = &bundle["node 1"];
    let zone = &node["settings"]["zone"];
    assert!(zone["value"] == "rack-7" && zone["from"] == "the environment", "{zone}");
    assert!(node["metrics"].as_array().unwrap().contains(&"atoll_ready 1".into()));
    assert!(bundle["operations"].to_string().contains("split default"));
    let default = bundle["keyspaces"].as_array().unwrap().iter().find(|it| it["name"] == "default");
    assert_eq!(default.unwrap()["shards"].as_array().unwrap().len(), 2);
    let key = std::fs::read_to_string(cluster.folder().join("certs/localhost/tls.key")).unwrap();
    let (text, users) = (bundle.to_string(), root.auth().await.unwrap());
    let hash = users.users["root"].password.hash.expose();
    for secret in ["planted", PASSWORD, hash, "argon2", "PRIVATE KEY", key.lines().nth(1).unwrap()]
    {
        assert!(!text.contains(secret), "the bundle has {secret}");
    }
    let path = cluster.folder().join("root.json");
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(collect(&cluster, "root", "root.json").await, (2, bundle), "it is not replaced");

    let (_, bundle) = collect(&cluster, "guest", "guest.json").await;
    assert_eq!(missing(&bundle), ["node 1"]);
    assert!(bundle["missing"].to_string().contains("role root") && bundle["node 1"].is_null());

    std::fs::write(cluster.folder().join("node.toml"), "password = 'planted").unwrap();
    expect_local(&cluster, "doctor --config=node.toml --offline --bundle=host.json", 3, "wrote");
    let text = std::fs::read_to_string(cluster.folder().join("host.json")).unwrap();
    assert!(text.contains("node.toml refused") && !text.contains("planted"), "{text}");
    expect_local(&cluster, "doctor --bundle=none/bundle.json", 6, "creation of none/bundle.json");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bundle_of_an_outage_says_what_it_lacks() {
    let mut cluster = Cluster::start(3, &[]).await;
    enable(&cluster).await;
    std::fs::write(cluster.folder().join("pw"), PASSWORD).unwrap();
    cluster.kill_node(2);
    cluster.kill_node(3);
    let (code, bundle) = collect(&cluster, "root", "minority.json").await;
    assert_eq!((code, missing(&bundle)), (3, vec!["node 2", "node 3", "operations"]));
    assert!(bundle["findings"].to_string().contains("no quorum"), "{}", bundle["findings"]);
    assert_eq!(bundle["node 1"]["settings"]["node_id"]["value"], "1");
    assert!(bundle["keyspaces"].to_string().contains("default"));
    eventually("the status has only the user's keyspaces", Duration::from_secs(60), async || {
        let line = ["cluster", "status", "--user=guest", "--password-file=pw"];
        let (_, said) = cluster.run(&line).await;
        if said.contains("keyspace") && !said.contains("default") { Ok(()) } else { Err(said) }
    })
    .await;
    cluster.kill_node(1);
    let (code, bundle) = collect(&cluster, "root", "none.json").await;
    assert_eq!((code, missing(&bundle)), (3, vec!["cluster"]));
}
