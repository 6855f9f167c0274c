//! Traefik, which watches its routes in etcd.

use std::process::{Command, Stdio};
use std::time::Duration;

use super::installed;
use crate::harness::{Cluster, Ports, ProcessGroup, eventually, http_get, leader};

const LONG: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs Traefik, which `cargo x clients` installs"]
async fn traefik_learns_routes_before_and_after_the_leader_is_killed() {
    let mut ports = Ports::new();
    let mut cluster = Cluster::start(3, &[]).await;
    let address = format!("127.0.0.1:{}", ports.reserve());
    let mut command = Command::new(installed("ATOLL_CLIENTS_BIN").join("traefik"));
    command.args(["--global.checknewversion=false", "--global.sendanonymoususage=false"]);
    command.args(["--ping.manualrouting", &format!("--entrypoints.web.address={address}")]);
    command.arg(format!("--providers.etcd.endpoints={}", cluster.endpoints()));
    let _traefik = ProcessGroup::start(command.stdin(Stdio::null()).stdout(Stdio::null()));
    let client = cluster.client(LONG).await;
    let add_route = async |name: &str| {
        let (keys, path) = (client.keyspace("etcd"), format!("/{name}"));
        for (field, value) in
            [("service", "ping@internal".into()), ("rule", format!("Path(`{path}`)"))]
        {
            let key = format!("traefik/http/routers/{name}/{field}");
            let put =
                async || keys.put(key.clone(), value.clone()).await.map_err(|it| it.to_string());
            eventually("the keyspace exists", LONG, put).await;
        }
        eventually("the route is served", LONG, async || match http_get(&address, &path)? {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        })
        .await;
    };
    add_route("before").await;
    let shard = client.describe_keyspace("etcd").await.expect("the keyspace").shards[0].shard;
    cluster.kill_node(leader(&client, shard).await);
    add_route("after").await;
    cluster.check_sound();
}
