//! `atoll dev`: started, used, stopped, started again.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use atoll_client::{Client, KeyspaceSpec, Options};

use crate::harness::{Cluster, Ports, Process, Signal, command, eventually, not_checked};

const LONG: Duration = Duration::from_secs(60);

/// Three nodes of three ports each.
const PORTS: u16 = 9;

fn args(folder: &Path, port: u16) -> Vec<String> {
    let data = folder.join("data");
    vec!["dev".to_owned(), format!("--port={port}"), format!("--data={}", data.display())]
}

/// Starts a cluster on these ports, waits until it is up, and returns its client addresses.
async fn start(folder: &Path, name: &str, port: u16) -> (Process, Vec<String>) {
    let mut process = Process::start(folder, name, &args(folder, port));
    let addresses = eventually("the cluster is up", LONG, async || {
        let said = process.said();
        if let Some(status) = process.ended() {
            panic!("it ended with {status}:\n{said}");
        }
        if said.contains("Ctrl-C stops it") { Ok(addresses(&said)) } else { Err(said) }
    })
    .await;
    assert_eq!(addresses.len(), 3, "{}", process.said());
    (process, addresses)
}

fn addresses(said: &str) -> Vec<String> {
    let of = |line: &str| Some(line.split_once("clients ")?.1.split_once(',')?.0.to_owned());
    said.lines().filter_map(of).collect()
}

async fn connect(address: &str) -> Client {
    let options = Options { timeout: Duration::from_secs(30), ..Options::default() };
    let client = Client::builder().addresses([address]).options(options).connect().await;
    client.expect("the cluster is there")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_keeps_its_data_on_the_same_and_on_other_ports() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut ports = Ports::new();
    let (first, other) = (ports.reserve_row(PORTS), ports.reserve_row(PORTS));
    for (round, port) in (0_u64..).zip([first, first, other]) {
        let (mut process, addresses) = start(folder.path(), &format!("dev-{round}"), port).await;
        // Any node works as the only endpoint.
        let client = connect(&addresses[round as usize]).await;
        if round == 0 {
            client.create_keyspace(&KeyspaceSpec::new("made")).await.expect("a keyspace");
        }
        for keyspace in [client.keyspace("default"), client.keyspace("made")] {
            for before in 0..round {
                let kv = keyspace.get(format!("key/{before}")).await.expect("a get");
                let kv = kv.unwrap_or_else(|| panic!("key {before} is lost in round {round}"));
                assert_eq!((&kv.value[..], kv.version), (format!("{before}").as_bytes(), 1));
            }
            keyspace.put(format!("key/{round}"), format!("{round}")).await.expect("a put");
        }
        let status = client.cluster_status().await.expect("a status");
        for node in status.nodes {
            assert!(
                node.replicas.is_ok(),
                "node {:?} is not reached: {:?}",
                node.node,
                node.replicas
            );
        }
        drop(client);
        process.send(Signal::Interrupt);
        assert_eq!(process.exit_code(LONG).await, 0, "{}", process.said());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_cluster_on_the_same_folder_is_refused() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut ports = Ports::new();
    let (first, addresses) = start(folder.path(), "first", ports.reserve_row(PORTS)).await;
    let other = args(folder.path(), ports.reserve_row(PORTS));
    let mut second = Process::start(folder.path(), "second", &other);
    assert_ne!(second.exit_code(LONG).await, 0);
    let said = second.said();
    assert!(said.contains("in use by another process"), "{said}");
    let client = connect(&addresses[0]).await;
    client.keyspace("default").put("still", "here").await.expect("the first one serves");
    drop(first);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signal_during_startup_stops_cleanly() {
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut ports = Ports::new();
    let args = args(folder.path(), ports.reserve_row(PORTS));
    let mut process = Process::start(folder.path(), "early", &args);
    let first = folder.path().join("data/node-1");
    eventually("a node begins", LONG, async || first.exists().ok_or_else(|| process.said())).await;
    process.send(Signal::Terminate);
    assert_eq!(process.exit_code(LONG).await, 0, "{}", process.said());
}

/// Runs a line in a shell that has `atoll` and the contexts of `folder`, and returns all its output.
fn in_shell(folder: &Path, variables: &[(&str, &str)], line: &str) -> String {
    let binaries = Path::new(env!("CARGO_BIN_EXE_atoll")).parent().expect("a folder");
    let path = format!("{}:{}", binaries.display(), std::env::var("PATH").unwrap_or_default());
    let mut shell = Command::new("sh");
    shell.args(["-ec", &format!("exec 2>&1; {line}")]).current_dir(folder).stdin(Stdio::null());
    shell.env_clear().env("PATH", path).env("ATOLL_CONTEXTS_FILE", folder.join("contexts.toml"));
    let output = shell.envs(variables.iter().copied()).output().expect("the shell starts");
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

async fn cluster_of_the_current_context() -> Cluster {
    let cluster = Cluster::start(1, &[]).await;
    for line in
        [&format!("context add prod --endpoints {}", cluster.endpoints()), "context use prod"]
    {
        assert!(
            command(cluster.folder())
                .args(line.split(' '))
                .status()
                .expect("the binary starts")
                .success()
        );
    }
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suggested_commands_never_reach_another_cluster() {
    let prod = cluster_of_the_current_context().await;
    let (folder, endpoints) = (prod.folder(), prod.endpoints());
    let cases: [(&[_], _); 3] = [
        (&[], "context prod"),
        (&[("ATOLL_CONTEXT", "prod"), ("ATOLL_KEYSPACE", "orders")], "context prod"),
        (&[("ATOLL_ENDPOINTS", endpoints.as_str())], "ATOLL_ENDPOINTS"),
    ];
    for (number, (variables, source)) in cases.into_iter().enumerate() {
        let args = ["dev", "--port=0", "--nodes=1", &format!("--data=dev-{number}")];
        let name = format!("dev-{number}");
        let dev = Process::start_with(folder, &name, &args.map(str::to_owned), variables);
        let said = eventually("the cluster is up", LONG, async || {
            let said = dev.said();
            if said.contains("Ctrl-C stops it") { Ok(said) } else { Err(said) }
        })
        .await;
        assert!(
            said.contains(&format!("warning: {source} sends commands to {endpoints}")),
            "{said}"
        );
        let line_after = |label| said.split_once(label).unwrap().1.lines().next().unwrap();
        in_shell(folder, variables, &format!("{} --timeout 60s", line_after("try:")));
        let commands = "atoll get hello --timeout 60s; echo; atoll dev pause 1";
        let output = in_shell(folder, variables, &format!("{}; {commands}", line_after("run:\n")));
        assert_eq!(output, "world\nnode 1 is paused\n");
    }
    assert_eq!(prod.client(LONG).await.keyspace("default").get("hello").await.unwrap(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_through_a_context_names_it_only_on_a_terminal() {
    if !cfg!(target_os = "linux") || Command::new("script").arg("--version").output().is_err() {
        return not_checked("a terminal needs script of util-linux");
    }
    let prod = cluster_of_the_current_context().await;
    let notes_of = |line: &str| in_shell(prod.folder(), &[], line).matches("context prod").count();
    let on_terminal = |args: &str| format!("script -qec 'atoll {args} --timeout 60s' /dev/null");
    for change in
        ["put a b", "stream create s", "keyspace create k", "keyspace history k --keep 1h"]
    {
        assert_eq!(notes_of(&on_terminal(change)), 1, "{change}");
    }
    let other_way = format!("put a b --endpoints {}", prod.endpoints());
    for args in ["get a", "scan", "stream info s", "keyspace history k", "lease list", &other_way] {
        assert_eq!(notes_of(&on_terminal(args)), 0, "{args}");
    }
    assert_eq!(notes_of("atoll put a b --timeout 60s"), 0);
}
