//! Jobs and backups with users enabled.

use atoll_client::{AuthMode, Code, Job, Keys, Revision};

use super::{LONG, PASSWORD, enable, expect, log_in};
use crate::harness::{Cluster, within};
use crate::mapreduce::{after_gate, open_gate, reaches};

const ROOT: &str = "--user=root --password-file=pw --timeout=60";
const APP: &str = "--user=app --password-file=pw --timeout=60";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_needs_root_and_restores_users() {
    let (source, target) = (Cluster::start(1, &[]).await, Cluster::start(1, &[]).await);
    enable(&source).await.keyspace("default").put("app/k", "v").await.expect("a put");
    std::fs::write(source.folder().join("pw"), PASSWORD).expect("a file");
    let path = source.folder().join("monday").display().to_string();
    expect(&source, &format!("backup create {path} {APP}"), 3, "app").await;
    expect(&source, &format!("backup create {path} {ROOT}"), 0, "default: 1 keys").await;
    expect(&target, &format!("backup restore {path} --without-auth"), 0, "users and roles").await;
    expect(&target, &format!("backup restore {path} --without-auth --replace"), 0, "1 keys").await;
    expect(&target, &format!("backup restore {path} --only-users"), 0, "authentication is off")
        .await;

    log_in(&target, "root").await.set_auth_mode(AuthMode::On).await.expect("root is restored");
    let app = log_in(&target, "app").await.keyspace("default");
    assert_eq!(app.get("app/k").await.expect("it may").expect("the key").value, "v");
    assert_eq!(app.get("other").await.expect_err("it may not").code, Code::PermissionDenied);
    assert_eq!(app.loader(Revision(2)).await.err().map(|f| f.code), Some(Code::PermissionDenied));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_of_root_fetches_results_between_nodes() {
    let cluster = Cluster::start(3, &["--job-slots=1", "--job-programs"]).await;
    let root = enable(&cluster).await;
    let (input, _) = cluster.keyspace(&root, "in", &["b"]).await;
    input.batch().put("a", "1").put("b", "2").commit().await.expect("a batch");
    let job = Job::programs(&after_gate(&cluster, "map"), Some("sum")).input("keyspace:in");
    let job = root.jobs().run(job.output("keyspace:out")).await.expect("it is accepted");
    reaches(&root, job.id(), "maps on two nodes", |state| state.claims.len() == 2).await;
    open_gate(&cluster, "map");
    let state = within("the job", LONG, job.done()).await.expect("it finishes");
    assert!(state.fails.is_empty(), "{state:?}");
    assert_eq!(root.keyspace("out").scan(Keys::all()).count().await.expect("the output"), 2);
    std::fs::write(cluster.folder().join("pw"), PASSWORD).expect("a file");
    expect(&cluster, &format!("job run sum --input=keyspace:in {ROOT}"), 0, "a\t1\nb\t2\n").await;
    expect(&cluster, &format!("job run sum --input=keyspace:in {APP}"), 3, "app").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_brings_a_deleted_user_back_only_on_request() {
    let cluster = Cluster::start(1, &[]).await;
    let root = enable(&cluster).await;
    std::fs::write(cluster.folder().join("pw"), PASSWORD).expect("a file");
    expect(&cluster, &format!("backup create saved {ROOT}"), 0, "").await;
    expect(&cluster, &format!("user delete app {ROOT}"), 0, "").await;
    let restore = format!("backup restore saved --replace {ROOT}");
    expect(&cluster, &restore, 0, "user app: left out").await;
    assert!(!root.auth().await.expect("the users").users.contains_key("app"));
    root.keyspace("default").put("later", "").await.expect("a put");
    expect(&cluster, &format!("backup restore saved --only-users {ROOT}"), 0, "app: added").await;
    assert!(root.keyspace("default").get("later").await.expect("a get").is_some());
    expect(&cluster, &format!("user delete app {ROOT}"), 0, "").await;
    expect(&cluster, &format!("{restore} --users"), 0, "user app: added").await;
    assert!(root.auth().await.expect("the users").users.contains_key("app"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn check_needs_root_and_the_scrub_no_user() {
    let cluster = Cluster::start(3, &["--scrub-interval=1s"]).await;
    let root = enable(&cluster).await;
    std::fs::write(cluster.folder().join("pw"), PASSWORD).expect("a file");
    expect(&cluster, &format!("cluster check {APP}"), 3, "root").await;
    expect(&cluster, &format!("cluster check {ROOT}"), 0, "0 damaged").await;
    let manual = root.check_cluster().run().await.expect("it may").finished_at;
    crate::harness::eventually("a later scrub passes", LONG, async || {
        let last = root.catalog().last_check().cloned().unwrap_or_default();
        (last.finished_at > manual && last.is_healthy()).ok_or(format!("{last:?}"))
    })
    .await;
}
