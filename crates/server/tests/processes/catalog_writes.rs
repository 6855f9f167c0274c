//! No write through any API damages the catalog or the records of jobs.

use std::time::Duration;

use atoll_client::{Code, Keys, KeyspaceSpec, PutOp, Revision, TxnStep, when};

use crate::auth::expect;
use crate::harness::{Cluster, Turn};

const LONG: Duration = Duration::from_secs(60);
const SHARD: &str = "shard/0000000000000002";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn own_keyspaces_refuse_writes_of_users() {
    let _turn = Turn::among_others();
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    client.create_keyspace(&KeyspaceSpec::new("atoll.jobs")).await.unwrap();
    std::fs::write(cluster.folder().join("in.jsonl"), r#"{"key":"a","value":"b"}"#).unwrap();
    for (name, key) in [("system", SHARD), ("atoll.jobs", "next")] {
        for command in [
            "put KEY x",
            "put KEY x --ttl 9",
            "delete KEY",
            "delete --all",
            "import in.jsonl --restart",
        ] {
            let line = format!("{} -k {name}", command.replace("KEY", key));
            expect(&cluster, &line, 3, &format!("keyspace {name} holds")).await;
        }
        let keyspace = client.keyspace(name);
        let compared = || keyspace.txn().when(when::missing("none"));
        let lease = keyspace.leases().grant(LONG).await.unwrap();
        let value = keyspace.get(key).await.unwrap().map_or("1".into(), |kv| kv.value);
        let leased = PutOp { key: key.into(), value, lease: Some(lease.id()), ..PutOp::default() };
        for txn in [
            compared().put(key, "x"),
            compared().delete(Keys::one(key)),
            compared().delete(Keys::all()),
            compared().when(when::exists("none")).otherwise().delete(Keys::one(key)),
            compared().step(TxnStep::Put(leased)),
        ] {
            assert_eq!(txn.commit().await.unwrap_err().code, Code::PreconditionFailed);
        }
        compared().put(key, "x").keyspace("default").put("a", "1").commit().await.unwrap_err();
        let refusal = keyspace.loader(Revision(1)).await.err().unwrap();
        assert!(refusal.message.contains("holds"), "{refusal}");
    }
    expect(&cluster, "keyspace create atoll.mine", 3, "reserved").await;
    client.rename_keyspaces(&[("default".into(), "atoll.jobs".into())]).await.unwrap_err();
    expect(&cluster, "get a", 1, "not found").await;
}

/// Each of the two is valid alone, and the leader receives them together.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_changes_are_validated_in_turn() {
    let _turn = Turn::among_others();
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (system, catalog) = (client.keyspace("system"), client.newest_catalog().await.unwrap());
    let create = |name| {
        let plan = atoll_cluster::plan::create_keyspace(&catalog, &KeyspaceSpec::new(name));
        let mut txn = plan.unwrap().txn;
        txn.compares = vec![when::missing("none")];
        system.transact(txn)
    };
    let (first, second) = tokio::join!(create("a"), create("b"));
    assert_ne!(first.is_ok(), second.is_ok(), "{first:?}, {second:?}");
}
