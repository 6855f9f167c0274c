//! Jobs and backups with `s3://`, against SeaweedFS.

use std::fmt::Write as _;
use std::fs;
use std::io::Write as _;
use std::time::Duration;

use atoll_client::{Client, KeyValue, Keys, NewMessage, Revision, StreamOptions};
use atoll_job::{ObjectOutput, Progress};
use serde_json::Value;

use crate::backup::noise;
use crate::harness::{
    Cluster, Process, Seaweed, Signal, done, eventually, is_second_run, run_again, sized,
};

const LONG: Duration = Duration::from_secs(180);
const WRONG_KEY: (&str, &str) = ("AWS_SECRET_ACCESS_KEY", "wrong");

/// Nodes and an S3 server.
struct Setup {
    cluster: Cluster,
    s3: Seaweed,
}

fn node_variables(s3: &Seaweed, buckets: &str) -> Vec<(String, String)> {
    let all = s3.variables().into_iter().chain([("ATOLL_JOB_BUCKETS", buckets)]);
    all.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

impl Setup {
    async fn start(nodes: usize, buckets: &str) -> Option<Self> {
        let s3 = Seaweed::start().await?;
        let mut cluster = Cluster::prepare(nodes, &["--job-slots=1"]);
        for node in cluster.all() {
            cluster.set_variables(node, node_variables(&s3, buckets));
        }
        cluster.start_all();
        cluster.ready().await;
        Some(Self { cluster, s3 })
    }

    fn spawn(&self, name: &str, line: &str, more: &[(&str, &str)]) -> Process {
        let (folder, endpoints) = (self.cluster.folder(), self.cluster.endpoints());
        let _ = fs::remove_file(folder.join(format!("{name}.log")));
        let own = [("ATOLL_ENDPOINTS", &*endpoints), ("TMPDIR", folder.to_str().expect("UTF-8"))];
        let variables = [&self.s3.variables(), &own[..], more].concat();
        let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
        Process::start_with(folder, name, &args, &variables)
    }

    async fn expect_with(&self, line: &str, more: &[(&str, &str)], code: i32, text: &str) {
        let mut process = self.spawn("command", line, more);
        let (ended, said) = (process.exit_code(LONG).await, process.said());
        assert!(ended == code && said.contains(text), "{line}: exit {ended}: {said:.2000}");
    }

    async fn expect(&self, line: &str, code: i32, text: &str) {
        self.expect_with(line, &[], code, text).await;
    }

    fn upload(&self, keys: &str, content: impl AsRef<[u8]>) {
        let path = self.cluster.folder().join("upload");
        fs::write(&path, content).expect("a file");
        self.s3.upload(keys, &path);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_read_and_write_objects_without_a_shared_folder() {
    let Some(setup) = Setup::start(2, "lake/jobs").await else { return };
    // More than one page of a listing.
    setup.upload("jobs/in/day/[1-1100].txt", "tea\n");
    setup.upload("jobs/in/_tmp/left.txt", "hidden\n");
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    packed.write_all(b"tea rice\r\n").unwrap();
    setup.upload("jobs/in/packed.gz", packed.finish().unwrap());
    setup.upload("jobs/in/day/", "");
    let count = "job run wordcount --input s3://lake/jobs/in --output s3://lake/jobs/counts/";
    setup.expect(count, 0, "s3://lake/jobs/counts/part-00000: 2 lines").await;
    assert_eq!(setup.s3.get("jobs/counts/part-00000").unwrap(), "rice\t1\ntea\t1101\n");
    assert_eq!(setup.s3.get("jobs/counts/_SUCCESS").unwrap(), "job 1\n");
    assert!(setup.s3.get("jobs/counts/_STARTED").is_err());
    setup.expect(count, 2, "s3://lake/jobs/counts/ is not empty").await;
    let some = "job local wordcount --input s3://lake/jobs/*/day/{7,10?}.txt";
    setup.expect(some, 0, "tea\t11\n").await;
    let no_roots = [("SSL_CERT_FILE", "/dev/null"), ("SSL_CERT_DIR", "/nonexistent")];
    setup.expect_with(some, &no_roots, 0, "tea\t11\n").await;
    let chained = "job run sum --input s3://lake/jobs/counts --output keyspace:totals";
    setup.expect(chained, 0, "2 lines").await;
    assert_eq!(done(&setup.cluster, &["get", "-k", "totals", "tea"]).await, "1101");

    // Two splits of one object, and an output of several parts of an upload.
    let mut large = String::new();
    (0..20_000).for_each(|n| writeln!(large, "{n:0999}").unwrap());
    setup.upload("jobs/large", &large);
    for (how, name) in [("run", "copy"), ("local", "local")] {
        let sort = "sort --parts 1 --input s3://lake/jobs/large --output s3://lake/jobs";
        setup.expect(&format!("job {how} {sort}/{name}"), 0, "map 2/2").await;
        assert!(setup.s3.get(&format!("jobs/{name}/part-00000")).unwrap() == large, "{how}");
    }

    setup.expect_with(count, &[WRONG_KEY], 2, "access is denied (SignatureDoesNotMatch").await;
    setup.expect("job run sort --input s3://lake/jobs/none", 2, "names no file").await;
    setup.expect("job run sort --input s3://other/a", 2, "NoSuchBucket").await;
    setup.expect("job run sort --input s3://lake/jobs/../ready", 2, "can't have").await;
    for paths in ["--input s3://lake/ready", "--input s3://lake/jobs/large --output s3://lake/x"] {
        let waiting = setup.spawn("waiting", &format!("job run sort {paths}"), &[]);
        eventually("the job names the setting", LONG, async || {
            waiting.said().contains("job_buckets").ok_or(waiting.said())
        })
        .await;
    }
    assert!(setup.s3.get("x/part-00000").is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_fails_if_its_input_is_replaced_or_its_output_is_taken() {
    let Some(mut setup) = Setup::start(1, "").await else { return };
    setup.upload("jobs/{a,b}", "old\n");
    for name in ["a", "b"] {
        let paths = format!("--input s3://lake/jobs/{name} --output s3://lake/jobs/out-{name}");
        setup.expect(&format!("job run sort --detach --attempts 1 {paths}"), 0, "").await;
    }
    setup.upload("jobs/a", "new\n");
    setup.upload("jobs/out-b/_STARTED", "job 9");
    setup.cluster.kill_node(1);
    setup.cluster.set_variables(1, node_variables(&setup.s3, "lake"));
    setup.cluster.start_node(1);
    setup.cluster.ready().await;
    let jobs = setup.cluster.client(LONG).await.jobs();
    let errors = eventually("both jobs fail", LONG, async || {
        let all = jobs.list().await.map_err(|it| it.to_string())?;
        let errors: Vec<_> = all.into_iter().map(|(_, job)| job.record.error).collect();
        if errors.iter().any(String::is_empty) { Err(errors.join("; ")) } else { Ok(errors) }
    })
    .await
    .join("\n");
    assert!(errors.contains("s3://lake/jobs/a failed: the object was replaced"), "{errors}");
    assert!(errors.contains("job 9 has not finished writing"), "{errors}");
    assert!(setup.s3.get("jobs/out-b/part-00000").is_err());

    // What the first job would have left after a failure during its upload.
    let failed = jobs.list().await.unwrap()[0].0;
    setup.upload("jobs/out-a/_STARTED", jobs.writer_name(failed));
    setup.upload("jobs/out-a/part-0000[0-1]", "old\n");
    setup
        .expect("job run sort --input s3://lake/jobs/a --output s3://lake/jobs/out-a", 0, "")
        .await;
    assert_eq!(setup.s3.get("jobs/out-a/part-00000").unwrap(), "new\n");
    assert!(setup.s3.get("jobs/out-a/part-00001").is_err());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_in_a_bucket_survives_an_interrupted_upload() {
    let Some(setup) = Setup::start(1, "").await else { return };
    let client = setup.cluster.client(LONG).await;
    for n in 0..40_u8 {
        client.keyspace("default").put(format!("key/{n}"), noise(n.into(), 500_000)).await.unwrap();
    }
    client.stream("events").create(StreamOptions::default()).await.unwrap();
    client.stream("events").publish_all(vec![NewMessage::default(); 3]).await.unwrap();
    done(&setup.cluster, &["keyspace", "create", "carts", "--protocol=leaderless"]).await;
    done(&setup.cluster, &["put", "-k", "carts", "ann", "tea"]).await;

    let create = "backup create s3://lake/monday";
    setup.expect_with(create, &[WRONG_KEY], 6, "access is denied").await;
    let mut first = setup.spawn("first", &format!("{create} --rate-limit 3MiB"), &[]);
    eventually("a part is uploaded", LONG, async || {
        let uploads = setup.s3.open_uploads();
        uploads.contains("monday/shard-").ok_or(uploads)
    })
    .await;
    first.send(Signal::Stop);
    setup.expect("backup verify s3://lake/monday", 6, "is an interrupted backup").await;
    client.keyspace("default").put("key/9", "later").await.unwrap();
    setup.expect(create, 0, "continuing the interrupted backup").await;
    first.send(Signal::Continue);
    assert_ne!(first.exit_code(LONG).await, 0);
    assert!(first.said().contains("taken over by another process"), "{}", first.said());
    assert!(!setup.s3.open_uploads().contains("monday"), "it has removed its parts");
    setup.expect(create, 2, "is not empty").await;
    setup.expect("backup verify s3://lake/monday/", 0, "41 keys: complete").await;

    setup.expect("backup restore s3://lake/monday --replace", 0, "40 keys, 1 streams").await;
    client.newest_catalog().await.unwrap();
    let pairs = client.keyspace("default").scan(Keys::all()).collect().await.unwrap();
    let is_intact = |key: &[u8], value: &[u8]| {
        *value == noise(String::from_utf8_lossy(&key[4..]).parse().unwrap(), 500_000)
    };
    assert!(pairs.len() == 40 && pairs.iter().all(|it| is_intact(&it.key, &it.value)));
    assert_eq!(done(&setup.cluster, &["get", "-k", "carts", "ann"]).await, "tea");

    setup.upload("monday/users", "damage");
    setup.expect("backup verify s3://lake/monday", 6, "damaged: s3://lake/monday/users").await;
    setup.expect("backup verify s3://lake/tuesday", 6, "is not a backup").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chain_made_under_writes_and_kills_restores_what_each_backup_saw() {
    let Some(mut setup) = Setup::start(1, "").await else { return };
    let client = setup.cluster.client(LONG).await;
    let (orders, _) = setup.cluster.keyspace(&client, "orders", &["5"]).await;
    orders.put("kept", "").await.unwrap();
    let writer = tokio::spawn(async move {
        for n in 0..u64::MAX {
            // A write may fail when the node is killed.
            let _ = orders.put((n * 7 % 1000).to_string(), n.to_string()).await;
            let _ = orders.delete((n * 3 % 1000).to_string()).await;
        }
    });
    let mut seen = Vec::new();
    for link in 0..sized(4, 24_u64) {
        client.keyspace("orders").put("large", noise(link, 2_000)).await.unwrap();
        let after = link.checked_sub(1).map(|it| format!(" --after s3://lake/chain/{it}/"));
        let create = format!("backup create s3://lake/chain/{link}{}", after.unwrap_or_default());
        if link % 3 == 2 {
            let killed = setup.spawn("killed", &format!("{create} --rate-limit 10"), &[]);
            eventually("the snapshot is taken", LONG, async || {
                let progress = setup.s3.get(&format!("chain/{link}/progress.json"))?;
                progress.contains("orders").ok_or(killed.said())
            })
            .await;
            drop(killed);
            setup.cluster.kill_node(1);
            setup.cluster.start_node(1);
            setup.cluster.ready().await;
        }
        setup.expect(&create, 0, if link == 0 { "orders: " } else { "changed keys" }).await;
        let manifest = setup.s3.get(&format!("chain/{link}/backup.json")).unwrap();
        seen.push(orders_at(&client, &manifest).await);
    }
    writer.abort();
    for (link, expected) in seen.into_iter().enumerate() {
        let restore = format!("backup restore s3://lake/chain/{link} -k orders --as copy{link}");
        setup.expect(&restore, 0, "").await;
        let copy = client.keyspace(&format!("copy{link}")).scan(Keys::all());
        assert!(copy.collect().await.unwrap() == expected, "backup {link}");
    }
}

/// The two shards of `orders` at the revisions in a manifest.
async fn orders_at(client: &Client, manifest: &str) -> Vec<KeyValue> {
    let manifest: Value = serde_json::from_str(manifest).expect("JSON");
    let mut keyspaces = manifest["backup"]["keyspaces"].as_array().into_iter().flatten();
    let ranges = &keyspaces.find(|it| it["name"] == "orders").expect("the keyspace")["ranges"];
    let mut pairs = Vec::new();
    for (at, keys) in [Keys::between("", "5"), Keys::between("5", "z")].into_iter().enumerate() {
        let revision = Revision(ranges[at]["revision"].as_u64().expect("a revision"));
        let scan = client.keyspace("orders").scan(keys).at(revision);
        pairs.extend(scan.collect().await.expect("a scan"));
    }
    pairs
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_upload_of_an_earlier_attempt_replaces_no_part() {
    if !is_second_run() {
        // The client of S3 reads its process's variables.
        let Some(s3) = Seaweed::start().await else { return };
        let mut command = std::process::Command::new("env");
        command.env_clear().envs(s3.variables());
        return run_again(command, "s3::late_upload_of_an_earlier_attempt_replaces_no_part");
    }
    let (store, progress) = (atoll_s3::store(), Progress::default());
    // The larger part takes several requests.
    for (folder, bytes) in [("s3://lake/small", 5), ("s3://lake/large", 9 << 20)] {
        let output = ObjectOutput::new(&*store, folder);
        let upload = |attempt: u8, meanwhile: &dyn Fn()| {
            let confirm = || {
                meanwhile();
                Ok(())
            };
            output.upload_if_newest(0, &vec![attempt; bytes][..], &progress, confirm)
        };
        // The part is new at first, and then there is one to replace.
        for attempt in [1, 3] {
            upload(attempt, &|| upload(attempt + 1, &|| ()).unwrap()).unwrap_err();
            let part = store.get(&format!("{folder}/part-00000")).unwrap().unwrap();
            assert!(part == vec![attempt + 1; bytes], "{folder} has attempt {}", part[0]);
        }
    }
}
