//! `atoll backup schedule`: through failovers, within settings and regions, and into S3.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::time::Duration;

use atoll_client::backup::{Identity, Interrupted, verify};
use atoll_client::{Bytes, Client, Keys, KeyspaceSpec, NewMessage, StreamOptions, when};
use atoll_cluster::catalog::schedule::Schedule;
use serde_json::Value;

use crate::auth::expect;
use crate::harness::{Cluster, Process, Seaweed, Signal, done, eventually, http_get, leader};

const LONG: Duration = Duration::from_secs(120);

/// Starts nodes, each of which has these variables.
async fn start(variables: &[Vec<(&str, &str)>]) -> Cluster {
    let mut cluster = Cluster::prepare(variables.len(), &[]);
    for (node, all) in (1..).zip(variables) {
        let all = all.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        cluster.set_variables(node, all.collect());
    }
    cluster.start_all();
    cluster.ready().await;
    cluster
}

/// Waits until the record of a schedule fulfils a condition.
async fn reaches(client: &Client, name: &str, holds: impl Fn(&Schedule) -> bool) -> Schedule {
    eventually("the schedule advances", LONG, async || {
        let catalog = client.newest_catalog().await.map_err(|it| it.to_string())?;
        let found = catalog.balance().schedules().map(|(it, _)| it).find(|it| it.name == name);
        found.filter(|it| holds(it)).cloned().ok_or(format!("{found:?}"))
    })
    .await
}

/// The node of the last run, if that made a good backup.
fn good_node(schedule: &Schedule) -> Option<usize> {
    let run = schedule.run.filter(|run| schedule.good_at == Some(run.started_at))?;
    Some(run.node.0 as usize)
}

/// Runs a command that must succeed.
async fn run(cluster: &Cluster, line: &str, variables: &[(&str, &str)]) -> String {
    let (folder, endpoints) = (cluster.folder(), cluster.endpoints());
    let _ = fs::remove_file(folder.join("command.log"));
    let args: Vec<String> = line.split(' ').map(str::to_owned).collect();
    let variables = [variables, &[("ATOLL_ENDPOINTS", endpoints.as_str())]].concat();
    let mut process = Process::start_with(folder, "command", &args, &variables);
    assert_eq!(process.exit_code(LONG).await, 0, "{line}: {}", process.said());
    process.said()
}

/// The complete backups in a location, the oldest first.
async fn complete(cluster: &Cluster, location: &str, variables: &[(&str, &str)]) -> Vec<Value> {
    let said = run(cluster, &format!("backup list {location} -o json"), variables).await;
    let all = said.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    all.filter(|it| it["state"] == "complete").collect()
}

fn name(backup: &Value) -> &str {
    backup["name"].as_str().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_outlives_a_frozen_node_and_removes_old_backups() {
    let shared = tempfile::tempdir().unwrap();
    let location = shared.path().to_str().unwrap();
    let mut cluster = start(&vec![vec![("ATOLL_BACKUP_FOLDERS", location)]; 3]).await;
    let client = cluster.client(LONG).await;
    client.keyspace("default").put("key", "value").await.unwrap();
    run(&cluster, &format!("backup create {location}/manual"), &[]).await;
    let add = format!("backup schedule add often {location} --every=1s --keep=3s");
    for _ in 0..2 {
        run(&cluster, &add, &[]).await;
    }
    assert!(run(&cluster, "backup schedule list", &[]).await.contains("often"));
    let first = reaches(&client, "often", |it| good_node(it).is_some()).await;
    let frozen = good_node(&first).unwrap();
    cluster.send(frozen, Signal::Stop);
    let oldest = shared.path().join(name(&complete(&cluster, location, &[]).await[1]));
    reaches(&client, "often", |it| good_node(it).is_some_and(|node| node != frozen)).await;
    cluster.send(frozen, Signal::Continue);
    eventually("the oldest backup is removed", LONG, async || {
        (!oldest.exists()).ok_or(format!("{:?}", client.catalog().balance()))
    })
    .await;

    let metrics = http_get(&cluster.http_address(frozen), "/metrics").unwrap().1;
    assert!(metrics.contains("atoll_backup_age_seconds{schedule=\"often\"} "), "{metrics}");
    assert!(cluster.run(&["doctor"]).await.1.contains("often: the last good backup began"));
    done(&cluster, &["backup", "schedule", "remove", "often"]).await;
    expect(&cluster, "backup schedule remove often", 1, "does not exist").await;
    // The last run may still be removing backups.
    eventually("the kept backups are intact", LONG, async || {
        let all = complete(&cluster, location, &[]).await;
        for backup in &all {
            verify(&shared.path().join(name(backup))).map_err(|it| it.to_string())?;
        }
        let is_kept = all.len() > 3 && name(&all[0]) == "manual";
        is_kept.ok_or(format!("{all:?}"))
    })
    .await;
    cluster.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_saves_the_keyspace_that_has_the_name_now() {
    let folder = tempfile::tempdir().unwrap();
    let location = folder.path().to_str().unwrap();
    let cluster = start(&[vec![("ATOLL_BACKUP_FOLDERS", location)]]).await;
    let client = cluster.client(LONG).await;
    let fill = async |name: &str, key: &'static str| {
        client.create_keyspace(&KeyspaceSpec::new(name)).await.unwrap();
        client.keyspace(name).put(key, "v").await.unwrap();
    };
    fill("shop", "first").await;
    let add = format!("backup schedule add shop {location} --every=1s --keep=1h --keyspace=shop");
    run(&cluster, &add, &[]).await;
    reaches(&client, "shop", |it| it.good_at.is_some()).await;
    for event in ["swap", "replace", "drop"] {
        fill("next", event).await;
        match event {
            "swap" => client.rename_keyspace("shop", "previous").await.unwrap(),
            "drop" => client.drop_keyspace("shop").await.unwrap(),
            _ => {}
        }
        client.rename_keyspaces(&[("next".into(), "shop".into())]).await.unwrap();
        let last_run = reaches(&client, "shop", |_| true).await.run.map(|it| it.started_at);
        let saved = reaches(&client, "shop", |it| it.good_at > last_run).await.good_backup.unwrap();
        run(&cluster, &format!("backup restore {location}/{saved} --replace"), &[]).await;
        let keys = run(&cluster, "scan -k shop -o json", &[]).await;
        assert!(keys.contains(event) && keys.matches("\"key\"").count() == 1, "{event}: {keys}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_removes_old_backups_also_while_its_runs_fail() {
    let folder = tempfile::tempdir().unwrap();
    let location = folder.path().to_str().unwrap();
    let cluster = start(&[vec![("ATOLL_BACKUP_FOLDERS", location)]]).await;
    let client = cluster.client(LONG).await;
    run(&cluster, &format!("backup schedule add full {location} --every=1s --keep=2s"), &[]).await;
    let first = reaches(&client, "full", |it| it.good_at.is_some()).await;
    reaches(&client, "full", |it| it.good_at > first.good_at).await;
    client.remove_schedule("full").await.unwrap();

    let Schedule { name, location, every, .. } = first;
    let recipients = vec!["no key".to_owned()];
    let failing =
        Schedule { name, location, every, keep: every, recipients, ..Schedule::default() };
    client.add_schedule(&failing).await.unwrap();
    eventually("only the newest backup is left", LONG, async || {
        let all = complete(&cluster, &failing.location, &[]).await;
        (all.len() == 1).ok_or(format!("{all:?}"))
    })
    .await;
    assert_eq!(reaches(&client, "full", Schedule::has_failed).await.good_at, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_keeps_to_the_allowed_folders_and_regions() {
    let root = tempfile::tempdir().unwrap();
    let [allowed, other] = ["allowed", "other"].map(|it| format!("{}/{it}", root.path().display()));
    [&allowed, &other].into_iter().for_each(|it| fs::create_dir(it).unwrap());
    std::os::unix::fs::symlink(&other, format!("{allowed}/link")).unwrap();
    let node = |region| vec![("ATOLL_BACKUP_FOLDERS", &*allowed), ("ATOLL_REGION", region)];
    let cluster = start(&[node("us"), node("eu")]).await;
    let client = cluster.client(LONG).await;
    eventually("the regions are recorded", LONG, async || {
        (client.catalog().balance().regions().count() == 2).ok_or(String::new())
    })
    .await;
    client.balance(|it| it.join_delay = Duration::ZERO).await.unwrap();
    run(&cluster, "keyspace create users --replicas 1 --only eu", &[]).await;
    let add = async |name: &str, location: &str, code, text| {
        let line = format!("backup schedule add {name} {location} --every=1s --keep=1h");
        expect(&cluster, &line, code, text).await;
    };
    add("inside", &format!("{allowed}/new"), 0, "added").await;
    add("inside", &other, 3, "exists with other settings").await;
    add("outside", &other, 0, "added").await;
    add("linked", &format!("{allowed}/link/new"), 0, "added").await;
    add("up", &format!("{allowed}/../other"), 2, "absolute path").await;
    add("relative", "other", 2, "absolute path").await;
    add("a.b", &allowed, 2, "is not a name").await;

    let says = |it: &Schedule, text: &str| it.error.as_ref().is_some_and(|it| it.contains(text));
    for name in ["outside", "linked"] {
        reaches(&client, name, |it| says(it, "backup_folders")).await;
    }
    assert!(cluster.run(&["doctor"]).await.1.contains("folder of the setting backup_folders"));
    assert_eq!(fs::read_dir(&other).unwrap().count(), 0);
    reaches(&client, "inside", |it| it.good_at.is_some()).await;
    let catalog = client.catalog();
    assert!(catalog.balance().schedules().filter_map(|(it, _)| it.run).all(|run| run.node.0 == 2));

    run(&cluster, "keyspace create notes --replicas 1 --only us", &[]).await;
    let partial = reaches(&client, "inside", |it| says(it, "is left out: it may be only in")).await;
    assert!(partial.missing == ["notes"] || partial.missing == ["users"], "{partial:?}");
    run(&cluster, &format!("backup schedule add us {allowed} --every=1h --keep=1d -knotes"), &[])
        .await;
    let chosen = reaches(&client, "us", |it| it.run.is_some_and(|run| run.has_ended)).await;
    assert_eq!((good_node(&chosen), &chosen.error), (Some(1), &None));
    let saved = verify(format!("{allowed}/{}", chosen.good_backup.unwrap()).as_ref()).unwrap();
    assert_eq!(saved.excluded, ["default", "users"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_saves_the_rest_and_catches_up_when_a_keyspace_returns() {
    let folder = tempfile::tempdir().unwrap();
    let location = folder.path().to_str().unwrap();
    let mut cluster = start(&vec![vec![("ATOLL_BACKUP_FOLDERS", location)]; 3]).await;
    let client = cluster.client(LONG).await;
    client.keyspace("default").put("key", "value").await.unwrap();
    crate::doctor::expect(&cluster, &[], &["no schedule saves the data of default"]).await;
    let spec = KeyspaceSpec { replicas: Some(1), ..KeyspaceSpec::new("scratch") };
    let shard = client.create_keyspace(&spec).await.unwrap().shards[0].shard;
    let down = leader(&client, shard).await;
    cluster.kill_node(down);
    let add = format!("backup schedule add daily {location} --every=1d --keep=7d --timeout=60");
    run(&cluster, &add, &[]).await;
    let manual = client.backup(folder.path().join("manual")).exclude("scratch");
    manual.create(Interrupted::Continue).await.unwrap();
    eventually("a backup of everything names what is unavailable", LONG, async || {
        let all = format!("{location}/failed");
        let (code, said) = cluster.run(&["backup", "create", &all, "--timeout=2"]).await;
        (code == 4 && said.contains("--exclude scratch")).ok_or(said)
    })
    .await;

    let partial = reaches(&client, "daily", |it| it.good_at.is_some()).await;
    assert_eq!(partial.missing, ["scratch"]);
    let saved = verify(&folder.path().join(partial.good_backup.as_ref().unwrap())).unwrap();
    assert_eq!((saved.keyspaces.len(), saved.keyspaces[0].keys), (1, 1));
    assert!(saved.warnings[0].contains("scratch is left out: it is unavailable"), "{saved:?}");
    crate::doctor::expect(&cluster, &[], &["warn  backups: daily", "and lacks scratch"]).await;
    let metrics = http_get(&cluster.http_address(good_node(&partial).unwrap()), "/metrics");
    let missing = "atoll_backup_keyspace_missing{schedule=\"daily\",keyspace=\"scratch\"} 1";
    assert!(metrics.unwrap().1.contains(missing));

    cluster.start_node(down);
    reaches(&client, "daily", |it| it.missing.is_empty() && it.error.is_none()).await;
}

#[tokio::test]
async fn secrets_in_wrong_arguments_are_refused_and_not_repeated() {
    // No such bucket can exist, so nothing is sent even if a check is missing.
    const URL: &str = "s3://KEY:hunter2@vault/atoll";
    const PEM: &str = "-----BEGIN PRIVATE KEY-----\nhunter2";
    let cluster = Cluster::start(1, &[]).await;
    let lines: [&[&str]; 6] = [
        &["backup", "schedule", "add", "daily", URL, "--every=1d", "--keep=7d"],
        &["backup", "create", "vault://atoll?AWS_SECRET_ACCESS_KEY=hunter2"],
        &["backup", "restore", "old", "--identity", "# created: today\nAGE-SECRET-KEY-1hunter2"],
        &["get", "key", "--tls-dir", PEM],
        &["job", "run", "wordcount", "--input", URL],
        &["import", "vault://me:hunter2@atoll/keys.csv"],
    ];
    for args in lines {
        let (code, said) = cluster.run(args).await;
        let is_refused = said.contains("private key") || said.contains("must not contain");
        assert!(code == 2 && is_refused && !said.contains("hunter2"), "{args:?}: {said}");
    }
    done(&cluster, &["put", "value-may-be-secret", URL]).await;

    let client = cluster.client(LONG).await;
    let (name, location) = ("daily".to_owned(), URL.to_owned());
    let schedule = Schedule { name, location, every: LONG, keep: LONG, ..Schedule::default() };
    let errors = [
        client.add_schedule(&schedule).await.unwrap_err().to_string(),
        client.backup(URL).create(Interrupted::Continue).await.unwrap_err().to_string(),
        verify(URL.as_ref()).unwrap_err().to_string(),
        Identity::read_file(PEM.as_ref()).unwrap_err().to_string(),
    ];
    assert!(errors.iter().all(|it| !it.contains("hunter2")), "{errors:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_needs_root_and_its_encrypted_backups_no_user() {
    const ROOT: &str = "--user=root --password-file=pw --timeout=60";
    let folder = tempfile::tempdir().unwrap();
    let location = folder.path().to_str().unwrap();
    let source = start(&vec![vec![("ATOLL_BACKUP_FOLDERS", location)]; 3]).await;
    let root = crate::auth::enable(&source).await;
    fs::write(source.folder().join("pw"), crate::auth::PASSWORD).unwrap();
    root.keyspace("default").put("key", "first").await.unwrap();
    let target = Cluster::start(1, &[]).await;
    let key = Identity::create_file(&target.folder().join("key")).unwrap().recipient();
    fs::write(source.folder().join("public"), key.to_string()).unwrap();
    let flags = "--every=1s --keep=1h --encrypt-to=public --verify";
    let add = format!("backup schedule add safe {location} {flags}");
    let app = ROOT.replace("root", "app");
    expect(&source, &format!("{add} {app}"), 3, "app").await;
    expect(&source, &format!("{add} {ROOT}"), 0, "added").await;
    expect(&source, &format!("backup schedule remove safe {app}"), 3, "app").await;
    expect(&source, &format!("backup schedule list -o json {ROOT}"), 0, &key.to_string()).await;
    reaches(&root, "safe", |it| it.good_at.is_some()).await;
    root.keyspace("default").put("key", "second").await.unwrap();
    let begun = reaches(&root, "safe", |_| true).await.run.unwrap().started_at;
    let last = reaches(&root, "safe", |it| it.good_at > Some(begun)).await.good_backup.unwrap();

    assert!(complete(&target, location, &[]).await.iter().any(|it| it["kind"] == "incremental"));
    let restore = format!("backup restore {location}/{last}");
    expect(&target, &restore, 2, "--identity").await;
    expect(&target, &format!("{restore} --identity=key --without-auth"), 0, "users and roles")
        .await;
    assert_eq!(done(&target, &["get", "key"]).await.trim(), "second");

    let file = folder.path().join(&last).join("users");
    let mut bytes = fs::read(&file).unwrap();
    bytes[10] ^= 1;
    fs::OpenOptions::new().write(true).open(&file).unwrap().write_all(&bytes).unwrap();
    eventually("the damage is found, and a new chain begins", LONG, async || {
        let all = complete(&target, location, &[]).await;
        let is_marked = all.iter().all(|it| name(it) != last);
        let chains = all.iter().filter(|it| it["kind"] == "full" && name(it) > last.as_str());
        (is_marked && chains.count() > 0).ok_or(format!("{all:?}"))
    })
    .await;
}

/// The key that a step of the writer puts, and the one that it deletes. They are in two shards.
fn keys_of(step: u64) -> [String; 2] {
    [step * 7, step * 11 + 3].map(|n| format!("{}/{}", ["a", "z"][n as usize % 2], n % 200))
}

async fn steps(client: &Client) -> Option<u64> {
    let found = client.keyspace("default").get("steps").await.ok()??;
    str::from_utf8(&found.value).ok()?.parse().ok()
}

/// Each step is one transaction, so the number of steps tells the whole state.
async fn write_steps(client: Client) {
    let mut pace = tokio::time::interval(Duration::from_millis(20));
    loop {
        pace.tick().await;
        let Some(before) = steps(&client).await else { continue };
        let (text, [put, deleted]) = (Bytes::from((before + 1).to_string()), keys_of(before + 1));
        let txn =
            client.keyspace("default").txn().when(when::value_is("steps", before.to_string()));
        let message = NewMessage { body: text.clone(), ..NewMessage::default() };
        let txn = txn.put("steps", text.clone()).publish("log", message).keyspace("orders");
        // After a failure, the next read shows whether it was committed.
        let _ = txn.put(put, text).delete(Keys::one(deleted)).commit().await;
    }
}

/// Checks that a cluster has the state after some step, and returns that step.
async fn check_steps(client: &Client) -> u64 {
    let (steps, mut expected) = (steps(client).await.unwrap(), BTreeMap::new());
    for step in 1..=steps {
        let [put, deleted] = keys_of(step).map(Bytes::from);
        expected.insert(put, Bytes::from(step.to_string()));
        expected.remove(&deleted);
    }
    let pairs = client.keyspace("orders").scan(Keys::all()).collect().await.unwrap();
    assert_eq!(BTreeMap::from_iter(pairs.into_iter().map(|it| (it.key, it.value))), expected);
    let (mut reader, mut count) = (client.stream("log").read().start(), 0_u64);
    while let Some(message) = reader.next().await {
        count += 1;
        assert_eq!(message.unwrap().body, count.to_string());
    }
    assert_eq!(count, steps);
    steps
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chain_in_a_bucket_goes_on_after_its_node_is_killed() {
    const LOCATION: &str = "s3://lake/atoll";
    let Some(s3) = Seaweed::start().await else { return };
    let (keys, temporary) = (s3.variables(), tempfile::tempdir().unwrap());
    let own =
        [("ATOLL_BACKUP_BUCKETS", "lake/atoll"), ("TMPDIR", temporary.path().to_str().unwrap())];
    let mut source = start(&vec![[&keys[..], &own].concat(); 3]).await;
    let (client, target) = (source.client(LONG).await, Cluster::start(1, &[]).await);
    source.keyspace(&client, "orders", &["m"]).await;
    client.stream("log").create(StreamOptions::default()).await.unwrap();
    client.keyspace("default").put("steps", "0").await.unwrap();
    let writer = tokio::spawn(write_steps(client.clone()));
    run(&source, &format!("backup schedule add chain {LOCATION} --every=1s --keep=1h"), &[]).await;

    // A backup that begins later must have the steps that were done by then.
    let (mut done_before, mut good_at, mut done) = (BTreeMap::new(), None, 0);
    for count in 1..=5 {
        done = eventually("the writer advances", LONG, async || {
            steps(&client).await.filter(|it| *it > done).ok_or(String::new())
        })
        .await;
        let schedule = reaches(&client, "chain", |it| it.good_at > good_at).await;
        let last = schedule.run.unwrap();
        good_at = schedule.good_at;
        done_before.insert(last.number.0, done);
        if count == 2 {
            let next = reaches(&client, "chain", |it| it.run.unwrap().number > last.number).await;
            source.kill_node(next.run.unwrap().node.0 as usize);
        }
    }
    run(&source, "backup schedule remove chain", &[]).await;
    writer.abort();
    source.check_sound();
    drop(source);

    let all = complete(&target, LOCATION, &keys).await;
    assert!(all.iter().filter(|it| it["kind"] == "incremental").count() >= 4, "{all:?}");
    // A slow machine makes more backups. The last ones need those before the kill.
    for backup in all.iter().rev().take(5) {
        run(&target, &format!("backup restore {LOCATION}/{} --replace", name(backup)), &keys).await;
        let steps = check_steps(&target.client(LONG).await).await;
        let number: u64 = name(backup).rsplit('.').next().unwrap().parse().unwrap();
        let least = done_before.range(..number).next_back().map_or(0, |(_, done)| *done);
        assert!(steps >= least, "{backup} has {steps} of {least} steps");
    }
}
