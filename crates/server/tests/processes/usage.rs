//! The CLI in scripts: empty variables, pipes, spreadsheet files and nested locks. Commands that
//! would lose data are rejected with a reason.

use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::cli::{Ran, Shell, cluster, shell};
use crate::harness::{Process, Signal, command, eventually};

const LONG: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ordinary_use_works_and_loses_nothing() {
    let cluster = cluster().await;
    let sh = shell(&cluster);
    sh.text(&["keyspace", "create", "t", "--split", "m"]);
    arguments(&sh);
    empty_variables(&sh);
    output(&sh);
    files(&sh);
    locks(&sh);
    watches(&sh);
    imports(&sh).await;
}

/// Endpoints and values as people and etcd's tools write them.
fn arguments(sh: &Shell<'_>) {
    let at = &sh.endpoint;
    for list in [format!("{at}, {at}"), format!(" {at},"), format!("http://{at}/\n")] {
        sh.text(&["put", "a", "b", "--endpoints", &list]);
    }
    sh.fails(&["get", "a", "--endpoints", " , "], 2, &["--endpoints", "blank"]);
    sh.fails(&["get", "a", "--endpoints", "https://db1:7400"], 2, &["TLS"]);
    for value in ["-5", "-0.5", "-1e9"] {
        sh.text(&["put", "-1", value]);
        assert_eq!(sh.text(&["get", "-1"]), value);
    }
    assert_eq!(sh.text(&["scan", "--prefix", "-1", "--count"]), "1\n");
    sh.text(&["delete", "-1"]);
    let before = Instant::now();
    let nobody = ["get", "a", "--endpoints=127.0.0.1:1"];
    sh.fails(&nobody, 4, &["127.0.0.1:1", "atoll dev", "--tls-dir", "--endpoints"]);
    // It must fail before the default timeout of ten seconds.
    assert!(before.elapsed() < Duration::from_secs(8), "{:?}", before.elapsed());
    sh.fails(&["bench", "get", "-d", "0.1"], 2, &["no keys to read", "--fill"]);
}

/// An empty shell variable must not widen a range.
fn empty_variables(sh: &Shell<'_>) {
    let ranges: [(&[&str], &str); 4] = [
        (&["--prefix", ""], "--prefix is empty"),
        (&["--from", ""], "--from is empty"),
        (&["--from", "a", "--to", ""], "--to is empty"),
        (&["--prefix", "", "--hex"], "--prefix is empty"),
    ];
    for (range, why) in ranges {
        sh.fails(&[&["delete"], range].concat(), 2, &[why, "--all"]);
    }
    sh.fails(&["txn", "then\ndelete prefix \"\""], 2, &["line 2", "empty", "--all"]);
    sh.fails(&["txn", r#"{"then":[{"delete":{"prefix":""}}]}"#], 2, &["empty"]);
    assert_eq!(sh.text(&["scan", "--count"]), "1\n");
    sh.fails(&["keyspace", "drop", "t"], 2, &["--yes"]);
    sh.text(&["delete", "--all", "--yes"]);
}

/// Runs a command into a reader that leaves after the first byte.
fn into_head(sh: &Shell<'_>, args: &[&str]) -> Ran {
    let mut child = command(sh.folder)
        .args(args)
        .env("ATOLL_ENDPOINTS", &sh.endpoint)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary starts");
    let mut first = [0];
    let mut reader = child.stdout.take().expect("it is piped");
    std::io::Read::read_exact(&mut reader, &mut first).expect("something is printed");
    drop(reader);
    let ended = child.wait_with_output().expect("it ends");
    let err = String::from_utf8(ended.stderr).expect("text");
    Ran { code: ended.status.code().expect("no signal"), out: first.to_vec(), err }
}

fn output(sh: &Shell<'_>) {
    let rows: String = (0..3000).map(|n| format!("k{n:04},a value of some length\n")).collect();
    let csv = format!("key,value\n{rows}");
    let import = ["import", "-", "--format", "csv", "-k", "t"];
    assert_eq!(sh.run_with(&import, csv.as_bytes()).code, 0);
    let long = "x".repeat(300_000);
    assert_eq!(sh.run_with(&["put", "long", "--stdin", "-k", "t"], long.as_bytes()).code, 0);
    for args in [&["scan", "-o", "json"][..], &["scan"], &["export"], &["get", "long"]] {
        let ran = into_head(sh, &[args, &["-k", "t"]].concat());
        assert_eq!(ran.code, 0, "{args:?}: {}", ran.err);
        assert!(!ran.err.contains("atoll:") && !ran.err.contains("panicked"), "{}", ran.err);
    }
    let table = sh.run(&["scan", "-k", "t", "--prefix", "long"]);
    assert!(table.out.len() < 2000, "{} bytes", table.out.len());
    assert!(table.err.contains("1 values truncated"), "{}", table.err);

    let lease = sh.json(&["lease", "grant", "60"]);
    let id = lease["lease"].as_str().expect("ids of 63 bits are text").to_owned();
    sh.text(&["put", "leased", "v", "--lease", &id]);
    assert_eq!(sh.json(&["get", "leased"])["lease"], json!(id));
}

/// Imports accept spreadsheet files; exports keep an existing file's type and permissions.
fn files(sh: &Shell<'_>) {
    let path = |name: &str| sh.folder.join(name);
    let write = |name: &str, bytes: &[u8]| std::fs::write(path(name), bytes).expect("a file");
    write("Sizes.CSV", "\u{feff}Key ;Value\r\nMüller;-0,5\r\n;\r\n".as_bytes());
    sh.text(&["import", "Sizes.CSV"]);
    assert_eq!(sh.text(&["get", "Müller"]), "-0,5");
    write(
        "list.json",
        br#"[{"key": "price", "value": 0.10}, {"key": "z", "value": {"z":1,"a":2}}]"#,
    );
    sh.text(&["import", "list.json"]);
    assert_eq!(sh.text(&["get", "price"]) + &sh.text(&["get", "z"]), r#"0.10{"z":1,"a":2}"#);
    write("quote.csv", b"key,value\nlamp,3\nbed,\"1.4 m\ndesk,2 m\n");
    sh.fails(&["import", "quote.csv"], 2, &["line 3", "quote", "1 records are stored"]);
    write("old.csv", b"key,value\nM\xfcller,1\n");
    sh.fails(&["import", "old.csv"], 2, &["line 2", "--encoding"]);
    assert!(!path("old.csv.atoll-import").exists(), "an import that sent nothing leaves nothing");
    sh.text(&["import", "old.csv", "--encoding", "windows-1252"]);
    assert_eq!(sh.text(&["get", "Müller"]), "1");

    // Named pipes work in both directions.
    let made = std::process::Command::new("mkfifo").arg(path("pipe")).status();
    assert!(made.expect("mkfifo runs").success());
    let reader = path("pipe");
    let reader = std::thread::spawn(move || std::fs::read_to_string(reader).expect("text"));
    sh.text(&["export", "--format", "csv", "--prefix", "price", "pipe"]);
    assert_eq!(reader.join().expect("it reads"), "key,value\nprice,0.10\n");
    let writer = path("pipe");
    let writer = std::thread::spawn(move || {
        let mut pipe = std::fs::File::options().write(true).open(writer).expect("a pipe");
        pipe.write_all(b"key\tvalue\npiped\t1\n").expect("it is read");
    });
    sh.text(&["import", "--format", "tsv", "pipe"]);
    writer.join().expect("it writes");
    assert_eq!(sh.text(&["get", "piped"]), "1");

    write("secret.csv", b"");
    let only_owner = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(path("secret.csv"), only_owner).expect("it is ours");
    sh.text(&["export", "secret.csv", "--ignore-leases"]);
    let mode = std::fs::metadata(path("secret.csv")).expect("it is there").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
}

/// A command under two locks can write to their keyspace while both are held.
fn locks(sh: &Shell<'_>) {
    let atoll = env!("CARGO_BIN_EXE_atoll");
    let inner = format!("'{atoll}' put plan mine && echo \"$ATOLL_GUARD\"");
    let outer = ["lock", "site", "-k", "t", "--", atoll, "lock", "crane", "--", "sh", "-c", &inner];
    let guards = sh.text(&outer);
    let guards: Vec<&str> = guards.lines().collect();
    assert!(guards[0].starts_with("site=") && guards[0].ends_with("@t"), "{guards:?}");
    assert!(guards[1].starts_with("crane=") && guards[1].ends_with("@t"), "{guards:?}");
    assert_eq!(sh.text(&["get", "plan", "-k", "t"]), "mine");

    // Both locks are released, so each guard refuses a late write, also beside one that holds.
    for (guard, lock) in guards.iter().zip(["site", "crane"]) {
        let late = format!("ATOLL_GUARD=\"$ATOLL_GUARD\n{guard}\" '{atoll}' put plan late");
        let ran = sh.run(&["lock", "other", "-k", "t", "--", "sh", "-c", &late]);
        assert_eq!(ran.code, 3, "{}", ran.err);
        assert!(ran.err.contains(&format!("guard refused: lock {lock}")), "{}", ran.err);
    }
}

/// Each printed position continues in all shards.
fn watches(sh: &Shell<'_>) {
    let watch = |since: &str| -> Vec<Value> {
        let args = ["watch", "-k", "t", "--since", since, "--count", "2", "-o", "json"];
        let text = sh.text(&args);
        text.lines().map(|line| serde_json::from_str(line).expect("an object")).collect()
    };
    sh.fails(&["watch", "-k", "t", "--since", "5"], 2, &["span 2 shards", "2:17,5:4"]);
    sh.fails(&["watch", "-k", "t", "--since", "999:1"], 2, &["999:1 has no revision of shard"]);
    let shard = |key: &str| sh.json(&["get", key, "-k", "t"])["shard"].clone();
    sh.text(&["put", "a", "0", "-k", "t"]);
    sh.text(&["put", "z", "0", "-k", "t"]);
    let revision = |key: &str| sh.json(&["get", key, "-k", "t"])["mod_revision"].clone();
    let start = format!("{}:{},{}:{}", shard("a"), revision("a"), shard("z"), revision("z"));
    let first = watch(&start);
    for key in ["a", "z"] {
        sh.text(&["put", key, "1", "-k", "t"]);
    }
    let second = watch(first[1]["position"].as_str().expect("text"));
    let mut found: Vec<(&Value, &Value)> =
        second.iter().map(|event| (&event["key"], &event["value"])).collect();
    found.sort_by_key(|(key, _)| key.to_string());
    assert_eq!(found, [(&json!("a"), &json!("1")), (&json!("z"), &json!("1"))]);
}

/// An import resumes only if its earlier records still exist, and can be interrupted while idle.
async fn imports(sh: &Shell<'_>) {
    let endpoints = format!("--endpoints={}", sh.endpoint);
    let start = |name: &str, args: &[&str]| {
        let all: Vec<String> =
            args.iter().map(|&a| a.to_owned()).chain([endpoints.clone()]).collect();
        Process::start(sh.folder, name, &all)
    };
    let rows: String = (0..200_000).map(|n| format!("k{n:06},v\n")).collect();
    std::fs::write(sh.folder.join("big.csv"), format!("key,value\n{rows}")).expect("a file");
    let import = ["import", "big.csv", "-k", "t", "--parallel", "4"];
    let mut process = start("import", &import);
    let progress = sh.folder.join("big.csv.atoll-import");
    eventually("records are stored", LONG, async || {
        let text = std::fs::read_to_string(&progress).unwrap_or_default();
        let noted: Value = serde_json::from_str(&text).unwrap_or_default();
        let stored = noted["progress"]["records"].as_u64().unwrap_or(0);
        if stored > 0 { Ok(()) } else { Err(text) }
    })
    .await;
    process.send(Signal::Interrupt);
    assert_eq!(process.exit_code(LONG).await, 6, "{}", process.said());
    assert!(process.said().contains("records are stored"), "{}", process.said());
    sh.text(&["delete", "--all", "--yes", "-k", "t"]);
    sh.fails(&import, 2, &["no longer in the keyspace", "--restart"]);
    sh.text(&["keyspace", "drop", "t", "--yes"]);
    sh.text(&["keyspace", "create", "t"]);
    sh.fails(&import, 2, &["an earlier keyspace of this name", "--restart"]);

    let mut waiting = command(sh.folder)
        .args(["import", "-", "--format", "jsonl", &endpoints])
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary starts");
    let mut input = waiting.stdin.take().expect("it is piped");
    input.write_all(b"{\"key\":\"early\",\"value\":\"1\"}\n").expect("it is read");
    eventually("the first record is stored", LONG, async || {
        let ran = sh.run(&["get", "early"]);
        if ran.code == 0 { Ok(()) } else { Err(ran.err) }
    })
    .await;
    let pid = rustix::process::Pid::from_child(&waiting);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).expect("it runs");
    let ended = waiting.wait_with_output().expect("it ends");
    drop(input);
    let err = String::from_utf8_lossy(&ended.stderr);
    assert_eq!(ended.status.code(), Some(6), "{err}");
    assert!(err.contains("interrupted") && err.contains("1 records are stored"), "{err}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lines_are_published_while_the_input_stays_open() {
    let cluster = cluster().await;
    let sh = shell(&cluster);
    sh.text(&["stream", "create", "s"]);
    let mut child = command(sh.folder)
        .args(["stream", "publish", "s", "--lines", "--endpoints", &sh.endpoint])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    child.stdin.as_mut().unwrap().write_all(b"first\nunfinished").unwrap();
    eventually("the first line is published", LONG, async || {
        let text = sh.text(&["stream", "read", "s"]);
        if text.contains("first") { Ok(()) } else { Err(text) }
    })
    .await;
    assert!(child.wait().unwrap().success());
    assert!(sh.text(&["stream", "read", "s"]).contains("unfinished"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_output_pipe_is_no_error() {
    let cluster = cluster().await;
    let sh = shell(&cluster);
    for line in ["job list", "certs create tls --user ann"] {
        let (_, closed) = std::io::pipe().unwrap();
        let mut command = command(sh.folder);
        command.args(line.split(' ')).env("ATOLL_ENDPOINTS", &sh.endpoint).stdout(closed);
        assert!(command.status().unwrap().success(), "{line}");
    }
    assert!(sh.folder.join("tls/ann/tls.crt").exists());
}

#[test]
fn simulator_runs_the_largest_seed() {
    let folder = tempfile::tempdir().unwrap();
    let sh = Shell { folder: folder.path(), endpoint: String::new() };
    let text = sh.text(&["sim", "--seed", &u64::MAX.to_string(), "--nodes=1", "--faults=none"]);
    assert!(text.contains("runs 1,"), "{text}");
}

/// Two processes also differ in their addresses, which two runs in one process don't.
#[test]
fn simulator_prints_the_same_for_the_same_seed() {
    let folder = tempfile::tempdir().unwrap();
    let sh = Shell { folder: folder.path(), endpoint: String::new() };
    let printed = |seed| sh.text(&["sim", "--seed", seed]);
    let trace = |text: &str| text.lines().next()?.split(", trace ").nth(1).map(str::to_owned);
    let first = printed("1");
    assert_eq!(first, printed("1"));
    assert_ne!(trace(&first), trace(&printed("2")));
}
