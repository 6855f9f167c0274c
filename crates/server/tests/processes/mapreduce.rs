//! MapReduce jobs on three nodes: the cases of lab 1 of MIT's course 6.5840, with processes that
//! are killed.

use std::fs;
use std::path::Path;
use std::time::Duration;

use atoll_client::{Client, Job, MapReduceId, MapReduceState, Phase, Task};

use crate::harness::{Cluster, command, eventually, within};

const LONG: Duration = Duration::from_secs(60);
const FILES: usize = 8;

/// Three nodes that run one task each, in a folder with files of text.
async fn start() -> (Cluster, Client) {
    let mut cluster = Cluster::prepare(3, &["--job-slots=1", "--job-programs", "--job-folders=/"]);
    for number in 0..FILES {
        let line = |n: usize| format!("word{} and word{n} of file{number}\n", n % 17);
        let text: String = (0..200).map(line).collect();
        fs::write(cluster.folder().join(format!("{number}.txt")), text).expect("a file");
    }
    cluster.start_all();
    cluster.ready().await;
    let client = cluster.client(Duration::from_secs(20)).await;
    (cluster, client)
}

/// All parts of an output folder, one after the other.
fn output(folder: &Path) -> String {
    assert!(folder.join("_SUCCESS").exists(), "the output is complete");
    let parts = fs::read_dir(folder).expect("the output is there").map(|e| e.expect("an entry"));
    let mut parts: Vec<_> = parts.map(|e| e.path()).filter(|p| !p.ends_with("_SUCCESS")).collect();
    parts.sort();
    parts.iter().map(|part| fs::read_to_string(part).expect("a part")).collect()
}

/// Runs a client command and returns its exit code and output.
fn run(cluster: &Cluster, args: &[&str]) -> (i32, String) {
    let endpoints = format!("--endpoints={}", cluster.endpoints());
    let is_local = args.contains(&"local");
    let args = args.iter().copied().chain((!is_local).then_some(&endpoints[..]));
    let ended = command(cluster.folder()).args(args).output().expect("it runs");
    let said = [ended.stdout, ended.stderr].concat();
    (ended.status.code().expect("it was not killed"), String::from_utf8_lossy(&said).into_owned())
}

/// The same for a command that must succeed.
fn done(cluster: &Cluster, args: &[&str]) -> String {
    let (code, said) = run(cluster, args);
    assert_eq!(code, 0, "{args:?}: {said}");
    said
}

/// Runs a job by `job run` and, sequentially, by `job local --plain`: the bytes must be equal.
fn assert_same(cluster: &Cluster, name: &str, args: &[&str]) {
    let folder = |kind: &str| format!("{name}-{kind}");
    let (on_cluster, plain) = (folder("cluster"), folder("plain"));
    done(cluster, &[&["job", "run", "--output", &on_cluster], args].concat());
    // The output is final when the command returns.
    let result = output(&cluster.folder().join(&on_cluster));
    let plain_args: Vec<&str> = [&["job", "local", "--plain", "--output", &plain], args].concat();
    done(cluster, &plain_args);
    assert_eq!(result, output(&cluster.folder().join(&plain)), "{name}");
    assert!(!result.is_empty());
}

/// Waits until a job is in a state.
pub(crate) async fn reaches(
    client: &Client,
    job: MapReduceId,
    what: &str,
    is_there: impl Fn(&MapReduceState) -> bool,
) -> MapReduceState {
    eventually(&format!("job {job} {what}"), LONG, async || {
        let state = client.jobs().get(job).state().await.map_err(|failure| failure.to_string())?;
        if is_there(&state) { Ok(state) } else { Err(format!("{state:?}")) }
    })
    .await
}

/// A command that copies its input once the gate is open. It also ends when the test does.
pub(crate) fn after_gate(cluster: &Cluster, gate: &str) -> String {
    let here = cluster.folder().display();
    format!("while [ -d {here} ] && [ ! -e {here}/{gate}-gate ]; do sleep 0.05; done; cat")
}

pub(crate) fn open_gate(cluster: &Cluster, gate: &str) {
    fs::write(cluster.folder().join(format!("{gate}-gate")), "").expect("a gate");
}

/// A job from all text files to the folder `out`.
fn over_files(cluster: &Cluster, map: &str, reduce: &str) -> Job {
    let job = Job::programs(map, Some(reduce)).folder(cluster.folder());
    job.input("*.txt").output("out").whole_files()
}

fn assert_output_is_sorted_input(cluster: &Cluster) {
    let read = |number| fs::read_to_string(cluster.folder().join(format!("{number}.txt")));
    let input: String = (0..FILES).map(|number| read(number).expect("the input")).collect();
    let mut lines: Vec<&str> = input.lines().collect();
    lines.sort_unstable();
    assert!(output(&cluster.folder().join("out")).lines().eq(lines), "each line once, sorted");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lab1_word_count_indexer_and_early_exit() {
    let (mut cluster, _) = start().await;
    assert_same(&cluster, "wc", &["wordcount", "--whole", "--input", "*.txt"]);
    assert_same(&cluster, "indexer", &["index", "--whole", "--input", "*.txt"]);
    assert_same(&cluster, "grep", &["grep:word1?3", "--whole", "--input", "*.txt"]);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lab1_map_and_reduce_parallelism() {
    let (cluster, _) = start().await;
    // Each task waits until another one has started: alone it would not end.
    let here = cluster.folder().display();
    let meet = |phase: &str| {
        format!(
            "touch {here}/{phase}-$mapreduce_task_partition; \
             while [ $(ls {here}/{phase}-[0-9]* | wc -l) = 1 ]; do sleep 0.02; done; cat"
        )
    };
    let (map, reduce) = (meet("map"), meet("reduce"));
    let args = ["job", "run", "--whole", "--parts", "2", "--input", "[0-7].txt", "--output", "out"];
    done(&cluster, &[&args[..], &["--map", &map, "--reduce", &reduce]].concat());
    assert_output_is_sorted_input(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lab1_job_count() {
    let (cluster, client) = start().await;
    let runs = cluster.folder().join("runs");
    let map = format!("echo >> {}; echo reporter:counter:lab,maps,1 >&2; cat", runs.display());
    let job = client.jobs().run(over_files(&cluster, &map, "cat")).await.expect("it is accepted");
    assert_eq!(job.done().await.expect("it finishes").counters()["lab,maps"], FILES as i64);
    assert_eq!(fs::read(runs).expect("maps ran").len(), FILES, "each map task runs once");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stuck_task_is_finished_by_a_second_attempt() {
    let (cluster, client) = start().await;
    let (here, stuck) = (cluster.folder().display(), after_gate(&cluster, "closed"));
    let map = format!("if mkdir {here}/first; then {stuck}; else cat; fi");
    let job = client.jobs().run(over_files(&cluster, &map, "cat")).await.expect("it is accepted");
    within("the job", LONG, job.done()).await.expect("it finishes");
    assert_output_is_sorted_input(&cluster);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_of_all_nodes_repeats_only_the_damaged_map() {
    let (mut cluster, client) = start().await;
    let job = over_files(&cluster, "lines", &after_gate(&cluster, "reduce"));
    let job = client.jobs().run(job).await.expect("it is accepted");
    let before = reaches(&client, job.id(), "reduces", |s| s.record.phase == Phase::Reduce).await;
    cluster.all().for_each(|node| cluster.kill_node(node));
    let damaged = before.result(Task::Map(3)).expect("a result");
    let file = Path::new(&before.record.staging).join(damaged.task.file_name(damaged.attempt));
    let mut bytes = fs::read(&file).expect("its file");
    bytes[100] ^= 1;
    fs::write(file, bytes).expect("a write");
    open_gate(&cluster, "reduce");
    cluster.start_all();
    let after = within("the job", LONG, job.done()).await.expect("it finishes");
    let repeated = before.done.keys().filter(|task| before.result(**task) != after.result(**task));
    assert_eq!(repeated.collect::<Vec<_>>(), [&damaged.task]);
    assert_output_is_sorted_input(&cluster);
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_report_failures_skipped_records_and_output() {
    let (mut cluster, client) = start().await;
    fs::write(cluster.folder().join("numbers"), "a\t1\na\tx\na\t2").expect("a file");
    let said =
        done(&cluster, &["job", "run", "sum", "--input=numbers", "--skip-bad=1", "--output=par"]);
    assert_eq!(output(&cluster.folder().join("par")), "a\t3\n");
    for said in [said, done(&cluster, &["job", "logs", "1"])] {
        assert!(said.contains("skipped a bad record in numbers at byte 4"), "{said}");
    }
    let (code, said) =
        run(&cluster, &["job", "run", "sort", "--input", "0.txt", "--output", "par"]);
    assert_eq!(code, 2, "{said}");
    assert!(said.contains("job refused: ") && said.contains("par is not empty"), "{said}");
    let args =
        ["job", "run", "--map", "echo why >&2; exit 3", "--input", "0.txt", "--output", "no"];
    let (code, said) = run(&cluster, &args);
    assert_eq!(code, 3, "{said}");
    assert!(said.contains("m0 failed 4 times, last on node "), "{said}");
    assert!(said.contains("exited with 3: why (input 0.txt)"), "{said}");
    assert!(!cluster.folder().join("no").exists());
    let printed = done(&cluster, &["job", "run", "top:1", "--input", "0.txt", "--input", "1.txt"]);
    assert!(printed.contains("\t1\n"), "{printed}");

    // The first warning comes before the job runs, and the second from a task.
    fs::create_dir(cluster.folder().join("tables")).expect("a folder");
    // Only the tasks look at a file after the fourth.
    for name in ["a", "b", "c", "d", "e"] {
        let text = if name == "e" { "x,1\ny,2\n" } else { "x\t1\n" };
        fs::write(cluster.folder().join("tables").join(name), text).expect("a file");
    }
    for place in ["run", "local"] {
        let (code, said) = run(&cluster, &["job", place, "count", "--input=tables"]);
        assert!(code != 0 && said.contains("tables/e seems to be a table"), "{said}");
        let said = done(&cluster, &["job", place, "count", "--input=tables", "--as-is"]);
        assert!(said.contains("x\t4\nx,1\t1\n"), "{said}");
    }

    let keyspace = client.keyspace("default");
    for number in 0..30 {
        let value = (number % 3).to_string();
        keyspace.put(format!("key{number}"), value).await.expect("a put");
    }
    let args =
        ["job", "run", "--map", "cut -f2", "--reduce", "count", "--input", "keyspace:default"];
    let counted = done(&cluster, &args);
    assert!(counted.starts_with("0\t10\n1\t10\n2\t10\n"), "{counted}");
    let listed = done(&cluster, &["job", "list"]);
    assert!(listed.contains("top:1") && listed.contains("failed"), "{listed}");
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lab1_crash_of_nodes_in_each_phase() {
    let (mut cluster, client) = start().await;
    // Tasks wait at a gate, so that nodes die in the middle of them.
    let (map, reduce) = (after_gate(&cluster, "map"), after_gate(&cluster, "reduce"));
    let job = over_files(&cluster, &map, &reduce).parts(2);
    let job = client.jobs().run(job).await.expect("it is accepted");
    let id = job.id();
    let nodes = |state: &MapReduceState| {
        let mut nodes: Vec<u64> = state.claims.values().map(|claim| claim.record.node.0).collect();
        nodes.sort_unstable();
        nodes
    };
    reaches(&client, id, "runs on all nodes", |state| nodes(state) == [1, 2, 3]).await;
    cluster.kill_node(2);
    reaches(&client, id, "runs on two nodes", |state| nodes(state) == [1, 3]).await;
    open_gate(&cluster, "map");
    reaches(&client, id, "reduces", |state| {
        state.record.phase == Phase::Reduce && nodes(state) == [1, 3]
    })
    .await;
    cluster.start_node(2);
    cluster.node_ready(2).await;
    cluster.kill_node(1);
    // Its task is claimed by the node that was started again.
    reaches(&client, id, "reduces on other nodes", |state| nodes(state) == [2, 3]).await;
    open_gate(&cluster, "reduce");
    job.done().await.expect("it finishes");
    assert_output_is_sorted_input(&cluster);

    // A cancelled job ends and leaves no files.
    let job =
        Job::programs("cat; sleep 60", None).folder(cluster.folder()).input("0.txt").output("x");
    let job = client.jobs().run(job).await.expect("it is accepted");
    reaches(&client, job.id(), "runs", |state| !state.claims.is_empty()).await;
    assert!(job.cancel().await.expect("it is cancelled"));
    let failure = job.done().await.expect_err("it has no result");
    assert!(failure.message.ends_with("was cancelled"), "{failure}");
    eventually("its files are removed", LONG, async || {
        let entries = fs::read_dir(cluster.folder()).expect("the folder").flatten();
        let left = entries.map(|e| e.file_name()).find(|n| n.to_string_lossy().contains(".job-"));
        left.map_or(Ok(()), |left| Err(format!("{left:?} is there")))
    })
    .await;
    cluster.check_sound();
}

#[tokio::test]
async fn nodes_keep_the_newest_hundred_finished_jobs() {
    let cluster = Cluster::start(1, &[]).await;
    let (client, mut newest) = (cluster.client(LONG).await, MapReduceId(0));
    for _ in 0..103 {
        let job = client.jobs().run(Job::new("wordcount").input("keyspace:default")).await;
        let job = job.expect("a job");
        job.cancel().await.expect("a cancel");
        newest = job.id();
    }
    eventually("old jobs are removed", LONG, async || {
        let ids: Vec<_> =
            client.jobs().list().await.expect("jobs").iter().map(|it| it.0.0).collect();
        if ids.iter().copied().eq(newest.0 - 99..=newest.0) {
            Ok(())
        } else {
            Err(format!("{ids:?}"))
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn size_of_a_job_and_number_of_finished_jobs_are_limited() {
    let cluster = Cluster::start(1, &["--job-programs", "--job-folders=/"]).await;
    let jobs = cluster.client(LONG).await.jobs();
    fs::write(cluster.folder().join("0.txt"), "word").unwrap();
    let mut large = over_files(&cluster, "cat", "cat");
    large.files.push(("program".into(), vec![0; 16 << 20].into()));
    let refusal = jobs.run(large).await.map(drop).unwrap_err();
    assert!(refusal.message.contains("the limit is 16777216"), "{refusal}");

    for number in 0..101 {
        let job = Job::new("wordcount").folder(cluster.folder()).input("0.txt");
        jobs.run(job.output(format!("out{number}"))).await.unwrap().cancel().await.unwrap();
    }
    eventually("the oldest job is removed", LONG, async || {
        match jobs.list().await.unwrap().len() {
            100 => Ok(()),
            count => Err(format!("{count} jobs")),
        }
    })
    .await;
}
