//! The commands that list and change single jobs and schedules.

use std::process::Stdio;
use std::time::SystemTime;

use atoll_client::{NewMessage, Schedule, rfc3339};
use futures_util::future::try_join_all;

use super::{LONG, SECOND, expect, queue};
use crate::harness::{Cluster, command, eventually};

/// Its child keeps standard error open for as long as the worker lives.
const FAILING: &str = r"
(while kill -0 $PPID; do sleep 0.1; done) &
seq 30000 >&2
printf 'no \033[2J\302\233 address\n' >&2
exit 3";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_job_shows_the_end_of_stderr_and_is_retried() {
    let cluster = Cluster::start(1, &[]).await;
    queue(&cluster.client(LONG).await.keyspace("default"), "q", 1).await;
    std::fs::write(cluster.folder().join("fail.sh"), FAILING).unwrap();
    for (line, code, text) in [
        ("consume q --as c --tries 1 -n 1 -- sh fail.sh", 0, "30000\nno \x1b[2J"),
        ("jobs q", 0, "0 retrying, 1 dead"),
        ("jobs q --state dead", 0, "job dead:1@ID failed: exit code 3: "),
        ("jobs q c --state dead", 0, r"no \x1b[2J\xc2\x9b address"),
        ("jobs q --state dead -o json", 0, r"no \u001b[2J\u009b address"),
        ("read q.dead -o json", 0, r"\u009b address"),
        ("retry q dead:1", 0, "job 2@ID is due now"),
        ("retry q dead:1", 3, "too late"),
        ("consume q --as c --tries 1 -n 1 -- false", 0, ""),
        ("purge q --dead --yes", 0, "1 dead letters removed"),
        ("consume q --as d -n 0", 0, ""),
        ("jobs q", 2, "consumers: c, d"),
    ] {
        expect(&cluster, &format!("stream {line}"), code, text).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_stops_while_nobody_reads_its_stderr() {
    let cluster = Cluster::start(1, &[]).await;
    queue(&cluster.client(LONG).await.keyspace("default"), "q", 1).await;
    let line = format!("stream consume q --as c --grace 1 --endpoints {}", cluster.endpoints());
    // These bytes fill the worker's pipe, and the rest fits into the command's.
    let script = "head -c 90000 /dev/zero >&2; kill $PPID";
    let mut consume = command(cluster.folder());
    consume.args(line.split(' ')).args(["--", "sh", "-c", script]).stderr(Stdio::piped());
    let mut worker = consume.spawn().unwrap();
    eventually("the worker's exit", LONG, async || {
        worker.try_wait().unwrap().map(drop).ok_or_else(|| "it runs".to_owned())
    })
    .await;
    assert!(worker.wait().unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn process_that_outlives_the_worker_keeps_its_stderr() {
    let cluster = Cluster::start(1, &[]).await;
    queue(&cluster.client(LONG).await.keyspace("default"), "q", 1).await;
    let line = format!("stream consume q --as c -n 1 --endpoints {}", cluster.endpoints());
    let script = "(while kill -0 $PPID 2>/dev/null; do :; done; echo late >&2) &";
    let mut consume = command(cluster.folder());
    consume.args(line.split(' ')).args(["--", "sh", "-c", script]).stderr(Stdio::piped());
    let mut worker = consume.spawn().unwrap();
    assert!(worker.wait().unwrap().success());
    let stderr = std::io::read_to_string(worker.stderr.take().unwrap()).unwrap();
    assert!(stderr.ends_with("late\n"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_are_published_for_a_time_paged_and_cancelled() {
    let cluster = Cluster::start(1, &[]).await;
    queue(&cluster.client(LONG).await.keyspace("default"), "q", 3).await;
    let due = rfc3339(SystemTime::now() + 86_400 * SECOND);
    for (line, code, text) in [
        ("stream publish q x --at DUE --print-job", 0, "4@ID\n"),
        ("txn -o json then\npublish~q~x~at~DUE", 0, r#""job":"5@ID""#),
        ("stream jobs q", 0, "3 waiting, 2 delayed"),
        ("stream jobs q --state waiting -n 2", 0, "continue with --from 3@ID"),
        ("stream jobs q --state waiting -n 1 --from 3 -o json", 0, r#""job":"3@ID""#),
        ("stream run-now q 4", 0, "job 4 is due now"),
        ("txn then\ncancel~q~5", 0, "deleted 1"),
        (r#"txn {"then":[{"cancel":{"stream":"q","job":5}}]}"#, 0, "deleted 0"),
        ("stream cancel q 1", 0, "job 1 is cancelled"),
        ("stream cancel q 1", 3, "too late"),
        ("stream cancel q x", 2, "not the id of a job"),
        ("stream purge q", 2, "--yes"),
        ("stream purge q --yes", 0, "3 jobs removed"),
        ("stream publish q a --id X --delay 1h --print-job", 0, "6@ID\n"),
        ("stream cancel q 6", 0, "job 6 is cancelled"),
        ("stream publish q b --id X --print-job", 0, "published before, as job 6@ID"),
        ("stream publish q a\u{202e}b", 0, "offset 7"),
        ("stream jobs q --state waiting", 0, r"a\xe2\x80\xaeb"),
        ("stream jobs q --state waiting -o json", 0, r"a\u202eb"),
    ] {
        expect(&cluster, &line.replace("DUE", &due), code, text).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn purge_says_what_it_leaves_with_workers() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = queue(&cluster.client(LONG).await.keyspace("default"), "q", 3).await;
    let mut worker = stream.consumer("c").prefetch(1).start().await.unwrap();
    let job = worker.next().await.unwrap().unwrap();
    let left = "1 jobs are left with the workers of consumer c";
    let said = expect(&cluster, "stream purge q --yes", 0, left).await;
    assert!(said.contains("2 jobs removed"), "{said}");
    job.ack().await.unwrap();
    let said = expect(&cluster, "stream purge q --yes", 0, "0 jobs removed").await;
    assert!(!said.contains("are left"), "{said}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_page_pause_and_run_schedules() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = queue(&cluster.client(LONG).await.keyspace("default"), "q", 0).await;
    let message = NewMessage { body: "x".repeat(16_000).into(), ..NewMessage::default() };
    let yearly = Schedule::cron("0 0 1 1 *", "UTC", message);
    let calls = (100..230).map(|n| stream.set_schedule(format!("s{n}"), yearly.clone()));
    try_join_all(calls).await.unwrap();
    for (line, code, text) in [
        ("info q", 0, "atoll stream schedules lists all 130"),
        ("schedules q", 0, "s229"),
        ("schedules q -n 2", 0, "continue with --after s101"),
        ("pause-schedule q s102", 0, "s102: paused"),
        ("schedules q --after s101 -n 1", 0, "paused"),
        ("run-schedule q s102", 0, "published at offset"),
        ("resume-schedule q s102", 0, "not paused"),
        ("schedules q --after s101 -n 1 -o json", 0, r#""paused":false"#),
        ("run-schedule q other", 1, "other"),
    ] {
        expect(&cluster, &format!("stream {line}"), code, text).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_leaves_a_job_that_somebody_waits_for_to_runners() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = queue(&cluster.client(LONG).await.keyspace("default"), "q", 0).await;
    let job = atoll_client::NamedJob::new("n", NewMessage::default()).keep(LONG);
    stream.publish_named_job(job).await.unwrap();
    expect(&cluster, "stream consume q --as c --tries 1 -n 1 -- true", 2, "runner of a library")
        .await;
    let status = stream.job_status("n").await.unwrap().unwrap();
    assert!(!status.state.has_ended() && status.error.is_none(), "{status:?}");
}
