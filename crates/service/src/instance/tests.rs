//! Holds the allocations that one gRPC call causes on the network thread.

use atoll_runtime::config;
use atoll_transport::stub::{etcdserverpb, v1};
use atoll_wire::etcd::etcdserverpb as etcd;
use atoll_wire::v1 as pb;
use tokio::runtime::{Builder, Runtime};
use tonic::transport::Channel;

use super::*;

/// Background tasks share the thread, so the cheapest of so many calls counts.
const CALLS: usize = 50;

async fn start(folder: &std::path::Path) -> Instance {
    let command = config::matches_of(clap::Command::new("test").no_binary_name(true));
    let flags = command.get_matches_from([
        &format!("--data={}", folder.display()),
        "--node-id=1",
        "--listen=127.0.0.1:0",
        "--peer-listen=127.0.0.1:0",
        "--http-listen=127.0.0.1:0",
        "--disk-reserve-bytes=0",
    ]);
    let mut config = config::load_flags(&flags).unwrap();
    let listeners = Listeners::bind(&config).await.unwrap();
    let bound = listeners.addresses();
    config.bootstrap.use_bound_ports([bound.client, bound.peer, bound.http].map(|it| it.port()));
    let node = Instance::start(&config, listeners).await.unwrap();
    node.ctx()
        .catalog
        .readiness()
        .wait_for(|it| it.is_bootstrapped && it.has_leader)
        .await
        .unwrap();
    node
}

/// Makes calls from another thread, while this one serves them.
fn allocations(
    server: &Runtime,
    node: &Instance,
    call: impl AsyncFn(Channel) -> bool + Send,
) -> u64 {
    let endpoint = Channel::from_shared(format!("http://{}", node.addresses().client)).unwrap();
    let (begin, begun) = std::sync::mpsc::channel::<tokio::sync::oneshot::Sender<bool>>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
                let channel = endpoint.connect_lazy();
                for end in begun {
                    end.send(call(channel.clone()).await).unwrap();
                }
            });
        });
        let count = move |_| {
            let (end, ended) = tokio::sync::oneshot::channel();
            begin.send(end).unwrap();
            allocation_counter::measure(|| assert!(server.block_on(ended).unwrap())).count_total
        };
        (0..CALLS).map(count).min().unwrap()
    })
}

#[test]
fn lone_calls_allocate_little() {
    use etcdserverpb::kv_client::KvClient as Etcd;
    use v1::kv_client::KvClient as Kv;
    let folder = tempfile::tempdir().unwrap();
    let server = Builder::new_current_thread().enable_all().build().unwrap();
    let node = server.block_on(Box::pin(start(folder.path())));
    let key = || bytes::Bytes::from_static(b"k");
    let counts = [
        allocations(&server, &node, async |it| {
            Etcd::new(it).put(etcd::PutRequest { key: key(), ..Default::default() }).await.is_ok()
        }),
        allocations(&server, &node, async |it| {
            let request = etcd::RangeRequest { key: key(), ..Default::default() };
            Etcd::new(it).range(request).await.is_ok()
        }),
        allocations(&server, &node, async |it| {
            Kv::new(it).put(pb::PutRequest { key: key(), ..Default::default() }).await.is_ok()
        }),
        allocations(&server, &node, async |it| {
            Kv::new(it).get(pb::GetRequest { key: key(), ..Default::default() }).await.is_ok()
        }),
    ];
    server.block_on(node.stop());
    // Two of each are for a message that arrives after its headers.
    let limits = [25, 27, 26, 27];
    assert!(counts.iter().zip(limits).all(|(count, limit)| *count <= limit), "{counts:?}");
}
