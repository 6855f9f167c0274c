//! Jobs, messages, keys and history stay unless they are removed on purpose.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_client::{Code, NewMessage, StreamOptions};

use crate::cli::{Shell, cluster, shell};
use crate::harness::{Cluster, HostFaults, eventually};

const LONG: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_stay_without_a_command_and_a_confirmation() {
    let cluster = cluster().await;
    let sh = shell(&cluster);
    sh.does("stream create mail --work");
    sh.does("stream publish mail order/1 --name first");
    sh.does("put key value");
    sh.refuses("stream consume mail --as sender --drain --", 2, "no command follows");
    sh.refuses("stream consume mail --as sender", 2, "--ack");
    sh.refuses("stream consume mail --as sender --from 2 -- cat", 3, "remove the earlier jobs");
    for line in ["stream delete mail", "stream purge mail", "delete --all", "keyspace drop default"]
    {
        sh.refuses(line, 2, "use --yes to confirm");
    }
    assert!(sh.does("stream jobs mail --state waiting").contains("first"));
    assert_eq!(sh.does("get key").trim(), "value");
    assert_eq!(sh.does("stream consume mail --as sender --limit 1 --ack"), "order/1\n");
    sh.does("stream delete mail");

    sh.does("stream create events");
    sh.does("stream publish events early");
    sh.refuses("stream update events --max-bytes 10", 2, "use --yes to confirm");
    for flags in ["--map= --input=a", "--map=cat --reduce= --input=a", "count --input="] {
        sh.refuses(&format!("job local {flags}"), 2, "a value is required");
    }
    assert_eq!(sh.does("stream consume events --as billing --limit 1 -- cat"), "early");
    sh.does("stream delete events --yes");
}

/// Adds the commands and flags below `path` that say that they remove something, and those with `--yes`.
fn collect(sh: &Shell<'_>, path: &str, removing: &mut Vec<String>, asking: &mut BTreeSet<String>) {
    let removes = |text: &str| {
        ["Delete ", "Remove ", "Drop ", "Discard ", "Revoke "].iter().any(|it| text.starts_with(it))
    };
    let help = sh.does(format!("{path} -h").trim_start());
    let mut is_command = false;
    for line in help.lines() {
        if !line.starts_with(' ') {
            is_command = line.ends_with(':')
                && (line == "Commands:" || path.is_empty() && line != "Options:");
            continue;
        }
        let (name, about) = line.trim().split_once("  ").unwrap_or((line.trim(), ""));
        let flag = name.split(' ').find(|it| it.starts_with("--"));
        let Some(name) = (if is_command { Some(name) } else { flag }) else { continue };
        let full = format!("{path} {name}").trim_start().to_owned();
        removing.extend(removes(about.trim_start()).then(|| full.clone()));
        asking.extend((name == "--yes").then(|| path.to_owned()));
        if is_command && name != "help" {
            collect(sh, &full, removing, asking);
        }
    }
}

#[test]
fn manual_lists_what_removes_data_and_what_asks() {
    let folder = tempfile::tempdir().unwrap();
    let sh = Shell { folder: folder.path(), endpoint: "127.0.0.1:1".to_owned() };
    let (mut removing, mut asking) = (Vec::new(), BTreeSet::new());
    collect(&sh, "", &mut removing, &mut asking);
    let manual = include_str!("../../../../../docs/cli.md");
    let section = manual.split("\n## ").find(|it| it.starts_with("Commands that remove")).unwrap();
    assert!(removing.len() > 20, "{removing:?}");
    removing.retain(|it| !section.contains(&format!("`{it}`")));
    assert_eq!(removing, [""; 0], "the manual lacks these");
    let row = section.lines().find(|it| it.starts_with("| ask |")).unwrap();
    let listed =
        row.split('`').skip(1).step_by(2).map(|it| it.split(" --").next().unwrap().to_owned());
    assert_eq!(asking, listed.collect());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reader_fails_at_a_gap_of_a_plain_stream_only() {
    let cluster = cluster().await;
    let sh = shell(&cluster);
    for (name, flags) in [
        ("log", "--max-messages 1"),
        ("parts", "--max-messages 1 --partitions 1"),
        ("work", "--work"),
    ] {
        sh.does(&format!("stream create {name} {flags}"));
        ["one", "two"]
            .iter()
            .for_each(|body| drop(sh.does(&format!("stream publish {name} {body}"))));
    }
    for name in ["log", "parts"] {
        sh.refuses(&format!("stream read {name} --from 1"), 3, "offset 1 to 1 were removed");
        assert!(sh.does(&format!("stream read {name} --from 1 --skip-removed")).contains("two"));
        assert!(sh.does(&format!("stream read {name}")).contains("two"));
    }
    sh.does("stream consume work --as worker --limit 1 --ack");
    assert_eq!(sh.does("stream read work --from 1"), "two\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn higher_limit_of_history_keeps_the_undo_window() {
    let cluster = cluster().await;
    let sh = shell(&cluster);
    let window = |flags: &[&str]| {
        sh.json(&[&["keyspace", "history", "default"], flags].concat())["undo_window_seconds"]
            .clone()
    };
    assert_eq!(window(&["--max-bytes=80MiB"]), 3600.0);
    assert_eq!(window(&["--max-bytes=90MiB", "--undo-window=0s"]), 0.0);
    assert_eq!(window(&["--keep=1d"]), 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_that_starts_a_year_ahead_expires_nothing() {
    let mut cluster = Cluster::prepare(1, &[]);
    let faults = HostFaults::start(&mut cluster).await;
    let client = cluster.client(LONG).await;
    let (month, keys) = (Duration::from_hours(30 * 24), client.keyspace("default"));
    keys.put_with_ttl("cart", "books", month).await.unwrap();
    let options =
        StreamOptions { max_age_ms: Some(month.as_millis() as u64), ..StreamOptions::default() };
    let events = client.stream("events");
    events.create(options).await.unwrap();
    events.publish(NewMessage::default()).await.unwrap();
    let file = cluster.data(1).join("LAST_RUN");
    eventually("the node has noted the time", LONG, async || match file.metadata() {
        Ok(found) if found.len() > 0 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    cluster.stop_node(1).await;
    faults.set_clock_error(1, 365 * 86_400);
    cluster.start_node(1);
    cluster.ready().await;
    for error in [365 * 86_400, 0] {
        faults.set_clock_error(1, error);
        // Each entry removes what has expired by its time.
        for _ in 0..20 {
            keys.put("other", "").await.unwrap();
        }
        assert!(keys.get("cart").await.unwrap().is_some(), "{error}");
        assert_eq!(events.counts().await.unwrap().0.messages, 1, "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_limit_refuses_messages_while_a_consumer_lacks_the_oldest() {
    let mut cluster = Cluster::prepare_on_disk(1, &[]);
    cluster.start_all();
    cluster.ready().await;
    let (sh, client) = (shell(&cluster), cluster.client(LONG).await);
    sh.does("stream create events");
    sh.does("stream publish events first");
    sh.does("stream consume events --as billing --limit 1 -- true");
    let events = client.stream("events");
    let message = NewMessage { body: vec![0; 1_000_000].into(), ..NewMessage::default() };
    let mut refused = None;
    for _ in 0..1100 {
        if let Err(failure) = events.publish(message.clone()).await {
            refused = Some(failure);
            break;
        }
    }
    let refused = refused.expect("the stream is full");
    assert!(
        refused.code == Code::Overloaded && refused.message.ends_with(": billing"),
        "{refused}"
    );
    let info = events.counts().await.unwrap().0.info;
    assert_eq!((info.first, info.consumers[0].lost), (2, 0));
    assert!(((1 << 30) - 1_001_000..=1 << 30).contains(&info.bytes), "{}", info.bytes);

    sh.does("stream consume events --as billing --limit 2 -- true");
    events.publish(message.clone()).await.unwrap();
    sh.does("stream delete events --consumer billing");
    for _ in 0..3 {
        events.publish(message.clone()).await.unwrap();
    }
}
