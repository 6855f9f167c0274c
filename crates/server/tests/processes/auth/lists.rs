//! Lists show a user only the keyspaces that it may use.

use atoll_client::KeyspaceSpec;
use atoll_transport::stub::v1::admin_client::AdminClient;
use atoll_wire::v1 as pb;
use serde_json::{Value, json};

use super::grpc::Caller;
use super::*;
use crate::console::api::sample_with;
use crate::harness::http_json;

/// Every list that has keyspaces, as text, each with its name.
async fn lists_of(cluster: &Cluster, user: &str) -> Vec<(&'static str, String)> {
    let mut lists = Vec::new();
    for line in ["keyspace list", "cluster status --wide", "cluster operations", "doctor"] {
        let mut whole = format!("{line} --user={user} --password-file=pw --timeout=60");
        if line == "doctor" {
            whole.push_str(" --bundle=bundle.json");
        }
        lists.push((line, cluster.run(&Vec::from_iter(whole.split(' '))).await.1));
    }
    let path = cluster.folder().join("bundle.json");
    let bytes = std::fs::read(&path).expect("a bundle");
    std::fs::remove_file(path).expect("a file");
    let bundle: Value = serde_json::from_slice(&bytes).expect("JSON");
    for section in ["keyspaces", "operations", "findings"] {
        lists.push((section, bundle[section].to_string()));
    }

    let caller = Caller::log_in(&cluster.client_address(1), user).await;
    let mut admin = AdminClient::new(caller.channel.clone());
    let listed = admin.list_operations(caller.request(pb::ListOperationsRequest {})).await;
    let operations = listed.expect("a list").into_inner().operations;
    lists.push(("ListOperations", operations.into_iter().map(|it| it.goal).collect()));

    let console = cluster.http_address(1);
    let credentials = json!({ "user": user, "password": PASSWORD });
    let login = http_json(&console, "POST /api/login", "atoll-console: 1\r\n", &credentials);
    let (_, body) = login.expect("a response");
    let header = format!("authorization: Bearer {}\r\n", body["token"].as_str().expect("a token"));
    let sample = eventually("the console has a sample", LONG, async || {
        let sample = sample_with(&console, &header).await;
        if sample["error"].is_null() { Ok(sample) } else { Err(sample.to_string()) }
    });
    lists.push(("console", sample.await.to_string()));
    lists
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_leave_out_the_keyspaces_of_other_teams() {
    let cluster = Cluster::start(1, &[]).await;
    let root = enable(&cluster).await;
    std::fs::write(cluster.folder().join("pw"), PASSWORD).unwrap();
    let (keyspace, start) = ("orders".into(), "k".into());
    grant_guest(&root, Permission { keyspace, start, end: KeyEnd::Single, action: Action::Write })
        .await;
    for name in ["orders", "salaries"] {
        root.create_keyspace(&KeyspaceSpec::new(name)).await.unwrap();
        root.split(name, "m").await.unwrap();
        root.keyspace(name).put("k", vec![0; 1000]).await.unwrap();
        // This gives `doctor` something to say about the keyspace.
        root.change_quota(name, |it| it.bytes = Some(100)).await.unwrap();
    }
    eventually("both keyspaces are measured", LONG, async || {
        let usage = root.keyspace_usage().await.map_err(|it| it.to_string())?;
        let full =
            usage.iter().filter(|it| it.quota.bytes.is_some() && it.size.quota_bytes() > 100);
        if full.count() == 2 { Ok(()) } else { Err(format!("{usage:?}")) }
    })
    .await;
    for user in ["root", "guest"] {
        // A list has all keyspaces if a busy node takes over two seconds to name the user's.
        eventually("the lists are the user's", LONG, async || {
            let is_right = |text: &str| {
                text.contains("orders") && text.contains("salaries") == (user == "root")
            };
            let wrong = lists_of(&cluster, user).await.into_iter().find(|it| !is_right(&it.1));
            wrong.map_or(Ok(()), |(list, text)| Err(format!("{list} of {user}: {text}")))
        })
        .await;
    }
}
