//! Increments through each interface.

use atoll_client::{Code, Increment, KeyspaceSpec, Protocol};
use futures_util::future::join_all;
use serde_json::json;

use super::{LONG, expect};
use crate::auth::{PASSWORD, enable};
use crate::harness::{Cluster, leader};
use crate::languages::{call, refusal};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_increment_counts_once_while_leaders_die_and_shards_split() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let (keyspace, info) = cluster.keyspace(&client, "stock", &["m"]).await;
    let count = async || {
        let mut numbers = Vec::new();
        while let Ok(number) = keyspace.increment_with(Increment::new("hot", 1).max(3000)).await {
            numbers.push(number);
        }
        numbers
    };
    let transfer = async || {
        for _ in 0..40 {
            let both = async |t: atoll_client::Transaction| {
                t.increment("stock", Increment::new("a", -1));
                t.increment("stock", Increment::new("z", 2));
                t.increment("stock", Increment::new("z", -1));
                Ok(())
            };
            client.transaction(both).await.unwrap();
        }
    };
    let disturb = async {
        client.split("stock", "h").await.unwrap();
        let node = leader(&client, info.shards[0].shard).await;
        cluster.kill_node(node);
    };
    let (numbers, ..) = tokio::join!(
        join_all((0..8).map(|_| count())),
        join_all((0..4).map(|_| transfer())),
        disturb
    );
    let mut numbers = numbers.concat();
    numbers.sort_unstable();
    assert!(numbers.iter().copied().eq(1..=3000), "{} numbers", numbers.len());
    let both = keyspace.txn().increment(Increment::new("a", 0)).increment(Increment::new("z", 0));
    let results = both.commit().await.unwrap().results;
    assert_eq!(Vec::from_iter(results.iter().filter_map(Increment::number_in)), [-160, 160]);

    // A bound in one shard refuses the steps in the other.
    let sale = keyspace
        .txn()
        .increment(Increment::new("z", 1))
        .increment(Increment::new("a", -1).min(-160));
    assert!(Increment::is_out_of_bounds(&sale.commit().await.unwrap_err()));
    let read_own = client.transaction(async |t| {
        t.increment("stock", Increment::new("z", 1));
        t.get("stock", "z").await
    });
    assert_eq!(read_own.await.unwrap_err().code, Code::InvalidArgument);
    assert_eq!(keyspace.get("z").await.unwrap().unwrap().value, "160");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_line_and_json_add_and_name_their_refusals() {
    let cluster = Cluster::start(1, &[]).await;
    assert_eq!(expect(&cluster, "increment n", 0, "").await, "1\n");
    expect(&cluster, "increment n -3 --min -2 -o json", 0, r#"{"value":-2}"#).await;
    expect(
        &cluster,
        "increment n -1 --min -2",
        3,
        "key n refused: adding -1 would pass the bound -2",
    )
    .await;
    expect(&cluster, "txn then\nincrement~n~7~max~5~ttl~1h\nput~text~a", 0, "n = 5").await;
    expect(&cluster, r#"txn {"then":[{"increment":{"key":"n","amount":-1,"min":0}}]}"#, 0, "n = 4")
        .await;

    let request = json!({ "key": "n", "amount": -6, "id": { "client": 7, "sequence": 1 } });
    for _ in 0..2 {
        assert_eq!(call(&cluster, "kv/increment", &request)["value"], "-2");
    }
    assert_eq!(call(&cluster, "kv/increment", &json!({ "key": "n" }))["value"], "-1");
    let steps =
        json!({ "then": [{ "increment": { "key": "n" } }, { "increment": { "key": "text" } }] });
    let error = refusal(&cluster, "kv/txn", &steps);
    assert_eq!([&error["cause"], &error["step"]], ["not_a_number", "then[1]"]);

    let client = cluster.client(LONG).await;
    let spec = KeyspaceSpec { protocol: Protocol::Leaderless, ..KeyspaceSpec::new("carts") };
    client.create_keyspace(&spec).await.unwrap();
    let failure = client.keyspace("carts").increment("n", 1).await.unwrap_err();
    assert!(
        failure.code == Code::Unsupported && failure.message.contains("is leaderless"),
        "{failure}"
    );
    assert!(client.keyspace("system").increment("n", 1).await.is_err());

    // It shows the number, and changes it.
    enable(&cluster).await;
    std::fs::write(cluster.folder().join("pw"), PASSWORD).unwrap();
    expect(&cluster, "increment app/n --user=app --password-file=pw", 0, "1").await;
    let (code, said) =
        cluster.run(&["increment", "shared/n", "--user=app", "--password-file=pw"]).await;
    assert!(code != 0 && said.contains("permission"), "{said}");
}
