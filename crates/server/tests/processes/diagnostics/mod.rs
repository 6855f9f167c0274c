//! Each test causes a problem, and finds its cause with the commands of an operator.

mod clients;
mod events;
mod slow;
mod traces;

use std::time::Duration;

use atoll_client::{Client, Options, Secret};
use atoll_transport::stub::etcdserverpb::kv_client::KvClient;
use atoll_wire::etcd::etcdserverpb as etcd;
use serde_json::Value;

use crate::auth::PASSWORD;
use crate::auth::grpc::Caller;
use crate::harness::{Cluster, eventually};

const LONG: Duration = Duration::from_secs(60);

/// Runs a command with JSON output, as `user` unless that is empty.
async fn run(cluster: &Cluster, user: &str, line: &str) -> (i32, String) {
    std::fs::write(cluster.folder().join("pw"), PASSWORD).expect("a file");
    let login =
        if user.is_empty() { String::new() } else { format!("--user={user} --password-file=pw") };
    let line = format!("{line} {login} -o json --timeout=60");
    cluster.run(&line.split_whitespace().collect::<Vec<_>>()).await
}

/// The list that a command prints.
async fn list(cluster: &Cluster, user: &str, line: &str) -> Vec<Value> {
    let (code, output) = run(cluster, user, line).await;
    let list = output.lines().find_map(|line| serde_json::from_str(line).ok());
    list.filter(|_| code == 0).unwrap_or_else(|| panic!("{line}: exit code {code}: {output}"))
}

/// Waits until a command lists an item that is `wanted`.
async fn find(cluster: &Cluster, user: &str, line: &str, wanted: impl Fn(&Value) -> bool) -> Value {
    eventually(line, LONG, async || {
        let all = list(cluster, user, line).await;
        all.iter().find(|it| wanted(it)).cloned().ok_or_else(|| Value::from(all).to_string())
    })
    .await
}

async fn connect(cluster: &Cluster, user: &str, name: &str) -> Client {
    let builder = Client::builder().addresses(cluster.endpoints().split(',')).name(name);
    let builder = builder.options(Options { timeout: LONG, ..Options::default() });
    builder.login(user, Secret::new(PASSWORD)).connect().await.expect("a login")
}

async fn etcd_put(caller: &Caller, key: &str) -> Result<(), tonic::Status> {
    let put =
        etcd::PutRequest { key: key.to_owned().into(), value: "v".into(), ..Default::default() };
    KvClient::new(caller.channel.clone()).put(caller.request(put)).await.map(drop)
}

/// The first request creates the keyspace of etcd's API, which may take longer than its timeout.
async fn open_etcd(caller: &Caller) {
    let put = async || etcd_put(caller, "app/first").await.map_err(|it| it.to_string());
    eventually("etcd's API is served", LONG, put).await;
}
