//! The cluster's state, sampled while a page is open.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use atoll_base::ShardId;
use atoll_client::json::{add_regions, add_usage, placement_json, status_json};
use atoll_client::{Client, ClusterUsage, Code, KeyspaceInfo, Placement, Protocol};
use atoll_cluster::Catalog;
use atoll_cluster::usage::TRAFFIC_INTERVAL_SECONDS;
use atoll_gateway::deadline::stopped;
use atoll_runtime::mutex::lock;
use atoll_runtime::shares::VIEWS_MAX;
use atoll_runtime::spawn::{Scope, spawn};
use atoll_text::finding::Level;
use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;

use super::error::ApiError;
use super::escape::escape;
use super::plot::Plot;
use super::sample::{Item, Sample};
use super::user::ConsoleUser;

/// Limit on concurrent reads of keys; further ones wait.
const READS_MAX: usize = 8;
/// Maximum age of a view; the page then reconnects.
const VIEW_LIFE: Duration = Duration::from_secs(280);
/// How long a sample may take.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How many nodes a note names.
const NAMED_MAX: usize = 8;

/// Samples of the cluster's state, taken by one task while there are subscribers.
pub(crate) struct Live {
    client: Client,
    interval: Duration,
    latest: watch::Sender<Option<Arc<Sample>>>,
    is_sampling: Mutex<bool>,
    /// It outlives the sampler, for a page that is opened again.
    plot: Mutex<Plot>,
    views: Arc<Semaphore>,
    /// Limits the reads in progress, each of which may hold large values.
    pub(super) reads: Semaphore,
    stop: watch::Receiver<bool>,
}

impl Live {
    /// Samples through `client`, at most every `interval`, until `stop`.
    pub(crate) fn new(
        client: Client,
        interval: Duration,
        stop: watch::Receiver<bool>,
    ) -> Arc<Self> {
        Arc::new(Self {
            client,
            interval,
            latest: watch::Sender::new(None),
            is_sampling: Mutex::new(false),
            plot: Mutex::default(),
            views: Arc::new(Semaphore::new(VIEWS_MAX)),
            reads: Semaphore::new(READS_MAX),
            stop,
        })
    }

    /// Whether a node of the cluster is reached by this name.
    pub(super) fn is_host_of_cluster(&self, host: &str) -> bool {
        let nodes = self.client.known_nodes();
        let mut addresses = nodes.iter().flat_map(|n| [&n.http_address, &n.client_address]);
        addresses.any(|address| name_of(address).eq_ignore_ascii_case(host))
    }

    /// Responds with the lines of JSON that `produce` sends, until it ends, the reader disconnects,
    /// the node stops or the view has reached its maximum age.
    pub(super) fn view<F: Future<Output = ()> + Send + 'static>(
        &self,
        produce: impl FnOnce(mpsc::Sender<Bytes>) -> F,
    ) -> Result<Response, ApiError> {
        let permit = self.views.clone().try_acquire_owned().map_err(|_| {
            ApiError::new(Code::Overloaded, format!("too many live views, limit {VIEWS_MAX}"))
        })?;
        let (lines, sent) = mpsc::channel(1);
        let (producing, stop) = (produce(lines.clone()), self.stop.clone());
        spawn(Scope::Isolated, async move {
            let _permit = permit;
            tokio::select! {
                () = producing => {}
                () = lines.closed() => {}
                () = stopped(stop) => {}
                () = tokio::time::sleep(VIEW_LIFE) => {}
            }
        });
        let lines = ReceiverStream::new(sent).map(Ok::<_, !>);
        Ok(([(CONTENT_TYPE, "application/x-ndjson")], Body::from_stream(lines)).into_response())
    }

    /// Subscribes to the samples, starting with the current one. A slow reader gets the newest.
    pub(super) fn samples(self: &Arc<Self>) -> watch::Receiver<Option<Arc<Sample>>> {
        let mut samples = self.latest.subscribe();
        if samples.borrow().is_some() {
            samples.mark_changed();
        }
        self.clone().start_sampling();
        samples
    }

    fn start_sampling(self: Arc<Self>) {
        let mut is_sampling = lock(&self.is_sampling);
        if !std::mem::replace(&mut *is_sampling, true) {
            spawn(Scope::Shared("the console's sampler"), self.clone().sample_while_read());
        }
    }

    async fn sample_while_read(self: Arc<Self>) {
        loop {
            let began = Instant::now();
            let sample = self.sample().await;
            self.latest.send_replace(Some(Arc::new(sample)));
            // Back off after a slow sample, but not far: the cause may be a hung node, which is
            // when users watch the page.
            tokio::time::sleep((began.elapsed() * 4).clamp(self.interval, self.interval * 4)).await;
            let mut is_sampling = lock(&self.is_sampling);
            if self.latest.receiver_count() == 0 {
                *is_sampling = false;
                self.latest.send_replace(None);
                return;
            }
        }
    }

    async fn sample(&self) -> Sample {
        let failed = |error: &str| Sample::new(&json!({ "error": error }));
        let all = async {
            tokio::join!(atoll_client::health::check(&self.client), self.client.usage_and_traffic())
        };
        let (mut cluster, findings, measured) = match tokio::time::timeout(SAMPLE_TIMEOUT, all)
            .await
        {
            Ok((Ok((status, findings)), measured)) => (status_json(&status), findings, measured),
            Ok((Err(failure), _)) => return failed(&failure.message),
            Err(_) => return failed("no node reported the state of the cluster"),
        };
        let unmeasured = measured.as_ref().err().map(|failure| failure.message.clone());
        let (usage, traffic) = measured.unwrap_or_default();
        let is_measured = unmeasured.is_none();
        let unmeasured = unmeasured.or_else(|| self.note_silent_nodes(&usage));
        add_usage(&mut cluster, &usage);
        let (catalog, keyspaces) = (self.client.catalog(), self.client.known_keyspaces());
        add_regions(&mut cluster, &catalog);
        rename_candidates(&mut cluster, &catalog);
        let keyspaces = keyspaces.iter().map(|it| Item {
            keyspace: Some(it.keyspace.name.clone()),
            json: keyspace_json(it, &usage, &catalog).to_string(),
        });
        let seconds = std::time::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
        let (mut plot, current) = (lock(&self.plot), seconds / TRAFFIC_INTERVAL_SECONDS);
        plot.add(&traffic, current);
        let problems = findings.iter().filter(|it| it.level != Level::Ok);
        let problems = problems.map(|it| Item {
            keyspace: it.keyspace.clone(),
            json: json!({ "level": it.level.name(), "message": it.message }).to_string(),
        });
        let common = json!({
            "cluster": cluster,
            "traffic": (is_measured || !plot.is_empty()).then(|| plot.to_json(current)),
            "unmeasured": unmeasured,
        });
        Sample::new(&common)
            .with_list("keyspaces", keyspaces.collect())
            .with_list("problems", problems.collect())
    }

    /// Says whose requests the plots may lack.
    fn note_silent_nodes(&self, usage: &ClusterUsage) -> Option<String> {
        let nodes = self.client.known_nodes();
        let silent = nodes.iter().filter(|it| !usage.nodes.contains_key(&it.id));
        let names: Vec<_> = silent.map(|it| format!("node {}", it.id)).collect();
        let names = match names.len() {
            0 => return None,
            1..=NAMED_MAX => names.join(", "),
            count => format!("{count} nodes"),
        };
        Some(format!(
            "No figures from {names}. The plots keep the requests that this console saw there \
             earlier, and lack any others."
        ))
    }
}

impl FromRequestParts<Arc<Live>> for ConsoleUser {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, live: &Arc<Live>) -> Result<Self, ApiError> {
        if let Some(login) = parts.extensions.remove() {
            return Ok(Self::logged_in(live.client.clone(), login));
        }
        let unchecked = || ApiError::new(Code::Internal, "the console has no access check");
        Self::anonymous(parts.extensions.remove().ok_or_else(unchecked)?).await
    }
}

/// Primary-backup has no elections. Its "candidate" waits for the catalog to name a primary.
fn rename_candidates(cluster: &mut Value, catalog: &Catalog) {
    let nodes = cluster["nodes"].as_array_mut().into_iter().flatten();
    for replica in nodes.filter_map(|node| node["replicas"].as_array_mut()).flatten() {
        let shard = replica["shard"].as_u64().and_then(|id| catalog.shard(ShardId(id)));
        let protocol = shard.map(|it| it.record.descriptor.protocol);
        if protocol == Some(Protocol::PrimaryBackup) && replica["state"] == "candidate" {
            replica["state"] = json!("without a primary");
        }
    }
}

fn keyspace_json(info: &KeyspaceInfo, usage: &ClusterUsage, catalog: &Catalog) -> Value {
    let shard = |shard: &atoll_client::Descriptor| {
        let nodes: Vec<u64> = shard.members.iter().map(|m| m.node.0).collect();
        let usage = usage.shards.get(&shard.shard);
        json!({
            "shard": shard.shard.0,
            "from": escape(&shard.start),
            "to": shard.end.as_deref().map(escape),
            "nodes": nodes,
            "load": usage.map(|it| it.load()),
            "bytes": usage.and_then(|it| it.bytes),
        })
    };
    let shards: Vec<Value> = info.shards.iter().map(shard).collect();
    json!({
        "name": info.keyspace.name,
        "protocol": info.keyspace.protocol.name(),
        "shards": shards,
        "regions": placement_json(&Placement::of(catalog, info.keyspace.id)),
    })
}

/// `host:port` without its port, and without the brackets of IPv6.
pub(super) fn name_of(address: &str) -> &str {
    if let Some(rest) = address.strip_prefix('[') {
        return rest.split_once(']').map_or(rest, |(host, _)| host);
    }
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}
