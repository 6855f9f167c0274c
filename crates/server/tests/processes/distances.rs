//! `atoll dev --regions`: what needs many round trips works between distant nodes and clients.

use std::time::Duration;

use atoll_client::{Client, Keys, KeyspaceSpec, NewMessage, PutOp};

use crate::harness::{DevCluster, command, within};

const LONG: Duration = Duration::from_secs(120);

/// Runs a command in the background of the runtime, and returns its exit code and output.
async fn atoll(dev: &DevCluster, args: &str) -> (i32, String) {
    let mut command = command(dev.folder.path());
    command.args(args.split(' ')).env("ATOLL_DEV_CONSOLE", &dev.console);
    command.env("ATOLL_ENDPOINTS", dev.endpoints.join(","));
    let output = tokio::task::spawn_blocking(move || command.output()).await;
    let output = output.expect("no panic").expect("the binary starts");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code().expect("an exit code"), text)
}

/// Backs up and exports while keys and a stream change more often than a round trip takes.
async fn save_during_writes(dev: &DevCluster, client: &Client, keyspace: &str, flags: &str) {
    let keyspace = client.keyspace(keyspace);
    dev.run(&format!("stream create events -k {}", keyspace.name()));
    let writes = async {
        let mut ticks = tokio::time::interval(Duration::from_millis(40));
        for number in 0..u64::MAX {
            ticks.tick().await;
            let keyspace = keyspace.clone();
            tokio::spawn(async move {
                let stream = keyspace.stream("events");
                let put = keyspace.put(format!("k{:02}", number % 32), "v");
                drop(tokio::join!(put, stream.publish(NewMessage::default())));
            });
        }
    };
    let saves = async {
        let export = format!("export -k {} --timeout 60{flags}", keyspace.name());
        for args in
            [&format!("backup create saved --timeout 60{flags}"), "backup verify saved", &export]
        {
            let (code, output) = atoll(dev, args).await;
            assert_eq!(code, 0, "{args}: {output}");
            assert!(args != export || output.contains("k00"), "{output}");
        }
    };
    tokio::select! {
        () = writes => {}
        () = within("the backup and the export", LONG, saves) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_scans_and_backups_span_shards_of_distant_nodes() {
    let mut dev = DevCluster::with(&["--regions=eu,us,ap", "--nodes=3", "--rtt=100ms"]).await;
    let client = dev.client().await;
    dev.run("cluster balance off");
    let keys: Vec<String> = (0..32).map(|number| format!("k{number:02}")).collect();
    let split_keys = keys[2..].iter().cloned().map(Into::into).collect();
    let spec = KeyspaceSpec { split_keys, ..KeyspaceSpec::new("wide") };
    client.create_keyspace(&spec).await.unwrap();
    client.split("wide", "k01").await.unwrap();
    let wide = client.keyspace("wide");
    // One shard after the other would take 6.4 s, and the first copy would expire.
    let (id, ttl) = wide.leases().grant_only(None, Duration::from_secs(5)).await.unwrap();
    assert_eq!(wide.leases().renew(id).await, Ok(Some(ttl)));
    let (id, _) = wide.leases().grant_only(None, LONG).await.unwrap();
    let mut puts = tokio::task::JoinSet::new();
    for key in keys.iter().cloned() {
        let (wide, put) =
            (wide.clone(), PutOp { key: key.into(), lease: Some(id), ..PutOp::default() });
        puts.spawn(async move { wide.put_with(put).await.unwrap() });
    }
    puts.join_all().await;
    assert_eq!(wide.scan(Keys::all()).count().await, Ok(32));
    // Shards merge and split while their pages wait.
    let (mut scan, mut read) = (wide.scan(Keys::all()).descending(), Vec::new());
    for _ in 0..4 {
        read.extend(scan.next().await.unwrap());
    }
    let (merged, split) = tokio::join!(client.merge("wide", "k20"), client.split("wide", "k10a"));
    merged.unwrap();
    split.unwrap();
    read.extend(scan.collect().await.unwrap());
    assert!(read.iter().rev().map(|it| &it.key[..]).eq(keys.iter().map(String::as_bytes)));
    assert_eq!(wide.leases().revoke(id).await, Ok(32));
    save_during_writes(&dev, &client, "wide", "").await;
    dev.process.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn distant_client_saves_a_local_keyspace_during_writes() {
    let mut dev = DevCluster::with(&["--regions=eu,us", "--nodes=2", "--rtt=150ms"]).await;
    dev.run("keyspace create local --home eu --replicas 1 --split k16");
    save_during_writes(&dev, &dev.client().await, "local", " --region us").await;
    dev.process.check_sound();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_are_isolated_and_rejoined() {
    let mut dev = DevCluster::with(&["--regions=eu,us,ap", "--nodes=3", "--rtt=20ms"]).await;
    for (args, code, text) in [
        ("dev isolate --region mars", 1, "there is no region mars, only eu, us, ap"),
        ("dev rejoin --region us", 1, "region us is not isolated"),
        ("dev isolate 1 --region us", 2, "cannot be used with"),
        ("dev isolate --region us", 0, "region us is isolated"),
        ("dev rejoin 2", 1, "use `atoll dev rejoin --region us`"),
        ("put key one --timeout 60", 0, "ok"),
        ("dev isolate --region ap", 0, "region ap is isolated"),
        ("put key two --timeout 1", -1, ""),
        ("dev rejoin --region us", 0, "region us is running"),
        ("put key three --timeout 60", 0, "ok"),
    ] {
        let (found, output) = atoll(&dev, args).await;
        let is_expected = if code < 0 { found != 0 } else { found == code };
        assert!(is_expected && output.contains(text), "{args}: exit code {found}, {output}");
    }
    dev.process.check_sound();
}
