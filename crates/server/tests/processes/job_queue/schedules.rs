//! Schedules through failures, wrong clocks, full quotas and restores.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use atoll_client::{
    Code, ConsumerLimits, DUE_HEADER, Missed, NewMessage, Schedule, ScheduleStatus, Stream,
    StreamUpdate,
};
use serde_json::json;

use super::{LONG, SECOND, WORK, expect, queue};
use crate::auth::{enable, log_in};
use crate::harness::{Cluster, HostFaults, eventually, http_get};
use crate::jetstream::stream_leader;
use crate::languages::{call, refusal};

const YEAR_SECONDS: i64 = 365 * 86_400;

fn each_second() -> Schedule {
    Schedule::every(SECOND, NewMessage::default())
}

async fn await_status(
    stream: &Stream,
    is_wanted: impl Fn(&ScheduleStatus) -> bool,
) -> ScheduleStatus {
    eventually("the schedule has its state", LONG, async || {
        let status = stream.controls().await.map_err(|it| it.message)?.schedules.remove(0);
        if is_wanted(&status) { Ok(status) } else { Err(format!("{status:?}")) }
    })
    .await
}

/// Waits until the schedule has published another occurrence, for the present time.
async fn await_occurrence(stream: &Stream) -> ScheduleStatus {
    let before = await_status(stream, |_| true).await.published;
    await_status(stream, |it| {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis() as u64;
        it.published > before && it.last.as_ref().is_some_and(|it| it.due_ms.abs_diff(now) < 20_000)
    })
    .await
}

/// The due times of the stream's messages, in seconds since 1970.
async fn dues(stream: &Stream) -> Vec<i64> {
    let (mut reader, mut all) = (stream.read().start(), Vec::new());
    while let Some(message) = reader.next().await {
        for (_, time) in message.unwrap().headers.iter().filter(|(name, _)| name == DUE_HEADER) {
            let time: jiff::Timestamp = str::from_utf8(time).unwrap().parse().unwrap();
            all.push(time.as_second());
        }
    }
    all
}

#[track_caller]
fn assert_each_second_once(dues: &[i64]) {
    assert!(dues.len() > 1 && dues.windows(2).all(|it| it[0] + 1 == it[1]), "{dues:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_occurrence_is_published_once_through_elections_splits_and_restarts() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    let stream = queue(&client.keyspace("default"), "jobs", 0).await;
    let set = async || stream.set_schedule("tick", each_second().grace(LONG)).await.unwrap();
    assert_eq!(set().await.next.len(), 3);
    for _ in 0..2 {
        await_occurrence(&stream).await;
        let node = stream_leader(&client).await;
        cluster.kill_node(node);
        set().await;
        cluster.start_node(node);
        cluster.ready().await;
    }
    client.split("default", "e").await.unwrap();
    await_occurrence(&stream).await;
    client.merge("default", "e").await.unwrap();
    await_occurrence(&stream).await;
    cluster.all().for_each(|node| cluster.kill_node(node));
    cluster.start_all();
    assert_eq!(await_occurrence(&stream).await.skipped, 0);
    assert_each_second_once(&dues(&stream).await);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_that_lock_the_stream_do_not_stop_its_schedule() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (keyspace, _) = cluster.keyspace(&client, "busy", &["m"]).await;
    let (_first, stream) = (queue(&keyspace, "a", 0).await, queue(&keyspace, "z", 0).await);
    stream.set_schedule("tick", each_second().grace(LONG)).await.unwrap();
    let publish = async || {
        loop {
            let txn = keyspace.txn().publish("a", NewMessage::default());
            txn.publish("z", NewMessage::default()).commit().await.unwrap();
        }
    };
    tokio::select! {
        _ = futures_util::future::join_all((0..8).map(|_| publish())) => {}
        _ = await_status(&stream, |it| it.published >= 3) => {}
    }
    assert_each_second_once(&dues(&stream).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wrong_clocks_repeat_no_occurrence_and_stop_no_schedule() {
    let mut cluster = Cluster::prepare(3, &["--lanes=1"]);
    let faults = HostFaults::start(&mut cluster).await;
    let client = cluster.client(LONG).await;
    let stream = queue(&client.keyspace("default"), "jobs", 0).await;
    stream.set_schedule("tick", each_second().grace(LONG)).await.unwrap();
    await_occurrence(&stream).await;
    faults.set_clock_error(stream_leader(&client).await, YEAR_SECONDS);
    await_occurrence(&stream).await;
    await_occurrence(&stream).await;
    assert_each_second_once(&dues(&stream).await);

    // The nodes see this jump, so the schedule goes on by the earlier time.
    cluster.all().for_each(|node| faults.set_clock_error(node, YEAR_SECONDS));
    await_occurrence(&stream).await;
    await_occurrence(&stream).await;
    assert_each_second_once(&dues(&stream).await);

    // After a restart they believe their clocks.
    cluster.all().for_each(|node| cluster.kill_node(node));
    cluster.start_all();
    await_status(&stream, |it| it.skipped >= 1000).await;
    cluster.all().for_each(|node| faults.set_clock_error(node, 0));
    await_occurrence(&stream).await;
    let dues = dues(&stream).await;
    assert_eq!(BTreeSet::from_iter(&dues).len(), dues.len(), "{dues:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_stream_and_full_quota_hold_a_schedule_up_until_there_is_room() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    let (keyspace, _) = cluster.keyspace(&client, "team", &[]).await;
    let stream = queue(&keyspace, "jobs", 1).await;
    let limit = async |messages| {
        let mut update = StreamUpdate::default();
        update.max_messages = Some(messages);
        stream.update(update).await.unwrap();
    };
    let metric = async |line: &str| {
        eventually("the metric has its value", LONG, async || {
            let (_, text) = http_get(&cluster.http_address(1), "/metrics")?;
            text.lines().any(|it| it == line).ok_or_else(|| line.to_owned())
        })
        .await;
    };
    limit(1).await;
    let status = stream.set_schedule("tick", each_second().grace(LONG)).await.unwrap();
    assert!(status.problem.unwrap().contains("stream jobs is full"));
    keyspace.stream("parts").create_with_partitions(WORK, 2).await.unwrap();
    keyspace.put("large", vec![0; 100_000]).await.unwrap();
    expect(&cluster, "keyspace quota team --bytes 50KiB", 0, "").await;
    await_status(&stream, |it| it.problem.as_ref().is_some_and(|it| it.contains("byte quota")))
        .await;
    limit(0).await;
    stream.create(stream.info().await.unwrap().options).await.expect("it exists");
    keyspace.stream("parts").create_with_partitions(WORK, 2).await.expect("it exists");
    assert!(keyspace.stream("other").create(WORK).await.is_err());
    assert!(stream.run_schedule("tick").await.unwrap_err().message.contains("byte quota"));
    stream.resume_schedule("tick").await.expect("it adds nothing");
    metric("atoll_stream_schedules_blocked{keyspace=\"team\",stream=\"jobs\"} 1").await;
    stream.limit("c", ConsumerLimits::default().in_progress(1)).await.unwrap();
    drop(stream.consumer("c").start().await.unwrap());
    stream.pause("c").await.unwrap();
    metric("atoll_stream_paused{keyspace=\"team\",stream=\"jobs\",consumer=\"c\"} 1").await;
    expect(
        &cluster,
        "stream info jobs -k team",
        0,
        "schedule tick can't publish: keyspace team is over",
    )
    .await;
    assert_eq!(dues(&stream).await, [0; 0]);
    keyspace.delete("large").await.unwrap();
    await_status(&stream, |it| it.published > 1).await;
    assert_each_second_once(&dues(&stream).await);
    metric("atoll_stream_schedules_blocked{keyspace=\"team\",stream=\"jobs\"} 0").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_continues_schedules_and_keeps_pauses_and_limits() {
    let mut source = Cluster::start(1, &[]).await;
    let client = source.client(LONG).await;
    let stream = queue(&client.keyspace("default"), "jobs", 3).await;
    client.stream("parts").create_with_partitions(WORK, 2).await.unwrap();
    for stream in [&stream, &client.stream("parts")] {
        stream.set_schedule("tick", each_second().missed(Missed::All)).await.unwrap();
        stream
            .limit("c", ConsumerLimits::default().rate(2, Duration::from_secs(3600)))
            .await
            .unwrap();
    }
    stream
        .set_schedule("unused", Schedule::cron("0 0 29 2 *", "UTC", NewMessage::default()))
        .await
        .unwrap();
    stream.pause_schedule("unused").await.unwrap();
    let mut worker = stream.consumer("c").start().await.unwrap();
    for _ in 0..2 {
        worker.next().await.unwrap().unwrap().ack().await.unwrap();
    }
    stream.pause("c").await.unwrap();
    await_occurrence(&stream).await;
    let [online, offline] =
        ["online", "offline"].map(|it| source.folder().join(it).display().to_string());
    expect(&source, &format!("backup create {online}"), 0, "").await;
    source.stop_node(1).await;
    expect(
        &source,
        &format!("backup create {offline} --from-data {}", source.data(1).display()),
        0,
        "",
    )
    .await;

    for path in [online, offline] {
        let target = Cluster::start(1, &[]).await;
        expect(&target, &format!("backup restore {path}"), 0, "").await;
        let client = target.client(LONG).await;
        let (stream, parts) = (client.stream("jobs"), client.stream("parts"));
        assert!(stream.schedule("unused").await.unwrap().unwrap().is_paused);
        for stream in [&stream, &parts] {
            await_occurrence(stream).await;
            assert_each_second_once(&dues(stream).await);
            assert_eq!(stream.controls().await.unwrap().consumers[0].rate.unwrap().deliveries, 2);
        }
        expect(&target, "stream info jobs", 0, "consumer c: paused, at most 2 deliveries in 1h")
            .await;
        expect(&target, "stream resume jobs c", 0, "now at its rate limit").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_line_and_json_show_the_next_times_or_refuse() {
    let cluster = Cluster::start(1, &[]).await;
    expect(&cluster, "stream create jobs --work", 0, "").await;
    let set = "stream schedule jobs report body --cron";
    let said = expect(
        &cluster,
        &format!("{set} 0~9~*~*~* --time-zone Asia/Kolkata"),
        0,
        "0 9 * * * in Asia/Kolkata",
    )
    .await;
    assert_eq!(said.matches("T09:00:00+05:30\n").count(), 3, "{said}");
    for (line, text) in [
        ("0~15~10~?~*~FRI#L", "weekdays: Friday, Friday, Friday"),
        ("0~9~*/2~*~+MON", "weekdays: Monday, Monday, Monday"),
    ] {
        expect(&cluster, &format!("{set} {line}"), 0, text).await;
    }
    expect(&cluster, &format!("{set} 0~15~10~?~*~6L"), 2, "Sunday in Quartz").await;
    expect(&cluster, &format!("{set} 0~9~*/2~*~MON"), 2, "both in Vixie cron").await;
    expect(&cluster, &format!("{set} 0~9~*~*"), 2, "cron expression \"0 9 * *\" is refused").await;
    expect(
        &cluster,
        &format!("{set} @daily --time-zone Mars"),
        2,
        "time zone \"Mars\" is not known",
    )
    .await;
    expect(&cluster, "stream schedule jobs tick --every 1500ms", 2, "whole seconds").await;
    expect(&cluster, "stream delete jobs --schedule report", 0, "").await;
    expect(&cluster, "stream delete jobs --schedule report", 1, "has no schedule report").await;

    let request = |schedule| json!({ "stream": "jobs", "name": "tick", "schedule": schedule });
    let error = refusal(
        &cluster,
        "streams/set_schedule",
        &request(json!({ "every_ms": 1000, "missed": "two" })),
    );
    assert_eq!(error["message"], "missed is \"two\", one, all and skip are allowed");
    let status = call(
        &cluster,
        "streams/set_schedule",
        &request(json!({ "every_ms": 1000, "overlap": "skip" })),
    );
    let script = r#"echo~"$ATOLL_SCHEDULE~at~$ATOLL_DUE""#;
    let first = format!("tick at {}", &status["next"][0].as_str().unwrap()[..4]);
    let stream = cluster.client(LONG).await.stream("jobs");
    assert_eq!(await_status(&stream, |it| it.skipped > 0).await.published, 1);
    expect(&cluster, &format!("stream consume jobs --as c -n 2 -- sh -c {script}"), 0, &first)
        .await;
    call(&cluster, "streams/delete_schedule", &json!({ "stream": "jobs", "name": "tick" }));
    assert_eq!(
        call(&cluster, "streams/controls", &json!({ "stream": "jobs" }))["schedules"],
        json!([])
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedules_of_partitions_are_paused_run_and_listed_in_pages() {
    let cluster = Cluster::start(1, &[]).await;
    let stream = cluster.client(LONG).await.stream("parts");
    stream.create_with_partitions(WORK, 2).await.unwrap();
    let names = ["a", "b", "c", "d", "e"];
    for name in names {
        stream.set_schedule(name, each_second()).await.unwrap();
        stream.pause_schedule(name).await.unwrap();
    }
    let mut listed = Vec::new();
    let mut next = Some(bytes::Bytes::new());
    while let Some(after) = next {
        let page = stream.schedules(after, 2).await.unwrap();
        assert_eq!(page.total, 5);
        listed.extend(page.schedules);
        next = page.next;
    }
    assert_eq!(Vec::from_iter(listed.iter().map(|it| it.name.clone())), names);
    assert!(listed.iter().all(|it| it.is_paused && it.next.is_empty()));
    stream.run_schedule("a").await.unwrap();
    assert_eq!(stream.schedule("a").await.unwrap().unwrap().published, listed[0].published + 1);
    assert_eq!(stream.schedule("z").await.unwrap(), None);
    stream.resume_schedule("a").await.unwrap();
    await_occurrence(&stream).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_user_who_may_write_pauses_runs_and_resumes_a_schedule() {
    let cluster = Cluster::start(1, &[]).await;
    let root = enable(&cluster).await;
    let app = log_in(&cluster, "app").await;
    for (name, wanted) in [("app/jobs", Ok(())), ("shared/jobs", Err(Code::PermissionDenied))] {
        root.stream(name).create(WORK).await.unwrap();
        root.stream(name).set_schedule("tick", each_second()).await.unwrap();
        let stream = app.stream(name);
        assert_eq!(stream.schedules("", 1).await.unwrap().total, 1);
        let results = [
            stream.pause_schedule("tick").await,
            stream.run_schedule("tick").await.map(drop),
            stream.resume_schedule("tick").await,
        ];
        assert_eq!(results.map(|result| result.map_err(|it| it.code)), [wanted; 3]);
    }
}
