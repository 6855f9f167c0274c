//! etcd: three processes with its defaults and its largest advised quota, and a client of its API.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use atoll_transport::stub::etcdserverpb::kv_client::KvClient;
use atoll_transport::stub::etcdserverpb::lease_client::LeaseClient;
use atoll_transport::stub::etcdserverpb::maintenance_client::MaintenanceClient;
use atoll_transport::stub::etcdserverpb::watch_client::WatchClient;
use atoll_transport::stub::v3lockpb::lock_client::LockClient;
use atoll_wire::etcd::etcdserverpb::request_op::Request;
use atoll_wire::etcd::{etcdserverpb as proto, v3lockpb};
use bytes::Bytes;
use tokio::sync::oneshot;
use tokio_stream::StreamExt;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::process::{self, Server};
use crate::target::{self, Route, SERVERS, Swap, Target};

/// A contender's lease; longer than any cell is measured.
const LEASE_TTL_S: i64 = 600;

/// A cluster of three etcd processes.
pub(crate) struct Etcd {
    binary: PathBuf,
    version: String,
    client_ports: Vec<u16>,
    peer_ports: Vec<u16>,
    servers: Vec<Server>,
}

impl Etcd {
    /// A cluster of this program, not started yet.
    pub(crate) fn new(binary: &Path) -> Result<Self> {
        let output = Command::new(binary).arg("--version").output();
        let output = output.with_context(|| {
            format!("cannot start {}: name an etcd by ETCD_BIN or --binary", binary.display())
        })?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let version = text.lines().next().and_then(|line| line.split(": ").nth(1));
        let mut ports = process::free_ports(2 * SERVERS)?;
        let peer_ports = ports.split_off(SERVERS);
        Ok(Self {
            binary: binary.to_owned(),
            version: version.unwrap_or("of unknown version").to_owned(),
            client_ports: ports,
            peer_ports,
            servers: Vec::new(),
        })
    }

    /// The client port of the member that leads.
    pub(crate) async fn leader_port(&self) -> Result<u16> {
        Ok(self.client_ports[leader(&self.client_ports).await?])
    }
}

/// The member that leads, once every member knows one.
pub(crate) async fn leader(ports: &[u16]) -> Result<usize> {
    target::wait_until_ready(&mut [], async || ask_leader(ports).await).await
}

async fn ask_leader(ports: &[u16]) -> Result<usize> {
    let mut leader = None;
    for (member, port) in ports.iter().enumerate() {
        let mut maintenance = MaintenanceClient::new(Client::connect(*port).await?.channel);
        let status = maintenance.status(proto::StatusRequest::default()).await?.into_inner();
        ensure!(status.leader != 0, "member {member} knows no leader");
        if status.header.is_some_and(|header| header.member_id == status.leader) {
            leader = Some(member);
        }
    }
    leader.context("no member leads")
}

impl Target for Etcd {
    type Client = Client;

    fn name(&self) -> String {
        format!("etcd {}", self.version)
    }

    fn command(&self, member: usize, folder: &Path) -> Command {
        let client = url(self.client_ports[member]);
        let peer = url(self.peer_ports[member]);
        let all: Vec<_> =
            self.peer_ports.iter().enumerate().map(|(m, p)| format!("m{m}={}", url(*p))).collect();
        let mut command = Command::new(&self.binary);
        command
            .arg(format!("--name=m{member}"))
            .arg(format!("--data-dir={}", folder.join(format!("m{member}")).display()))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster={}", all.join(",")))
            .arg(format!("--quota-backend-bytes={}", 8_u64 << 30))
            .args(["--initial-cluster-state=new", "--logger=zap", "--log-level=error"]);
        command
    }

    async fn probe(&self, member: usize) -> Result<()> {
        target::probe(Client::connect(self.client_ports[member]).await?).await
    }

    async fn leader(&self) -> Result<usize> {
        leader(&self.client_ports).await
    }

    fn servers(&self) -> &[Server] {
        &self.servers
    }

    fn servers_mut(&mut self) -> &mut Vec<Server> {
        &mut self.servers
    }

    async fn connect(&self, count: usize, route: Route) -> Result<Vec<Client>> {
        connect(&self.client_ports, count, route).await
    }
}

/// Connections to servers that speak etcd's API.
pub(crate) async fn connect(ports: &[u16], count: usize, route: Route) -> Result<Vec<Client>> {
    let ports = match route {
        Route::All => ports.to_vec(),
        Route::Leader => vec![ports[leader(ports).await?]],
    };
    let mut clients = Vec::with_capacity(count);
    for port in ports.iter().cycle().take(count) {
        clients.push(Client::connect(*port).await?);
    }
    Ok(clients)
}

/// One connection to a member, through tonic's generated clients with their default settings.
#[derive(Clone)]
pub(crate) struct Client {
    channel: Channel,
    pub(crate) kv: KvClient<Channel>,
    /// The lease of its locks.
    lease: i64,
}

impl Client {
    /// A connection to a server on this machine.
    pub(crate) async fn connect(port: u16) -> Result<Self> {
        let channel = Channel::from_shared(url(port))?.connect().await?;
        // As in etcd's own client, the size of a response has no limit.
        let kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        Ok(Self { channel, kv, lease: 0 })
    }

    /// How many pairs a range holds.
    async fn count(&mut self, request: proto::RangeRequest) -> Result<usize> {
        Ok(self.kv.range(request).await?.into_inner().kvs.len())
    }
}

impl target::Client for Client {
    async fn put(&mut self, key: Bytes, value: Bytes) -> Result<()> {
        self.kv.put(put_request((key, value))).await?;
        Ok(())
    }

    async fn put_all(&mut self, pairs: Vec<(Bytes, Bytes)>) -> Result<()> {
        let success = pairs.into_iter().map(put_op).collect();
        let request = proto::TxnRequest { success, ..Default::default() };
        let done = self.kv.txn(request).await?.into_inner();
        ensure!(done.succeeded, "a transaction without conditions did not succeed");
        Ok(())
    }

    async fn get(&mut self, key: Bytes) -> Result<bool> {
        let request = proto::RangeRequest { key, ..Default::default() };
        Ok(self.count(request).await? > 0)
    }

    async fn range(&mut self, keys: Range<Bytes>) -> Result<usize> {
        let request =
            proto::RangeRequest { key: keys.start, range_end: keys.end, ..Default::default() };
        self.count(request).await
    }

    async fn page(&mut self, from: Bytes, count: u64) -> Result<usize> {
        let request = proto::RangeRequest {
            key: from,
            range_end: Bytes::from_static(&[0]),
            limit: i64::try_from(count)?,
            ..Default::default()
        };
        self.count(request).await
    }

    async fn cas(&mut self, key: Bytes, expected: u64, value: Bytes) -> Result<Swap> {
        let mut request = proto::TxnRequest::default();
        add_swap(&mut request, key, i64::try_from(expected)?, value);
        let answer = self.kv.txn(request).await?.into_inner();
        let revision = match answer.responses.into_iter().next().and_then(|op| op.response) {
            Some(proto::response_op::Response::ResponseRange(read)) => {
                read.kvs.first().map_or(0, |kv| kv.mod_revision)
            }
            _ => answer.header.map_or(0, |header| header.revision),
        };
        Ok(Swap { is_done: answer.succeeded, revision: u64::try_from(revision)? })
    }

    type Held = Bytes;

    async fn contender(&mut self) -> Result<Self> {
        let request = proto::LeaseGrantRequest { ttl: LEASE_TTL_S, id: 0 };
        let granted =
            LeaseClient::new(self.channel.clone()).lease_grant(request).await?.into_inner();
        Ok(Self { lease: granted.id, ..self.clone() })
    }

    async fn lock(&mut self, name: &'static str) -> Result<Bytes> {
        let request = v3lockpb::LockRequest { name: Bytes::from(name), lease: self.lease };
        let held = LockClient::new(self.channel.clone()).lock(request).await?.into_inner();
        Ok(held.key)
    }

    async fn unlock(&mut self, key: Bytes) -> Result<()> {
        let request = v3lockpb::UnlockRequest { key };
        LockClient::new(self.channel.clone()).unlock(request).await?;
        Ok(())
    }

    async fn leave(&mut self) -> Result<()> {
        let request = proto::LeaseRevokeRequest { id: self.lease };
        LeaseClient::new(self.channel.clone()).lease_revoke(request).await?;
        Ok(())
    }

    async fn watch(
        &mut self,
        key: Bytes,
        count: usize,
        all_created: oneshot::Sender<()>,
        seen: impl FnMut(&[u8]),
    ) -> Result<()> {
        let create = proto::WatchCreateRequest { key, ..Default::default() };
        let create = proto::WatchRequest {
            request_union: Some(proto::watch_request::RequestUnion::CreateRequest(create)),
        };
        let creates = tokio_stream::iter(vec![create; count]).chain(tokio_stream::pending());
        let responses = WatchClient::new(self.channel.clone()).watch(creates).await?.into_inner();
        follow(responses, count, all_created, seen).await
    }
}

/// Receives the events of one watch stream until it ends.
async fn follow(
    mut responses: Streaming<proto::WatchResponse>,
    count: usize,
    all_created: oneshot::Sender<()>,
    mut seen: impl FnMut(&[u8]),
) -> Result<()> {
    let mut created = 0;
    let mut all_created = Some(all_created);
    while let Some(answer) = responses.message().await? {
        ensure!(!answer.canceled, "a watch was cancelled: {}", answer.cancel_reason);
        created += usize::from(answer.created);
        if created == count
            && let Some(all_created) = all_created.take()
        {
            let _ = all_created.send(());
        }
        for kv in answer.decoded_events()?.into_iter().filter_map(|event| event.kv) {
            seen(&kv.value);
        }
    }
    bail!("a stream of watches ended")
}

fn put_request((key, value): (Bytes, Bytes)) -> proto::PutRequest {
    proto::PutRequest { key, value, ..Default::default() }
}

fn put_op(pair: (Bytes, Bytes)) -> proto::RequestOp {
    proto::RequestOp { request: Some(Request::RequestPut(put_request(pair))) }
}

/// Makes a transaction write a key if that has not changed since `revision`, and else read it.
fn add_swap(txn: &mut proto::TxnRequest, key: Bytes, revision: i64, value: Bytes) {
    txn.compare.push(proto::Compare {
        result: proto::compare::CompareResult::Equal as i32,
        target: proto::compare::CompareTarget::Mod as i32,
        key: key.clone(),
        target_union: Some(proto::compare::TargetUnion::ModRevision(revision)),
        ..Default::default()
    });
    txn.success.push(put_op((key.clone(), value)));
    let get = proto::RangeRequest { key, ..Default::default() };
    txn.failure.push(proto::RequestOp { request: Some(Request::RequestRange(get)) });
}

fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}
