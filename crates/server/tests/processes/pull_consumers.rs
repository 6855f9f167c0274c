//! The client's calls behind JetStream's API: long polls, splits and both kinds of backup.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::time::Duration;

use atoll_client::pull::{
    Acks, Conditional, Extras, Keep, PullOp, PullOptions, Scanned, Seen, Select, Start, Verdict,
};
use atoll_client::{Bytes, Code, Message, NewMessage, Stream, StreamOptions};
use tokio::time::Instant;

use crate::harness::{Cluster, done};

const LONG: Duration = Duration::from_secs(60);

async fn scan(stream: &Stream, unless: Option<Seen>, wait: Duration) -> Option<Scanned> {
    stream.scan(Select::Consumer("c".into()), 0, 9, unless, Instant::now() + wait).await.unwrap()
}

async fn publish(stream: &Stream, subjects: &[&'static str]) {
    let one = |subject: &&'static str| {
        let message = NewMessage { subject: (*subject).into(), ..NewMessage::default() };
        Conditional { message, ..Conditional::default() }
    };
    stream.pull_command(PullOp::Publish(subjects.iter().map(one).collect())).await.unwrap();
}

async fn put(stream: &Stream, name: &'static str, options: PullOptions) {
    let (name, start) = (name.into(), Start::Offset(0));
    let put = PullOp::PutConsumer { name, options, start, replaces: None };
    stream.pull_command(put).await.unwrap();
}

fn offsets(messages: &[Message]) -> Vec<u64> {
    messages.iter().map(|message| message.offset).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scan_waits_through_messages_for_other_consumers() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = cluster.client(LONG).await.stream("orders");
    let (options, extras) = (StreamOptions::default(), Extras::default());
    stream.pull_command(PullOp::Configure { options, extras, creates: true }).await.unwrap();
    let (filters, wait_ms) = (vec!["a.*".into()], vec![3_600_000]);
    put(&stream, "c", PullOptions { filters, wait_ms, ..PullOptions::default() }).await;
    let seen = Some(scan(&stream, None, LONG).await.unwrap().seen);

    publish(&stream, &["b.x", "a"]).await;
    assert_eq!(scan(&stream, seen, Duration::from_millis(100)).await, None);
    let (page, ()) = tokio::join!(scan(&stream, seen, LONG), async {
        for subject in ["b.x", "b.y", "a.x"] {
            publish(&stream, &[subject]).await;
        }
    });
    assert_eq!(offsets(&page.unwrap().fresh), [5]);

    // A match behind more messages than the leader looks at is not missed.
    let seen = Some(scan(&stream, None, LONG).await.unwrap().seen);
    publish(&stream, &[["b.x"; 300].as_slice(), &["a.y"]].concat()).await;
    assert_eq!(offsets(&scan(&stream, seen, LONG).await.unwrap().fresh), [5, 306]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pull_consumers_survive_a_split_and_both_kinds_of_backup() {
    let (mut source, target) = (Cluster::start(1, &[]).await, Cluster::start(1, &[]).await);
    let client = source.client(LONG).await;
    let (stream, options) = (client.stream("orders"), StreamOptions::default());
    let extras = Extras { keep: Keep::WhileWanted, metadata: "{}".into(), ..Extras::default() };
    let create = PullOp::Configure { options, extras: extras.clone(), creates: true };
    stream.pull_command(create).await.unwrap();
    stream.claim_subjects(&["a.>"], false, |_| Ok(())).await.unwrap();
    let other = stream.claim_subjects(&["b.>"], false, |_| Ok(())).await;
    assert_eq!(other.unwrap_err().code, Code::PreconditionFailed);
    client.stream("other").create(options).await.unwrap();
    let overlap = client.stream("other").claim_subjects(&["*.x"], false, |_| Ok(())).await;
    assert_eq!(overlap.unwrap_err().code, Code::AlreadyExists);
    let (filters, wait_ms) = (vec!["a.*".into()], vec![3_600_000]);
    let durable = PullOptions { filters, wait_ms, target: "in".into(), ..PullOptions::default() };
    put(&stream, "c", durable.clone()).await;
    let (filters, acks) = (vec!["none".into()], Acks::None);
    put(&stream, "reader", PullOptions { filters, acks, idle_ms: 3_600_000, ..Default::default() })
        .await;

    let seen = Some(scan(&stream, None, LONG).await.unwrap().seen);
    assert_eq!(scan(&stream, seen, Duration::from_millis(100)).await, None);
    let (page, ()) = tokio::join!(scan(&stream, seen, LONG), async {
        client.split("default", "m").await.unwrap();
        publish(&stream, &["a.x", "a.y", "unwanted", "a.x"]).await;
    });
    let Scanned { seen: Seen { version, .. }, fresh, resume: cursor, .. } = page.unwrap();
    assert_eq!(offsets(&fresh), [1, 2, 4]);
    let take = PullOp::Take { consumer: "c".into(), version, offsets: offsets(&fresh), cursor };
    stream.pull_command(take).await.unwrap();
    let settle = PullOp::Settle { consumer: "c".into(), verdicts: vec![(2, Verdict::Ack)] };
    stream.pull_command(settle).await.unwrap();
    publish(&stream, &["a.z", "unwanted"]).await;

    let path = |name: &str| target.folder().join(name).display().to_string();
    done(&source, &["backup", "create", &path("online")]).await;
    source.kill_node(1);
    let data = source.data(1).display().to_string();
    done(&source, &["backup", "create", &path("offline"), "--from-data", &data]).await;
    for name in ["online", "offline"] {
        let manifest = std::fs::read_to_string(path(name) + "/backup.json").unwrap();
        assert!(manifest.contains("\"version\": 4"), "{manifest}");
        done(&target, &["backup", "restore", &path(name), "--replace"]).await;
        let client = target.client(LONG).await;
        let stream = client.stream("orders");
        let described = stream.describe().await.unwrap();
        assert_eq!(
            (described.extras, described.messages, described.next),
            (Some(extras.clone()), 3, 7)
        );
        let consumers = stream.pull_consumers(Bytes::new(), 9).await.unwrap();
        let consumers: Vec<_> = consumers.iter().map(|it| (&it.options, it.sequence)).collect();
        assert_eq!(consumers, [(&durable, 3)]);
        let page = scan(&stream, None, LONG).await.unwrap();
        assert_eq!((offsets(&page.due), offsets(&page.fresh)), (vec![1, 4], vec![5]));
        assert_eq!(stream.last_of("a.x".into()).await.unwrap().unwrap().offset, 4);
        let counts = stream.subject_counts(">".into(), Bytes::new()).await.unwrap();
        assert_eq!(counts, (vec![("a.x".into(), 2), ("a.z".into(), 1)], None));
        let targets = client.keyspace("default").push_targets(vec!["in".into()]).await.unwrap();
        assert_eq!(targets.iter().map(|it| &it.stream).collect::<Vec<_>>(), ["orders"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_keeps_the_delayed_messages_that_a_pull_consumer_has_passed() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = cluster.client(LONG).await.stream("orders");
    let (options, extras) = (StreamOptions::default(), Extras::default());
    stream.pull_command(PullOp::Configure { options, extras, creates: true }).await.unwrap();
    put(&stream, "c", PullOptions { wait_ms: vec![3_600_000], ..PullOptions::default() }).await;
    let message = NewMessage { subject: "a".into(), delay_ms: 3_600_000, ..NewMessage::default() };
    let delayed = Conditional { message, ..Conditional::default() };
    stream.pull_command(PullOp::Publish(vec![delayed])).await.unwrap();
    publish(&stream, &["b"]).await;
    let version = scan(&stream, None, LONG).await.unwrap().seen.version;
    let take = PullOp::Take { consumer: "c".into(), version, offsets: vec![1, 2], cursor: 3 };
    stream.pull_command(take).await.unwrap();

    let path = cluster.folder().join("backup").display().to_string();
    done(&cluster, &["backup", "create", &path]).await;
    done(&cluster, &["backup", "restore", &path, "--replace"]).await;
    let info = cluster.client(LONG).await.stream("orders").info().await.unwrap();
    assert_eq!(info.consumers[0].unacknowledged, [1, 2]);
}
