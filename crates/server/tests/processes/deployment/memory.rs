//! A node with the least memory, whose allocations fail beyond a cap.

use std::path::Path;

use atoll_transport::stub::etcdserverpb::lease_client::LeaseClient;
use atoll_transport::stub::etcdserverpb::watch_client::WatchClient;
use atoll_transport::stub::v1::calls_client::CallsClient;
use atoll_wire::v1 as pb;
use bytes::Bytes;
use futures_util::future::join_all;
use prost::Message as _;
use tonic::transport::{Channel, Endpoint};

use super::network::has_namespaces;
use super::{LONG, await_put};
use crate::harness::{BINARY, Cluster, Process};

const MIB: u64 = 1 << 20;

/// Starts the node where the files of its control group show this limit.
fn start_with_limit(cluster: &Cluster, bytes: u64) -> Process {
    let script = format!(
        "mount -t tmpfs none /sys/fs/cgroup && echo {bytes} >/sys/fs/cgroup/memory.max && exec \"$@\""
    );
    let unshare = ["--map-root-user", "--mount", "sh", "-c", &script, "sh", BINARY];
    let args = [&unshare.map(str::to_owned)[..], &cluster.args(1)].concat();
    Process::start_binary(Path::new("unshare"), cluster.folder(), "node", &args, &[])
}

async fn connect(cluster: &Cluster) -> Channel {
    let endpoint = Endpoint::new(format!("http://{}", cluster.client_address(1)));
    endpoint.expect("an address").connect().await.expect("a connection")
}

/// Sends as many gets as a stream takes, and returns how many have succeeded.
async fn fill_stream(channel: Channel) -> usize {
    let request = pb::GetRequest { key: "key".into(), ..Default::default() }.encode_to_vec().into();
    let (method, calls) = ("/atoll.v1.Kv/Get".to_owned(), 1..=1024);
    let call = pb::UnaryCall { method, request, ..Default::default() };
    let calls = calls.map(|id| pb::UnaryCall { id, ..call.clone() }).collect();
    let requests = tokio_stream::once(pb::CallsRequest { calls, ..Default::default() });
    let mut responses =
        CallsClient::new(channel).open(requests).await.expect("a stream").into_inner();
    let mut succeeded = 0;
    while let Some(response) = responses.message().await.expect("the node runs") {
        let has_succeeded = |it: &&pb::UnaryReply| {
            matches!(it.outcome, Some(pb::unary_reply::Outcome::Response(_)))
        };
        succeeded += response.replies.iter().filter(has_succeeded).count();
    }
    succeeded
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_fits_into_the_limit_of_its_control_group() {
    if !has_namespaces() {
        return;
    }
    let cluster = Cluster::prepare(1, &[]);
    let mut node = start_with_limit(&cluster, 200 * MIB);
    assert_eq!(node.exit_code(LONG).await, 1);
    assert!(node.said().contains("needs 256 MiB of memory, and this one has 200"));

    let mut node = start_with_limit(&cluster, 256 * MIB);
    await_put(&cluster).await;
    // The cap also counts the stacks and what the allocator has reserved without using it.
    node.limit_memory(512 * MIB);
    let mut streams = Vec::new();
    for _ in 0..3 {
        let channel = connect(&cluster).await;
        streams.extend((0..8).map(|_| fill_stream(channel.clone())));
    }
    let succeeded: usize = join_all(streams).await.into_iter().sum();
    assert!((1..3 * 8 * 1024).contains(&succeeded), "{succeeded} calls have succeeded");

    let open_watches = async |channel, count| {
        let watches = WatchClient::<Channel>::new(channel);
        let open = async |_| watches.clone().watch(tokio_stream::pending()).await;
        Vec::from_iter(join_all((0..count).map(open)).await.into_iter().flatten())
    };
    let channel = connect(&cluster).await;
    let first = open_watches(channel.clone(), 2048).await;
    assert_eq!(
        [first.len(), open_watches(connect(&cluster).await, 10).await.len()],
        [2048 * 9 / 10, 10]
    );
    let renewals = LeaseClient::new(channel).lease_keep_alive(tokio_stream::pending()).await;
    renewals.expect("watches don't keep the renewals of their caller out");

    let keys = cluster.client(LONG).await.keyspace("default");
    let value = Bytes::from(crate::backup::noise(1, 100_000));
    let writers = (0..16).map(async |writer| {
        for n in 0..100 {
            keys.put(format!("{writer}/{n}"), value.clone()).await.unwrap();
            keys.get(format!("{writer}/{}", n / 2)).await.unwrap().unwrap();
        }
    });
    join_all(writers).await;
    node.check_sound();
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.id())).unwrap();
    let kib = |name| {
        let line = status.lines().find_map(|line| line.strip_prefix(name)).unwrap();
        line.trim_suffix("kB").trim().parse::<u64>().unwrap()
    };
    // The system can drop the pages of the program's file at any time.
    let peak_mib = (kib("VmHWM:") - kib("RssFile:")) >> 10;
    assert!(peak_mib < 256, "the node has used {peak_mib} MiB");
}
