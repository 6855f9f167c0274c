//! Backups beside applications that never pause.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::time::Duration;

use atoll_client::backup::{Existing, Interrupted, Progress, Users};
use atoll_client::pull::{Conditional, Extras, Keep, PullOp, PullOptions, Rollup, Start};
use atoll_client::{Bytes, Client, KeyspaceSpec, NewMessage, PutOp, Stream, StreamOptions};
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::harness::{Cluster, eventually, within};

const LONG: Duration = Duration::from_secs(60);
/// The messages that the bucket begins with.
const FILLED: u64 = 2400;

async fn create(
    client: &Client,
    name: &'static str,
    options: StreamOptions,
    extras: Extras,
) -> Stream {
    let stream = client.stream(name);
    stream.pull_command(PullOp::Configure { options, extras, creates: true }).await.unwrap();
    stream
}

fn message(subject: impl Into<Bytes>, bytes: usize, rollup: Rollup) -> Conditional {
    let (subject, body) = (subject.into(), vec![7; bytes].into());
    let message = NewMessage { subject, body, ..NewMessage::default() };
    Conditional { message, rollup, ..Conditional::default() }
}

fn consumer(name: String, idle_ms: u64) -> PullOp {
    let options = PullOptions { idle_ms, wait_ms: vec![1000], ..PullOptions::default() };
    PullOp::PutConsumer { name: name.into(), options, start: Start::Offset(0), replaces: None }
}

/// The edits of the bucket go in a cycle of four. Two overwrite a subject, of which the second
/// displaces an older message. The others are a deletion and a purge.
fn edit(step: u64) -> PullOp {
    let (cycle, publish) = (step / 4, |it| PullOp::Publish(vec![it]));
    let subject = format!("s{}", 1 + cycle % (FILLED - 1));
    let last = FILLED + 3 * cycle + 2;
    match step % 4 {
        0 | 1 => publish(message(subject, 1, Rollup::None)),
        2 => PullOp::Remove { from: last, before: last + 1, filter: None },
        _ => publish(message("guest", 1, Rollup::Subject)),
    }
}

async fn filled_bucket(client: &Client, name: &'static str, bytes: usize) -> Stream {
    let extras = Extras { per_subject_max: 2, allows_rollup: true, ..Extras::default() };
    let bucket = create(client, name, StreamOptions::default(), extras).await;
    for first in (0..FILLED).step_by(100) {
        let some = (first..first + 100).map(|n| message(format!("s{n}"), bytes, Rollup::None));
        bucket.pull_command(PullOp::Publish(some.collect())).await.unwrap();
    }
    bucket
}

async fn offsets(stream: &Stream) -> Vec<u64> {
    let (mut reader, mut all) = (stream.read().start(), Vec::new());
    while let Some(message) = reader.next().await {
        all.push(message.unwrap().offset);
    }
    all
}

async fn steps(client: &Client) -> u64 {
    let found = client.keyspace("default").get("steps").await.unwrap();
    found.map_or(0, |kv| str::from_utf8(&kv.value).unwrap().parse().unwrap())
}

/// Starts an application that repeats its step until the set is dropped.
fn repeat<F: Future<Output = ()> + Send>(
    applications: &mut JoinSet<()>,
    client: &Client,
    step: impl Fn(Client, u64) -> F + Send + 'static,
) {
    let client = client.clone();
    applications.spawn(async move {
        for number in 0.. {
            step(client.clone(), number).await;
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn edited_stream_is_copied_once_and_fits_the_keys() {
    let cluster = Cluster::start(1, &[]).await;
    let (client, mut applications) = (cluster.client(LONG).await, JoinSet::new());
    filled_bucket(&client, "bucket", 4000).await;
    repeat(&mut applications, &client, |client, step| async move {
        client.stream("bucket").pull_command(edit(step)).await.unwrap();
        client.keyspace("default").put("steps", (step + 1).to_string()).await.unwrap();
    });
    eventually("the edits run", LONG, async || {
        (steps(&client).await > 4).then_some(()).ok_or(String::new())
    })
    .await;
    let folder = cluster.folder().join("backup");
    client.backup(&folder).rate_limit(4 << 20).create(Interrupted::Restart).await.unwrap();
    assert!(applications.try_join_next().is_none(), "no write failed");
    applications.shutdown().await;
    assert!(folder.join("messages-1").exists(), "the first copy was kept");

    client.backup(&folder).restore(Existing::Replace, Users::IntoNewCluster).await.unwrap();
    let client = cluster.client(LONG).await;
    let (restored, steps) = (offsets(&client.stream("bucket")).await, steps(&client).await);
    let model = filled_bucket(&client, "model", 1).await;
    for step in 0..steps {
        model.pull_command(edit(step)).await.unwrap();
    }
    // The moment may lie between an edit and its put.
    if offsets(&model).await != restored {
        model.pull_command(edit(steps)).await.unwrap();
        assert_eq!(offsets(&model).await, restored, "after {steps} steps");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_is_made_while_things_expire_and_streams_come_and_go() {
    let cluster = Cluster::start(1, &[]).await;
    let (client, mut applications) = (cluster.client(LONG).await, JoinSet::new());
    let options = StreamOptions { max_age_ms: Some(2500), ..StreamOptions::default() };
    let aging = create(&client, "aging", options, Extras::default()).await;
    aging.pull_command(consumer("idle".to_owned(), 0)).await.unwrap();
    let extras = Extras { keep: Keep::WhileWanted, ..Extras::default() };
    create(&client, "wanted", StreamOptions::default(), extras).await;
    repeat(&mut applications, &client, |client, step| async move {
        let publish = PullOp::Publish(vec![message("a", 10, Rollup::None)]);
        client.stream("aging").pull_command(publish).await.unwrap();
        // The stream may have reached its limit of consumers.
        let _ = client.stream("wanted").pull_command(consumer(format!("c{step}"), 2500)).await;
    });
    repeat(&mut applications, &client, |client, step| async move {
        let keyspace = client.keyspace("default");
        let (id, _) = keyspace.leases().grant_only(None, Duration::from_secs(2)).await.unwrap();
        let put = PutOp { key: format!("k{step}").into(), lease: Some(id), ..PutOp::default() };
        // The lease may have ended already.
        let _ = keyspace.put_with(put).await;
    });
    repeat(&mut applications, &client, |client, step| async move {
        let stream = client.stream(format!("brief{step}"));
        stream.create_with_partitions(StreamOptions::default(), 2).await.unwrap();
        stream.publish(NewMessage::default()).await.unwrap();
        stream.delete().await.unwrap();
    });
    eventually("messages grow old", LONG, async || {
        (aging.describe().await.unwrap().first > 1).then_some(()).ok_or(String::new())
    })
    .await;
    let backup = client.backup(cluster.folder().join("backup"));
    backup.create(Interrupted::Restart).await.unwrap();
    assert!(applications.try_join_next().is_none(), "no write failed");
    applications.shutdown().await;

    backup.restore(Existing::Replace, Users::IntoNewCluster).await.unwrap();
    let client = cluster.client(LONG).await;
    let wanted = client.stream("wanted");
    let consumers = wanted.info().await.unwrap().consumers.len() as u64;
    assert_eq!(wanted.describe().await.unwrap().consumers, consumers, "all are pull consumers");
    assert_eq!(client.stream("aging").describe().await.unwrap().consumers, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_ends_although_a_keyspace_is_replaced_in_every_attempt() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    client.keyspace("default").put("kept", "1").await.unwrap();
    client.create_keyspace(&KeyspaceSpec::new("result")).await.unwrap();
    let (application, runtime) = (client.clone(), tokio::runtime::Handle::current());
    let replace = move |progress: Progress<'_>| {
        let replace = async {
            application.drop_keyspace("result").await.unwrap();
            application.create_keyspace(&KeyspaceSpec::new("result")).await.unwrap();
        };
        if matches!(progress, Progress::Keyspace("result")) {
            tokio::task::block_in_place(|| runtime.block_on(replace));
        }
    };
    let backup = client.backup(cluster.folder().join("backup"));
    let saved = backup.clone().on_progress(replace).create(Interrupted::Restart).await.unwrap();
    let [warning] = &saved.warnings[..] else { panic!("{saved:?}") };
    assert!(warning.starts_with("keyspace result is left out"), "{warning}");

    client.keyspace("default").delete("kept").await.unwrap();
    backup.restore(Existing::Replace, Users::IntoNewCluster).await.unwrap();
    assert!(cluster.client(LONG).await.keyspace("default").get("kept").await.unwrap().is_some());
}

/// Starts a node whose responses reach each connection at `rate` bytes per second. The receiver has
/// the most bytes that one connection has received.
async fn start_behind_slow_link(rate: u32) -> (Cluster, watch::Receiver<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut cluster = Cluster::prepare(1, &["--lanes=1"]);
    cluster.tell_client_port(1, listener.local_addr().unwrap().port());
    let (address, (most, received)) = (cluster.client_address(1), watch::channel(0));
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, address.clone(), rate, most.clone()));
        }
    });
    cluster.start_all();
    cluster.ready().await;
    (cluster, received)
}

async fn relay(
    mut client: TcpStream,
    address: String,
    rate: u32,
    most: watch::Sender<usize>,
) -> std::io::Result<()> {
    let mut node = TcpStream::connect(address).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let ((mut requests, mut to_client), (mut responses, mut to_node)) =
        (client.split(), node.split());
    let respond = async {
        let (mut buffer, mut total) = (vec![0; 16 << 10], 0);
        while let count @ 1.. = responses.read(&mut buffer).await? {
            // This is the link's speed, not a wait for an event.
            tokio::time::sleep(Duration::from_secs(count as u64) / rate).await;
            to_client.write_all(&buffer[..count]).await?;
            total += count;
            most.send_modify(|most| *most = total.max(*most));
        }
        Ok(())
    };
    tokio::select! {
        ended = respond => ended,
        ended = tokio::io::copy(&mut requests, &mut to_node) => ended.map(drop),
    }
}

/// Publishes a message, and then counts it in a key.
async fn publish_and_count(client: &Client, stream: String, bytes: usize, step: u64) {
    let message = NewMessage { body: vec![7; bytes].into(), ..NewMessage::default() };
    client.stream(stream).publish(message).await.unwrap();
    client.keyspace("default").put("steps", (step + 1).to_string()).await.unwrap();
}

/// Makes a backup beside the application and restores it. The messages of the streams `s0` to `s5`
/// must then fit their count.
async fn check_backup(cluster: &Cluster, mut applications: JoinSet<()>) {
    let backup = cluster.client(LONG).await.backup(cluster.folder().join("backup"));
    let saved = within("the backup ends", 3 * LONG, backup.create(Interrupted::Restart)).await;
    assert!(saved.unwrap().warnings.is_empty());
    assert!(applications.try_join_next().is_none(), "no write failed");
    applications.shutdown().await;
    backup.restore(Existing::Replace, Users::IntoNewCluster).await.unwrap();
    let (client, mut messages) = (cluster.client(LONG).await, 0);
    for number in 0..6 {
        let info = client.stream(format!("s{number}")).info().await.unwrap();
        messages += info.next - info.first;
    }
    // The moment may lie between a message and its put.
    let steps = steps(&client).await;
    assert!(steps > 0 && (steps..=steps + 1).contains(&messages), "{steps} steps, {messages}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_ends_although_messages_arrive_faster_than_it_reads() {
    const BYTES: usize = 64 << 10;
    let (cluster, received) = start_behind_slow_link(1 << 20).await;
    let (client, mut applications) = (cluster.client(LONG).await, JoinSet::new());
    for number in 0..6 {
        client.stream(format!("s{number}")).create(StreamOptions::default()).await.unwrap();
    }
    // It begins with ten messages, and publishes two bytes for each one that the backup reads.
    repeat(&mut applications, &client, move |client, step| {
        let mut received = received.clone();
        async move {
            let is_due = |read: &usize| step as usize * BYTES < 10 * BYTES + 2 * read;
            drop(received.wait_for(is_due).await.unwrap());
            publish_and_count(&client, "s0".to_owned(), BYTES, step).await;
        }
    });
    eventually("the messages are there", LONG, async || {
        (steps(&client).await >= 10).then_some(()).ok_or(String::new())
    })
    .await;
    check_backup(&cluster, applications).await;
}

/// A read of all streams of [`start_with_many_streams`] has about this many bytes.
const READ_BYTES: usize = 128 << 10;

/// Starts a node with so many streams that a read of them all takes two seconds.
async fn start_with_many_streams() -> (Cluster, Client, watch::Receiver<usize>) {
    let (cluster, received) = start_behind_slow_link(64 << 10).await;
    let client = cluster.client(LONG).await;
    let add_stream = async |number| {
        let stream = client.stream(format!("s{number}"));
        stream.create(StreamOptions::default()).await.unwrap();
        stream.pull_command(consumer("c".repeat(250), 0)).await.unwrap();
    };
    join_all((0..200).map(add_stream)).await;
    publish_and_count(&client, "s0".to_owned(), 1, 0).await;
    (cluster, client, received)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_ends_although_a_read_of_all_streams_outlasts_the_delay_of_writes() {
    let ((cluster, client, received), mut applications) =
        (start_with_many_streams().await, JoinSet::new());
    // During each of the first reads, it turns to a stream that has been idle.
    repeat(&mut applications, &client, move |client, step| {
        let stream = format!("s{}", (*received.borrow() / READ_BYTES).min(5));
        async move { publish_and_count(&client, stream, 1, step + 1).await }
    });
    check_backup(&cluster, applications).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_with_short_rounds_keeps_a_message_that_is_removed_after_its_moment() {
    let ((cluster, client, _), mut applications) =
        (start_with_many_streams().await, JoinSet::new());
    let extras = Extras { per_subject_max: 1, ..Extras::default() };
    let bucket = create(&client, "bucket", StreamOptions::default(), extras).await;
    let overwrite = || PullOp::Publish(vec![message("a", 1, Rollup::None)]);
    bucket.pull_command(overwrite()).await.unwrap();
    repeat(&mut applications, &client, move |client, _| async move {
        client.stream("bucket").pull_command(overwrite()).await.unwrap();
    });
    check_backup(&cluster, applications).await;
    assert_eq!(offsets(&cluster.client(LONG).await.stream("bucket")).await.len(), 1);
}
