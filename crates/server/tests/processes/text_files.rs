//! Users' files and text through the commands, on one node.

use std::fs::{self, File};
use std::io::Write as _;
use std::process::{Command, Stdio};
use std::time::Duration;

use atoll_client::{Job, Keys, Task};

use crate::harness::{Cluster, command, done, not_checked};
use crate::mapreduce::{after_gate, open_gate, reaches};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Runs a command with this standard input, and returns its standard output.
fn piped(cluster: &Cluster, args: &[&str], input: &[u8]) -> String {
    let path = cluster.folder().join("input");
    fs::write(&path, input).expect("a file");
    let mut command = command(cluster.folder());
    command.args(args).arg(format!("--endpoints={}", cluster.endpoints()));
    let ended = command.stdin(File::open(path).expect("the file")).output().expect("it runs");
    assert!(ended.status.success(), "{args:?}: {}", String::from_utf8_lossy(&ended.stderr));
    String::from_utf8(ended.stdout).expect("text")
}

/// As PowerShell writes it.
fn wide(text: &str) -> Vec<u8> {
    let text = format!("\u{feff}{text}").replace('\n', "\r\n");
    text.encode_utf16().flat_map(u16::to_le_bytes).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_and_lines_are_read_as_windows_writes_them() {
    let cluster = Cluster::start(1, &[]).await;
    piped(&cluster, &["txn"], br#"{"then": [{"put": {"key": "a", "value": 1.50}}]}"#);
    let text = wide("If:\n  value a == 1.50\nTHEN\n  Get a\n");
    assert_eq!(piped(&cluster, &["txn"], &text), "a = 1.50\n");

    done(&cluster, &["stream", "create", "s"]).await;
    let publish = ["stream", "publish", "s", "--lines"];
    piped(&cluster, &publish, &wide("ä\n\n"));
    piped(&cluster, &[&publish[..], &["--skip-blank"]].concat(), b"\r\nb\r\n \r\n");
    piped(&cluster, &[&publish[..], &["--encoding=bytes"]].concat(), b"\x1b[31m\r\n");
    assert_eq!(piped(&cluster, &["stream", "read", "s"], b""), "ä\n\nb\n\x1b[31m\r\n");

    let binary = env!("CARGO_BIN_EXE_atoll");
    let name = "a\u{9b}\u{202e}\x1b";
    done(&cluster, &["stream", "create", name]).await;
    done(&cluster, &["stream", "create", "b\u{202e}"]).await;
    done(&cluster, &["put", name, "1"]).await;
    let info = format!("stream info {name}");
    let lines =
        ["stream read s", "stream list", "stream list -o json", &info, "export --format=csv"];
    let lines = lines.map(|it| format!("'{binary}' {it} --endpoints={}", cluster.endpoints()));
    let read = lines.join(" && ");
    let mut script = Command::new("script");
    match script.args(["-qec", &read, "/dev/null"]).stdin(Stdio::null()).output() {
        Ok(ended) if cfg!(target_os = "linux") => {
            let shown = String::from_utf8_lossy(&ended.stdout);
            assert!(ended.status.success() && shown.contains("\\x1b[31m\\r"), "{shown:?}");
            assert!(shown.contains(r#"{"stream":"a\u009b\u202e\u001b"}"#), "{shown:?}");
            // The progress bar of the export clears its line.
            let shown = shown.replace("\r\x1b[2K", "");
            assert!(!shown.contains(['\x1b', '\u{9b}', '\u{202e}']), "{shown:?}");
        }
        _ => not_checked("output on a terminal needs script of util-linux"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_are_imported_without_flags_and_formulas_are_reported() {
    let cluster = Cluster::start(1, &[]).await;
    let keyspace = cluster.client(TIMEOUT).await.keyspace("default");
    let pairs: [(&str, &[u8]); 3] = [("a", b"=1+1"), ("b", b"-1.5"), ("c", b"\0\xff\r")];
    for (key, value) in pairs {
        keyspace.put(key, value).await.expect("a put");
    }
    for format in ["jsonl", "csv", "tsv"] {
        let said = done(&cluster, &["export", "saved", "--format", format]).await;
        assert_eq!(said.contains("1 rows would be formulas"), format != "jsonl", "{said}");
        keyspace
            .delete_range(Keys::from("a"), atoll_client::Previous::Drop)
            .await
            .expect("it works");
        done(&cluster, &["import", "saved"]).await;
        for (key, value) in pairs {
            assert_eq!(keyspace.get(key).await.expect("a get").expect("a key").value, value);
        }
    }
    let args = ["export", "--format=csv", "--escape-formulas", "--from=a", "--to=c"];
    assert_eq!(
        piped(&cluster, &args, b""),
        "key,value,atoll_expires_at,atoll_type\na,'=1+1,,escaped\nb,-1.5,,\n"
    );
    let args = ["export", "--format=csv", "--escape-formulas=false", "--from=a", "--to=c"];
    assert_eq!(piped(&cluster, &args, b""), "key,value\na,=1+1\nb,-1.5\n");

    fs::create_dir_all(cluster.folder().join("volume/lost+found")).expect("a folder");
    done(&cluster, &["backup", "create", "volume"]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_on_nodes_read_tables_and_logs_that_grow() {
    let settings = ["--job-slots=1", "--job-programs", "--job-folders=/", "--job-variables=PATH"];
    let cluster = Cluster::start(1, &settings).await;
    let client = cluster.client(TIMEOUT).await;
    let path = |name: &str| cluster.folder().join(name);
    fs::write(path("sales.csv"), wide("who;sum\nanna;0.10\nanna;0.2\n")).expect("a file");
    fs::create_dir_all(path("volume/lost+found")).expect("a folder");
    let sum = ["job", "run", "sum", "--input=sales.csv", "--key=who", "--value=sum"];
    done(&cluster, &[&sum[..], &["--output=volume"]].concat()).await;
    assert_eq!(fs::read(path("volume/part-00000")).expect("a part"), b"anna\t0.30\n");
    let echo =
        ["job", "run", "--map=echo $A ${CARGO_PKG_NAME-none}", "--env=A=1", "--input=sales.csv"];
    assert_eq!(piped(&cluster, &echo, b""), "1 none\n");

    // The only slot is taken while the logs change.
    let submit = async |map: &str, name: &str| {
        fs::write(path(name), "first\n").expect("a file");
        let job = Job::programs(map, None).folder(cluster.folder()).input(name);
        client.jobs().run_with(job.output(format!("{name}.out")), 1).await.expect("a job")
    };
    let gated = submit(&after_gate(&cluster, "slot"), "other").await;
    reaches(&client, gated.id(), "runs", |job| job.claims.contains_key(&(Task::Map(0), 0))).await;
    let (grown, rotated) = (submit("cat", "grown").await, submit("cat", "rotated").await);
    let mut log = File::options().append(true).open(path("grown")).expect("the log");
    log.write_all(b"second\n").expect("a line");
    fs::write(path("rotated"), "another, longer log\n").expect("a file");
    open_gate(&cluster, "slot");
    grown.done().await.expect("the job runs");
    assert_eq!(fs::read(path("grown.out/part-00000")).expect("a part"), b"first\n");
    let failure = rotated.done().await.expect_err("the job fails");
    assert!(failure.message.contains("rotated was changed after"), "{failure}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encoded_lines_are_decoded_and_doubtful_rows_reported() {
    let cluster = Cluster::start(1, &[]).await;
    let sh = crate::cli::shell(&cluster);
    sh.text(&["stream", "create", "s"]);
    sh.run_with(&["stream", "publish", "cw==", "--base64", "--lines"], b"YQpi\r\n");
    let ran = sh.run_with(&["stream", "publish", "73", "--hex", "--lines"], b"00ff\nhello\n61\n");
    assert_eq!(ran.code, 2, "{}", ran.err);
    assert!(ran.err.contains("line 2") && ran.err.contains("1 messages are"), "{}", ran.err);
    assert_eq!(sh.text(&["stream", "read", "73", "--hex"]), "610a62\n00ff\n");

    let ran = sh.run_with(&["import", "-"], b"key,value\na,1\nkey,value\n");
    assert!(ran.code == 0 && ran.err.contains("line 3: the row repeats"), "{}", ran.err);
    sh.fails(&["import", "."], 6, &["is a folder", "part-*"]);

    let table = b"key,value\nb,1\nTowns\nc,2\n,3\n";
    let ran = sh.run_with(&["import", "-"], table);
    assert!(ran.code != 0 && ran.err.contains("--skip-bad N"), "{}", ran.err);
    let ran = sh.run_with(&["import", "-", "--skip-bad=1"], table);
    assert!(ran.code != 0 && ran.err.contains("has skipped 1 records"), "{}", ran.err);
    let lines = b"{\"key\":\"b\"}\n\nTowns\n{\"key\":\"c\"}\n{}\n";
    for input in [&table[..], lines] {
        let ran = sh.run_with(&["import", "-", "--skip-bad=2", "--whole"], input);
        for words in ["skipped line 3: ", "skipped line 5: ", "2 records imported", ", 2 skipped"] {
            let said = String::from_utf8_lossy(&ran.out) + ran.err.as_str();
            assert!(ran.code == 0 && said.contains(words), "{said}");
        }
    }
}

#[test]
fn local_job_shows_what_its_commands_print() {
    let folder = tempfile::tempdir().expect("a folder");
    fs::write(folder.path().join("in"), "a\n").expect("a file");
    for (end, is_success) in [("true", true), ("false", false)] {
        let map = format!("--map=printf 'trace%s\\nlast\\n' back >&2; {end}");
        let ended = command(folder.path()).args(["job", "local", &map, "--input=in"]).output();
        let ended = ended.expect("it runs");
        let said = String::from_utf8_lossy(&ended.stderr);
        assert!(ended.status.success() == is_success && said.contains("traceback"), "{said}");
    }
}
