//! Backups beside applications that never pause.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use atoll_base::Timestamp;
use atoll_client::backup::{Backup, Existing, Interrupted, Progress, Users};
use atoll_client::pull::{Conditional, Extras, Keep, PullOp, PullOptions, Rollup, Start};
use atoll_client::{
    Bytes, Client, Code, ConsumerPosition, KeyspaceSpec, LoadData, Message, NewMessage, NodeId,
    PutOp, Retention, Revision, Role, Stream, StreamOptions,
};
use futures_util::future::join_all;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{JoinSet, block_in_place};

use crate::auth::enable;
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

async fn messages(stream: &Stream) -> Vec<Message> {
    let (mut reader, mut all) = (stream.read().start(), Vec::new());
    while let Some(message) = reader.next().await {
        all.push(message.unwrap());
    }
    all
}

async fn offsets(stream: &Stream) -> Vec<u64> {
    messages(stream).await.iter().map(|message| message.offset).collect()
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
        for number in 0..u64::MAX {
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
    eventually("the edits run", LONG, async || (steps(&client).await > 4).ok_or(String::new()))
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
        (aging.describe().await.unwrap().first > 1).ok_or(String::new())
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
    let (application, runtime) = (client.clone(), Handle::current());
    let replace = move |progress: Progress<'_>| {
        let replace = async {
            application.drop_keyspace("result").await.unwrap();
            application.create_keyspace(&KeyspaceSpec::new("result")).await.unwrap();
        };
        if matches!(progress, Progress::Keyspace("result")) {
            block_in_place(|| runtime.block_on(replace));
        }
    };
    let backup = client.backup(cluster.folder().join("backup"));
    let saved = backup.clone().on_progress(replace).create(Interrupted::Restart).await.unwrap();
    let [warning] = &saved.warnings[..] else { panic!("{saved:?}") };
    assert!(warning.starts_with("keyspace result is left out"), "{warning}");

    client.keyspace("default").delete("kept").await.unwrap();
    backup.allow_incomplete().restore(Existing::Replace, Users::IntoNewCluster).await.unwrap();
    assert!(cluster.client(LONG).await.keyspace("default").get("kept").await.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unacknowledged_messages_that_exceed_one_request_are_restored() {
    // Such an offset has nine bytes, so 100 consumers with 1,200 of them have over 1 MiB.
    const FIRST: u64 = 1 << 60;
    let source = Cluster::start(1, &[]).await;
    let (client, stream) = (source.client(LONG).await, Bytes::from("work"));
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    let message = |offset| {
        let NewMessage { subject, key, headers, body, .. } = NewMessage::default();
        Message { offset, appended_at: Timestamp(1), subject, key, headers, body, delay_ms: 0 }
    };
    let position = |number| ConsumerPosition {
        name: format!("c{number:02}").into(),
        by_key: true,
        tries: 3,
        hold_ms: 0,
        cursor: FIRST + 1300,
        unacknowledged: (FIRST + number..).take(1200).collect(),
    };
    let consumers: Vec<_> = (0..100).map(position).collect();
    let messages = (FIRST..FIRST + 1400).map(message).collect();
    let loader = client.keyspace("default").loader(Revision(2)).await.unwrap();
    for data in [
        LoadData::Stream { stream: stream.clone(), options, first: FIRST },
        LoadData::Messages { stream: stream.clone(), messages },
        LoadData::Consumers { stream, consumers: consumers.clone() },
    ] {
        loader.load(data).await.unwrap();
    }

    let loaded = client.stream("work").info().await.unwrap().consumers;
    assert!(loaded.into_iter().map(ConsumerPosition::from).eq(consumers));
    let [saved, saved_again] = ["saved", "again"].map(|name| source.folder().join(name));
    client.backup(&saved).create(Interrupted::Restart).await.unwrap();

    let target = Cluster::start(1, &["--message-bytes-max=1MiB"]).await;
    let client = target.client(LONG).await;
    client.backup(&saved).restore(Existing::Refuse, Users::IntoNewCluster).await.unwrap();
    client.backup(&saved_again).create(Interrupted::Restart).await.unwrap();
    let positions = |folder: &Path| std::fs::read(folder.join("consumers-default")).unwrap();
    assert!(positions(&saved) == positions(&saved_again), "the consumers have their positions");
    let restored = client.stream("work");
    assert_eq!(restored.info().await.unwrap_err().code, Code::TooLarge);
    assert_eq!(restored.counts().await.unwrap().0.info.consumers[99].waiting, 1300);
    // All consumers have acknowledged only the message before their cursor.
    let kept: Vec<_> = (FIRST..FIRST + 1400).filter(|offset| *offset != FIRST + 1299).collect();
    eventually("the acknowledged message is removed", LONG, async || {
        (offsets(&restored).await == kept).ok_or(String::new())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_that_wait_on_disk_are_restored() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let stream = client.stream("mail");
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    stream.create(options).await.unwrap();
    let mut worker = stream.consumer("c").by_key().start().await.unwrap();
    let message = |(key, delay_ms): (&'static str, u64)| NewMessage {
        key: key.into(),
        delay_ms,
        ..NewMessage::default()
    };
    let messages = [("a", 86_400_000), ("a", 0), ("b", 0)].map(message);
    stream.publish_all(messages.into()).await.unwrap();
    worker.next().await.unwrap().unwrap().ack().await.unwrap();
    worker.close().await.unwrap();
    assert_eq!(stream.info().await.unwrap().consumers[0].unacknowledged, [1, 2]);

    let backup = client.backup(cluster.folder().join("backup"));
    backup.clone().create(Interrupted::Restart).await.unwrap();
    backup.restore(Existing::Replace, Users::IntoNewCluster).await.unwrap();
    let restored = cluster.client(LONG).await.stream("mail").info().await.unwrap().consumers;
    assert_eq!((&restored[0].unacknowledged[..], restored[0].delayed), (&[1, 2][..], 1));
}

/// The connections of the clients to a node.
#[derive(Clone, Default)]
struct Link {
    /// The bytes per second at which responses reach each connection; 0 is unlimited.
    rate: Arc<AtomicU32>,
    /// The most bytes that one connection has received at a limited rate.
    received: watch::Sender<usize>,
}

async fn start_behind_link() -> (Cluster, Client, Link) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut cluster = Cluster::prepare(1, &["--lanes=1"]);
    cluster.tell_client_port(1, listener.local_addr().unwrap().port());
    let (address, link) = (cluster.client_address(1), Link::default());
    let shared = link.clone();
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            tokio::spawn(relay(client, address.clone(), shared.clone()));
        }
    });
    cluster.start_all();
    cluster.ready().await;
    let client = cluster.client(LONG).await;
    (cluster, client, link)
}

async fn relay(mut client: TcpStream, address: String, link: Link) -> std::io::Result<()> {
    let mut node = TcpStream::connect(address).await?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let ((mut requests, mut to_client), (mut responses, mut to_node)) =
        (client.split(), node.split());
    let respond = async {
        let (mut buffer, mut total) = (vec![0; 16 << 10], 0);
        while let count @ 1.. = responses.read(&mut buffer).await? {
            if let rate @ 1.. = link.rate.load(Relaxed) {
                // This is the link's speed, not a wait for an event.
                tokio::time::sleep(Duration::from_secs(count as u64) / rate).await;
                total += count;
                link.received.send_modify(|most| *most = total.max(*most));
            }
            to_client.write_all(&buffer[..count]).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = respond => ended,
        ended = tokio::io::copy(&mut requests, &mut to_node) => ended.map(drop),
    }
}

/// A message of at least eight bytes that begins with its number.
fn numbered(number: u64, bytes: usize) -> NewMessage {
    let mut body = number.to_le_bytes().to_vec();
    body.resize(bytes, 7);
    NewMessage { body: body.into(), ..NewMessage::default() }
}

async fn numbers(stream: &Stream) -> Vec<u64> {
    let number = |it: &Message| u64::from_le_bytes(it.body[..8].try_into().unwrap());
    messages(stream).await.iter().map(number).collect()
}

/// One transaction that publishes the number of a step, and counts the step in a key.
async fn publish_and_count(client: &Client, streams: Range<usize>, bytes: usize, step: u64) {
    let txn = client.keyspace("default").txn().put("steps", (step + 1).to_string());
    let txn = streams.fold(txn, |txn, at| txn.publish(format!("s{at}"), numbered(step, bytes)));
    txn.commit().await.unwrap();
}

/// Beside the application, makes a backup at the link's `rate` and then an incremental one at full
/// speed. Restores each, and has `check` compare the streams with the restored count of steps.
async fn check_backups(
    (cluster, link, rate): (&Cluster, &Link, u32),
    mut applications: JoinSet<()>,
    check: impl AsyncFn(&Client, u64),
) {
    let client = cluster.client(LONG).await;
    let [full, next] = ["full", "next"].map(|name| cluster.folder().join(name));
    let backups = [client.backup(&full), client.backup(next).after(&full)];
    for (backup, rate) in backups.iter().zip([rate, 0]) {
        link.rate.store(rate, Relaxed);
        let saved = within("the backup ends", 3 * LONG, backup.create(Interrupted::Restart)).await;
        assert!(saved.unwrap().warnings.is_empty());
    }
    assert!(applications.try_join_next().is_none(), "no write failed");
    applications.shutdown().await;
    for backup in backups {
        backup.restore(Existing::Replace, Users::IntoNewCluster).await.unwrap();
        let client = cluster.client(LONG).await;
        check(&client, steps(&client).await).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_ends_although_messages_come_and_go_faster_than_it_reads() {
    const BYTES: usize = 64 << 10;
    const KEPT: u64 = 40;
    let ((cluster, client, link), mut applications) = (start_behind_link().await, JoinSet::new());
    let options = StreamOptions { max_messages: Some(KEPT), ..StreamOptions::default() };
    client.stream("s0").create(options).await.unwrap();
    for step in 0..KEPT {
        publish_and_count(&client, 0..1, BYTES, step).await;
    }
    // It publishes two bytes for each one that the backup reads.
    let received = link.received.clone();
    repeat(&mut applications, &client, move |client, step| {
        let mut received = received.subscribe();
        async move {
            drop(received.wait_for(|read| step as usize * BYTES < 2 * read).await.unwrap());
            publish_and_count(&client, 0..1, BYTES, KEPT + step).await;
        }
    });
    check_backups((&cluster, &link, 1 << 20), applications, async |client, steps| {
        assert_eq!(numbers(&client.stream("s0")).await, Vec::from_iter(steps - KEPT..steps));
    })
    .await;
}

/// A read of the positions of so many streams has about `READ_BYTES`.
const STREAMS: usize = 50;
const READ_BYTES: usize = 32 << 10;
/// At this rate, that read takes two seconds.
const SLOW_RATE: u32 = 16 << 10;

async fn add_many_streams(client: &Client) {
    let add_stream = async |number| {
        let stream = client.stream(format!("s{number}"));
        stream.create(StreamOptions::default()).await.unwrap();
        stream.pull_command(consumer("c".repeat(250), 0)).await.unwrap();
    };
    join_all((0..STREAMS).map(add_stream)).await;
}

async fn numbers_of_many_streams(client: &Client) -> Vec<Vec<u64>> {
    let read = async |number| {
        let stream = client.stream(format!("s{number}"));
        assert_eq!(stream.describe().await.unwrap().consumers, 1);
        numbers(&stream).await
    };
    join_all((0..STREAMS).map(read)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_ends_although_a_read_of_the_busy_streams_outlasts_the_delay_of_writes() {
    let ((cluster, client, link), mut applications) = (start_behind_link().await, JoinSet::new());
    add_many_streams(&client).await;
    publish_and_count(&client, 0..STREAMS, 8, 0).await;
    // It writes to all streams eight times during each read of them.
    let received = link.received.clone();
    repeat(&mut applications, &client, move |client, step| {
        let mut received = received.subscribe();
        async move {
            drop(received.wait_for(|read| step as usize * READ_BYTES < 8 * read).await.unwrap());
            publish_and_count(&client, 0..STREAMS, 8, step + 1).await;
        }
    });
    check_backups((&cluster, &link, SLOW_RATE), applications, async |client, steps| {
        assert_eq!(numbers_of_many_streams(client).await, vec![Vec::from_iter(0..steps); STREAMS]);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_ends_although_idle_streams_keep_becoming_busy() {
    let ((cluster, client, link), mut applications) = (start_behind_link().await, JoinSet::new());
    add_many_streams(&client).await;
    publish_and_count(&client, 0..1, 8, 0).await;
    // During each read of all streams, it turns to one that has been idle.
    let received = link.received.clone();
    repeat(&mut applications, &client, move |client, step| {
        let mut received = received.subscribe();
        async move {
            let is_due = |read: &usize| step as usize * READ_BYTES < 256 * read;
            let at = *received.wait_for(is_due).await.unwrap() / READ_BYTES % STREAMS;
            publish_and_count(&client, at..at + 1, 8, step + 1).await;
        }
    });
    check_backups((&cluster, &link, SLOW_RATE), applications, async |client, steps| {
        let mut all = numbers_of_many_streams(client).await.concat();
        all.sort_unstable();
        assert_eq!(all, Vec::from_iter(0..steps));
    })
    .await;
}

/// A page of a backup has one such message.
const LARGE_BYTES: usize = 300 << 10;

/// Publishes the messages 0 to 2, which a backup reads in three pages.
async fn fill_pages(stream: &Stream) {
    for number in 0..3 {
        let message = NewMessage { key: "key".into(), ..numbered(number, LARGE_BYTES) };
        stream.publish(message).await.unwrap();
    }
}

/// Makes a backup that waits for `meanwhile` after the first page of each stream.
/// Returns its notes.
async fn create_around(backup: &Backup, meanwhile: impl Future<Output = ()>) -> Vec<String> {
    let (has_page, mut first_page) = watch::channel(false);
    let (resume, resumed) = watch::channel(false);
    let (note, notes) = std::sync::mpsc::channel();
    let backup = backup.clone().on_progress(move |progress| match progress {
        Progress::Bytes(_) => {
            has_page.send_replace(true);
            let mut resumed = resumed.clone();
            block_in_place(|| drop(Handle::current().block_on(resumed.wait_for(|it| *it))));
        }
        Progress::Note(text) => note.send(text.to_owned()).unwrap(),
        _ => {}
    });
    let create = async move { backup.create(Interrupted::Restart).await.unwrap() };
    let change = async move {
        drop(first_page.wait_for(|it| *it).await.unwrap());
        meanwhile.await;
        resume.send_replace(true);
    };
    let (saved, ()) = tokio::join!(create, change);
    assert_eq!(saved.warnings, [""; 0]);
    notes.try_iter().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_keeps_the_messages_that_are_removed_after_its_moment() {
    let cluster = Cluster::start(1, &[]).await;
    let (client, options) = (cluster.client(LONG).await, StreamOptions::default());
    let names = ["work", "purged", "deleted", "parted"];
    let [work, purged, deleted, parted] = names.map(|name| client.stream(name));
    work.create(StreamOptions { retention: Retention::Work, ..options }).await.unwrap();
    create(&client, "purged", options, Extras::default()).await;
    deleted.create(options).await.unwrap();
    parted.create_with_partitions(options, 2).await.unwrap();
    join_all([&work, &purged, &deleted, &parted].map(fill_pages)).await;
    let backup = client.backup(cluster.folder().join("backup"));
    let notes = create_around(&backup, async {
        parted.delete().await.unwrap();
        deleted.delete().await.unwrap();
        purged.pull_command(PullOp::Remove { from: 1, before: 4, filter: None }).await.unwrap();
        // A worker comes, acknowledges all messages and leaves no trace.
        let mut worker = work.consumer("c").ttl(LONG).start().await.unwrap();
        for _ in 0..3 {
            let delivery = worker.next().await.unwrap().unwrap();
            let txn = client.keyspace("default").txn().ack(&delivery).put("steps", "1");
            txn.commit().await.unwrap();
        }
        worker.close().await.unwrap();
        work.delete_consumer("c").await.unwrap();
        assert_eq!(offsets(&work).await, [0; 0]);
    })
    .await;
    assert_eq!(notes, [""; 0], "the backup has not started over");

    backup.restore(Existing::Replace, Users::IntoNewCluster).await.unwrap();
    let client = cluster.client(LONG).await;
    assert_eq!(steps(&client).await, 0);
    for name in names {
        assert_eq!(numbers(&client.stream(name)).await, [0, 1, 2], "stream {name}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_of_root_keeps_its_moment_while_a_shard_is_split_merged_and_moved() {
    let mut cluster = Cluster::start(1, &[]).await;
    let second = NodeId(cluster.join_node(&cluster.client(LONG).await).await as u64);
    let root = enable(&cluster).await;
    let mut spec = KeyspaceSpec::new("moving");
    (spec.replicas, spec.split_keys) = (Some(1), vec!["m".into()]);
    root.create_keyspace(&spec).await.unwrap();
    let stream = root.keyspace("moving").stream("x");
    stream.create(StreamOptions::default()).await.unwrap();
    fill_pages(&stream).await;
    let backup = root.backup(cluster.folder().join("backup"));
    let notes = create_around(&backup, async {
        stream.publish(numbered(3, 8)).await.unwrap();
        root.merge("moving", "m").await.unwrap();
        let [_, shard] = root.split("moving", "w").await.unwrap();
        let from = shard.members[0].node;
        let to = if from == second { NodeId(1) } else { second };
        root.change_members(to).shard(shard.shard).add(Role::Voter).await.unwrap();
        root.change_members(from).shard(shard.shard).remove().await.unwrap();
    })
    .await;
    assert_eq!(notes, [""; 0], "the backup has not started over");

    backup.restore(Existing::Replace, Users::IntoNewCluster).await.unwrap();
    assert_eq!(numbers(&root.keyspace("moving").stream("x")).await, [0, 1, 2]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_starts_over_after_a_restart_and_obeys_the_rate_limit() {
    let mut cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    client.stream("s0").create(StreamOptions::default()).await.unwrap();
    fill_pages(&client.stream("s0")).await;
    let backup = client.backup(cluster.folder().join("backup"));
    let mut resumed_at = Instant::now();
    let notes = create_around(&backup.clone().rate_limit(3 * LARGE_BYTES as u64), async {
        cluster.kill_node(1);
        cluster.start_all();
        cluster.ready().await;
        publish_and_count(&cluster.client(LONG).await, 0..1, LARGE_BYTES, 3).await;
        resumed_at = Instant::now();
    })
    .await;
    assert!(matches!(&notes[..], [note] if note.ends_with("the backup starts over")), "{notes:?}");
    // The limit allows three of the four messages in a second, and one at once.
    assert!(resumed_at.elapsed() >= Duration::from_secs(1), "{:?}", resumed_at.elapsed());

    backup.restore(Existing::Replace, Users::IntoNewCluster).await.unwrap();
    let client = cluster.client(LONG).await;
    assert_eq!((numbers(&client.stream("s0")).await, steps(&client).await), (vec![0, 1, 2, 3], 4));
}
