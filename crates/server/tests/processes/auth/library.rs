//! The client library, and nodes as each other's clients.

use atoll_client::{Include, Keys, KeyspaceSpec, PutOp, ShardId};

use super::*;
use crate::harness::{Load, http_get, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn user_is_held_to_its_permissions() {
    let cluster = Cluster::start(1, &[]).await;
    let (root, app) = (enable(&cluster).await, log_in(&cluster, "app").await);
    let (all, own) = (root.keyspace("default"), app.keyspace("default"));
    own.put("app/1", "v").await.unwrap();
    own.get("shared/1").await.unwrap();
    assert_eq!(own.scan(Keys::prefix("app/")).collect().await.unwrap().len(), 1);
    let held = own.lock("app/lock").acquire().await.unwrap();
    own.clone().guarded_by(held.guard()).put("app/2", "v").await.unwrap();
    assert_denied(own.clone().guarded_by(held.guard()).put("other", "v").await);
    assert_denied(own.put("shared/1", "v").await);
    assert_denied(own.get("other").await);
    assert_denied(own.scan(Keys::all()).collect().await);
    assert_denied(own.watch(Keys::all()).start().await);
    assert_denied(own.lock("shared/lock").acquire().await);
    assert_denied(app.create_keyspace(&KeyspaceSpec::new("more")).await);
    assert_denied(app.export_users().await);
    assert_denied(root.keyspace("system").get("auth/key").await);
    assert_eq!(**app.newest_catalog().await.unwrap().auth(), atoll_client::Auth::default());
    assert_eq!(root.auth().await.unwrap().token_key, None);

    let lease = own.leases().grant(LONG).await.unwrap();
    for key in ["app/leased", "other"] {
        let put = PutOp { key: key.into(), lease: Some(lease.id()), ..PutOp::default() };
        all.put_with(put).await.unwrap();
    }
    // The lease then has a copy in each shard.
    root.split("default", "m").await.unwrap();
    assert_denied(own.leases().status(lease.id(), Include::Yes).await);
    assert_denied(own.leases().revoke(lease.id()).await);
    all.delete("other").await.unwrap();
    assert_eq!(own.leases().revoke(lease.id()).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refresh_reads_the_whole_catalog_only_after_a_change_of_rights() {
    let cluster = Cluster::start(1, &[]).await;
    let (root, app) = (enable(&cluster).await, log_in(&cluster, "app").await);
    for round in ["idle", "hidden change"] {
        // A busy host may make one refresh give up waiting for the changes.
        eventually("a refresh keeps the records", LONG, async || {
            let old = app.newest_catalog().await.unwrap();
            if round != "idle" {
                let role = format!("role{}", old.revision());
                root.change_auth(&AuthChange::AddRole { role }).await.unwrap();
            }
            let written = root.newest_catalog().await.unwrap().revision();
            let new = app.newest_catalog().await.unwrap();
            assert!(new.revision() >= written && new.auth().roles.is_empty());
            // Records that were read again would be at another address.
            let [old, new] = [&old, &new].map(|it| it.shard(ShardId::SYSTEM).unwrap());
            std::ptr::eq(old, new).ok_or(round.to_owned())
        })
        .await;
    }
    let grant = AuthChange::GrantRole { user: "app".into(), role: "root".into() };
    root.change_auth(&grant).await.unwrap();
    assert!(app.auth().await.unwrap().roles.contains_key("app"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_rights_apply_to_open_watches() {
    let cluster = Cluster::start(1, &[]).await;
    let (root, app) = (enable(&cluster).await, log_in(&cluster, "app").await);
    let watch = |prefix| app.keyspace("default").watch(Keys::prefix(prefix)).start();
    let (mut kept, mut lost) = (watch("app/").await.unwrap(), watch("shared/").await.unwrap());
    root.change_auth(&revoke_shared("default")).await.unwrap();
    assert_denied(within("the watch ends", LONG, lost.next()).await.unwrap());

    // The same password with a new stamp: the client logs in again by itself.
    let password = password::hash(&Secret::new(PASSWORD)).unwrap();
    root.change_auth(&AuthChange::SetPassword { user: "app".into(), password }).await.unwrap();
    app.keyspace("default").put("app/1", "v").await.unwrap();
    assert_eq!(within("an event", LONG, kept.next()).await.unwrap().unwrap().events.len(), 1);

    let exported = root.export_users().await.unwrap();
    root.change_auth(&AuthChange::DeleteUser { user: "app".into() }).await.unwrap();
    let ended = within("the watch ends", LONG, kept.next()).await.unwrap();
    assert_eq!(ended.unwrap_err().code, Code::Unauthenticated);
    assert_eq!(root.import_users(&exported).await, Ok(1));
    log_in(&cluster, "app").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn switching_observe_under_load_keeps_histories_linearizable() {
    let cluster = Cluster::start(3, &[]).await;
    let root = enable(&cluster).await;
    root.set_auth_mode(AuthMode::Off).await.unwrap();
    let load = Load::start(&cluster, 4).await;
    for mode in [AuthMode::Observe, AuthMode::Off].repeat(2) {
        load.advances(20).await;
        root.set_auth_mode(mode).await.unwrap();
    }
    load.finish(&root).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joined_and_restarted_nodes_enforce_users() {
    let mut cluster = Cluster::start(1, &[]).await;
    let root = enable(&cluster).await;
    let joined = cluster.join_node(&root).await;
    // It has no replica, so it forwards this as a node.
    let app = grpc::Caller::log_in(&cluster.client_address(joined), "app").await;
    app.put("app/1").await.unwrap();
    assert_eq!(app.put("other").await.unwrap_err().code(), tonic::Code::PermissionDenied);

    eventually("the revision is stored", LONG, async || {
        std::fs::read(cluster.data(joined).join("auth-revision")).map_err(|e| e.to_string())
    })
    .await;
    cluster.kill_node(1);
    cluster.kill_node(joined);
    cluster.start_node(joined);
    eventually("it is up", LONG, async || http_get(&cluster.http_address(joined), "/health")).await;
    eventually("it serves nothing without its users", LONG, async || {
        let (node, status) = (atoll_client::NodeId(2), atoll_cluster::RequestBody::Status);
        match root.ask_node(node, ShardId::SYSTEM, status, LONG).await {
            Err(failure) if failure.message.contains("has no catalog yet") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
    .await;
    cluster.start_node(1);
    cluster.ready().await;
    eventually("the token is still valid", LONG, async || {
        app.put("app/2").await.map_err(|status| status.to_string())
    })
    .await;
    expect(&cluster, "get app/1", 3, "log in (--user)").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transaction_over_shards_needs_all_its_permissions() {
    let cluster = Cluster::start(1, &[]).await;
    let (root, app) = (enable(&cluster).await, log_in(&cluster, "app").await);
    root.split("default", "app/m").await.unwrap();
    let foreign = root.lock("other").acquire().await.unwrap().guard();
    let put = async |second: &'static str, guard: Option<&atoll_client::Guard>| {
        app.transaction(|txn| async move {
            txn.get("default", "shared/1").await?;
            guard.into_iter().for_each(|guard| txn.guarded_by(guard.clone()));
            txn.put("default", "app/a", "v");
            txn.put("default", second, "v");
            Ok(())
        })
        .await
    };
    assert_denied(put("shared/1", None).await);
    assert_denied(put("app/z", Some(&foreign)).await);
    put("app/z", None).await.unwrap();
    assert_eq!(app.keyspace("default").get("app/a").await.unwrap().unwrap().version, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subject_feeds_a_stream_only_for_its_writers() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = enable(&cluster).await.stream("app/orders");
    stream.create_with_subjects(atoll_client::StreamOptions::default(), &["orders"]).await.unwrap();
    for (user, expected) in [("guest", "no write permission"), ("app", r#""seq":1"#)] {
        let client = log_in(&cluster, user).await;
        let response = client.request("orders", "one").await.unwrap();
        let text = String::from_utf8_lossy(&response.payload);
        assert!(text.contains(expected), "{user}: {text}");
        assert_denied(client.stream("app/orders").set_subjects(&["more"]).await);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn returning_node_takes_no_writes_before_its_users_are_confirmed() {
    let mut cluster = Cluster::start(3, &["--lanes=1"]).await;
    expect(&cluster, "keyspace create prices --protocol=leaderless --shards=1", 0, "").await;
    let root = enable(&cluster).await;
    root.keyspace("prices").put("tea", "10").await.unwrap();
    eventually("node 3 has stored the users", LONG, async || {
        std::fs::read(cluster.data(3).join("auth-revision")).map_err(|e| e.to_string())
    })
    .await;
    // The others could have deleted any user while node 3 was down.
    cluster.send(3, crate::harness::Signal::Terminate);
    assert_eq!(cluster.node(3).exit_code(LONG).await, 0);
    cluster.all().for_each(|node| cluster.kill_node(node));
    cluster.start_node(3);
    std::fs::write(cluster.folder().join("password"), super::PASSWORD).unwrap();
    let flags = "-k prices --copies=one --user=root --password-file=password --timeout=3";
    let run = async |cluster: &Cluster, line: &str| {
        cluster.run(&format!("{line} {flags}").split(' ').collect::<Vec<_>>()).await
    };
    eventually("it serves reads", LONG, async || match run(&cluster, "get tea").await {
        (0 | 1, _) => Ok(()),
        (_, said) => Err(said),
    })
    .await;
    assert_ne!(run(&cluster, "put tea 0").await.0, 0);

    cluster.kill_node(3);
    cluster.set_variables(3, vec![("ATOLL_UNCONFIRMED_WRITES".into(), "true".into())]);
    cluster.start_node(3);
    eventually("the setting allows writes", LONG, async || {
        match run(&cluster, "put tea 0").await {
            (0, _) => Ok(()),
            (_, said) => Err(said),
        }
    })
    .await;
}
