//! Nodes in namespaces, as in containers: with their own addresses, names, and process 1.

use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::time::Duration;

use atoll_client::{Client, Keys, KeyspaceSpec, Options};

use super::network::{Network, UNANSWERED, has_namespaces};
use super::{LONG, await_put};
use crate::harness::{BINARY, Cluster, Load, Process, eventually, http_get};

const FOUNDERS: &str = "--bootstrap=1=atoll-1,2=atoll-2,3=atoll-3";
const ENDPOINTS: &str = "atoll-1:7400,atoll-2:7400,atoll-3:7400";

async fn await_caught_up(address: IpAddr) {
    let address = std::net::SocketAddr::from((address, 7402)).to_string();
    eventually(&format!("{address} has caught up"), LONG, async || {
        let (code, body) = tokio::task::block_in_place(|| http_get(&address, "/caught-up"))?;
        if code == 200 { Ok(()) } else { Err(body) }
    })
    .await;
}

async fn connect(endpoints: &str) -> Client {
    let options = Options { timeout: LONG, ..Options::default() };
    Client::builder()
        .addresses(endpoints.split(','))
        .options(options)
        .connect()
        .await
        .expect("a client")
}

async fn run(network: &Network, line: &str) -> (i32, String) {
    let _ = std::fs::remove_file(network.folder().join("command.log"));
    let args = Vec::from_iter(line.split(' ').map(str::to_owned));
    let mut command = Process::start(network.folder(), "command", &args);
    (command.exit_code(LONG).await, command.said())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_return_at_each_others_addresses_beside_another_cluster() {
    let test =
        "deployment::containers::nodes_return_at_each_others_addresses_beside_another_cluster";
    let Some(network) = Network::enter(test, Duration::ZERO).await else { return };
    let address = |host: usize| IpAddr::from([10, 77, 0, host as u8 + 1]);
    // The other cluster has a node 1 too.
    let names = ["atoll-1", "atoll-2", "atoll-3", "other"];
    let flags = [1, 2, 3].map(|id| format!("--node-id={id} {FOUNDERS}"));
    let flags = [&*flags[0], &flags[1], &flags[2], "--node-id=1 --bootstrap=1=other"];
    let start = |shift| [0, 1, 2, 3].map(|n| network.serve((n + shift) % 4, names[n], flags[n]));
    for (host, name) in names.into_iter().enumerate() {
        network.add_host(host, address(host));
        network.set_name(name, address(host));
    }
    let nodes = start(0);
    for host in 0..4 {
        await_caught_up(address(host)).await;
    }
    let (client, mut spec) = (connect(ENDPOINTS).await, KeyspaceSpec::new("load"));
    spec.split_keys = vec!["k3".into(), "k6".into()];
    let info = client.create_keyspace(&spec).await.unwrap();
    connect("other:7400").await.create_keyspace(&spec).await.unwrap();
    let load = Load::start_in(ENDPOINTS, 8, client.keyspace("load"), info).await;

    // Now atoll-1 leads to the other cluster, atoll-2 to node 1, and atoll-3 to node 2.
    drop(nodes);
    let mut nodes = start(1);
    network.set_name("other", address(0));
    await_caught_up(address(0)).await;
    let keys = client.keyspace("load").with_timeout(Duration::from_secs(3));
    keys.put("lost", "").await.expect_err("no majority is linked");
    for node in &nodes[..3] {
        eventually("each node has tried a wrong address", LONG, async || match node.said() {
            said if said.contains("peer link refused") => Ok(()),
            said => Err(said),
        })
        .await;
    }

    for (n, name) in names[..3].iter().enumerate() {
        network.set_name(name, address(n + 1));
    }
    for host in 1..4 {
        await_caught_up(address(host)).await;
    }
    load.advances(200).await;
    load.finish(&client).await;
    let other = connect("other:7400").await.keyspace("load");
    assert_eq!(other.scan(Keys::all()).count().await.unwrap(), 0);
    let (_, said) = run(&network, &format!("doctor --endpoints={ENDPOINTS}")).await;
    assert!(said.contains("reach each other") && !said.contains("as a client"), "{said}");
    let (code, said) = run(&network, "doctor --endpoints=atoll-1:7400,other:7400").await;
    assert!(code != 0 && said.contains(":7400 belongs to another cluster"), "{said}");
    nodes.iter_mut().for_each(Process::check_sound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defaults_work_with_only_ipv6_and_a_slow_name_server() {
    let test = "deployment::containers::defaults_work_with_only_ipv6_and_a_slow_name_server";
    // A connection attempt has two seconds.
    let Some(network) = Network::enter(test, Duration::from_millis(2500)).await else { return };
    let address = |id: usize| IpAddr::from(Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, id as u16));
    let mut nodes = [1, 2, 3].map(|id| {
        let name = format!("atoll-{id}");
        network.add_host(id, address(id));
        network.set_name(&name, address(id));
        network.serve(id, &name, &format!("--node-id={id} {FOUNDERS}"))
    });
    for id in 1..=3 {
        await_caught_up(address(id)).await;
    }
    assert!(nodes[0].said().contains("the DNS lookup of atoll-2:7401 has no answer yet"));
    // The resolver would keep the command for minutes.
    let (code, said) =
        run(&network, &format!("put a 1 --endpoints={UNANSWERED}:1,{ENDPOINTS}")).await;
    assert_eq!(code, 0, "{said}");
    let (code, said) = run(&network, "get a --endpoints=unknown:7400 --timeout=2s").await;
    assert!(code != 0 && said.contains("the DNS lookup of unknown:7400"), "{said}");
    nodes.iter_mut().for_each(Process::check_sound);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn process_1_keeps_no_zombies_of_jobs_and_ends_at_a_stop_signal() {
    if !has_namespaces() {
        return;
    }
    let cluster = Cluster::prepare(1, &["--job-programs"]);
    let unshare = ["--map-root-user", "--pid", "--fork", "--kill-child", BINARY].map(str::to_owned);
    let args = [&unshare[..], &cluster.args(1)].concat();
    let mut node =
        Process::start_binary(Path::new("unshare"), cluster.folder(), "node", &args, &[]);
    await_put(&cluster).await;
    let job = ["job", "run", "--input", "keyspace:default", "--map", "(true &); cat"];
    let (code, said) = cluster.run(&job).await;
    assert_eq!(code, 0, "{said}");
    let children = |id: &str| std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
    let first = children(&node.id().to_string()).unwrap().trim().to_owned();
    eventually("no child of process 1 is a zombie", LONG, async || {
        let state = |id| std::fs::read_to_string(format!("/proc/{id}/stat")).unwrap_or_default();
        let all = children(&first).unwrap();
        all.split_whitespace().map(state).find(|it| it.contains(") Z ")).map_or(Ok(()), Err)
    })
    .await;
    let first = rustix::process::Pid::from_raw(first.parse().unwrap()).unwrap();
    rustix::process::kill_process(first, rustix::process::Signal::TERM).unwrap();
    assert_eq!(node.exit_code(LONG).await, 0);
    assert!(node.said().contains("stopped"), "{}", node.said());
}
