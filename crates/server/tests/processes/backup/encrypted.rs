//! Backups that are compressed, and encrypted to public keys.

use std::fs;
use std::path::Path;

use atoll_client::{AuthChange, NewMessage};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::{LONG, content, fill_orders, flip_a_bit, names};
use crate::auth::{expect, expect_local};
use crate::harness::{Cluster, Process, command, eventually};

/// Writes a private key to this file and returns its public key.
pub(super) fn keygen(cluster: &Cluster, file: &str) -> String {
    let output = command(cluster.folder()).args(["backup", "keygen", file]).output();
    String::from_utf8_lossy(&output.expect("the binary runs").stdout).trim().to_owned()
}

/// All files of a backup, one after the other.
pub(super) fn bytes_in(folder: &Path) -> Vec<u8> {
    let files = fs::read_dir(folder).expect("a folder").map(|it| it.expect("an entry").path());
    files.flat_map(|path| fs::read(path).expect("a file")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encrypted_backup_hides_its_data_and_needs_a_key_that_fits() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (orders, _) = cluster.keyspace(&client, "orders", &["hidden-bound"]).await;
    orders.put("z-unseen-key", "private value ".repeat(10_000)).await.unwrap();
    orders.stream("log").create(Default::default()).await.unwrap();
    let message = NewMessage { body: "quiet message".into(), ..NewMessage::default() };
    orders.stream("log").publish(message).await.unwrap();
    client.change_auth(&AuthChange::AddRole { role: "bookkeeper".into() }).await.unwrap();
    expect(&cluster, "keyspace create carts --protocol=leaderless --shards=1", 0, "").await;
    client.keyspace("carts").put("ann", "green tea").await.unwrap();
    let expected = content(&client, "orders").await;

    let [first, second, other] = ["first", "second", "other"].map(|it| keygen(&cluster, it));
    fs::write(cluster.folder().join("public"), format!("# spare\r\n{second}\r\n")).unwrap();
    expect_local(&cluster, "backup keygen first", 6, "exists");
    expect(&cluster, "backup create no --encrypt-to first", 2, "line 2: this is a private").await;
    expect(&cluster, "backup create no --encrypt-to age1typo", 2, "not a valid public key").await;
    assert!(!cluster.folder().join("no").exists());
    let keys = format!("--encrypt-to {first} --encrypt-to public");
    expect(&cluster, &format!("backup create locked {keys}"), 0, "orders: 1 keys").await;
    expect(&cluster, "backup create open", 0, "").await;
    cluster.kill_node(1);
    expect_local(&cluster, &format!("backup create offline {keys} --from-data node-1"), 0, "");

    let bound = BASE64_STANDARD.encode("hidden-bound");
    for (name, is_readable) in [("open", true), ("locked", false), ("offline", false)] {
        let bytes = bytes_in(&cluster.folder().join(name));
        assert!(bytes.len() < 30_000, "{name} is compressed, but has {} bytes", bytes.len());
        for text in
            ["unseen-key", "private value", "quiet message", "bookkeeper", "green tea", &bound]
        {
            assert_eq!(
                String::from_utf8_lossy(&bytes).contains(text),
                is_readable,
                "{name}: {text}"
            );
        }
    }

    cluster.start_node(1);
    cluster.ready().await;
    let client = cluster.client(LONG).await;
    client.drop_keyspace("orders").await.unwrap();
    let before = names(&client).await;
    expect_local(&cluster, "backup verify locked", 0, "only its checksums");
    expect_local(&cluster, "backup verify locked --identity other", 2, &other);
    expect_local(&cluster, "backup verify locked --identity second", 0, "2 keys: complete");
    expect(&cluster, "backup restore locked --replace", 2, "with --identity").await;
    expect(&cluster, "backup restore locked --replace --identity other", 2, &first).await;
    assert_eq!(names(&client).await, before);
    for name in ["locked", "offline"] {
        let restore = format!("backup restore {name} --replace --identity other --identity first");
        expect(&cluster, &restore, 0, "orders: 1 keys, 1 streams").await;
        let client = cluster.client(LONG).await;
        assert!(content(&client, "orders").await == expected);
        let shards = client.describe_keyspace("orders").await.unwrap().shards;
        assert_eq!(shards[1].start, "hidden-bound");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_encrypted_backup_continues_without_the_private_key() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let shard = fill_orders(&cluster, &client).await;
    let expected = content(&client, "orders").await;
    let create = format!("backup create saved --encrypt-to {}", keygen(&cluster, "key"));
    let stalled = format!("{create} --rate-limit=100 --endpoints={}", cluster.endpoints());
    let args: Vec<_> = stalled.split(' ').map(str::to_owned).collect();
    let process = Process::start(cluster.folder(), "stalled", &args);
    let file = cluster.folder().join(format!("saved/shard-{shard}"));
    eventually("a block is written", LONG, async || {
        file.metadata().is_ok_and(|it| it.len() > 100_000).ok_or(process.said())
    })
    .await;
    drop(process);
    client.keyspace("orders").put("a/198", "after the snapshot").await.unwrap();
    client.merge("orders", "m").await.unwrap();
    expect(&cluster, "backup create saved", 2, "with other keys").await;
    expect(&cluster, &create, 0, "continuing").await;

    let restore = "backup restore saved --replace --identity key";
    flip_a_bit(&file);
    expect(&cluster, restore, 6, "block 2 has a wrong checksum").await;
    flip_a_bit(&file);
    expect(&cluster, restore, 0, "orders: 200 keys").await;
    assert!(content(&cluster.client(LONG).await, "orders").await == expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn public_key_of_low_order_is_refused() {
    let cluster = Cluster::start(1, &[]).await;
    // 0, 1, a point of order 8, p - 1, p + 1, and that point with the unused bit set.
    let keys = [
        "age1qqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqq5cu47z",
        "age1qyqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqqj7vrya",
        "age1ur4h5lpmgxu2u9jku0a0r87ydtdqnr0tnsetrlvxvgz3vh6fhqqqzyt4v9",
        "age1anlllllllllllllllllllllllllllllllllllllllllllllllals4n2t7m",
        "age1amlllllllllllllllllllllllllllllllllllllllllllllllalselrwrv",
        "age1ur4h5lpmgxu2u9jku0a0r87ydtdqnr0tnsetrlvxvgz3vh6fhzqqxqejhu",
    ];
    // A node parses the keys of a schedule in this way before each backup.
    for key in keys.into_iter().flat_map(|key| [key.to_owned(), key.to_uppercase()]) {
        assert!(key.parse::<atoll_client::backup::Recipient>().is_err(), "{key}");
    }
    for key in keys {
        expect(&cluster, &format!("backup create no --encrypt-to {key}"), 2, "low order").await;
    }
    let add = format!("backup schedule add no /no --every=1h --keep=1d --encrypt-to {}", keys[2]);
    expect(&cluster, &add, 2, "low order").await;
}
