//! Workers of `Streams.Fetch`.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::{LONG, call, post, refusal};
use crate::harness::{Cluster, done, eventually};

/// A worker of the consumer `c` of the stream `jobs`.
#[derive(Clone)]
struct Worker {
    request: Value,
    node: usize,
}

impl Worker {
    fn new(mut join: Value) -> Self {
        (join["stream"], join["consumer"]) = (json!("jobs"), json!("c"));
        Self { request: json!({ "join": join, "wait_ms": 100 }), node: 1 }
    }

    /// Makes one call, and repeats it during an election.
    async fn fetch(&mut self, cluster: &Cluster, in_progress: usize) -> Value {
        self.request["in_progress"] = json!(in_progress);
        let response = eventually("a fetch succeeds", LONG, async || {
            match post(cluster, self.node, "streams/fetch", &self.request) {
                (200, response) => Ok(response),
                (_, error) if error["error"]["retry"] != "never" => Err(error.to_string()),
                (_, error) => panic!("{error}"),
            }
        })
        .await;
        self.request["worker"] = response["worker"].clone();
        response
    }

    /// Waits for the next deliveries.
    async fn next(&mut self, cluster: &Cluster, in_progress: usize) -> Vec<Value> {
        eventually("a message is delivered", LONG, async || {
            let response = self.fetch(cluster, in_progress).await;
            let deliveries = response["deliveries"].as_array().filter(|it| !it.is_empty());
            deliveries.cloned().ok_or_else(|| response.to_string())
        })
        .await
    }

    /// Waits for a number of deliveries, and settles none.
    async fn take(&mut self, cluster: &Cluster, count: usize) -> Vec<Value> {
        let mut all = Vec::new();
        while all.len() < count {
            all.extend(self.next(cluster, all.len()).await);
        }
        all
    }
}

fn ack_of(delivery: &Value) -> Value {
    let (offset, token) = (&delivery["message"]["offset"], &delivery["token"]);
    json!({ "stream": "jobs", "consumer": "c", "offset": offset, "token": token })
}

fn publish(cluster: &Cluster, count: usize) {
    let message = |n: usize| json!({ "key": n.to_string(), "body": n.to_string() });
    let messages: Vec<_> = (0..count).map(message).collect();
    call(cluster, "streams/publish", &json!({ "stream": "jobs", "messages": messages }));
}

fn consumer(cluster: &Cluster) -> Value {
    call(cluster, "streams/info", &json!({ "stream": "jobs" }))["consumers"][0].take()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_keeps_its_messages_through_a_lost_response_a_killed_node_and_a_split() {
    let mut cluster = Cluster::start(3, &[]).await;
    let client = cluster.client(LONG).await;
    done(&cluster, &["stream", "create", "jobs", "--work"]).await;
    cluster.lead(&client, 2, atoll_client::ShardId(2)).await;
    let mut worker = Worker::new(json!({ "prefetch": 2, "tries": 1, "ttl_ms": 120_000 }));
    worker.node = 2;
    publish(&cluster, 1);
    assert_eq!(
        worker.fetch(&cluster, 0).await["deliveries"],
        json!([]),
        "its response may be lost"
    );
    let lost = worker.clone().next(&cluster, 0).await;

    cluster.kill_node(2);
    worker.node = 3;
    assert_eq!(worker.next(&cluster, 0).await, lost);
    cluster.start_node(2);
    eventually("the shard is split", LONG, async || {
        client.split("default", "b").await.map_err(|it| it.message)
    })
    .await;
    publish(&cluster, 2);
    let second = worker.next(&cluster, 1).await;
    assert_eq!((second.len(), &second[0]["message"]["offset"]), (1, &json!("2")));
    let full = worker.fetch(&cluster, 2).await;
    assert_eq!([&full["deliveries"], &full["pause_ms"]], [&json!([]), &json!("500")]);
    assert_eq!(full["rejoined"], false);

    call(&cluster, "streams/ack", &ack_of(&lost[0]));
    assert_eq!(refusal(&cluster, "streams/ack", &ack_of(&lost[0]))["cause"], "message_lost");
    let leave = json!({ "stream": "jobs", "consumer": "c", "worker": full["worker"] });
    call(&cluster, "streams/leave", &leave);
    let state = consumer(&cluster);
    assert_eq!([&state["failures"], &state["waiting"], &state["workers"]], ["0", "2", "0"]);

    let join = json!({ "stream": "none", "consumer": "c", "ttl_ms": 120_000 });
    assert_eq!(
        refusal(&cluster, "streams/fetch", &json!({ "join": join }))["cause"],
        "stream_not_found"
    );
    let leases = call(&cluster, "coordination/list_leases", &json!({ "key": "jobs" }));
    assert_eq!(leases["leases"], json!([]));
}

/// A runner with priorities takes an empty response to mean that it may begin a less urgent job.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shortest_wait_finds_a_waiting_message() {
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["stream", "create", "jobs", "--work"]).await;
    let mut worker = Worker::new(json!({ "ttl_ms": 120_000 }));
    (worker.request["wait_ms"], worker.request["report_later"]) = (json!(1), json!(true));
    worker.fetch(&cluster, 0).await;
    // The shard needs longer than the wait to return such a message.
    let publish = json!({ "stream": "jobs", "messages": [{ "body": "x".repeat(200_000) }] });
    for _ in 0..10 {
        call(&cluster, "streams/publish", &publish);
    }
    for number in 0..10 {
        let response = worker.fetch(&cluster, 0).await;
        assert!(response["deliveries"][0].is_object(), "message {number}: {response}");
        call(&cluster, "streams/ack", &ack_of(&response["deliveries"][0]));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn worker_that_skips_renewals_keeps_its_lease() {
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["stream", "create", "jobs", "--work"]).await;
    let mut worker = Worker::new(json!({ "ttl_ms": 8000 }));
    worker.request["report_later"] = json!(true);
    worker.fetch(&cluster, 0).await;
    let began = std::time::Instant::now();
    while began.elapsed().as_secs() < 10 {
        publish(&cluster, 1);
        let response = worker.fetch(&cluster, 0).await;
        assert_eq!(response["rejoined"], false);
        for delivery in response["deliveries"].as_array().unwrap() {
            call(&cluster, "streams/ack", &ack_of(delivery));
        }
    }
    assert_eq!(consumer(&cluster)["failures"], "0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_worker_loses_its_messages_which_then_come_one_by_one() {
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["stream", "create", "jobs", "--work"]).await;
    publish(&cluster, 3);
    let mut silent = Worker::new(json!({ "prefetch": 3, "ttl_ms": 2000 }));
    let stale = silent.take(&cluster, 3).await;
    eventually("the messages can be delivered again", LONG, async || {
        let state = consumer(&cluster);
        if state["waiting"] == "3" { Ok(()) } else { Err(state.to_string()) }
    })
    .await;
    assert_eq!(refusal(&cluster, "streams/ack", &ack_of(&stale[0]))["cause"], "message_lost");

    // A suspect is isolated for the TTL, doubled for each failure.
    let mut next = Worker::new(json!({ "prefetch": 3, "ttl_ms": 5000 }));
    for _ in 0..2 {
        let suspects = next.next(&cluster, 0).await;
        assert_eq!(suspects.len(), 1);
        assert_ne!(suspects[0]["failures"], "0");
        let paused = next.fetch(&cluster, 1).await;
        assert!(paused["deliveries"] == json!([]) && paused["pause_ms"] != "0", "{paused}");
        call(&cluster, "streams/ack", &ack_of(&suspects[0]));
    }
    // A program that settles nothing until it has more messages gets them in the end.
    let last = next.next(&cluster, 0).await;
    publish(&cluster, 1);
    assert_eq!(next.next(&cluster, 1).await[0]["message"]["offset"], "4");
    let mut nak = ack_of(&last[0]);
    nak["pause_ms"] = json!(0);
    call(&cluster, "streams/nak", &nak);
    assert_eq!(next.next(&cluster, 1).await[0]["message"], last[0]["message"]);
    assert_eq!(silent.fetch(&cluster, 3).await["rejoined"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_worker_takes_over_the_partitions_that_wait_for_a_busy_one() {
    let cluster = Cluster::start(1, &[]).await;

    done(&cluster, &["stream", "create", "jobs", "--work", "--partitions=18"]).await;
    publish(&cluster, 30);
    let mut busy = Worker::new(json!({ "ttl_ms": 120_000 }));
    let mut idle = Worker::new(json!({ "prefetch": 4, "ttl_ms": 120_000 }));
    let long = busy.next(&cluster, 0).await;
    assert_eq!(long.len(), 1);
    for _ in 0..2 {
        assert_eq!(busy.fetch(&cluster, 1).await["deliveries"], json!([]));
    }
    let mut bodies = BTreeSet::from([long[0]["message"]["body"].to_string()]);
    while bodies.len() < 30 {
        for delivery in idle.next(&cluster, 0).await {
            assert!(bodies.insert(delivery["message"]["body"].to_string()), "{delivery}");
            call(&cluster, "streams/ack", &ack_of(&delivery));
        }
    }
    let leave = json!({ "stream": "jobs", "consumer": "c", "worker": idle.request["worker"] });
    call(&cluster, "streams/leave", &leave);
    let step = json!({ "then": [{ "ack": ack_of(&long[0]) }] });
    call(
        &cluster,
        "kv/transact",
        &json!({ "id": { "client": 7, "sequence": 1 }, "parts": [step] }),
    );

    // The worker that was busy gets messages of every partition again.
    publish(&cluster, 8);
    for _ in 0..8 {
        call(&cluster, "streams/ack", &ack_of(&busy.next(&cluster, 0).await[0]));
    }
    assert_eq!(consumer(&cluster)["failures"], "0");

    done(&cluster, &["stream", "delete", "jobs"]).await;
    assert_eq!(refusal(&cluster, "streams/fetch", &busy.request)["cause"], "stream_not_found");
    done(&cluster, &["stream", "create", "jobs", "--work"]).await;
    publish(&cluster, 1);
    assert_eq!(busy.next(&cluster, 0).await[0]["partition"], Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_of_a_hanging_program_goes_to_another_worker_after_its_hold() {
    let cluster = Cluster::start(1, &[]).await;
    done(&cluster, &["stream", "create", "jobs", "--work"]).await;
    publish(&cluster, 1);
    let mut hanging = Worker::new(json!({ "hold_ms": 100, "ttl_ms": 120_000 }));
    let mut other = Worker::new(json!({ "ttl_ms": 120_000 }));
    hanging.next(&cluster, 0).await;
    eventually("the message is assigned to the same worker again", LONG, async || {
        let state = consumer(&cluster);
        if state["failures"] == "1" && state["held"] == "1" {
            Ok(())
        } else {
            Err(state.to_string())
        }
    })
    .await;
    hanging.fetch(&cluster, 1).await;
    assert_eq!(hanging.fetch(&cluster, 1).await["pause_ms"], "500");
    assert_eq!(other.next(&cluster, 0).await[0]["failures"], "1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_call_serves_several_queues_by_weight_and_names_what_is_lost() {
    let cluster = Cluster::start(1, &[]).await;
    for (name, partitions) in [("jobs", 2), ("bulk", 0), ("empty", 0)] {
        let create =
            json!({ "stream": name, "options": { "work": true }, "partitions": partitions });
        call(&cluster, "streams/create", &create);
    }
    publish(&cluster, 8);
    call(&cluster, "streams/publish", &json!({ "stream": "bulk", "messages": [{}, {}, {}, {}] }));
    let queues = [("empty", 9.0), ("jobs", 0.75), ("bulk", 0.25)];
    let queues = queues.map(|(stream, weight)| json!({ "stream": stream, "weight": weight }));
    let join =
        json!({ "consumer": "c", "prefetch": 8, "runner": true, "tries": 1, "ttl_ms": 120_000 });
    let mut worker = Worker { request: json!({ "join": join, "queues": queues }), node: 1 };
    let jobs = worker.next(&cluster, 0).await;
    assert_eq!(Vec::from_iter(jobs.iter().map(|it| &it["queue"])), [1, 1, 2, 1, 1, 1, 2, 1]);
    assert_eq!(jobs[0]["retries"]["is_last_try"], true);

    let running =
        Vec::from_iter(jobs.iter().map(|it| json!({ "queue": it["queue"], "token": it["token"] })));
    worker.request["running"] = json!(running);
    call(
        &cluster,
        "streams/cancel_job",
        &json!({ "stream": "jobs", "job": jobs[0]["job"], "force": true }),
    );
    call(&cluster, "streams/delete", &json!({ "stream": "bulk" }));
    let response = worker.fetch(&cluster, 8).await;
    assert_eq!(response["lost"], json!([running[0], running[2], running[6]]));
    assert_eq!(
        [&response["problems"][0]["queue"], &response["problems"][0]["code"]],
        [&json!(2), &json!("not_found")]
    );
}
