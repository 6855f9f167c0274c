//! A node does not outlive its shared tasks.

use std::os::unix::process::ExitStatusExt;
use std::process::Command;
use std::time::Duration;

use atoll_transport::limits::WireLimits;
use atoll_transport::stub::etcdserverpb::watch_client::WatchClient;
use atoll_wire::etcd::etcdserverpb as pb;
use pb::watch_request::RequestUnion;

use super::Cluster;

/// Set in the child process, which runs the node.
const FOLDER: &str = "ATOLL_TEST_PANICKING_NODE";

#[tokio::test]
async fn panic_of_a_task_aborts_the_node() {
    check_abort("panic_of_a_task_aborts_the_node", "the broken task", async |cluster| {
        let node = cluster.nodes[0].as_mut().unwrap();
        node.tasks.spawn("the broken task", async { panic!("injected") });
    })
    .await;
}

#[tokio::test]
async fn panic_of_the_etcd_watch_feed_aborts_the_node() {
    let test = "panic_of_the_etcd_watch_feed_aborts_the_node";
    check_abort(test, "the etcd watch feed", async |cluster| {
        let config = &cluster.configs[0];
        let endpoint = WireLimits::default().endpoint(&config.listen).unwrap();
        let mut etcd = WatchClient::new(endpoint.connect().await.unwrap());
        let create = pb::WatchCreateRequest { key: "any".into(), ..Default::default() };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut watch = etcd.watch(tokio_stream::once(request)).await.unwrap().into_inner();
        assert!(watch.message().await.unwrap().unwrap().created);
        // In a test build, the feed panics at this key.
        let store = cluster.client().await.keyspace(&config.etcd_keyspace);
        store.put("panic of the feed", "").await.unwrap();
    })
    .await;
}

/// Runs `test` again in a child process, where `inject` makes `task` of a node panic.
async fn check_abort(test: &str, task: &str, inject: impl AsyncFnOnce(&mut Cluster)) {
    if let Some(folder) = std::env::var_os(FOLDER) {
        let mut cluster = Cluster::start(1, folder.as_ref()).await;
        inject(&mut cluster).await;
        let node = cluster.nodes[0].as_mut().unwrap();
        let _ = tokio::time::timeout(Duration::from_secs(30), node.wait_fatal_error()).await;
        return;
    }
    let folder = tempfile::tempdir().unwrap();
    let child = Command::new(std::env::current_exe().unwrap())
        .arg(test)
        .env(FOLDER, folder.path())
        .current_dir(&folder)
        .output()
        .unwrap();
    let stderr = String::from_utf8_lossy(&child.stderr);
    assert_eq!(child.status.signal(), Some(rustix::process::Signal::ABORT.as_raw()), "{child:?}");
    assert!(stderr.contains(&format!("atoll: {task} panicked")), "{stderr}");
}
