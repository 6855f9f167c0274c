//! Streams over real processes, as users of the command line see them: messages that are published,
//! read, processed, and taken over when their worker is killed.

#![allow(clippy::unwrap_used, reason = "a test stops where it is surprised")]

use std::time::Duration;

use atoll_client::{Code, Delivery, NewMessage, Retention, StreamOptions};
use futures_util::future::{join_all, try_join_all};

use crate::harness::{Cluster, Process, Signal, done, eventually, http_get};

const LONG: Duration = Duration::from_secs(60);

/// Runs CLI commands against the cluster.
struct Shell<'c> {
    cluster: &'c Cluster,
    number: u32,
}

impl Shell<'_> {
    fn start(&mut self, args: &[&str]) -> Process {
        self.number += 1;
        let args: Vec<String> = args.iter().map(|&a| a.to_owned()).collect();
        let endpoints = self.cluster.endpoints();
        let variables = [("ATOLL_ENDPOINTS", endpoints.as_str())];
        let name = format!("typed-{}", self.number);
        Process::start_with(self.cluster.folder(), &name, &args, &variables)
    }

    /// Runs a command that must exit with `code`, and returns its output.
    async fn run(&mut self, code: i32, args: &[&str]) -> String {
        let mut process = self.start(args);
        let ended = process.exit_code(LONG).await;
        let said = process.said();
        assert_eq!(ended, code, "{args:?} says {said}");
        said
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_worker_loses_its_message_to_another_one() {
    let cluster = Cluster::start(3, &[]).await;
    let mut shell = Shell { cluster: &cluster, number: 0 };
    let file =
        |name: &str| std::fs::read_to_string(cluster.folder().join(name)).unwrap_or_default();

    shell.run(0, &["stream", "create", "jobs", "--work"]).await;
    for (body, offset) in [("first", "offset 1"), ("second", "offset 2")] {
        let said = shell.run(0, &["stream", "publish", "jobs", body, "--id", body]).await;
        assert!(said.contains(offset), "{said}");
    }
    let said = shell.run(0, &["stream", "publish", "jobs", "again", "--id", "first"]).await;
    assert!(said.contains("offset 1, published before"), "{said}");

    // It has the first message and works until the file is gone. Its lease ends 2 seconds after it
    // was killed.
    let script = "cat > taken; while test -e taken; do sleep 0.05; done";
    let consume = ["stream", "consume", "jobs", "--as", "mailer", "--ttl", "2", "--", "sh", "-c"];
    let mut killed = shell.start(&[&consume[..], &[script]].concat());
    eventually("a worker has the message", LONG, async || match &*file("taken") {
        "first" => Ok(()),
        other => Err(other.to_owned()),
    })
    .await;
    killed.kill();

    let script = "cat >> done; echo \" $ATOLL_OFFSET $ATOLL_FAILURES\" >> done";
    let limited = [&consume[..7], &["-n", "2", "--", "sh", "-c", script]].concat();
    shell.run(0, &limited).await;
    assert_eq!(file("done"), "second 2 0\nfirst 1 1\n");
    std::fs::remove_file(cluster.folder().join("taken")).unwrap();

    // A work stream keeps nothing that all have acknowledged.
    let said = shell.run(0, &["stream", "info", "jobs", "-o", "json"]).await;
    assert!(said.contains("\"messages\":0") && said.contains("\"failures\":1"), "{said}");
    let metric =
        "atoll_stream_failures{keyspace=\"default\",stream=\"jobs\",consumer=\"mailer\"} 1";
    let scrape = |node| http_get(&cluster.http_address(node), "/metrics").unwrap().1;
    assert!(cluster.all().any(|node| scrape(node).contains(metric)), "no node has {metric}");

    let txn = "then\nput sent yes\npublish jobs third";
    let said = shell.run(0, &["txn", txn]).await;
    assert!(said.contains("published at offset 3"), "{said}");
    let said = shell.run(0, &["stream", "read", "jobs"]).await;
    assert!(said.contains("third"), "{said}");

    let said = shell.run(3, &["stream", "create", "jobs"]).await;
    assert!(said.contains("stream jobs already exists with other options"), "{said}");
    shell.run(0, &["stream", "delete", "jobs", "--yes"]).await;
    let said = shell.run(1, &["stream", "read", "jobs"]).await;
    assert!(said.contains("stream jobs not found"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subjects_and_delays_survive_a_restart() {
    let mut cluster = Cluster::start(1, &[]).await;
    let run = async |cluster: &Cluster, code: i32, line: &str| {
        let (ended, said) = cluster.run(&line.split(' ').collect::<Vec<_>>()).await;
        assert_eq!(ended, code, "{line}: {said}");
        said
    };
    assert!(run(&cluster, 2, "stream create jobs --subjects a..b").await.contains("empty token"));
    run(&cluster, 0, "stream create jobs --work --subjects jobs.>,other").await;
    run(&cluster, 0, "stream publish jobs tomorrow --delay 1d").await;
    let node = cluster.all().next().unwrap();
    cluster.kill_node(node);
    cluster.start_node(node);
    cluster.ready().await;

    let said = run(&cluster, 0, "request jobs.mail now --timeout 30").await;
    assert!(said.contains(r#"{"stream":"jobs","seq":2}"#), "{said}");
    run(&cluster, 0, "stream publish jobs soon --delay 1s").await;
    for (time, expected) in
        [("2001-01-01T00:00:00Z", "tomorrow\nnow\nsoon\n"), ("2999-01-01T00:00:00+02:00", "")]
    {
        assert_eq!(
            run(&cluster, 0, &format!("stream read jobs --since-time {time}")).await,
            expected
        );
    }
    assert_eq!(run(&cluster, 0, "stream consume jobs --as mailer -n 2 --ack").await, "now\nsoon\n");
    let said = run(&cluster, 0, "stream info jobs -o json").await;
    assert!(said.contains(r#""delayed":1"#) && said.contains(r#"["jobs.>","other"]"#), "{said}");
    assert!(said.contains(r#""retrying":0"#) && said.contains(r#""paused":0"#), "{said}");
    assert!(run(&cluster, 0, "stream info jobs").await.contains("retrying"));
    run(&cluster, 0, "stream set-subjects jobs --none").await;
    assert!(run(&cluster, 1, "request jobs.mail now").await.contains("no responders"));
}

/// Logs its start and `TERM`, and runs on until the cluster's folder is gone. So does its child,
/// which keeps adding the command's process id to the file `alive`.
const STUBBORN: &str = "trap 'echo TERM >> log' TERM; echo $ATOLL_OFFSET >> log
    (trap '' TERM; while test -e log; do echo $$ >> alive; sleep 0.05; done) &
    while test -e log; do sleep 0.05; done";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_of_one_key_never_overlap() {
    let cluster = Cluster::start(1, &[]).await;
    let mut shell = Shell { cluster: &cluster, number: 0 };
    let file =
        |name: &str| std::fs::read_to_string(cluster.folder().join(name)).unwrap_or_default();
    shell.run(0, &["stream", "create", "jobs", "--work"]).await;
    for body in ["slow", "next"] {
        shell.run(0, &["stream", "publish", "jobs", body, "--key", "account"]).await;
    }
    let consume = "stream consume jobs --as w --by-key --hold 2s --tries 1 --grace 1 -- sh -c";
    let consume: Vec<&str> = consume.split(' ').chain([STUBBORN]).collect();
    let mut workers = [shell.start(&consume), shell.start(&consume)];
    let dead = cluster.client(LONG).await.stream("jobs.dead");
    eventually("both messages have timed out", LONG, async || match dead.status().await {
        Ok(status) if status.messages == 2 => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .await;
    for worker in &mut workers {
        worker.send(Signal::Terminate);
        assert_eq!(worker.exit_code(LONG).await, 0, "{}", worker.said());
    }
    assert!(file("log").starts_with("1\nTERM\n2\n"), "{}", file("log"));
    let alive = file("alive");
    let mut turns: Vec<&str> = alive.lines().collect();
    turns.dedup();
    assert_eq!(turns.len(), 2, "the children took turns: {turns:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stopped_worker_ends_its_command_before_it_gives_the_message_back() {
    let cluster = Cluster::start(1, &[]).await;
    let mut shell = Shell { cluster: &cluster, number: 0 };
    let file =
        |name: &str| std::fs::read_to_string(cluster.folder().join(name)).unwrap_or_default();
    shell.run(0, &["stream", "create", "jobs", "--work"]).await;
    shell.run(0, &["stream", "publish", "jobs", "slow"]).await;
    let consume = ["stream", "consume", "jobs", "--as", "w"];
    let mut stopped =
        shell.start(&[&consume[..], &["--grace=1", "--", "sh", "-c", STUBBORN]].concat());
    eventually("the command runs", LONG, async || match file("alive").is_empty() {
        true => Err("not yet".to_owned()),
        false => Ok(()),
    })
    .await;
    let script = "echo next $ATOLL_FAILURES $ATOLL_KEYSPACE >> alive";
    let flags = ["-n", "1", "--pass-connection", "--", "sh", "-c", script];
    let mut next = shell.start(&[&consume[..], &flags].concat());
    stopped.send(Signal::Terminate);
    assert_eq!((stopped.exit_code(LONG).await, next.exit_code(LONG).await), (0, 0));
    assert!(file("log").starts_with("1\nTERM\n"), "{}", file("log"));
    assert!(file("alive").ends_with("next 0 default\n"), "{}", file("alive"));

    let key = "k".repeat(128_001);
    let said = shell.run(3, &["stream", "publish", "jobs", "x", "--key", &key]).await;
    assert!(said.contains("message key has 128001 bytes, limit is 128000"), "{said}");
    let longest = ["--key", &key[1..], "--subject", &key[1..]];
    shell.run(0, &[&["stream", "publish", "jobs", "x"][..], &longest].concat()).await;
    let flags = ["-n", "1", "--", "sh", "-c", "echo ${#ATOLL_KEY} ${#ATOLL_SUBJECT}"];
    assert_eq!(shell.run(0, &[&consume[..], &flags].concat()).await, "128000 128000\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gaps_new_limits_and_redriven_messages_survive_a_backup() {
    let (source, target) = (Cluster::start(1, &[]).await, Cluster::start(1, &[]).await);
    let mut shell = Shell { cluster: &source, number: 0 };
    let path = source.folder().join("backup").display().to_string();
    for (line, code, text) in [
        ("create jobs --work --max-messages 2", 0, ""),
        ("publish jobs reminder --delay 30d", 0, ""),
        ("publish jobs bad", 0, ""),
        ("publish jobs good", 4, "is full: 2 messages, limit 2"),
        ("update jobs", 2, "give --max-age"),
        ("update jobs --max-messages 0", 2, "none removes the limit"),
        ("update jobs --max-age 1h", 2, "it has no max age"),
        ("update jobs --max-messages 3", 0, "updated stream jobs"),
        ("publish jobs good", 0, "offset 3"),
        ("consume jobs --as a --tries 1 -n 2 -- grep -q good", 0, "message 2 of jobs failed"),
        ("info jobs", 0, "1 messages"),
        ("info jobs", 0, "dead letters: 1 in jobs.dead"),
        ("info jobs -o json", 0, r#""dead_letters":1"#),
        ("consume jobs --as b -n 0", 0, ""),
        ("update jobs.dead --max-bytes 1MiB", 0, ""),
        ("redrive jobs", 0, "1 dead letters moved back"),
        ("redrive jobs.dead -o json", 0, r#"{"redriven":0}"#),
        ("redrive other", 1, "stream other not found"),
    ] {
        let args: Vec<&str> = ["stream"].into_iter().chain(line.split(' ')).collect();
        let said = shell.run(code, &args).await;
        assert!(said.contains(text), "{line}: {said}");
    }
    done(&source, &["backup", "create", &path]).await;
    done(&target, &["backup", "restore", &path]).await;
    assert_eq!(done(&target, &["stream", "publish", "jobs", "last"]).await, "offset 5\n");
    let said = done(&target, &["stream", "info", "jobs", "-o", "json"]).await;
    assert!(said.contains(r#""messages":3"#) && said.contains(r#""max_messages":3"#), "{said}");
    for (consumer, count, bodies) in [("b", "1", "last\n"), ("a", "2", "bad\nlast\n")] {
        let consume = ["stream", "consume", "jobs", "--as", consumer, "-n", count, "--ack"];
        assert_eq!(done(&target, &consume).await, bodies);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_past_its_hold_costs_the_next_message_no_try() {
    let cluster = Cluster::start(1, &[]).await;
    let mut shell = Shell { cluster: &cluster, number: 0 };
    shell.run(0, &["stream", "create", "jobs", "--work"]).await;
    for body in ["slow", "quick"] {
        shell.run(0, &["stream", "publish", "jobs", body]).await;
    }
    let script = format!("grep quick && exit; {STUBBORN}");
    let consume = "stream consume jobs --as w --hold 3s --tries 1 --grace 600 -n 2 -- sh -c";
    let consume: Vec<&str> = consume.split(' ').chain([&*script]).collect();
    assert!(shell.run(0, &consume).await.contains("quick"));
    assert_eq!(shell.run(0, &["stream", "read", "jobs.dead"]).await, "slow\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_acks_each_get_their_own_result() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let jobs = client.stream("jobs");
    let options = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    jobs.create(options).await.unwrap();
    try_join_all((0..400).map(|_| jobs.publish(NewMessage::default()))).await.unwrap();
    let mut worker = jobs.consumer("all").prefetch(400).start().await.unwrap();
    let mut deliveries = Vec::new();
    while deliveries.len() < 400 {
        deliveries.push(worker.next().await.unwrap().unwrap());
    }
    client.keyspace("default").txn().ack(&deliveries[200]).commit().await.unwrap();

    // The close does not overtake them.
    let acks = join_all(deliveries.into_iter().map(Delivery::ack));
    let (results, closed) = tokio::join!(biased; acks, worker.close());
    closed.unwrap();
    let failed =
        results.iter().enumerate().filter_map(|(at, it)| Some((at, it.clone().err()?.code)));
    assert_eq!(failed.collect::<Vec<_>>(), [(200, Code::PreconditionFailed)]);
    assert_eq!(jobs.info().await.unwrap().bytes, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_worker_counts_the_result_unless_its_command_got_a_signal() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let mut shell = Shell { cluster: &cluster, number: 0 };
    for (name, grace, code, messages, failures) in [
        ("done", 600, 0, 1, 0),
        ("failed", 600, 1, 2, 1),
        ("overdue", 1, 0, 2, 0),
        ("interrupted", 600, 0, 2, 0),
    ] {
        shell.run(0, &["stream", "create", name, "--work"]).await;
        let stream = client.stream(name);
        stream.publish_all(vec![NewMessage::default(); 2]).await.unwrap();
        let script = format!(
            "trap 'exit 0' TERM HUP; touch {name}; echo begun
            while test -e {name}; do sleep 0.05; done; exit {code}"
        );
        let line = format!("stream consume {name} --as w --drain --grace {grace} -- sh -c");
        let mut worker = shell.start(&Vec::from_iter(line.split(' ').chain([&*script])));
        wait_for_text(&worker, "begun").await;
        worker.send(Signal::Terminate);
        wait_for_text(&worker, "draining").await;
        match name {
            "overdue" => {}
            "interrupted" => worker.send(Signal::Hangup),
            _ => std::fs::remove_file(cluster.folder().join(name)).unwrap(),
        }
        assert_eq!(worker.exit_code(LONG).await, 0, "{}", worker.said());
        assert_eq!(worker.said().matches("begun").count(), 1, "{name}");
        let status = stream.status().await.unwrap();
        assert_eq!(
            (status.messages, status.info.consumers[0].failures),
            (messages, failures),
            "{name}"
        );
    }
}

async fn wait_for_text(process: &Process, text: &str) {
    eventually(text, LONG, async || {
        let said = process.said();
        if said.contains(text) { Ok(()) } else { Err(said) }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn names_are_taken_as_typed_unless_only_the_decoded_one_exists() {
    let cluster = Cluster::start(1, &[]).await;
    for (line, text) in [
        ("create am9icw== --work --base64", ""),
        ("publish jobs --base64 /wA=", "offset 1"),
        ("read jobs --hex", "ff00"),
        ("consume jobs --as work --base64 -n 1 --ack", "/wA="),
        ("pause jobs work", "consumer work: paused"),
        ("resume jobs 776f726b --hex", "not paused"),
        ("publish 6a6f6273 --hex 00", "offset 2"),
        ("consume 6a6f6273 --as 6e6577 --hex -n 0", ""),
        ("pause jobs new", "consumer new: paused"),
        ("create mail --base64", ""),
        ("publish mail x", "offset 1"),
        ("create feed", ""),
        ("create feed --hex", ""),
        ("create ff00 --hex", ""),
        ("publish /wA= --base64 AA==", "offset 1"),
        ("create 6a6f6273", ""),
        ("publish 6a6f6273 --hex 00", "offset 1"),
    ] {
        let args: Vec<&str> = ["stream"].into_iter().chain(line.split(' ')).collect();
        let said = done(&cluster, &args).await;
        assert!(said.contains(text), "{line}: {said}");
    }
}
