//! A command that runs for long never goes on in another keyspace that has taken its keyspace's name.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::io::Write as _;
use std::process::{Child, Stdio};
use std::time::Duration;

use atoll_client::{Client, Keys, Keyspace, KeyspaceSpec, NewMessage, Retention, StreamOptions};

use crate::harness::{Cluster, command, eventually};

const LONG: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, PartialEq, Debug)]
enum Event {
    /// Two renames, which keep the old keyspace.
    Swap,
    Replacement,
    DropAndCreation,
}

/// A command that is killed if the test fails.
struct Running {
    line: &'static str,
    child: Child,
}

impl Event {
    async fn apply(self, client: &Client) {
        match self {
            Self::Swap => {
                create(client, "next").await;
                client.rename_keyspace("shop", "previous").await.unwrap();
                client.rename_keyspace("next", "shop").await.unwrap();
            }
            Self::Replacement => {
                create(client, "next").await;
                client.replace_keyspace("next", "shop").await.unwrap();
            }
            Self::DropAndCreation => {
                client.drop_keyspace("shop").await.unwrap();
                create(client, "shop").await;
            }
        }
    }
}

impl Running {
    fn start(cluster: &Cluster, line: &'static str) -> Self {
        let mut command = command(cluster.folder());
        command.args(line.split(' ')).args(["-k", "shop", "--endpoints", &cluster.endpoints()]);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
        Self { line, child: command.spawn().unwrap() }
    }

    fn write(&mut self, text: &str) {
        self.child.stdin.as_mut().unwrap().write_all(text.as_bytes()).unwrap();
    }

    /// Ends the input, and returns the error output if the command fails.
    async fn end(mut self) -> Result<(), String> {
        drop(self.child.stdin.take());
        let ended = async || self.child.try_wait().unwrap().ok_or_else(|| "it runs".to_owned());
        let status = eventually(self.line, LONG, ended).await;
        let said = std::io::read_to_string(self.child.stderr.take().unwrap()).unwrap();
        if status.success() { Ok(()) } else { Err(said) }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Each has a job, which only the worker of the first keyspace may take.
async fn create(client: &Client, name: &str) {
    let spec = KeyspaceSpec { shards: Some(1), ..KeyspaceSpec::new(name) };
    client.create_keyspace(&spec).await.unwrap();
    let keyspace = client.keyspace(name);
    keyspace.stream("lines").create(StreamOptions::default()).await.unwrap();
    let work = StreamOptions { retention: Retention::Work, ..StreamOptions::default() };
    keyspace.stream("jobs").create(work).await.unwrap();
    keyspace.stream("jobs").publish(NewMessage::default()).await.unwrap();
}

/// The imported keys, the published lines, the waiting jobs, and whether the benchmark has written.
async fn contents(keyspace: &Keyspace) -> (u64, u64, u64, bool) {
    let imported = keyspace.scan(Keys::prefix("imported/")).count().await.unwrap();
    let all = keyspace.scan(Keys::all()).count().await.unwrap();
    let count = async |name| keyspace.stream(name).status().await.unwrap().messages;
    (imported, count("lines").await, count("jobs").await, all > imported)
}

fn records(range: std::ops::Range<u64>) -> String {
    let value = "v".repeat(200);
    range.map(|it| format!("{{\"key\":\"imported/{it}\",\"value\":\"{value}\"}}\n")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_commands_stay_with_their_keyspace_or_fail() {
    for event in [Event::Swap, Event::Replacement, Event::DropAndCreation] {
        let cluster = Cluster::start(1, &[]).await;
        let client = cluster.client(LONG).await;
        create(&client, "shop").await;
        let shop = client.keyspace("shop");
        let mut import = Running::start(&cluster, "import - --format jsonl --parallel 1");
        let mut publish = Running::start(&cluster, "stream publish lines --lines");
        let consume = Running::start(&cluster, "stream consume jobs --as c --ack");
        let bench = Running::start(&cluster, "bench put --clients 1 --keys 1 --duration 1h");
        import.write(&records(0..100));
        publish.write("first\n");
        eventually("all have begun", LONG, async || match contents(&shop).await {
            (100, 1, 0, true) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;

        event.apply(&client).await;
        import.write(&records(100..110));
        publish.write("second\n");
        let (writers, others) = ([import, publish], [consume, bench]);
        let all = writers.map(|it| (it, event == Event::Swap)).into_iter();
        for (running, goes_on) in all.chain(others.map(|it| (it, false))) {
            let line = running.line;
            match running.end().await {
                Ok(()) => assert!(goes_on, "{line} has succeeded after {event:?}"),
                Err(said) => {
                    let reasons = ["was renamed", "dropped or replaced"];
                    let is_clear = reasons.iter().any(|it| said.contains(it));
                    assert!(!goes_on && is_clear, "after {event:?}, {line} says {said}");
                }
            }
        }
        assert_eq!(contents(&shop).await, (0, 0, 1, false), "after {event:?}");
        if event == Event::Swap {
            assert_eq!(contents(&client.keyspace("previous")).await, (110, 2, 0, true));
        }
    }
}
