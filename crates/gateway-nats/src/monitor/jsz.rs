//! `/jsz`: the accounts, streams and consumers of the whole cluster.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use atoll_api::stream_home;
use atoll_base::{Code, Failure, ShardId};
use atoll_client::Stream;
use atoll_cluster::Catalog;
use atoll_gateway::access::{Login, Stage};
use atoll_runtime::driver::Clock;
use futures_util::{StreamExt as _, stream};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Value, json};

use super::account;
use super::query::Query;
use super::state::{Monitor, encode};
use crate::jetstream::{Reporter, format_time};
use crate::version;

/// The accounts of one page, as by default in nats-server.
const PAGE_MAX: usize = 1024;
/// The details of streams and consumers in one response.
const DETAIL_BYTES_MAX: usize = 32 << 20;
/// Streams that are read at the same time, and consumers of each.
const STREAMS_AT_ONCE: usize = 32;
const CONSUMERS_AT_ONCE: usize = 8;

/// The parameters of a request.
#[derive(Debug)]
pub(super) struct Request {
    account: Option<String>,
    depth: Depth,
    shows_config: bool,
    shows_raft: bool,
    /// The page of accounts.
    offset: usize,
    limit: usize,
}

/// What a response describes. Each depth includes the earlier ones.
#[derive(Clone, Copy, PartialEq, PartialOrd, Debug)]
enum Depth {
    Totals,
    Accounts,
    Streams,
    Consumers,
}

#[derive(Serialize)]
struct Jsz {
    #[serde(flatten)]
    server: Value,
    #[serde(flatten)]
    totals: Totals,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    account_details: Vec<AccountDetail>,
}

#[derive(Serialize, Clone, Copy, Default)]
struct Totals {
    streams: u64,
    consumers: u64,
    messages: u64,
    bytes: u64,
}

#[derive(Serialize)]
struct AccountDetail {
    #[serde(flatten)]
    account: Value,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stream_detail: Vec<Box<RawValue>>,
}

#[derive(Serialize)]
struct StreamDetail {
    #[serde(flatten)]
    stream: Value,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    consumer_detail: Vec<Box<RawValue>>,
}

/// The read for one response. Details are kept as text, which takes far less memory than values.
struct Read<'a> {
    request: &'a Request,
    reporter: Reporter<'a>,
    detail_bytes: AtomicUsize,
}

impl Request {
    pub(super) fn parse(mut query: Query) -> Result<Self, Failure> {
        let account = query.take_text("acc");
        let mut depth = if account.is_some() { Depth::Accounts } else { Depth::Totals };
        for (name, deeper) in [
            ("accounts", Depth::Accounts),
            ("streams", Depth::Streams),
            ("consumers", Depth::Consumers),
        ] {
            if query.take_switch(name)? {
                depth = deeper;
            }
        }
        let shows_config = query.take_switch("config")?;
        let shows_raft = query.take_switch("raft")?;
        let (offset, limit) = query.take_page(PAGE_MAX)?;
        query.take_off("leader-only")?;
        query.take_off("stream-leader-only")?;
        query.finish()?;
        Ok(Self { account, depth, shows_config, shows_raft, offset, limit })
    }
}

pub(super) async fn read(
    monitor: &Monitor,
    login: &Login,
    request: &Request,
) -> Result<Vec<u8>, Failure> {
    login.await_stage(Stage::Confirmed).await?;
    let reporter = Reporter::new(&monitor.port.dispatchers, login).await?;
    let mut server =
        json!({ "server_id": monitor.server_id(), "now": format_time(Some(Clock::wall())) });
    let mut keyspaces = account::visible_keyspaces(login, &reporter.catalog)?;
    if let Some(wanted) = &request.account {
        keyspaces.retain(|it| account::name_of(it) == wanted);
        if keyspaces.is_empty() {
            let text = format!(
                "the caller sees no account {wanted:.64}; the keyspace default is the account $G"
            );
            return Err(Failure::new(Code::NotFound, text));
        }
    }
    let read = Read { request, reporter, detail_bytes: AtomicUsize::new(0) };
    let mut totals = Totals::default();
    let mut account_details = Vec::new();
    for keyspace in keyspaces.iter().skip(request.offset).take(request.limit) {
        let (of_account, detail) = read.account(keyspace).await?;
        totals.add(of_account);
        if request.depth >= Depth::Accounts {
            account_details.push(detail);
        }
    }
    server["accounts"] = keyspaces.len().into();
    server["total"] = keyspaces.len().into();
    // Streams with the storage `memory` are on disk too.
    server["memory"] = 0.into();
    server["storage"] = totals.bytes.into();
    server["api"] = json!({ "level": version::API_LEVEL });
    // Without the cluster's size (MONITOR-3).
    server["meta_cluster"] = monitor.meta_cluster();
    let ctx = monitor.ctx();
    if login.sees_metrics(&monitor.config.metrics_role)
        && let Ok(used) = ctx.engine.disk_bytes()
    {
        server["config"] = json!({ "max_storage": used + ctx.metrics.disk_free.get() });
    }
    encode(&Jsz { server, totals, account_details })
}

impl Read<'_> {
    async fn account(&self, keyspace: &str) -> Result<(Totals, AccountDetail), Failure> {
        let streams = stream::iter(self.reporter.streams(keyspace).await?);
        let mut reads = streams.map(|stream| self.stream(stream)).buffered(STREAMS_AT_ONCE);
        let mut totals = Totals::default();
        let mut stream_detail = Vec::new();
        while let Some(result) = reads.next().await {
            let (of_stream, detail) = result?;
            totals.add(of_stream);
            stream_detail.extend(detail);
        }
        let catalog = &self.reporter.catalog;
        let id = catalog.keyspace(keyspace).map(|it| it.record.id);
        let quota = id.and_then(|id| catalog.balance().quota(id).bytes);
        let name = account::name_of(keyspace);
        let account = json!({
            "name": name,
            "id": name,
            "memory": 0,
            "storage": totals.bytes,
            // nats-server reports an account without a limit in the same way.
            "reserved_storage": quota.unwrap_or(u64::MAX),
        });
        Ok((totals, AccountDetail { account, stream_detail }))
    }

    /// Returns the totals of a stream, and its detail if that is asked for and it still exists.
    async fn stream(&self, stream: Stream) -> Result<(Totals, Option<Box<RawValue>>), Failure> {
        let Some(described) = self.reporter.find(&stream).await? else {
            return Ok((Totals::default(), None));
        };
        let totals = Totals {
            streams: 1,
            consumers: described.consumers,
            messages: described.messages,
            bytes: described.bytes,
        };
        if self.request.depth < Depth::Streams {
            return Ok((totals, None));
        }
        let Some(mut info) = self.reporter.describe_stream(&stream, &described) else {
            return Ok((totals, None));
        };
        let shard = shard_of(&self.reporter.catalog, &stream);
        if let Some(shard) = shard.filter(|_| self.request.shows_raft) {
            info["stream_raft_group"] = format!("shard-{shard}").into();
        }
        let info = self.trim(info);
        self.count(encode(&info)?.len())?;
        let mut consumer_detail = Vec::new();
        if self.request.depth == Depth::Consumers && described.consumers > 0 {
            consumer_detail = self.consumers(&stream).await?;
        }
        Ok((totals, Some(to_text(&StreamDetail { stream: info, consumer_detail })?)))
    }

    async fn consumers(&self, stream: &Stream) -> Result<Vec<Box<RawValue>>, Failure> {
        let consumers = stream::iter(self.reporter.consumers(stream).await?);
        let reads = consumers.map(|it| self.reporter.describe_consumer(it));
        let mut reads = reads.buffered(CONSUMERS_AT_ONCE);
        let mut all = Vec::new();
        while let Some(result) = reads.next().await {
            let Some(info) = result? else { continue };
            let detail = to_text(&self.trim(info))?;
            self.count(detail.get().len())?;
            all.push(detail);
        }
        Ok(all)
    }

    /// Removes what is not asked for from the info of a stream or consumer.
    fn trim(&self, mut info: Value) -> Value {
        if let Some(fields) = info.as_object_mut().filter(|_| !self.request.shows_config) {
            fields.remove("config");
        }
        info
    }

    /// A response that would be too large is not shortened (MONITOR-2).
    fn count(&self, bytes: usize) -> Result<(), Failure> {
        if self.detail_bytes.fetch_add(bytes, Relaxed) + bytes <= DETAIL_BYTES_MAX {
            return Ok(());
        }
        let text = format!(
            "the response would have over {DETAIL_BYTES_MAX} bytes; ask for one account, or as a \
             user who reads fewer streams"
        );
        Err(Failure::new(Code::TooLarge, text))
    }
}

impl Totals {
    fn add(&mut self, other: Self) {
        self.streams += other.streams;
        self.consumers += other.consumers;
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

fn shard_of(catalog: &Catalog, stream: &Stream) -> Option<ShardId> {
    let keyspace = catalog.keyspace(stream.keyspace().name())?.record.id;
    Some(catalog.shard_of(keyspace, &stream_home(stream.name()))?.shard)
}

fn to_text(detail: &impl Serialize) -> Result<Box<RawValue>, Failure> {
    to_raw_value(detail).map_err(|error| Failure::new(Code::Internal, error.to_string()))
}
