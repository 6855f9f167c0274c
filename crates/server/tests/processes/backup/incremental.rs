//! Chains of backups, of which each has only what changed since the one before.

use std::fs;
use std::sync::Once;
use std::time::Duration;

use atoll_client::backup::{Existing, Interrupted, Progress, Users};
use atoll_client::pull::{Conditional, Extras, PullOp};
use atoll_client::{
    Client, KeyValue, Keys, Message, NewMessage, PutOp, Retention, Stream, StreamOptions,
};
use tokio::runtime::Handle;
use tokio::task::block_in_place;

use super::encrypted::{bytes_in, keygen};
use super::{LONG, content, fill_orders, names, noise};
use crate::auth::{expect, expect_local};
use crate::harness::{Cluster, Process, eventually};

/// The pairs of each strict keyspace, and the messages of the stream `log`.
async fn everything(client: &Client) -> (Vec<(String, Vec<KeyValue>)>, Vec<Message>) {
    let mut keyspaces = Vec::new();
    for name in names(client).await.into_iter().filter(|name| name != "system") {
        keyspaces.push((name.clone(), content(client, &name).await));
    }
    (keyspaces, messages(&client.stream("log")).await)
}

async fn messages(stream: &Stream) -> Vec<Message> {
    let (mut reader, mut messages) = (stream.read().start(), Vec::new());
    while let Some(message) = reader.next().await {
        messages.push(message.expect("a read"));
    }
    messages
}

async fn publish(client: &Client, seed: u64) {
    let message = NewMessage { body: noise(seed, 20_000).into(), ..NewMessage::default() };
    client.stream("log").publish(message).await.expect("a message");
}

/// What happens before the backup with this number. Returns a text that the backup prints.
async fn change(cluster: &Cluster, client: &Client, link: u64) -> &'static str {
    let orders = client.keyspace("orders");
    let put =
        async |key: &'static str| drop(orders.put(key, link.to_string()).await.expect("a put"));
    publish(client, link).await;
    match link {
        0 => {
            for key in ["a", "b", "c", "n", "o", "z"] {
                orders.put(key, noise(key.as_bytes()[0].into(), 20_000)).await.expect("a put");
            }
            cluster.keyspace(client, "old", &[]).await.0.put("k", "v").await.expect("a put");
            "orders: 6 keys"
        }
        1 => {
            put("a").await;
            orders.delete("b").await.expect("a delete");
            client.split("orders", "c").await.expect("a split");
            for key in ["a", "d", "gone"] {
                put(key).await;
            }
            orders.delete("gone").await.expect("a delete");
            "orders: 4 changed keys"
        }
        2 => {
            put("n").await;
            put("b").await;
            client.merge("orders", "m").await.expect("a merge");
            put("d").await;
            orders.delete("o").await.expect("a delete");
            client.drop_keyspace("old").await.expect("a drop");
            cluster.keyspace(client, "old", &[]).await.0.put("other", "").await.expect("a put");
            "orders: 4 changed keys"
        }
        3 => {
            client.rename_keyspace("old", "new").await.expect("a new name");
            client.split("orders", "e").await.expect("a split");
            "orders: 0 changed keys"
        }
        _ => {
            client.stream("log").delete().await.expect("a delete");
            client.stream("log").create(Default::default()).await.expect("a stream");
            publish(client, 9).await;
            put("z").await;
            "new: 0 changed keys"
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_link_of_an_encrypted_chain_restores_what_it_saw() {
    let source = Cluster::start(1, &[]).await;
    let client = source.client(LONG).await;
    source.keyspace(&client, "orders", &["m"]).await;
    client.stream("log").create(Default::default()).await.unwrap();
    let (key, mut seen) = (keygen(&source, "key"), Vec::new());
    for link in 0..5_u64 {
        let said = change(&source, &client, link).await;
        let after = link.checked_sub(1).map(|it| format!(" --after {it}")).unwrap_or_default();
        expect(&source, &format!("backup create {link} --encrypt-to {key}{after}"), 0, said).await;
        seen.push(everything(&client).await);
        let bytes = bytes_in(&source.folder().join(link.to_string())).len();
        assert!(link == 0 || bytes < 35_000, "backup {link} has {bytes} bytes");
    }
    expect(&source, "backup create plain --after 4", 0, "this is a full backup").await;
    expect(&source, "backup create far/5 --after 4", 2, "must be in the same folder").await;
    expect(&source, "backup create 5 --after nothing", 6, "has no backup.json").await;
    expect_local(&source, "backup verify 4", 0, "keyspaces: complete");
    expect_local(&source, "backup verify 4/ --identity key", 0, "7 keys: complete");

    for (link, expected) in seen.iter().enumerate() {
        let _ = client.drop_keyspace("old").await;
        let _ = client.drop_keyspace("new").await;
        let restore = format!("backup restore {link} --replace --identity key");
        expect(&source, &restore, 0, "default: 0 keys, 1 streams").await;
        assert!(everything(&source.client(LONG).await).await == *expected, "backup {link}");
    }

    let (before, path) = (names(&client).await, |name| source.folder().join(name));
    let restore = "backup restore 3 --replace --identity key";
    fs::rename(path("1"), path("moved")).unwrap();
    expect(&source, restore, 6, "/1, which is missing").await;
    expect(&source, &format!("backup create 6 --after 3 --encrypt-to {key}"), 0, "a full").await;
    fs::rename(path("6"), path("1")).unwrap();
    expect(&source, restore, 6, "/1, but another backup is in that folder").await;
    fs::rename(path("1"), path("6")).unwrap();
    fs::rename(path("moved"), path("1")).unwrap();
    let shards = fs::read_dir(path("1")).unwrap().map(|entry| entry.unwrap().path());
    for file in shards.filter(|it| it.to_string_lossy().contains("/shard-")) {
        fs::write(file, "").unwrap();
    }
    expect(&source, restore, 6, "/1/shard-").await;
    expect_local(&source, "backup verify 3", 6, "/1/shard-");
    assert_eq!(names(&client).await, before, "nothing was created");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_incremental_backup_continues_and_lost_history_makes_a_full_one() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let shard = fill_orders(&cluster, &client).await;
    let orders = client.keyspace("orders");
    expect(&cluster, "backup create monday", 0, "").await;
    let batch = (0..60).fold(orders.batch(), |it, n| it.put(format!("a/{n:03}"), noise(n, 5_000)));
    batch.commit().await.unwrap();
    let expected = content(&client, "orders").await;
    let create = "backup create tuesday --after monday";
    let stalled = format!("{create} --rate-limit=100 --endpoints={}", cluster.endpoints());
    let args: Vec<_> = stalled.split(' ').map(str::to_owned).collect();
    let process = Process::start(cluster.folder(), "stalled", &args);
    let file = cluster.folder().join(format!("tuesday/shard-{shard}"));
    eventually("a block is written", LONG, async || {
        file.metadata().is_ok_and(|it| it.len() > 100_000).ok_or(process.said())
    })
    .await;
    drop(process);
    orders.put("a/059", "after the snapshot").await.unwrap();
    client.split("orders", "a/040").await.unwrap();
    orders.delete("a/050").await.unwrap();
    expect(&cluster, create, 0, "orders: 60 changed keys").await;
    expect(&cluster, "backup restore tuesday -k orders --as copy", 0, "copy: 230 keys").await;
    assert!(content(&cluster.client(LONG).await, "copy").await == expected);

    // A new leader does not know of the snapshots, and so accepts the compaction.
    cluster.kill_node(1);
    cluster.start_node(1);
    cluster.ready().await;
    cluster.client(LONG).await.keyspace("orders").compact(0).await.unwrap();
    expect(&cluster, "backup create wednesday --after tuesday", 0, "since tuesday is gone").await;
    fs::remove_dir_all(cluster.folder().join("tuesday")).unwrap();
    expect_local(&cluster, "backup verify wednesday", 0, "459 keys: complete");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unchanged_keys_keep_their_ttl_and_get_the_renewals_of_their_lease() {
    let cluster = Cluster::start(1, &[]).await;
    let (client, hour) = (cluster.client(LONG).await, Duration::from_hours(1));
    let default = client.keyspace("default");
    let lease = default.leases_for("leased").grant(hour).await.unwrap();
    let put = PutOp { key: "leased".into(), lease: Some(lease.id()), ..PutOp::default() };
    default.put_with(put).await.unwrap();
    for key in ["timed", "made permanent"] {
        default.put_with_ttl(key, "", hour).await.unwrap();
    }
    let [first, second] = ["first", "second"].map(|name| cluster.folder().join(name));
    client.backup(&first).create(Interrupted::Continue).await.unwrap();
    default.put("made permanent", "").await.unwrap();
    default.put_with_ttl("new", "", hour).await.unwrap();
    let saved = client.backup(&second).after(&first).create(Interrupted::Continue).await.unwrap();
    assert_eq!(saved.base.as_deref(), Some("first"));

    let mut ends = Vec::new();
    for (folder, name) in [(first, "first"), (second, "second")] {
        let backup = client.backup(folder).select_as("default", name);
        backup.restore(Existing::Refuse, Users::IntoNewCluster).await.unwrap();
        let mut scan = client.keyspace(name).scan(Keys::all()).with_expiry();
        scan.next_page().await.unwrap();
        let keys = ["leased", "timed", "made permanent", "new"];
        ends.push(keys.map(|key| scan.expires_at(key.as_bytes())));
    }
    let [[leased, timed, Some(_), None], [renewed, same, None, Some(_)]] = ends[..] else {
        panic!("{ends:?}");
    };
    assert!(leased.is_some() && renewed > leased && timed.is_some() && same == timed, "{ends:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_were_removed_between_backups_stay_removed() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let [bucket, work] = ["bucket", "work"].map(|name| client.stream(name));
    let (options, extras) =
        (StreamOptions::default(), Extras { per_subject_max: 1, ..Extras::default() });
    bucket.pull_command(PullOp::Configure { options, extras, creates: true }).await.unwrap();
    work.create(StreamOptions { retention: Retention::Work, ..options }).await.unwrap();
    expect(&cluster, "stream create parted --partitions=2", 0, "").await;
    let put = async |subject: &'static str, bytes| {
        let message = NewMessage {
            subject: subject.into(),
            body: noise(1, bytes).into(),
            ..NewMessage::default()
        };
        let publish = PullOp::Publish(vec![Conditional { message, ..Conditional::default() }]);
        bucket.pull_command(publish).await.unwrap();
    };
    let mut seen = Vec::new();
    for link in 0..4_u64 {
        work.publish_all(vec![NewMessage::default(); 2]).await.unwrap();
        expect(&cluster, &format!("stream publish parted {link} --key=a"), 0, "").await;
        if link == 0 {
            put("large", 50_000).await;
            put("deleted", 1).await;
        } else if link == 2 {
            bucket.pull_command(PullOp::Remove { from: 2, before: 3, filter: None }).await.unwrap();
            let mut worker = work.consumer("c").ttl(LONG).start().await.unwrap();
            let _unacknowledged = worker.next().await;
            worker.next().await.unwrap().unwrap().ack().await.unwrap();
        }
        put("overwritten", 1).await;
        let after = link.checked_sub(1).map(|it| format!(" --after {it}")).unwrap_or_default();
        expect(&cluster, &format!("backup create {link}{after}"), 0, "").await;
        let bytes = bytes_in(&cluster.folder().join(link.to_string())).len();
        assert_eq!(bytes > 50_000, link % 2 == 0, "backup {link} has {bytes} bytes");
        seen.push([messages(&bucket).await, messages(&work).await]);
    }
    for (link, expected) in seen.iter().enumerate() {
        expect(&cluster, &format!("backup restore {link} --replace"), 0, "").await;
        let client = cluster.client(LONG).await;
        eventually("the restore has repeated all removals", LONG, async || {
            let found =
                [messages(&client.stream("bucket")).await, messages(&client.stream("work")).await];
            (found == *expected).ok_or(format!("backup {link} differs"))
        })
        .await;
    }
    expect(&cluster, "stream read parted", 0, "0\n1\n2\n3\n").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removal_during_a_backup_brings_no_displaced_message_back() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let bucket = client.stream("bucket");
    let (options, extras) =
        (StreamOptions::default(), Extras { per_subject_max: 1, ..Extras::default() });
    bucket.pull_command(PullOp::Configure { options, extras, creates: true }).await.unwrap();
    let put = async |subject: &'static str| {
        let message = NewMessage { subject: subject.into(), ..NewMessage::default() };
        let publish = PullOp::Publish(vec![Conditional { message, ..Conditional::default() }]);
        bucket.pull_command(publish).await.unwrap();
    };
    let [first, second] = ["first", "second"].map(|name| cluster.folder().join(name));
    put("kept").await;
    put("overwritten").await;
    client.backup(&first).create(Interrupted::Continue).await.unwrap();
    put("overwritten").await;

    // The first bytes are those of the new message, which is copied after the snapshot.
    let (stream, once) = (client.stream("bucket"), Once::new());
    let backup = client.backup(&second).after(&first).on_progress(move |progress| {
        if let Progress::Bytes(_) = progress {
            let remove = stream.pull_command(PullOp::Remove { from: 3, before: 4, filter: None });
            once.call_once(|| drop(block_in_place(|| Handle::current().block_on(remove)).unwrap()));
        }
    });
    backup.create(Interrupted::Continue).await.unwrap();
    client.backup(&second).restore(Existing::Replace, Users::IntoNewCluster).await.unwrap();
    let restored = messages(&cluster.client(LONG).await.stream("bucket")).await;
    assert_eq!(Vec::from_iter(restored.iter().map(|message| message.offset)), [1, 3]);
}
