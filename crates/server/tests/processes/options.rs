//! Each flag and header takes effect or is refused.

use crate::auth::{expect, expect_local};
use crate::harness::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jetstream_headers_are_checked_or_refused() {
    let cluster = Cluster::start(1, &[]).await;
    expect(&cluster, "stream create orders --subjects new", 0, "created").await;
    for (header, response) in [
        ("Expected-Stream:other", "10060"),
        ("Expected-Last-Sequence:9", "10071"),
        ("Expected-Last-Subject-Sequence:9", "10003"),
        ("Expected-Last-Msg-Id:x", "10070"),
        ("Rollup:all", "10111"),
        ("TTL:5s", "10166"),
        ("Incr:5", "10003"),
        ("Expected-Stream:orders", r#""seq":1"#),
    ] {
        expect(&cluster, &format!("request new x -H Nats-{header}"), 0, response).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flags_take_effect_or_are_refused() {
    let cluster = Cluster::start(1, &[]).await;
    for (line, code, text) in [
        ("put a 1 --guard=", 2, "--guard is empty"),
        ("get a --raw -o json", 2, "--raw cannot"),
        ("elect boss --leader --wait 5", 2, "cannot be used with"),
        (r#"txn {"compare":[{"key":"a","op":"!=","exists":true}]}"#, 0, "conditions held"),
        ("keyspace split default --at m", 0, ""),
        ("scan --at 1", 2, "span 2 shards"),
        ("scan --at 1 --to m", 0, "0 keys"),
        ("keyspace create carts --protocol leaderless --history 5", 2, "nor history"),
        ("keyspace create carts --protocol leaderless --shards 1", 0, ""),
        ("get -k carts a --max-age 1", 3, "no bounds on staleness"),
        ("scan -k carts --max-age 1", 3, "no bounds on staleness"),
        ("stream create last --max-messages 1", 0, ""),
        ("stream publish last x --id=", 2, "--id is empty"),
        ("stream publish last x", 0, ""),
        ("stream publish last y", 0, ""),
        ("stream read last --from 1 --skip-removed", 0, "1 messages were removed"),
    ] {
        expect(&cluster, line, code, text).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flags_of_jobs_take_effect_or_warn() {
    let cluster = Cluster::start(1, &[]).await;
    for name in ["a.txt", "b.txt"] {
        std::fs::write(cluster.folder().join(name), "x").unwrap();
    }
    let grep = "grep:x --input ?.txt --whole --parts 1 --output out";

    expect_local(&cluster, &format!("job local {grep}"), 0, "--parts has no effect");
    expect(&cluster, "job run count --input keyspace:default", 0, "").await;
    expect(&cluster, "job logs 1 -o json", 0, r#""task":"m0""#).await;
    expect(&cluster, "job cancel 1 -o json", 0, r#""cancelled":false"#).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flags_of_file_commands_take_effect_or_warn() {
    let cluster = Cluster::start(1, &[]).await;
    expect(&cluster, "put a 1", 0, "ok").await;
    expect(&cluster, "export {keyspace}.jsonl -o json", 0, "--output has no effect").await;
    expect(&cluster, "import default.jsonl --hex", 0, "no effect on JSON").await;
    expect(&cluster, "backup create saved -o json", 0, "--output has no effect").await;
    expect(&cluster, "keyspace create atoll.restore.1.0", 0, "").await;
    expect(&cluster, "backup restore --abort saved", 0, "dropped 0").await;
    let (_, output) = cluster.run(&["backup", "restore", "--abort", "gone"]).await;
    assert!(output.contains("leave out the folder"), "{output}");
    expect(&cluster, "backup restore --abort", 0, "dropped 1").await;
}
