//! Locks with real processes: commands under a lock, paused holders, leaders killed between a grant
//! and its response, and releases by other clients.

#![allow(clippy::unwrap_used, reason = "a test stops where it is surprised")]

use std::path::PathBuf;
use std::time::Duration;

use atoll_client::{
    AcquireOp, Bytes, Client, Code, Guard, Happened, HeldLock, LeaseState, LockOp, LockReply,
    LockRequestId, Mode, Token, TryAcquireResult, Wait,
};
use tokio::task::JoinSet;

use crate::harness::{Cluster, Process, Signal, eventually, leader, sized, within};

const LONG: Duration = Duration::from_secs(60);

/// Runs CLI commands against the cluster.
struct Shell {
    folder: PathBuf,
    endpoints: String,
    number: u32,
}

impl Shell {
    fn new(cluster: &Cluster) -> Self {
        Self { folder: cluster.folder().to_owned(), endpoints: cluster.endpoints(), number: 0 }
    }

    fn start(&mut self, args: &[&str]) -> Process {
        self.number += 1;
        let name = format!("typed-{}", self.number);
        let args: Vec<String> = args.iter().map(|&a| a.to_owned()).collect();
        let path = format!(
            "{}:{}",
            PathBuf::from(env!("CARGO_BIN_EXE_atoll")).parent().unwrap().display(),
            std::env::var("PATH").unwrap_or_default()
        );
        let variables = [("ATOLL_ENDPOINTS", self.endpoints.as_str()), ("PATH", &path)];
        Process::start_with(&self.folder, &name, &args, &variables)
    }

    /// Returns the exit code and output.
    async fn run(&mut self, args: &[&str]) -> (i32, String) {
        let mut process = self.start(args);
        let code = process.exit_code(LONG).await;
        (code, process.said())
    }

    fn file(&self, name: &str) -> Option<String> {
        let text = std::fs::read_to_string(self.folder.join(name)).ok()?;
        (!text.is_empty()).then_some(text)
    }
}

async fn said(process: &Process, what: &str) {
    eventually(&format!("it says {what:?}"), LONG, async || {
        let said = process.said();
        if said.contains(what) { Ok(()) } else { Err(said) }
    })
    .await;
}

async fn is_free(client: &Client, name: &'static str) -> bool {
    client.lock(name).info().await.expect("the shard answers").is_none()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_runs_under_a_lock_and_ends_with_it() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(Duration::from_secs(20)).await;
    let mut shell = Shell::new(&cluster);

    // The command has the token, its writes are guarded, its exit code is passed on.
    let script =
        "echo \"$ATOLL_LOCK $ATOLL_LOCK_TOKEN $ATOLL_GUARD\" > env && atoll put k ok && exit 5";
    let (code, text) = shell.run(&["lock", "m", "--", "sh", "-c", script]).await;
    assert_eq!(code, 5, "{text}");
    assert_eq!(shell.file("env").as_deref(), Some("m 1 m=1@default\n"));
    assert!(is_free(&client, "m").await);
    let (code, text) = shell.run(&["put", "k", "late", "--guard", "m=1"]).await;
    assert_eq!(code, 3, "{text}");
    assert!(text.contains("guard refused: lock m, token 1 given, nobody holds it"), "{text}");
    let txn = r#"{"then": [{"put": {"key": "k", "value": "late"}}]}"#;
    assert_eq!(shell.run(&["txn", txn, "--guard", "m=1"]).await.0, 3);
    assert_eq!(shell.run(&["delete", "k", "--guard", "m=1@default"]).await.0, 3);
    assert_eq!(client.keyspace("default").get("k").await.unwrap().unwrap().value, "ok");

    // Signals are forwarded to the command, and the exit code follows the shell's convention.
    let mut process = shell.start(&["lock", "m", "--", "sleep", "1000"]);
    said(&process, "holding m").await;
    let (code, text) = shell.run(&["lock", "m", "--try", "--", "true"]).await;
    assert_eq!(code, 3, "{text}");
    let (code, text) = shell.run(&["lock", "m", "--wait", "0.2", "--", "true"]).await;
    assert!([4, 5].contains(&code), "{code}: {text}");
    let (_, text) = shell.run(&["lock", "m", "--show", "-o", "json"]).await;
    assert!(text.contains("\"held\":1"), "{text}");
    process.send(Signal::Terminate);
    assert_eq!(process.exit_code(LONG).await, 128 + 15);
    assert!(is_free(&client, "m").await);

    // An interrupted waiter leaves the queue.
    let held = client.lock("m").acquire().await.unwrap();
    let mut waits = shell.start(&["lock", "m", "--", "true"]);
    let waiting = async || client.lock("m").info().await.unwrap().unwrap().busy.waiting;
    eventually("it waits", LONG, async || match waiting().await {
        1 => Ok(()),
        n => Err(format!("{n} wait")),
    })
    .await;
    waits.send(Signal::Interrupt);
    assert_eq!(waits.exit_code(LONG).await, 6);
    assert_eq!(waiting().await, 0);
    held.release().await.unwrap();
    sleeper(&client, &mut shell).await;
    others(&mut shell).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_and_its_children_end_when_atoll_is_killed() {
    let cluster = Cluster::start(1, &[]).await;
    let mut shell = Shell::new(&cluster);
    assert_eq!(shell.run(&["stream", "create", "mail", "--work"]).await.0, 0);
    assert_eq!(shell.run(&["stream", "publish", "mail", "hello"]).await.0, 0);
    for (name, args) in [("lock", "lock m"), ("consume", "stream consume mail --as=sender")] {
        // The second `atoll` lets the first one go on until it has told its watchdog. `timeout` leaves
        // the command's process group.
        let script = format!(
            "sleep 1000 & plain=$!; timeout 1000 sleep 1000 & atoll get k; echo $$ $plain $! >{name}; wait"
        );
        let args = Vec::from_iter(args.split(' ').chain(["--", "sh", "-c", &script]));
        let mut process = shell.start(&args);
        let started = async || shell.file(name).ok_or_else(|| process.said());
        let ids = eventually("the command runs", LONG, started).await;
        process.kill();
        have_ended(&ids).await;
    }
}

#[cfg(target_os = "linux")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn descendants_in_another_group_end_when_the_lock_is_lost() {
    let cluster = Cluster::start(1, &[]).await;
    let (client, mut shell) = (cluster.client(LONG).await, Shell::new(&cluster));
    let script = "timeout 1000 sh -c 'echo $$ >id; exec sleep 1000'; true";
    let mut process = shell.start(&["lock", "m", "--ttl", "2", "--", "sh", "-c", script]);
    let started = async || shell.file("id").ok_or_else(|| process.said());
    let id = eventually("the command runs", LONG, started).await;
    process.send(Signal::Stop);
    let _next = within("the next one has it", LONG, client.lock("m").acquire()).await.unwrap();
    process.send(Signal::Continue);
    assert_eq!(process.exit_code(LONG).await, 8, "{}", process.said());
    have_ended(&id).await;
}

#[cfg(target_os = "linux")]
async fn have_ended(ids: &str) {
    for id in ids.split_whitespace() {
        eventually("the process has ended", LONG, async || {
            // An orphan stays a zombie where the first process reaps none.
            let status = std::fs::read_to_string(format!("/proc/{id}/stat"));
            status.ok().filter(|it| !it.contains(") Z ")).map_or(Ok(()), Err)
        })
        .await;
    }
}

/// Commands that change something, each of which succeeds after the ones before it.
const CHANGES: &[&str] = &[
    "keyspace create spare",
    "keyspace create copies --protocol=leaderless",
    "keyspace quota spare --bytes=1GiB",
    "keyspace history spare --keep=1h",
    "keyspace history spare --undo-window=1h",
    "keyspace split spare --at=m",
    "keyspace drop spare --yes",
    "counter add visits 1 -k copies",
    "set insert tags a -k copies",
    "put k v",
    "lease revoke 7",
    "semaphore slots --limit=2",
    "pub news hello",
    "stream create mail --work",
    "stream publish mail a --delay=1h",
    "stream publish mail b --delay=1h",
    "stream cancel mail 1",
    "stream run-now mail 2",
    "stream pause outbox sender",
    "stream consume mail --as=sender -n 1 --ack",
    "stream purge mail --yes",
    "stream redrive mail",
    "stream delete mail --yes",
    "role add readers",
    "cluster balance off",
];
const READS: &[&str] = &[
    "get k",
    "scan",
    "export",
    "counter get visits -k copies",
    "stream list",
    "keyspace list",
    "keyspace quota default",
    "keyspace history default",
    "cluster status",
    "cluster balance",
    "cluster operations",
    "backup create saved",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn former_holder_in_a_shell_changes_nothing_but_reads() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let leases = client.keyspace("default").leases();
    leases.grant_only(Some(atoll_client::LeaseId(7)), 10 * LONG).await.unwrap();
    let outbox = client.stream("outbox");
    outbox.create(atoll_client::StreamOptions::default()).await.unwrap();
    outbox.consumer("sender").start().await.unwrap().close().await.unwrap();
    let former = client.lock("m").acquire().await.unwrap();
    let lost = format!("m={}@default", former.token());
    former.release().await.unwrap();
    let holder = client.lock("m").ttl(10 * LONG).acquire().await.unwrap();
    let held = format!("m={}@default", holder.token());
    let run = |guard: &str, line: &str| {
        let mut command = crate::harness::command(cluster.folder());
        command.env("ATOLL_ENDPOINTS", cluster.endpoints()).env("ATOLL_GUARD", guard);
        let done = command.args(line.split(' ')).output().unwrap();
        (done.status.code().unwrap(), String::from_utf8_lossy(&done.stderr).into_owned())
    };
    for line in CHANGES {
        let (code, said) = run(&lost, line);
        assert!(code == 3 && said.contains("guard refused: lock m"), "{line}: {code}, {said}");
        let (code, said) = run(&held, line);
        assert_eq!(code, 0, "{line}: {said}");
    }
    for line in READS {
        let (code, said) = run(&format!("{lost}\nm=1@dropped"), line);
        assert_eq!(code, 0, "{line}: {said}");
    }
    let in_catalog = client.keyspace("system").lock("m").ttl(10 * LONG).acquire().await.unwrap();
    let (code, said) = run(&format!("m={}@system", in_catalog.token()), "pub news hello");
    assert_eq!(code, 0, "{said}");
    client.keyspace("default").put("m", "kept").await.unwrap();
    assert_eq!(run(&held, "pub news hello").0, 0);
    assert!(
        client.keyspace("default").get("m").await.unwrap().is_some(),
        "the check has deleted the lock's name"
    );
    for line in ["put k v", "pub news hello"] {
        assert_eq!(run("m=1@dropped", line).0, 3, "{line}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_in_a_shell_ends_when_its_lock_is_lost() {
    worker_loses_its_lock("cat").await;
    worker_loses_its_lock("cat; false").await;
}

async fn worker_loses_its_lock(script: &str) {
    use std::process::Stdio;

    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let mail = client.stream("mail");
    mail.create(atoll_client::StreamOptions::default()).await.unwrap();
    let held = client.lock("m").ttl(10 * LONG).acquire().await.unwrap();
    let mut command = crate::harness::command(cluster.folder());
    command.env("ATOLL_ENDPOINTS", cluster.endpoints());
    command.env("ATOLL_GUARD", format!("m={}@default", held.token()));
    command.args(["stream", "consume", "mail", "--as=sender", "-n", "3", "--", "sh", "-c", script]);
    let worker = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    eventually("the worker has joined", LONG, async || {
        let info = mail.info().await.map_err(|it| it.message)?;
        if info.consumers.is_empty() { Err("no consumer".to_owned()) } else { Ok(()) }
    })
    .await;
    held.release().await.unwrap();
    for body in ["a", "b", "c"] {
        mail.publish(atoll_client::NewMessage { body: body.into(), ..Default::default() })
            .await
            .unwrap();
    }
    let output = worker.wait_with_output().unwrap();
    let said = output.stderr.escape_ascii().to_string();
    assert!(output.status.code() == Some(3) && said.contains("guard refused"), "{said}");
    assert!(!output.stdout.contains(&b'c'), "it went on after the refusal");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn token_in_a_shell_means_nothing_in_a_new_keyspace_of_the_same_name() {
    let cluster = Cluster::start(1, &[]).await;
    let (client, mut shell) = (cluster.client(LONG).await, Shell::new(&cluster));
    let spec = atoll_client::KeyspaceSpec::new("shop");
    client.create_keyspace(&spec).await.unwrap();
    let save = "atoll put k early && export -p | grep ATOLL_GUARD > variables";
    let (code, text) = shell.run(&["lock", "m", "-k", "shop", "--", "sh", "-c", save]).await;
    assert_eq!(code, 0, "{text}");
    client.drop_keyspace("shop").await.unwrap();
    client.create_keyspace(&spec).await.unwrap();
    let holder = client.keyspace("shop").lock("m").ttl(10 * LONG).acquire().await.unwrap();
    assert_eq!(holder.token().0, 1, "the former holder has the same token");
    for line in ["put k late -k shop", "pub news late"] {
        let script = format!(". ./variables && atoll {line}");
        let (code, text) = shell.run(&["lock", "other", "--", "sh", "-c", &script]).await;
        assert!(code == 3 && text.contains("renamed, dropped or replaced"), "{line}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_that_is_lost_during_a_prompt_stops_the_command() {
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    use std::process::{Command, Stdio};

    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    client.create_keyspace(&atoll_client::KeyspaceSpec::new("shop")).await.unwrap();
    let held = client.lock("m").ttl(10 * LONG).acquire().await.unwrap();
    let binary = env!("CARGO_BIN_EXE_atoll");
    let line = format!("'{binary}' keyspace drop shop --endpoints={}", cluster.endpoints());
    let mut script = Command::new("script");
    script.args(["-qec", &line, "/dev/null"]).env("ATOLL_GUARD", format!("m={}", held.token()));
    let mut child = match script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn() {
        Ok(child) if cfg!(target_os = "linux") => child,
        _ => return crate::harness::not_checked("a prompt needs script of util-linux"),
    };
    let (mut screen, mut shown) = (BufReader::new(child.stdout.take().unwrap()), Vec::new());
    screen.read_until(b'?', &mut shown).unwrap();
    assert!(shown.ends_with(b"with all its data?"), "{}", shown.escape_ascii());
    held.release().await.unwrap();
    child.stdin.as_mut().unwrap().write_all(b"y\n").unwrap();
    screen.read_to_end(&mut shown).unwrap();
    assert_eq!(child.wait().unwrap().code(), Some(3), "{}", shown.escape_ascii());
    client.describe_keyspace("shop").await.unwrap();
}

/// Known failure T26: a holder resumes after a pause longer than its TTL.
async fn sleeper(client: &Client, shell: &mut Shell) {
    let script = "trap 'echo told > told; exit 0' TERM; while :; do sleep 0.05; done";
    let mut process = shell.start(&["lock", "m", "--ttl", "2", "--", "sh", "-c", script]);
    said(&process, "holding m").await;
    let info = client.lock("m").info().await.unwrap().unwrap();
    let old = info.busy.holders[0].token;
    process.send(Signal::Stop);
    let held = within("the next one has it", LONG, client.lock("m").acquire()).await.unwrap();
    assert!(held.token() > old);
    let orders = client.keyspace("default");
    let guard = |token| Guard { keyspace: held.guard().keyspace, lock: "m".into(), token };
    orders.clone().guarded_by(guard(held.token())).put("order", "new").await.unwrap();
    let refused = orders.clone().guarded_by(guard(old)).put("order", "old").await.unwrap_err();
    assert_eq!((refused.code, refused.happened), (Code::PreconditionFailed, Happened::No));
    assert_eq!(orders.get("order").await.unwrap().unwrap().value, "new");
    process.send(Signal::Continue);
    assert_eq!(process.exit_code(LONG).await, 8, "{}", process.said());
    assert_eq!(shell.file("told").as_deref(), Some("told\n"), "TERM came before KILL");
    assert_eq!(held.lease_state(), LeaseState::Held);
    held.release().await.unwrap();
}

/// Semaphores, elections and leases as commands.
async fn others(shell: &mut Shell) {
    assert_eq!(shell.run(&["semaphore", "s", "--show"]).await.0, 1);
    assert_eq!(shell.run(&["semaphore", "s", "--limit", "2"]).await.0, 0);
    let two = shell.start(&["semaphore", "s", "-n", "2"]);
    said(&two, "holding s").await;
    assert_eq!(shell.run(&["semaphore", "s", "--try", "--", "true"]).await.0, 3);
    two.send(Signal::Interrupt);
    let (code, text) = shell.run(&["semaphore", "s", "-n", "2", "--", "true"]).await;
    assert_eq!(code, 0, "{text}");

    assert_eq!(shell.run(&["elect", "e", "--leader"]).await.0, 1);
    let mut first = shell.start(&["elect", "e", "one"]);
    said(&first, "holding e").await;
    let (code, text) = shell.run(&["elect", "e", "--leader", "-o", "json"]).await;
    assert_eq!(code, 0);
    assert!(text.contains("\"value\":\"one\""), "{text}");
    let observer = shell.start(&["elect", "e", "--observe"]);
    said(&observer, "one  (token").await;
    let second = shell.start(&["elect", "e", "two"]);
    first.send(Signal::Interrupt);
    assert_eq!(first.exit_code(LONG).await, 0);
    said(&second, "holding e").await;
    said(&observer, "two  (token").await;

    let (code, text) = shell.run(&["lease", "grant", "60", "-o", "json"]).await;
    assert_eq!(code, 0, "{text}");
    let id = text.split("\"lease\":\"").nth(1).unwrap().split('"').next().unwrap().to_owned();
    assert_eq!(shell.run(&["put", "leased", "v", "--lease", &id]).await.0, 0);
    let (_, text) = shell.run(&["lease", "show", &id, "--keys"]).await;
    assert!(text.contains("1 keys attached") && text.contains("leased"), "{text}");
    let (_, text) = shell.run(&["lease", "list"]).await;
    assert!(text.lines().any(|line| line == id), "{text}");
    assert_eq!(shell.run(&["lease", "keep-alive", &id, "--once"]).await.0, 0);
    assert_eq!(shell.run(&["lease", "revoke", &id]).await.0, 0);
    assert_eq!(shell.run(&["lease", "revoke", &id]).await.0, 1);
    assert_eq!(shell.run(&["lease", "keep-alive", &id, "--once"]).await.0, 1);
    assert_eq!(shell.run(&["get", "leased"]).await.0, 1);
}

/// Increments a counter under the lock by read and write, which loses updates without exclusion.
async fn counter(client: Client, rounds: u64) {
    for _ in 0..rounds {
        let held = client.lock("m").acquire().await.expect("the lock");
        let keys = client.keyspace("default").guarded_by(held.guard());
        let count = keys.get("count").await.expect("a count");
        let count: u64 = count.map_or(0, |kv| text(&kv.value).parse().expect("a number"));
        keys.put("count", (count + 1).to_string()).await.expect("nobody else has the lock");
        held.release().await.expect("it is held");
    }
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).expect("text")
}

/// Leaders are killed during acquires and releases. Exclusion holds, every client gets the lock,
/// and waiters keep their order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locks_survive_their_leaders() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(Duration::from_secs(30)).await;
    let shard = client.describe_keyspace("default").await.unwrap().shards[0].shard;
    strangers(&cluster, &client).await;

    // Waiters, each on a connection of its own, queue behind a holder.
    let held = client.lock("queue").acquire().await.unwrap();
    let mut queue: Vec<tokio::task::JoinHandle<HeldLock>> = Vec::new();
    for n in 1..=5 {
        let waiter = cluster.client(Duration::from_secs(30)).await;
        queue.push(tokio::spawn(async move {
            waiter.lock("queue").acquire().await.expect("its turn comes")
        }));
        eventually("it waits", LONG, async || {
            let info = client.lock("queue").info().await.map_err(|f| f.to_string())?;
            let waiting = info.map_or(0, |info| info.busy.waiting);
            if waiting == n { Ok(()) } else { Err(format!("{waiting} of {n} wait")) }
        })
        .await;
    }

    let (tasks, rounds) = (4, sized(10, 100));
    let mut counters = JoinSet::new();
    for _ in 0..tasks {
        counters.spawn(counter(cluster.client(Duration::from_secs(60)).await, rounds));
    }
    for _ in 0..sized(2, 6) {
        let killed = leader(&client, shard).await;
        cluster.kill_node(killed);
        eventually("another one leads", LONG, async || {
            let now = leader(&client, shard).await;
            if now == killed { Err(format!("node {now} leads")) } else { Ok(()) }
        })
        .await;
        cluster.start_node(killed);
        cluster.node_ready(killed).await;
    }
    within("all have counted", LONG * 2, async {
        while let Some(done) = counters.join_next().await {
            done.expect("a counter does not panic");
        }
    })
    .await;
    let count = client.keyspace("default").get("count").await.unwrap().unwrap();
    assert_eq!(text(&count.value), (tasks * rounds).to_string());

    let mut last = held.token();
    assert_eq!(held.lease_state(), LeaseState::Held, "its session outlived the leaders");
    held.release().await.unwrap();
    for waiter in queue {
        let held = within("the next in the queue has it", LONG, waiter).await.unwrap();
        assert!(held.token() > last, "in the order in which they came");
        last = held.token();
        let busy = client.lock("queue").info().await.unwrap().unwrap().busy;
        assert_eq!((busy.held, busy.holders[0].token), (1, last));
        held.release().await.unwrap();
    }
    cluster.check_sound();
}

/// Known failure T30: only the holder can release, and clients with one identity act as one.
async fn strangers(cluster: &Cluster, client: &Client) {
    let held = client.lock("mine").acquire().await.unwrap();
    let other = cluster.client(Duration::from_secs(20)).await;
    let keys = other.keyspace("default");
    let stranger = other.lock("theirs").acquire().await.unwrap();
    let lock = Bytes::from("mine");
    for (session, token) in [
        (stranger.session(), held.token()),
        (held.session(), stranger.token()),
        (held.session(), Token(held.token().0 + 100)),
    ] {
        let op = LockOp::Release { lock: lock.clone(), session, token };
        let refused = keys.lock_command(op).await.unwrap_err();
        assert_eq!((refused.code, refused.happened), (Code::PreconditionFailed, Happened::No));
    }
    assert!(matches!(other.lock("mine").try_acquire().await.unwrap(), TryAcquireResult::Busy(_)));

    let (session, request) = (stranger.session(), 77);
    let op = AcquireOp {
        claim: LockRequestId { lock: "twins".into(), session, request },
        mode: Mode::Exclusive,
        wait: Wait::No,
        value: Bytes::new(),
    };
    let patience = Duration::from_secs(10);
    let first = keys.claim(&op, patience).await.unwrap();
    let second = client.keyspace("default").claim(&op, patience).await.unwrap();
    let LockReply::Acquired { token } = first else { panic!("{first:?}") };
    assert_eq!(second, first, "the same request has the same answer, whoever makes it");
    let release = || LockOp::Release { lock: "twins".into(), session, token };
    keys.lock_command(release()).await.unwrap();
    let refused = client.keyspace("default").lock_command(release()).await.unwrap_err();
    assert_eq!(refused.code, Code::PreconditionFailed);
}
