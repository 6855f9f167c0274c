//! With the defaults, a leaderless keyspace uses a quorum while it can, and hides no value.

use atoll_client::{Code, Context, Copies, Keys, Versions};

use super::{LONG, NODES, client_of, scene};
use crate::harness::{Cluster, Process, Signal, done, eventually};

const CREATE: [&str; 5] = ["keyspace", "create", "carts", "--protocol=leaderless", "--shards=2"];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn delete_through_a_replica_that_lags_removes_an_acknowledged_put() {
    let mut cluster = Cluster::start(NODES, &[]).await;
    done(&cluster, &CREATE).await;
    let first = client_of(&cluster, 1).await.keyspace("carts");
    let third = client_of(&cluster, 3).await.keyspace("carts");
    third.clone().copies(Copies::All).put("key", "warm").await.unwrap();
    cluster.send(3, Signal::Stop);
    for _ in 0..12 {
        first.put("key", vec![0; 1 << 20]).await.unwrap();
    }
    cluster.send(3, Signal::Continue);
    assert!(third.delete("key").await.unwrap());
    assert_eq!(first.copies(Copies::All).get("key").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_sides_of_a_partition_write_and_no_value_is_hidden_afterwards() {
    let (cluster, links) = scene(&[]).await;
    let majority = client_of(&cluster, 1).await.keyspace("carts");
    let minority = client_of(&cluster, 3).await.keyspace("carts");
    let pairs = vec![(1, 3), (3, 1), (2, 3), (3, 2)];
    links.cut(&pairs);
    let written = minority.put_copies("ann", "apple").await.unwrap();
    assert_eq!((written.copies, written.has_quorum), (1, false));
    assert!(!minority.versions("ann").await.unwrap().has_quorum);
    eventually("the majority has a quorum", LONG, async || {
        let written = majority.put_copies("ann", "pear").await.unwrap();
        if (written.copies, written.has_quorum) == (2, true) {
            return Ok(());
        }
        Err(format!("{written:?}"))
    })
    .await;
    let third = format!("--endpoints={}", cluster.client_address(3));
    std::fs::write(cluster.folder().join("bob.csv"), "key,value\nbob,plum\n").unwrap();
    for line in
        ["get ann", "scan", "import bob.csv", "put bob fig", "delete bob", "counter get ann"]
    {
        let args = line.split(' ').chain(["-k=carts", &third]).map(str::to_owned);
        let mut command = Process::start(cluster.folder(), line, &args.collect::<Vec<_>>());
        let (code, said) = (command.exit_code(LONG).await, command.said());
        assert!(code == 0 && said.contains("no quorum was reachable"), "{line}: {said}");
    }

    links.mend(&pairs);
    let found = eventually("the minority has a quorum again", LONG, async || {
        let found = minority.versions("ann").await.unwrap();
        if found.has_quorum { Ok(found) } else { Err(format!("{found:?}")) }
    })
    .await;
    assert_eq!(found.values, ["pear", "apple"]);
    assert!(Versions::is_conflict(&minority.get("ann").await.unwrap_err()));
    minority.put_after(&found.context, "ann", "apple,pear").await.unwrap();
    assert_eq!(minority.get("ann").await.unwrap().unwrap().value, "apple,pear");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_refuse_concurrent_values_until_the_last_writer_wins() {
    let cluster = &Cluster::start(1, &[]).await;
    done(cluster, &CREATE).await;
    let client = cluster.client(LONG).await;
    for (key, value) in [("ann", "apple"), ("ann", "pear"), ("bob", "fig"), ("bob", "plum")] {
        client.keyspace("carts").put_after(&Context::default(), key, value).await.unwrap();
    }
    let run = async |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>()).await;
    let reads = ["get ann", "get ann -o=json", "get ann --stale", "scan", "export"];
    for read in reads {
        let (code, said) = run(&format!("{read} -k=carts")).await;
        assert!(code == 3 && said.contains("\"ann\" has concurrent values"), "{read}: {said}");
    }
    assert_eq!(run("export -k=carts carts.jsonl").await.0, 3);
    assert!(!cluster.folder().join("carts.jsonl").exists());
    for line in [
        "scan -k=carts --keys-only",
        "scan -k=carts --count",
        "keyspace usage carts",
        "backup create refusing",
        "delete -k=carts --prefix=b",
    ] {
        let (code, said) = run(line).await;
        assert_eq!(code, 0, "{line}: {said}");
    }

    let (_, said) = run("keyspace conflicts carts last-writer-wins").await;
    assert!(said.contains("conflicts: last-writer-wins"), "{said}");
    for read in reads {
        let (code, said) = run(&format!("{read} -k=carts")).await;
        assert!(code == 0 && said.contains("pear"), "{read}: {said}");
    }

    // The setting survives a restore, and passes to a keyspace that replaces its own.
    done(cluster, &["backup", "create", "winning"]).await;
    client.drop_keyspace("carts").await.unwrap();
    done(cluster, &["backup", "restore", "winning", "--keyspace=carts"]).await;
    assert_eq!(run("get -k=carts ann").await, (0, "pear".to_owned()));
    done(cluster, &["backup", "restore", "refusing", "--keyspace=carts", "--replace"]).await;
    assert_eq!(run("get -k=carts ann").await, (0, "pear".to_owned()));

    client.set_last_writer_wins("carts", false).await.unwrap();
    let refused = client.keyspace("carts").scan(Keys::all()).collect().await.unwrap_err();
    assert!(Versions::is_conflict(&refused), "{refused}");
    let strict = client.set_last_writer_wins("default", true).await.unwrap_err();
    assert_eq!(strict.code, Code::Unsupported);

    let (_, versions) = run("get -k=carts ann --versions -o=json").await;
    let first: serde_json::Value = versions.lines().next().unwrap().parse().unwrap();
    client.keyspace("carts").put_after(&Context::default(), "ann", "late").await.unwrap();
    let context = first["context"].as_str().unwrap();
    assert_eq!(run(&format!("put -k=carts ann apple,pear --replaces={context}")).await.0, 0);
    assert_eq!(run("get -k=carts ann --versions").await, (0, "apple,pear\nlate\n".to_owned()));
}
