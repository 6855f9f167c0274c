//! Data reaches only those who may read it, and stays only where it was put.

use std::path::Path;
use std::time::Duration;

use atoll_client::{Code, NodeId};
use serde_json::{Value, json};

use crate::auth::{PASSWORD, enable, log_in};
use crate::cli::{Shell, cluster, shell};
use crate::harness::{Cluster, eventually, http_get, http_json};

const LONG: Duration = Duration::from_secs(60);
const ROOT: &str = "--user root --password-file pw";

fn with_password(cluster: &Cluster) -> Shell<'_> {
    let sh = shell(cluster);
    sh.write("pw", PASSWORD);
    sh
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subjects_are_closed_and_a_revocation_takes_effect() {
    let cluster = cluster().await;
    let _root = enable(&cluster).await;
    let (sh, app) = (with_password(&cluster), "--user app --password-file pw");
    let is_closed = || {
        for line in ["sub >", "sub pay.card", "pub pay.card x"] {
            sh.refuses(&format!("{line} {app}"), 3, "permission for subject");
        }
    };
    is_closed();
    sh.does(&format!("role grant app readwrite --subjects pay.> {ROOT}"));
    sh.does(&format!("stream create app/copy --subjects pay.> {app}"));
    for line in ["role revoke app --subjects pay.>", "role grant app write --subjects pay.>"] {
        sh.refuses(
            &format!("{line} {ROOT}"),
            3,
            "user app would keep the subjects pay.> through stream app/copy",
        );
    }
    sh.does(&format!("stream set-subjects app/copy --none {ROOT}"));
    sh.does(&format!("role revoke app --subjects pay.> {ROOT}"));
    is_closed();

    sh.does(&format!("user grant app atoll.open-subjects {ROOT}"));
    sh.does(&format!("pub pay.card x {app}"));
    assert!(sh.does(&format!("role list {ROOT}")).contains("atoll.open-subjects"));
    sh.does(&format!("role grant billing read --subjects pay.> {ROOT}"));
    sh.refuses(&format!("role delete billing {ROOT}"), 3, "it would open the subjects pay.>");
    sh.does(&format!("role delete atoll.open-subjects {ROOT}"));
    sh.does(&format!("role delete billing {ROOT}"));
    is_closed();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_enforces_users_before_the_data_arrives() {
    let (old, new, open) = (cluster().await, cluster().await, cluster().await);
    enable(&old).await.keyspace("default").put("salary", "100").await.unwrap();
    with_password(&old).does(&format!("backup create saved {ROOT}"));
    let (sh, restore) =
        (with_password(&new), format!("backup restore {}/saved", old.folder().display()));
    sh.write("wrong", "another-password");
    for flags in [
        "",
        " --user root --password-file wrong",
        " --user app --password-file pw",
        " --keyspace default",
    ] {
        let ran = sh.run(&Vec::from_iter(format!("{restore}{flags}").split(' ')));
        assert!(ran.code != 0 && ran.err.contains("enforced users"), "{}", ran.err);
    }
    assert_eq!(sh.does("auth status"), "off\n");
    sh.does(&format!("{restore} {ROOT}"));
    sh.refuses("get salary", 3, "log in");
    assert_eq!(sh.does(&format!("get salary {ROOT}")).trim(), "100");

    shell(&open).does(&format!("{restore} --without-auth"));
    assert_eq!(shell(&open).does("get salary").trim(), "100");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_without_a_certificate_joins_only_if_root_has_admitted_it() {
    let mut cluster = cluster().await;
    let root = enable(&cluster).await;
    shell(&cluster).refuses("get key --as-node --timeout 1", 4, "peer port is closed");
    // The node still reaches itself, as its console does for this page.
    let login = json!({ "user": "root", "password": PASSWORD });
    let (console, own) = (cluster.http_address(1), "atoll-console: 1\r\n");
    let token = http_json(&console, "POST /api/login", own, &login).unwrap().1["token"].take();
    let headers = format!("{own}authorization: Bearer {}\r\n", token.as_str().unwrap());
    let (status, activity) =
        http_json(&console, "GET /api/activity", &headers, &Value::Null).unwrap();
    assert!(status == 200 && activity["missing"] == json!([]), "{activity}");
    for why in ["its peer port is closed", "run atoll cluster admit 3 first"] {
        let node = cluster.prepare_node();
        let mut args = cluster.args(node);
        args.retain(|it| !it.starts_with("--join="));
        args.push(format!("--join={}", cluster.client_address(1)));
        let mut refused =
            crate::harness::Process::start(cluster.folder(), &format!("refused-{node}"), &args);
        assert_ne!(refused.exit_code(LONG).await, 0);
        assert!(refused.said().contains(why), "{}", refused.said());
        with_password(&cluster).does(&format!("cluster admit {node} {ROOT}"));
        cluster.start_node(node);
        eventually("the node has joined", LONG, async || {
            let catalog = root.newest_catalog().await.map_err(|it| it.message)?;
            catalog.node(NodeId(node as u64)).map(drop).ok_or_else(String::new)
        })
        .await;
        assert_eq!(root.catalog().balance().admitted().count(), 0);
    }
    let refused = log_in(&cluster, "app").await.admit_node(NodeId(9), true).await.unwrap_err();
    assert_eq!(refused.code, Code::PermissionDenied);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_of_streams_and_whole_keys_need_a_permission() {
    let mut cluster = Cluster::start(1, &["--slow-request-time=1ms"]).await;
    let root = enable(&cluster).await;
    let (sh, keys) = (with_password(&cluster), root.keyspace("default"));
    sh.does(&format!("stream create customer-17 --work {ROOT}"));
    for token in ["a-token-of-alice", "b-token-of-bob"] {
        keys.put(format!("session/{token}"), "").await.unwrap();
    }
    sh.refuses(
        "get session/a-token-of-alice --user guest --password-file pw",
        3,
        "a-token-of-alice",
    );
    assert_eq!(root.middle_key("default").await.unwrap(), "session/b");
    // A small put can take less than a millisecond.
    eventually("a put is slow", LONG, async || {
        keys.put("session/a-token-of-alice", vec![0; 1 << 20]).await.unwrap();
        let slow = sh.does(&format!("cluster slow {ROOT}"));
        if slow.contains("token-of-alice") { Ok(()) } else { Err(slow) }
    })
    .await;

    // "root:correct-horse"
    let login = "authorization: Basic cm9vdDpjb3JyZWN0LWhvcnNl\r\nconnection: close\r\n";
    for address in [cluster.client_address(1), cluster.http_address(1)] {
        eventually("root sees the stream", LONG, async || {
            let text =
                http_json(&address, "GET /metrics", login, &Value::Null).unwrap().1.to_string();
            if text.contains("customer-17") { Ok(()) } else { Err(text) }
        })
        .await;
        let (status, text) = http_get(&address, "/metrics").unwrap();
        assert!(status == 200 && text.contains("atoll_engine") && !text.contains("customer-17"));
    }
    let log = cluster.node(1).said();
    assert!(
        log.contains("slow request") && log.contains("session/...") && !log.contains("token-of"),
        "{log}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn logout_ends_the_login_on_every_node() {
    let cluster = Cluster::start(2, &[]).await;
    enable(&cluster).await;
    let send = |node, token: &str, request, body: &Value| {
        let headers = format!("atoll-console: 1\r\nauthorization: {token}\r\n");
        http_json(&cluster.http_address(node), request, &headers, body).unwrap()
    };
    let mut ended = Vec::new();
    // The second login may come within the second of the first.
    for _ in 0..2 {
        let login =
            send(1, "", "POST /api/login", &json!({ "user": "app", "password": PASSWORD })).1;
        let token = format!("Bearer {}", login["token"].as_str().unwrap());
        assert_eq!(send(2, &token, "GET /api/readable", &Value::Null).0, 200);
        assert_eq!(send(1, &token, "POST /api/logout", &json!({})).0, 200);
        ended.push(token);
        for (node, token) in
            [1, 2].into_iter().flat_map(|node| ended.iter().map(move |it| (node, it)))
        {
            assert_eq!(send(node, token, "GET /api/readable", &Value::Null).0, 401);
        }
    }
}

fn files_with(folder: &Path, text: &str) -> String {
    let found = std::process::Command::new("grep").args(["-rlaF", text]).arg(folder).output();
    String::from_utf8(found.expect("grep runs").stdout).expect("paths")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erased_value_is_in_no_file_of_any_node() {
    let mut cluster = Cluster::start(3, &[]).await;
    let (sh, secret) = (shell(&cluster), "value-that-must-go");
    for protocol in ["leaderless", "primary-backup"] {
        sh.does(&format!("keyspace create {protocol} --protocol {protocol}"));
        sh.does(&format!("put kept 1 -k {protocol}"));
    }
    sh.does(&format!("put card/17 {secret}"));
    assert_ne!(files_with(cluster.folder(), secret), "");
    for line in
        ["put card/17 erased", "delete card/17", "compact --defragment", "compact --defragment"]
    {
        sh.does(line);
    }
    for node in cluster.all() {
        assert_eq!(files_with(&cluster.data(node), secret), "");
        cluster.kill_node(node);
    }
    cluster.start_all();
    cluster.ready().await;
    for protocol in ["leaderless", "primary-backup"] {
        assert_eq!(
            shell(&cluster).does(&format!("get kept -k {protocol} --timeout 60")).trim(),
            "1"
        );
    }
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_is_erased_although_the_node_that_was_asked_is_killed() {
    let mut nodes = crate::jetstream::Nodes::start(1).await;
    let (mut nats, secret) = (nodes.connect(1).await, "message-that-must-go");
    nats.add_stream("S", json!({})).await;
    for body in [secret, "kept"] {
        nats.store("S.a", "", body).await;
    }
    nats.must("STREAM.MSG.DELETE.S", json!({ "seq": 1 })).await;
    nodes.cluster.kill_node(1);
    let data = nodes.cluster.data(1);
    assert_ne!(files_with(&data, secret), "");
    nodes.cluster.start_node(1);
    eventually("the erasure is done", LONG, async || {
        let left = std::fs::read_to_string(data.join("ERASURES")).unwrap();
        if left.is_empty() { Ok(()) } else { Err(left) }
    })
    .await;
    assert_eq!(files_with(&data, secret), "");
    nodes.connect(1).await.must("STREAM.MSG.GET.S", json!({ "seq": 2 })).await;
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_ports_without_tls_refuse_other_accounts() {
    use std::os::unix::process::CommandExt as _;

    const NOBODY: u32 = 65534;
    if !rustix::process::geteuid().is_root() {
        return crate::harness::not_checked("only root can start a process of another account");
    }
    let mut cluster = Cluster::start(3, &[]).await;
    let peers = Vec::from_iter(cluster.all().map(|node| cluster.peer_address(node)));
    // Any response shows that the port serves the caller's requests, such as that for its token.
    let is_served = |address: &String, uid| {
        let mut curl = std::process::Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--max-time", "60", "--http2-prior-knowledge"]);
        curl.arg(format!("http://{address}/")).current_dir("/").uid(uid);
        curl.output().expect("curl runs").status.success()
    };
    assert!(peers.iter().all(|it| is_served(it, 0) && !is_served(it, NOBODY)));
    assert!(cluster.node(1).said().contains("a process of another account was refused"));
}
