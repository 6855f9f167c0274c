//! Keys with a time to live.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use atoll_client::{Client, Copies, Keys, Keyspace, KeyspaceSpec, Protocol, PutOp, ReadOptions};
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_wire::v1;

use crate::harness::{Cluster, done, eventually};

const LONG: Duration = Duration::from_secs(60);

#[tokio::test]
async fn key_expires_unless_overwritten() {
    let cluster = Cluster::start(1, &[]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    keyspace.put_with_ttl("kept", "old", Duration::from_secs(2)).await.expect("a put");
    keyspace.put("kept", "new").await.expect("a put");
    let began = Instant::now();
    done(&cluster, &["put", "--ttl", "2", "expires", "value"]).await;
    eventually("the key expires", LONG, async || match keyspace.get("expires").await {
        Ok(None) => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert!(began.elapsed() >= Duration::from_secs(2));
    assert!(keyspace.get("kept").await.expect("a get").is_some());
    assert_eq!(cluster.run(&["put", "--ttl", "0", "key", "value"]).await.0, 2);
}

#[tokio::test]
async fn expiry_time_survives_a_restart_with_each_protocol() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let protocols = [Protocol::Raft, Protocol::PrimaryBackup, Protocol::Leaderless];
    let mut times = Vec::new();
    for protocol in protocols {
        let spec = KeyspaceSpec { protocol, shards: Some(1), ..KeyspaceSpec::new(protocol.name()) };
        client.create_keyspace(&spec).await.expect("a keyspace");
        let keyspace = consistent(&client, protocol);
        let began = SystemTime::now();
        keyspace.put_with_ttl("long", "", Duration::from_hours(1)).await.expect("a put");
        let (_, time) =
            keyspace.get_with_expiry("long", ReadOptions::default()).await.expect("a get");
        assert!(time > Some(began + Duration::from_secs(3599)));
        times.push(time);
        let short = PutOp { key: "short".into(), ..PutOp::default() };
        keyspace.put_op_until(short, began + Duration::from_secs(2)).await.expect("a put");
    }
    cluster.all().for_each(|node| cluster.kill_node(node));
    cluster.start_all();
    cluster.ready().await;
    for (protocol, time) in protocols.into_iter().zip(times) {
        let keyspace = consistent(&client, protocol);
        eventually("the key expires", LONG, async || match keyspace.get("short").await {
            Ok(None) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
        let mut scan = keyspace.scan(Keys::all()).with_expiry();
        assert_eq!(scan.next_page().await.expect("a scan").expect("a page").kvs.len(), 1);
        assert_eq!(scan.expires_at(b"long"), time);
        let left = done(&cluster, &["get", "--ttl", "long", "-k", protocol.name()]).await;
        assert!((3000..3600).contains(&left.trim().parse::<u64>().expect("seconds")), "{left}");
    }
    cluster.check_sound();
}

fn consistent(client: &Client, protocol: Protocol) -> Keyspace {
    let keyspace = client.keyspace(protocol.name());
    if protocol.is_hashed() { keyspace.copies(Copies::All) } else { keyspace }
}

#[tokio::test]
async fn grpc_sets_and_reads_expiry_or_refuses_it() {
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["keyspace", "create", "cache", "--protocol=leaderless", "--shards=1"]).await;
    let endpoint = tonic::transport::Endpoint::new(format!("http://{}", cluster.client_address(1)));
    let mut kv = KvClient::new(endpoint.expect("an address").connect_lazy());
    let expires_at_ms = UNIX_EPOCH.elapsed().expect("a clock").as_millis() as u64 + 3_600_000;
    for name in ["default", "cache"] {
        let put = v1::PutRequest {
            keyspace: name.into(),
            key: "k".into(),
            expires_at_ms,
            ..Default::default()
        };
        kv.put(put.clone()).await.expect("a put");
        let get = v1::GetRequest {
            keyspace: name.into(),
            key: "k".into(),
            with_expiry: true,
            ..Default::default()
        };
        let found = kv.get(get).await.expect("a get").into_inner().kv.expect("the key");
        assert_eq!(found.expires_at_ms, expires_at_ms);
        let range = v1::RangeRequest {
            keyspace: name.into(),
            start: "k".into(),
            with_expiry: true,
            ..Default::default()
        };
        assert_eq!(kv.range(range).await.expect("a range").into_inner().kvs, [found]);
        let then = vec![v1::TxnStep { step: Some(v1::txn_step::Step::Put(put.clone())) }];
        let txn = v1::TxnRequest { keyspace: name.into(), then, ..Default::default() };
        let refusals = [
            kv.put(v1::PutRequest { ttl_ms: 1, ..put.clone() }).await.expect_err("two times"),
            kv.put(v1::PutRequest { lease: 1, ..put }).await.expect_err("a lease too"),
        ];
        assert_eq!(refusals.map(|status| status.code()), [tonic::Code::InvalidArgument; 2]);
        let keyspace = cluster.client(LONG).await.keyspace(name);
        if keyspace.protocol().await.expect("it exists") == Protocol::Raft {
            keyspace.put("k", "permanent").await.expect("a put");
            kv.txn(txn).await.expect("a step");
            assert!(keyspace.ttl("k").await.expect("a read").is_some());
        }
    }
}

#[tokio::test]
async fn steps_of_txn_take_the_options_of_single_commands() {
    let cluster = Cluster::start(1, &["--lanes=1"]).await;
    done(&cluster, &["keyspace", "split", "default", "--at", "m"]).await;
    done(&cluster, &["stream", "create", "jobs"]).await;
    let keyspace = cluster.client(LONG).await.keyspace("default");
    let text =
        "then\nput a 1 ttl 1h\nput y 1 ttl 1ms\nput z 1 ttl 1h\npublish jobs hi id 7 delay 1h";
    assert!(done(&cluster, &["txn", text]).await.contains("published at offset 1"));
    eventually("a key of a prepared part expires", LONG, async || {
        keyspace.get("y").await.expect("a get").map_or(Ok(()), |kv| Err(format!("{kv:?}")))
    })
    .await;
    let json = r#"{"then": [
        {"put": {"key": "z", "value": 2, "keep_ttl": true, "previous": true}},
        {"publish": {"stream": "jobs", "message": "hi", "id": 7, "headers": {"a": "b"}}},
        {"get": {"prefix": "", "limit": 1, "descending": true}}]}"#;
    std::fs::write(cluster.folder().join("txn.json"), json).expect("a file");
    let said = done(&cluster, &["txn", "--file=txn.json"]).await;
    assert!(said.contains("previous: z = 1\npublished before at offset 1\nz = 2\n"), "{said}");
    for key in ["a", "z"] {
        assert!(keyspace.ttl(key).await.expect("a read").is_some(), "{key}");
    }
    for (step, reason) in [
        ("put a two words", "no option \"words\""),
        ("put a 1 ttl 1h keep_ttl", "only one of"),
        ("put a 1 ttl", "lacks a value"),
        ("delete a b", "no option \"b\""),
        ("keyspace system\nput a 1 ttl 1h", "would expire"),
    ] {
        let (code, said) = cluster.run(&["txn", &format!("then\n{step}")]).await;
        assert!(code != 0 && said.contains(reason), "{step}: {said}");
    }
}
