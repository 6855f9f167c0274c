//! Writes and reads each kind of data over the CLI, gRPC and the library.

use std::any::Any;
use std::time::{Duration, UNIX_EPOCH};

use atoll_client::{Bytes, Client, Failure, NewMessage, StreamOptions};
use atoll_transport::stub::v1::coordination_client::CoordinationClient;
use atoll_transport::stub::v1::kv_client::KvClient;
use atoll_transport::stub::v1::streams_client::StreamsClient;
use atoll_wire::v1 as pb;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::{LONG, run};
use crate::harness::{Cluster, Process, eventually};

/// The value of a key, the body of a message and the sum of a counter.
const VALUE: &str = "7";
const TTL: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    Key,
    Ttl,
    Lock,
    Stream,
    Counter,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Interface {
    Cli,
    Grpc,
    Library,
}

impl Kind {
    pub(super) const ALL: [Self; 5] =
        [Self::Key, Self::Ttl, Self::Lock, Self::Stream, Self::Counter];
}

impl Interface {
    pub(super) const ALL: [Self; 3] = [Self::Cli, Self::Grpc, Self::Library];
}

pub(super) struct Interfaces {
    client: Client,
    channel: Channel,
    /// Processes and handles that hold locks.
    holders: Vec<Box<dyn Any>>,
}

fn is_running_ttl(left: Duration) -> bool {
    (TTL / 2..=TTL).contains(&left)
}

impl Interfaces {
    pub(super) async fn new(cluster: &Cluster) -> Self {
        let channel =
            Endpoint::new(format!("http://{}", cluster.client_address(2))).unwrap().connect_lazy();
        Self { client: cluster.client(LONG).await, channel, holders: Vec::new() }
    }

    pub(super) async fn write(
        &mut self,
        cluster: &Cluster,
        keyspace: &str,
        (kind, by): (Kind, Interface),
    ) -> Result<(), String> {
        let name = format!("{kind:?}-{by:?}");
        match by {
            Interface::Cli => self.cli_write(cluster, &format!("-k {keyspace} {name}"), kind).await,
            Interface::Grpc => {
                self.grpc_write(keyspace.into(), name.into(), kind).await.map_err(|e| e.to_string())
            }
            Interface::Library => {
                self.library_write(keyspace, name.into(), kind).await.map_err(|e| e.message)
            }
        }
    }

    /// Whether the keyspace has what [`Self::write`] wrote.
    pub(super) async fn has(
        &self,
        cluster: &Cluster,
        keyspace: &str,
        (kind, by): (Kind, Interface),
    ) -> Result<bool, String> {
        let name = format!("{kind:?}-{by:?}");
        let found = match by {
            Interface::Cli => cli_has(cluster, &format!("-k {keyspace} {name}"), kind).await,
            Interface::Grpc => self
                .grpc_has(keyspace.into(), name.clone().into(), kind)
                .await
                .map_err(|e| e.to_string()),
            Interface::Library => {
                self.library_has(keyspace, name.clone().into(), kind).await.map_err(|e| e.message)
            }
        };
        found.or_else(|said| {
            if said.contains(&format!("stream {name} not found")) { Ok(false) } else { Err(said) }
        })
    }

    async fn cli_write(&mut self, cluster: &Cluster, what: &str, kind: Kind) -> Result<(), String> {
        let ttl = TTL.as_secs();
        let line = match kind {
            Kind::Key => format!("put {what} {VALUE}"),
            Kind::Ttl => format!("put {what} {VALUE} --ttl={ttl}"),
            Kind::Counter => format!("counter add {what} {VALUE}"),
            Kind::Stream => {
                run(cluster, &format!("stream create {what}")).await?;
                format!("stream publish {what} {VALUE}")
            }
            Kind::Lock => {
                let line = format!("lock {what} --ttl={ttl} --endpoints={}", cluster.endpoints());
                let args: Vec<_> = line.split(' ').map(str::to_owned).collect();
                let holder = Process::start(cluster.folder(), what, &args);
                let said = eventually("the lock or a refusal", LONG, async || {
                    Some(holder.said()).filter(|said| said.contains('\n')).ok_or_else(String::new)
                })
                .await;
                self.holders.push(Box::new(holder));
                return if said.contains("token") { Ok(()) } else { Err(said) };
            }
        };
        run(cluster, &line).await.map(drop)
    }

    async fn library_write(
        &mut self,
        keyspace: &str,
        name: Bytes,
        kind: Kind,
    ) -> Result<(), Failure> {
        let keyspace = self.client.keyspace(keyspace);
        match kind {
            Kind::Key => keyspace.put(name, VALUE).await.map(drop),
            Kind::Ttl => keyspace.put_with_ttl(name, VALUE, TTL).await.map(drop),
            Kind::Counter => keyspace.add(name, VALUE.parse().unwrap()).await.map(drop),
            Kind::Stream => {
                let stream = keyspace.stream(name);
                stream.create(StreamOptions::default()).await?;
                stream
                    .publish(NewMessage { body: VALUE.into(), ..Default::default() })
                    .await
                    .map(drop)
            }
            Kind::Lock => {
                self.holders.push(Box::new(keyspace.lock(name).ttl(TTL).acquire().await?));
                Ok(())
            }
        }
    }

    async fn library_has(&self, keyspace: &str, name: Bytes, kind: Kind) -> Result<bool, Failure> {
        let keyspace = self.client.keyspace(keyspace);
        Ok(match kind {
            Kind::Key => keyspace.get(name).await?.is_some_and(|kv| kv.value == VALUE),
            Kind::Ttl => keyspace.ttl(name).await?.is_some_and(is_running_ttl),
            Kind::Counter => keyspace.counter(name).await?.to_string() == VALUE,
            Kind::Stream => {
                let first = keyspace.stream(name).read().start().next().await.transpose()?;
                first.is_some_and(|message| message.body == VALUE)
            }
            Kind::Lock => {
                keyspace.lock_info(&name).await?.is_some_and(|it| it.busy.holders.len() == 1)
            }
        })
    }

    async fn grpc_write(&self, keyspace: String, key: Bytes, kind: Kind) -> Result<(), Status> {
        let (mut kv, ttl_ms) = (KvClient::new(self.channel.clone()), TTL.as_millis() as u64);
        match kind {
            Kind::Key | Kind::Ttl => {
                let (value, ttl_ms) = (VALUE.into(), if kind == Kind::Ttl { ttl_ms } else { 0 });
                kv.put(pb::PutRequest { keyspace, key, value, ttl_ms, ..Default::default() })
                    .await?;
            }
            Kind::Counter => {
                let change = Some(pb::leaderless_write::Change::Add(VALUE.into()));
                let writes = vec![pb::LeaderlessWrite { key, change, ..Default::default() }];
                kv.leaderless(pb::LeaderlessRequest { keyspace, writes, ..Default::default() })
                    .await?;
            }
            Kind::Stream => {
                let mut streams = StreamsClient::new(self.channel.clone());
                let create = pb::StreamCreateRequest {
                    keyspace: keyspace.clone(),
                    stream: key.clone(),
                    ..Default::default()
                };
                streams.create(create).await?;
                let messages =
                    vec![pb::NewStreamMessage { body: VALUE.into(), ..Default::default() }];
                streams
                    .publish(pb::StreamPublishRequest {
                        keyspace,
                        stream: key,
                        messages,
                        job_ids: false,
                    })
                    .await?;
            }
            Kind::Lock => {
                let mut locks = CoordinationClient::new(self.channel.clone());
                let grant = pb::LeaseGrantRequest {
                    keyspace: keyspace.clone(),
                    ttl_ms,
                    ..Default::default()
                };
                let session = locks.grant_lease(grant).await?.into_inner().lease;
                let acquire = pb::AcquireRequest {
                    keyspace,
                    lock: key,
                    session,
                    request: 1,
                    ..Default::default()
                };
                locks.acquire(acquire).await?;
            }
        }
        Ok(())
    }

    async fn grpc_has(&self, keyspace: String, key: Bytes, kind: Kind) -> Result<bool, Status> {
        use pb::leaderless_request::{List, Read};
        use pb::leaderless_response::Body;
        let mut kv = KvClient::new(self.channel.clone());
        Ok(match kind {
            Kind::Key | Kind::Ttl => {
                let get = pb::GetRequest { keyspace, key, with_expiry: true, ..Default::default() };
                let found = kv.get(get).await?.into_inner().kv.unwrap_or_default();
                let left = Duration::from_millis(found.expires_at_ms)
                    .saturating_sub(UNIX_EPOCH.elapsed().unwrap());
                found.value == VALUE && is_running_ttl(left) == (kind == Kind::Ttl)
            }
            Kind::Counter => {
                let read = Some(Read::Counters(List { start: key, ..List::default() }));
                let request = pb::LeaderlessRequest { keyspace, read, ..Default::default() };
                let Some(Body::Counters(page)) = kv.leaderless(request).await?.into_inner().body
                else {
                    panic!("no counters")
                };
                page.items.iter().map(|it| &it.value).eq([VALUE])
            }
            Kind::Stream => {
                let read = pb::StreamReadRequest { keyspace, stream: key, ..Default::default() };
                let mut pages =
                    StreamsClient::new(self.channel.clone()).read(read).await?.into_inner();
                pages
                    .message()
                    .await?
                    .unwrap_or_default()
                    .messages
                    .iter()
                    .map(|it| &it.body)
                    .eq([VALUE])
            }
            Kind::Lock => {
                let mut locks = CoordinationClient::new(self.channel.clone());
                let state = locks
                    .show_lock(pb::LockRequest { keyspace, lock: key })
                    .await?
                    .into_inner()
                    .state;
                state.and_then(|it| it.busy).is_some_and(|busy| busy.held == 1)
            }
        })
    }
}

async fn cli_has(cluster: &Cluster, what: &str, kind: Kind) -> Result<bool, String> {
    let command = match kind {
        Kind::Key => "get",
        Kind::Ttl => "get --ttl",
        Kind::Counter => "counter get",
        Kind::Stream => "stream read",
        Kind::Lock => "lock --show -o json",
    };
    let said = run(cluster, &format!("{command} {what}")).await?;
    Ok(match kind {
        Kind::Ttl => said.trim().parse().map(Duration::from_secs).is_ok_and(is_running_ttl),
        Kind::Lock => said.contains("\"token\""),
        _ => said.trim() == VALUE,
    })
}
