//! MapReduce jobs from and to keyspaces, on nodes that share no folder.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use atoll_client::{Bytes, Client, Job, Keys, KeyspaceSpec, MapReduceId, Phase, Task};
use atoll_transport::stub::v1::jobs_client::JobsClient;
use atoll_wire::v1 as pb;

use crate::harness::{Cluster, done, eventually, within};
use crate::mapreduce::{after_gate, open_gate, reaches};

const LONG: Duration = Duration::from_secs(60);

async fn pairs(client: &Client, keyspace: &str) -> Vec<(Bytes, Bytes)> {
    let all = client.keyspace(keyspace).scan(Keys::all()).collect().await.expect("a scan");
    all.into_iter().map(|kv| (kv.key, kv.value)).collect()
}

/// Three nodes and the keyspace `in`: three shards, with values that need escaping.
async fn start(replicas: u32) -> (Cluster, Client) {
    let cluster = Cluster::start(3, &["--job-slots=1", "--job-programs"]).await;
    let client = cluster.client(LONG).await;
    let mut spec = KeyspaceSpec::new("in");
    (spec.replicas, spec.split_keys) = (Some(replicas), vec!["1".into(), "2".into()]);
    client.create_keyspace(&spec).await.expect("a keyspace");
    let mut batch = client.keyspace("in").batch();
    for n in 0..3_300 {
        batch = batch.put(format!("{}\t{n}", n % 3), vec![b'\\', n as u8, b'\n', b'\r']);
    }
    batch.commit().await.expect("a batch");
    (cluster, client)
}

async fn nothing_is_left(cluster: &Cluster, client: &Client) {
    eventually("leftovers are removed", LONG, async || {
        let keyspaces = client.known_keyspaces().into_iter().map(|info| info.keyspace.name);
        let folders = cluster.all().flat_map(|node| fs::read_dir(cluster.data(node).join("jobs")));
        let folders = folders.flatten().map(|entry| format!("{entry:?}"));
        let mut left = keyspaces.filter(|name| name.starts_with("atoll.job.")).chain(folders);
        left.next().map_or(Ok(()), Err)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn maps_run_at_their_shards_and_read_a_snapshot() {
    let (mut cluster, client) = start(1).await;
    let expected = pairs(&client, "in").await;
    let job = Job::programs(&after_gate(&cluster, "map"), Some("cat")).parts(3);
    let job = client.jobs().run(job.input("keyspace:in").output("keyspace:out")).await;
    let job = job.expect("it is accepted");
    client.keyspace("in").put("2 later", "").await.expect("a put");
    let state = reaches(&client, job.id(), "maps", |state| state.claims.len() == 3).await;
    let shards = client.describe_keyspace("in").await.expect("the keyspace").shards;
    for (claim, shard) in state.claims.values().zip(shards) {
        assert_eq!(claim.record.node, shard.members[0].node);
    }
    open_gate(&cluster, "map");
    within("the job", LONG, job.done()).await.expect("it finishes");
    assert!(pairs(&client, "out").await == expected);
    assert_eq!(client.describe_keyspace("out").await.expect("the output").shards.len(), 3);
    client.keyspace("out").put("k", "v").await.expect("it is an ordinary keyspace");
    let reducers = job.done().await.expect("it is done");
    let reducers: BTreeSet<_> =
        (0..3).filter_map(|part| Some(reducers.result(Task::Reduce(part))?.node)).collect();
    let loaded = format!("{} nodes loaded the output", reducers.len());
    assert!(cluster.all().any(|node| cluster.node(node).said().contains(&loaded)));

    // Each part ends with a key of the first one.
    let reduce = r"cat; printf '0\t%s\n' $mapreduce_task_partition";
    let job =
        Job::programs("cat", Some(reduce)).parts(3).input("keyspace:in").option("last-wins", "");
    let job = client.jobs().run(job.output("keyspace:mixed")).await.expect("it is accepted");
    within("the job", LONG, job.done()).await.expect("it finishes");
    let mixed = pairs(&client, "mixed").await;
    assert_eq!((mixed.len(), &mixed[0]), (expected.len() + 2, &("0".into(), "2".into())));
    nothing_is_left(&cluster, &client).await;

    let args = ["job", "run", "--map=cut -c1", "--reduce=count", "--input=keyspace:in"];
    let printed = done(&cluster, &args).await;
    assert!(printed.contains("0\t1100\n1\t1100\n2\t1101\n"), "{printed}");
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_does_not_read_the_keyspace_that_has_replaced_its_input() {
    let cluster = Cluster::start(1, &["--job-slots=1", "--job-programs"]).await;
    let client = cluster.client(LONG).await;
    // Both keyspaces have the same revisions.
    for name in ["in", "next"] {
        let keyspace = cluster.keyspace(&client, name, &["m"]).await.0;
        for key in ["a", "z"] {
            keyspace.put(key, name).await.expect("a put");
        }
    }
    let job = Job::programs(&after_gate(&cluster, "map"), None).input("keyspace:in");
    let job = client.jobs().run_with(job.output("keyspace:out"), 1).await.expect("it is accepted");
    reaches(&client, job.id(), "maps", |state| state.claims.len() == 1).await;
    client.replace_keyspace("next", "in").await.expect("it is replaced");
    open_gate(&cluster, "map");
    match within("the job", LONG, job.done()).await {
        Err(failure) => assert!(failure.message.contains("replaced"), "{failure}"),
        // The second task has read its shard before the node deleted it.
        Ok(_) => assert!(pairs(&client, "out").await.iter().all(|(_, value)| value == "in")),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_of_a_dead_node_are_computed_again() {
    let (mut cluster, client) = start(3).await;
    let (map, reduce) = (after_gate(&cluster, "map"), after_gate(&cluster, "reduce"));
    // Only the first reduce task gets past the gate.
    let reduce = format!("if [ $mapreduce_task_partition = 0 ]; then cat; else {reduce}; fi");
    let job = Job::programs(&map, Some(&reduce)).input("keyspace:in").output("keyspace:out");
    let job = client.jobs().run(job.parts(3)).await.expect("it is accepted");
    reaches(&client, job.id(), "maps", |state| state.claims.len() == 3).await;
    open_gate(&cluster, "map");
    let first = Task::Reduce(0);
    let state = reaches(&client, job.id(), "has a part", |s| s.result(first).is_some()).await;
    let dead = state.result(first).expect("the part").node;
    assert!(client.describe_keyspace("out").await.is_err(), "no partial output");
    cluster.kill_node(dead.0 as usize);
    open_gate(&cluster, "reduce");
    let state = within("the job", LONG, job.done()).await.expect("it finishes");
    assert!(state.done.values().all(|(done, _)| done.node != dead), "{state:?}");
    assert!(state.fails.is_empty(), "lost results are no failures: {state:?}");
    assert!(pairs(&client, "out").await == pairs(&client, "in").await);
    cluster.start_node(dead.0 as usize);
    nothing_is_left(&cluster, &client).await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn output_keyspace_is_complete_or_absent() {
    let mut cluster = Cluster::start(1, &["--job-programs"]).await;
    let client = cluster.client(LONG).await;
    let run = async |map: &str, output: &str| {
        let job = Job::programs(map, None).input("keyspace:default").option("last-wins", "");
        client.jobs().run_with(job.output(format!("keyspace:{output}")), 1).await
    };
    let job = run(r"printf 'b\t1\na\nb\t2'", "unsorted").await.expect("it is accepted");
    job.done().await.expect("it finishes");
    assert_eq!(
        pairs(&client, "unsorted").await,
        [("a".into(), "".into()), ("b".into(), "2".into())]
    );
    let refused = run("cat", "unsorted").await.err().expect("the name is taken");
    assert_eq!(refused.message, "job refused: keyspace unsorted exists");

    let job = run("seq 20000; echo", "bad").await.expect("it is accepted");
    let failure = job.done().await.expect_err("its last line is empty").message;
    assert!(failure.ends_with("line 20001 of the output of m0 has an empty key"), "{failure}");
    assert!(client.describe_keyspace("bad").await.is_err());

    let job = run(&after_gate(&cluster, "map"), "raced").await.expect("it is accepted");
    cluster.keyspace(&client, "raced", &[]).await.0.put("k", "v").await.expect("a put");
    open_gate(&cluster, "map");
    assert!(job.done().await.expect_err("the name is taken").message.ends_with("raced exists"));
    assert_eq!(pairs(&client, "raced").await.len(), 1);
    nothing_is_left(&cluster, &client).await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_jobs_run_within_the_settings_of_the_node() {
    let cluster = Cluster::start(1, &[]).await;
    let client = cluster.client(LONG).await;
    client.keyspace("default").put("a", "b a").await.expect("a put");
    let address = format!("http://{}", cluster.client_address(1));
    let endpoint = tonic::transport::Endpoint::from_shared(address).expect("an address");
    let mut jobs = JobsClient::new(endpoint.connect().await.expect("the node"));
    let request = |map: &str, output: &str| pb::JobRunRequest {
        map: map.into(),
        reduce: "count".into(),
        inputs: vec!["keyspace:default".into()],
        output: output.into(),
        ..Default::default()
    };
    let job = jobs.run(request("words", "keyspace:out")).await.expect("a job").into_inner().job;
    reaches(&client, MapReduceId(job), "is done", |state| state.record.phase == Phase::Done).await;
    assert_eq!(pairs(&client, "out").await, [("a".into(), "2".into()), ("b".into(), "1".into())]);

    let folder = cluster.folder().join("out").display().to_string();
    let refused = jobs.run(request("words", &folder)).await.expect_err("no folder is allowed");
    assert!(refused.message().contains("job_folders"), "{refused}");
    let job = jobs.run(request("cat", "keyspace:no")).await.expect("a job").into_inner().job;
    let state =
        reaches(&client, MapReduceId(job), "waits", |state| !state.blocked.is_empty()).await;
    assert!(state.blocked[&1].error.contains("job_programs"), "{state:?}");
    assert!(jobs.cancel(pb::JobCancelRequest { job }).await.expect("a job").get_ref().cancelled);
    let listed = jobs.list(pb::JobListRequest {}).await.expect("a list").into_inner().jobs;
    assert!(listed.iter().map(|job| &job.phase).eq(["done", "cancelled"]), "{listed:?}");
    let job = client.jobs().run(Job::new("sort").input("keyspace:default").output(folder)).await;
    let job = job.expect("it is accepted");
    let state = reaches(&client, job.id(), "waits", |state| !state.blocked.is_empty()).await;
    assert!(state.blocked[&1].error.contains("job_folders"), "{state:?}");
    assert!(job.cancel().await.expect("a job"));
    assert!(!fs::exists(state.record.staging).expect("its parent is readable"));
    for (task, length) in [("../m0", 1), ("m0", u32::MAX)] {
        let fetch = pb::JobFetchRequest { task: task.into(), length, ..Default::default() };
        let refused = jobs.fetch(fetch).await.expect_err("it is malformed");
        assert_eq!(refused.code(), tonic::Code::InvalidArgument);
        let load = pb::JobLoadRequest { task: task.into(), ..Default::default() };
        assert_eq!(jobs.load(load).await.expect_err("it is malformed").code(), refused.code());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backslashes_reach_an_output_keyspace_unchanged() {
    const KEY: &str = r"CORP\test";
    const JSON: &str = r#"{"note":"two\nlines","folder":"C:\\temp"}"#;
    let cluster = Cluster::start(1, &["--job-programs", "--job-folders=/"]).await;
    let client = cluster.client(LONG).await;
    client.keyspace("default").put(KEY, "a\tb").await.expect("a put");
    let write = |name, text: String| fs::write(cluster.folder().join(name), text).expect("a file");
    write("plain", format!("before\t1\n{KEY}\t{JSON}\nlater\t2\n"));
    write("records.jsonl", serde_json::json!({ "key": KEY, "value": JSON }).to_string());
    let joined = format!("a\tb\t{JSON}");
    let cases = [
        (Job::new("sort").input("plain"), KEY, JSON),
        (Job::programs("cat", None).input("plain"), KEY, JSON),
        (Job::new("sort").input("records.jsonl").option("format", "jsonl"), KEY, JSON),
        (Job::new("join").input("keyspace:default").input("plain"), KEY, &joined),
        (Job::new("count").input("plain").option("escapes", ""), "CORP\test", "1"),
    ];
    for (number, (job, key, value)) in cases.into_iter().enumerate() {
        let job = job.folder(cluster.folder()).output(format!("keyspace:out{number}"));
        let job = client.jobs().run(job).await.expect("it is accepted");
        within("the job", LONG, job.done()).await.expect("it finishes");
        let stored = pairs(&client, &format!("out{number}")).await;
        assert_eq!(stored[0], (key.into(), value.to_owned().into()), "job {number}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_from_a_keyspace_need_the_flag_escapes() {
    let cluster = Cluster::start(1, &["--job-programs", "--job-folders=/"]).await;
    let client = cluster.client(LONG).await;
    client.keyspace("default").put("a\tb", "two\nlines").await.expect("a put");
    let run = async |line: &str| {
        let args: Vec<&str> = ["job", "run"].into_iter().chain(line.split(' ')).collect();
        done(&cluster, &args).await
    };
    run("sort --input=keyspace:default --output=files").await;
    for line in [
        "sort --input=files --output=keyspace:sorted",
        "--map=cat --input=files --output=keyspace:mapped",
        "join --input=keyspace:default --input=files --output=keyspace:joined",
    ] {
        let said = run(line).await;
        assert_eq!(said.matches("give --escapes").count(), 1, "{line}: {said}");
    }
    let said = run("sort --input=files --output=keyspace:copy --escapes").await;
    assert!(!said.contains("warning"), "{said}");
    assert_eq!(pairs(&client, "copy").await, pairs(&client, "default").await);
}
