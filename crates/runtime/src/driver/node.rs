//! Starting and stopping a node.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use atoll_base::{ClusterFormat, LaneId, NodeId, Revision, ShardId};
use atoll_cluster::catalog::Founding;
use atoll_cluster::plan::BootstrapNode;
use atoll_cluster::{Catalog, RequestBody};
use atoll_node::{
    Input, Lane, LaneConfig, LaneStart, Limits, Maintenance, OpenError, RaftSettings,
};
use atoll_storage::{
    Engine, EngineError, LogError, LogOptions, LogWriter, LsmOptions, RealDisk, Recovered,
};
use atoll_transport::link::{self, LinkSettings, Links, Peer, Receiver};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tonic::service::Routes;

use super::background::settle::Reports;
use super::bootstrap::catalog::bootstrap_catalog;
use super::bootstrap::check::{check_bootstrap, is_new};
use super::bootstrap::founding;
use super::bootstrap::join::{JoinError, cluster_to_join};
use super::catalog::CatalogView;
use super::dev_faults::pause::Pause;
use super::disk::disk_full::{DiskFullState, Observer};
use super::disk::disk_reserve::DiskReserve;
use super::disk::guarded::{GuardedEngine, Peers};
use super::disk::identity::{DataFolder, FolderError, Identity, Origin};
use super::disk::records_file::RecordsFile;
use super::disk::{format, generation};
use super::health::clock::Clock;
use super::health::monitor::HealthState;
use super::metrics::counts::RaftCounts;
use super::metrics::node_metrics::Metrics;
use super::metrics::stream_stats::StreamStats;
use super::node_context::{LocalCaller, NodeContext, PeerInbox};
use super::queues::lanes::Lanes;
use super::queues::mailbox::Mailbox;
use super::queues::response_router::ResponseRouter;
use super::subjects::{SubjectLinks, Subjects};
use super::threads::{self, Running};
use crate::config::NodeConfig;
use crate::diagnostics::Diagnostics;
use crate::shares::RequestBudget;
use crate::spawn::{Scope, spawn};

/// How long a stopping node waits for its leadership transfers.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(300);

/// Queue capacity of a lane. Beyond it, requests are rejected and peer messages, which are resent,
/// are dropped.
const LANE_QUEUE_MAX: usize = 65_536;

/// Batches of responses that wait for one connection; a client that does not read them is
/// disconnected.
const RESPONSE_QUEUE_MAX: usize = 16_384;

/// The largest record of the log.
const LOG_RECORD_BYTES_MAX: usize = 16 << 20;

/// Why a node can't start.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the message of each variant describes it")]
pub enum StartError {
    #[error(transparent)]
    Folder(#[from] FolderError),
    #[error("the engine in {path} can't be opened: {source}")]
    Engine { path: String, source: EngineError },
    #[error(
        "the engine in {path} can't be opened: {source}; save its data with atoll backup create \
         --from-data, then restore that or an earlier backup into a new data folder"
    )]
    DamagedEngine { path: String, source: EngineError },
    #[error("the log in {path} can't be opened: {source}")]
    Log { path: String, source: LogError },
    #[error(
        "the log in {path} is missing, and this node has run before: it would vote without \
         knowing what it acknowledged. Put the original folder back (never an older copy), or \
         join with a new folder and an id that was never used, then drain and remove this id"
    )]
    LostLog { path: String },
    #[error(
        "data folder {path} has replicas but no IDENTITY file, so their cluster is unknown: \
         restore the file, or use a new folder"
    )]
    LostIdentity { path: String },
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Lane(#[from] OpenError),
    #[error("a thread can't be started: {0}")]
    Thread(#[source] std::io::Error),
}

/// A running node. Dropping it without `stop` leaves its threads running.
pub struct Node {
    ctx: Arc<NodeContext>,
    folder: Arc<DataFolder>,
    lanes: Vec<Running>,
    log: Running,
    maintenance: Running,
    peer_server: tokio::task::JoinHandle<()>,
    founding: tokio::task::JoinHandle<()>,
    format: tokio::task::JoinHandle<()>,
    health: tokio::task::JoinHandle<()>,
}

/// The storage of an opened data folder.
struct Opened {
    engine: Arc<dyn Engine>,
    writer: LogWriter,
    recovered: Recovered,
}

impl Node {
    /// Runs startup steps 2 to 6 (see the driver's module docs) and returns the node with its
    /// metrics registry. Blocks on file reads. Connections run on the current tokio runtime.
    pub async fn start(
        config: &NodeConfig,
        (peers, peer_routes): (TcpListener, Routes),
    ) -> Result<(Self, Registry), StartError> {
        let folder = Arc::new(DataFolder::open(&config.data)?);
        let Identified { identity, is_verified } = identity(config, &folder).await?;
        folder.check_format(identity, config.upgrade_data)?;
        let generation = generation::load(folder.path())?;
        let reserve =
            DiskReserve::open(folder.path(), config.disk_reserve_bytes, config.wal_segment_bytes);
        // The upgrade writes files, so it follows the reserve, which makes room on a full disk.
        let identity = folder.upgrade(identity)?;
        let opened = open(folder.path(), config, identity)?;
        // A new folder gets its format before any data.
        let identity = Identity { format: identity.format.max(ClusterFormat::OLDEST), ..identity };
        folder.raise_format(identity.format, identity.founding)?;
        // Several clusters may have been founded with the same bootstrap list. Without the
        // identity, nothing shows which of them these replicas belong to.
        if !is_verified && !opened.recovered.shards.is_empty() {
            return Err(StartError::LostIdentity { path: folder.path().display().to_string() });
        }
        let has_replicas = || {
            let descriptors = atoll_node::records::descriptors(opened.engine.as_ref());
            descriptors.unwrap_or_default().iter().any(|descriptor| {
                !descriptor.dropped && descriptor.role_of(config.node_id).is_some()
            })
        };
        folder.claim_region(config.node_id, config.region.as_ref(), has_replicas)?;
        for warning in &opened.recovered.warnings {
            tracing::warn!("log: {warning}");
        }
        let (metrics, registry) = Metrics::new();
        let ctx = ctx(config, identity.cluster, opened.engine.clone(), metrics, reserve);
        if let Some(failure) = ctx.reserve.refusal() {
            tracing::error!("new data is refused: {}", failure.message);
            ctx.disk_full.set(Observer::Maintenance, Some(failure), &ctx.lanes);
        }
        ctx.set_founding(identity.founding);
        ctx.links.foundings().send_modify(|known| known.join_revision = identity.join_revision);
        // Peers remember this number, and so notice a node that runs on an older copy of its
        // folder. Such a node has forgotten votes and entries.
        if let Some(generation) = generation {
            ctx.links.generations().set_own(generation);
        }
        ctx.set_format(identity.format);
        ctx.links.carry_subjects(Arc::new(SubjectLinks(ctx.subjects.clone())));
        let initial_members = match identity.origin {
            Origin::Bootstrapped => initial_members(config),
            Origin::Joined => Vec::new(),
        };
        let is_initial_member = initial_members.iter().any(|member| member.id == config.node_id);
        if is_verified && is_initial_member {
            ctx.catalog.expect_listed();
        }
        ctx.bootstrap_check_pending.send_replace(!is_verified);
        // Until the bootstrap check has passed, the node has no replica of the catalog and can't
        // vote. `begin` creates that replica afterwards.
        let catalog_members = if is_verified { &initial_members[..] } else { &[] };
        let lanes = open_lanes(config, &ctx, &opened.writer, opened.recovered, catalog_members)?;
        let health = monitor_health(config, &ctx);
        let log = threads::log::start(opened.writer, ctx.clone()).map_err(StartError::Thread)?;
        let maintenance = threads::maintenance::start(ctx.clone()).map_err(StartError::Thread)?;
        // A link keeps the first address that it is given, so the links open before the lanes load
        // the catalog. With the catalog's old address, a node that has moved would stay cut off.
        for member in &config.bootstrap.members {
            ctx.links.connect(Peer { node: member.node, address: member.peer.clone() });
        }
        let lanes = lanes
            .into_iter()
            .map(|(id, lane)| threads::lane::start(lane, id, ctx.clone()))
            .collect::<Result<Vec<_>, _>>()
            .map_err(StartError::Thread)?;
        let peer_server = serve_peers(config, &ctx, peers, peer_routes);
        let founding =
            begin(config.clone(), ctx.clone(), folder.clone(), identity, initial_members);
        let founding = spawn(Scope::Shared("the bootstrap task"), founding);
        let format = format::follow(ctx.clone(), folder.clone());
        let format = spawn(Scope::Shared("the format upgrade task"), format);
        let node =
            Self { ctx, folder, lanes, log, maintenance, peer_server, founding, format, health };
        Ok((node, registry))
    }

    /// The state that the node's threads and tasks share.
    pub fn ctx(&self) -> &Arc<NodeContext> {
        &self.ctx
    }

    /// Step 1 of stopping: transfers the leaderships that this node has. The timeout is short,
    /// since followers elect a leader anyway.
    pub async fn transfer_leaderships(&self) {
        let ctx = &self.ctx;
        let led = ctx.catalog.led_by(ctx.node);
        let mut caller = LocalCaller::new(ctx.clone());
        let work = async {
            for shard in led {
                if let Some(to) = successor(ctx, shard) {
                    let _ = caller.call(shard, RequestBody::Transfer(to), TRANSFER_TIMEOUT).await;
                }
            }
        };
        let _ = tokio::time::timeout(TRANSFER_TIMEOUT, work).await;
    }

    /// Step 2 of stopping: rejects new requests.
    pub fn withdraw(&self) {
        self.ctx.stopping.store(true, Relaxed);
        self.founding.abort();
    }

    /// Steps 4 to 8 of stopping.
    pub async fn stop(self) {
        let Self { ctx, folder, lanes, log, maintenance, peer_server, founding, format, health } =
            self;
        health.abort();
        let _ = health.await;
        let _ = founding.await;
        format.abort();
        let _ = format.await;
        // The write of a new format or generation can't be aborted, and keeps the folder locked. If
        // it outlived the stop, a start in the same process would find the folder in use.
        while Arc::strong_count(&folder) > 1 {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
        ctx.origins.disconnect_all();
        ctx.links.stop().await;
        peer_server.abort();
        ctx.lanes.close();
        for lane in lanes {
            lane.ended().await;
        }
        ctx.log.close();
        log.ended().await;
        ctx.maintenance.close();
        maintenance.ended().await;
        if let Some(file) = ctx.damaged_file.get()
            && let Err(error) = super::disk::damaged_engine::mark_damaged(folder.path(), file)
        {
            tracing::error!(%error, "the engine can't be marked as damaged");
        }
        drop(folder);
    }
}

/// Starts the health monitor. The lanes get its first result before their first turn.
fn monitor_health(config: &NodeConfig, ctx: &Arc<NodeContext>) -> tokio::task::JoinHandle<()> {
    let shards = atoll_node::records::descriptors(ctx.engine.as_ref()).unwrap_or_default();
    let has_peers = config.bootstrap.members.len() > 1
        || config.is_joining()
        || shards.iter().flat_map(|shard| &shard.members).any(|member| member.node != ctx.node);
    if !has_peers {
        ctx.health.resume_after_last_run();
    }
    let first = ctx.health.current().borrow().clone();
    ctx.lanes.broadcast(|| Input::Health(first.clone()));
    // The lanes need the log's budget before their first compaction. That would otherwise cut the
    // entries that were kept for a node that is down.
    ctx.check_disk_space();
    let budget = ctx.log_budget();
    ctx.lanes.broadcast(|| Input::LogBudget(budget));
    ctx.observe_health(has_peers);
    spawn(Scope::Shared("the health monitor"), ctx.clone().monitor_health(has_peers))
}

/// Accepts the links and calls of other nodes.
fn serve_peers(
    config: &NodeConfig,
    ctx: &Arc<NodeContext>,
    listener: TcpListener,
    routes: Routes,
) -> tokio::task::JoinHandle<()> {
    let receiver = Receiver::new(ctx.links.clone()).with_node_token(ctx.node_token.clone());
    let receiver = receiver.with_routes(routes).telling(is_new(ctx));
    // Without TLS, the port gives all rights to whoever reaches it. So it is restricted, unless the
    // operator has chosen `insecure_listen`.
    let stays_open = config.tls.is_some() || config.insecure_listen;
    let ctx = Arc::downgrade(ctx);
    // It admits only the accounts of this machine that can read the data folder anyway. That also
    // holds without users, because a token that is given out now stays valid once they are enabled.
    let receiver = match stays_open {
        true => receiver,
        false => receiver.checking_callers(super::peer_account::is_trusted),
    };
    // With users, a single node closes the port until `root` has admitted a second one.
    let needs_no_peers = |catalog: &atoll_cluster::Catalog| {
        atoll_cluster::plan::members::needs_admission(catalog)
            && catalog.nodes().count() + catalog.balance().admitted().count() == 1
    };
    let receiver = receiver.closed_while(move || {
        !stays_open && ctx.upgrade().is_some_and(|ctx| ctx.catalog.with(needs_no_peers))
    });
    spawn(Scope::Shared("the peer server"), receiver.serve(listener))
}

/// This node's identity at startup.
struct Identified {
    identity: Identity,
    /// No bootstrap check is needed. Otherwise the identity is stored after the check passes.
    is_verified: bool,
}

/// Reads the identity from the folder. For a new folder, derives it from the settings or from the
/// cluster to join.
async fn identity(config: &NodeConfig, folder: &DataFolder) -> Result<Identified, StartError> {
    let node = config.node_id;
    if let Some(identity) = folder.identity_of(node)? {
        let named = config.bootstrap.cluster_id(&config.cluster_name);
        if identity.origin == Origin::Bootstrapped && identity.cluster != named {
            tracing::info!(
                "bootstrap differs from the initial member list; the catalog takes precedence"
            );
        }
        return Ok(Identified { identity, is_verified: true });
    }
    let format = ClusterFormat::FIRST;
    if config.is_joining() {
        // Replicas without an identity may belong to another cluster than the one to join.
        let records = RecordsFile::new(folder.path()).read();
        let has_no_replicas = records.is_ok_and(|records| records == Default::default());
        if !has_no_replicas {
            return Err(StartError::LostIdentity { path: folder.path().display().to_string() });
        }
        let (cluster, founding, join_revision) = cluster_to_join(config).await?;
        let new =
            Identity { node, cluster, founding, origin: Origin::Joined, join_revision, format };
        return Ok(Identified { identity: folder.claim(new)?, is_verified: true });
    }
    let cluster = config.bootstrap.cluster_id(&config.cluster_name);
    let new = Identity {
        node,
        cluster,
        founding: Founding::PENDING,
        origin: Origin::Bootstrapped,
        join_revision: Revision::ZERO,
        format,
    };
    if config.bootstrap.members.len() > 1 {
        return Ok(Identified { identity: new, is_verified: false });
    }
    Ok(Identified { identity: folder.claim(new)?, is_verified: true })
}

/// On an initial member: runs the bootstrap check, stores the identity and starts voting.
async fn begin(
    config: NodeConfig,
    ctx: Arc<NodeContext>,
    folder: Arc<DataFolder>,
    identity: Identity,
    initial_members: Vec<BootstrapNode>,
) {
    let nodes: Vec<NodeId> = initial_members.iter().map(|n| n.id).collect();
    if ctx.is_bootstrap_check_pending() {
        let verified = check_bootstrap(&config, &ctx).await.map_err(|e| e.to_string());
        let claim = |founding| folder.claim(Identity { founding, ..identity });
        match verified.and_then(|founding| claim(founding).map_err(|e| e.to_string())) {
            Ok(claimed) => ctx.set_founding(claimed.founding),
            Err(why) => return drop(ctx.fatal_error.send_replace(Some(why))),
        }
        ctx.lanes.describe(&[Catalog::system_descriptor(&nodes)]);
        ctx.bootstrap_check_pending.send_replace(false);
    }
    tokio::join!(
        bootstrap_catalog(ctx.clone(), initial_members),
        founding::upgrade_catalog(&ctx),
        founding::stop_if_replaced(&ctx, nodes),
        founding::stop_if_id_is_taken(&ctx),
        generation::maintain(&ctx, &folder),
        leave(&ctx, &folder),
    );
}

/// Waits until the cluster removes this node, marks its folder, and triggers shutdown.
async fn leave(ctx: &NodeContext, folder: &DataFolder) {
    if ctx.catalog.readiness().wait_for(|r| r.is_removed).await.is_err() {
        return;
    }
    let why = match folder.mark_removed(ctx.node) {
        Ok(removed) => removed.to_string(),
        Err(error) => format!("node {} was removed from its cluster; {error}", ctx.node),
    };
    ctx.fatal_error.send_replace(Some(why));
}

fn open(path: &Path, config: &NodeConfig, identity: Identity) -> Result<Opened, StartError> {
    let engine_path = path.join("engine");
    let log_path = path.join("log");
    // A new volume has `lost+found`, which must not be taken for the files of a log.
    let has_files =
        |path: &Path| atoll_storage::disk::own_entries(path).is_ok_and(|files| !files.is_empty());
    let is_log_lost = !identity.is_new() && !has_files(&log_path);
    // With its engine, the node still knows its replicas, and rebuilds them before they vote.
    if is_log_lost && !has_files(&engine_path) {
        return Err(StartError::LostLog { path: log_path.display().to_string() });
    }
    let options = LsmOptions {
        cache_bytes: config.engine_cache_bytes,
        memtable_bytes: config.engine_write_buffer_bytes,
        compaction_free_bytes_min: config.disk_reserve_bytes / 4,
        format: identity.format.max(ClusterFormat::OLDEST),
        ..LsmOptions::default()
    };
    let has_peers = config.bootstrap.members.len() > 1 || identity.origin == Origin::Joined;
    let peers = if has_peers { Peers::Some } else { Peers::None };
    let engine = GuardedEngine::open(path, &options, peers).map_err(|source| {
        let path = engine_path.display().to_string();
        match source {
            EngineError::Damaged { .. } => StartError::DamagedEngine { path, source },
            _ => StartError::Engine { path, source },
        }
    })?;
    if is_log_lost {
        tracing::error!("the files of the log are missing; all replicas are rebuilt");
        // The loss is recorded before a new log exists. After a crash, that log would hide it.
        atoll_node::records::persist_lost_log(&engine).map_err(OpenError::from)?;
    }
    let segment_bytes = u32::try_from(config.wal_segment_bytes).unwrap_or(1 << 30) / 8 * 8;
    let options = LogOptions {
        segment_bytes,
        record_bytes_max: LOG_RECORD_BYTES_MAX.min(segment_bytes as usize - 4096),
        ..LogOptions::default()
    };
    let (writer, recovered) = LogWriter::open(Arc::new(RealDisk), &log_path, options)
        .map_err(|source| StartError::Log { path: log_path.display().to_string(), source })?;
    Ok(Opened { engine: Arc::new(engine), writer, recovered })
}

pub(super) fn ctx(
    config: &NodeConfig,
    cluster: u64,
    engine: Arc<dyn Engine>,
    metrics: Metrics,
    reserve: DiskReserve,
) -> Arc<NodeContext> {
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let count = if config.lanes == 0 { cores.min(256) as u16 } else { config.lanes };
    let lanes = Arc::new(Lanes::new(count, LANE_QUEUE_MAX));
    let identity = link::Identity { cluster, node: config.node_id };
    let settings = LinkSettings {
        // A silent peer counts as down after the same time as a silent leader.
        silence_max: config.election_timeout,
        ..LinkSettings::default()
    };
    let subjects = Arc::<Subjects>::default();
    let diagnostics = Arc::new(Diagnostics::new(config));
    let clock = Clock::new();
    let health = Arc::new(HealthState::new(config, clock));
    let inbox = PeerInbox {
        health: health.clone(),
        lanes: lanes.clone(),
        metrics: metrics.clone(),
        subjects: subjects.clone(),
        diagnostics: diagnostics.clone(),
    };
    let runtime = tokio::runtime::Handle::current();
    let links =
        Links::new(identity, settings, Arc::new(inbox), runtime).with_tls(config.tls.clone());
    Arc::new(NodeContext {
        node: config.node_id,
        cluster,
        reserve,
        node_token: atoll_client::password::random_secret(),
        clock,
        health,
        lanes,
        links: Arc::new(links),
        // Each lane bounds its own writes in flight.
        log: Mailbox::new(usize::MAX),
        log_segment_bytes: config.wal_segment_bytes,
        // One request per lane and one drop per keyspace at a time.
        maintenance: Mailbox::new(usize::MAX),
        unsettled: Reports::new(),
        marks_to_sweep: Default::default(),
        in_sync: Default::default(),
        engine,
        changed_bootstrap: match config.bootstrap.cluster_id(&config.cluster_name) == cluster {
            true => Vec::new(),
            false => config.bootstrap.members.iter().map(|it| it.node).collect(),
        },
        data_folder: config.data.clone(),
        catch_up_queue: Default::default(),
        log_keep_bytes: config.wal_keep_bytes,
        damaged_shards: Default::default(),
        origins: ResponseRouter::new(RESPONSE_QUEUE_MAX),
        catalog: CatalogView::new(config.node_id, config.region.clone()),
        request_budget: Arc::new(RequestBudget::new(
            config.request_memory_bytes,
            config.message_bytes_max,
            metrics.requests_rejected.clone(),
        )),
        disk_full: DiskFullState::default(),
        metrics,
        diagnostics,
        raft_counts: RaftCounts::new(count),
        replica_stats: Default::default(),
        subjects,
        pause: Pause::default(),
        isolation: Default::default(),
        quotas: Default::default(),
        erasures: super::erasures::Erasures::new(config.data.clone()),
        stream_stats: StreamStats::default(),
        snapshots: Default::default(),
        disk_capacity: Default::default(),
        stopping: AtomicBool::new(false),
        bootstrap_check_pending: watch::Sender::new(false),
        damaged_file: Default::default(),
        fatal_error: watch::Sender::new(None),
    })
}

fn open_lanes(
    config: &NodeConfig,
    ctx: &NodeContext,
    writer: &LogWriter,
    recovered: Recovered,
    initial_members: &[BootstrapNode],
) -> Result<Vec<(LaneId, Lane)>, StartError> {
    let nodes: Vec<NodeId> = initial_members.iter().map(|n| n.id).collect();
    let founding = match nodes.is_empty() {
        true => Vec::new(),
        false => vec![Catalog::system_descriptor(&nodes)],
    };
    let mut by_lane: Vec<_> =
        (0..ctx.lanes.count()).map(|_| std::collections::BTreeMap::new()).collect();
    let lost = recovered.unexplained;
    for (shard, state) in recovered.shards {
        by_lane[usize::from(ctx.lanes.lane_of(shard).0)].insert(shard, state);
    }
    let mut lanes = Vec::new();
    for (lane, recovered) in (0..).map(LaneId).zip(by_lane) {
        let start = LaneStart {
            engine: ctx.engine.clone(),
            log: writer.reader(),
            recovered,
            lost: lost.clone(),
            founding: founding.clone(),
        };
        lanes.push((lane, Lane::open(lane_config(config, ctx, lane), ctx.now(), start)?));
    }
    Ok(lanes)
}

fn lane_config(config: &NodeConfig, ctx: &NodeContext, lane: LaneId) -> LaneConfig {
    let seed = Clock::wall().0 ^ (u64::from(std::process::id()) << 40);
    LaneConfig {
        node: config.node_id,
        lane,
        lanes: ctx.lanes.count(),
        seed: seed ^ u64::from(lane.0),
        raft: RaftSettings {
            election_timeout_min: config.election_timeout,
            heartbeat_interval: config.heartbeat_interval,
            quiesce: true,
            ..RaftSettings::default()
        },
        limits: Limits {
            key_bytes_max: config.key_bytes_max,
            value_bytes_max: config.value_bytes_max,
            txn_parts_max: config.txn_ops_max,
            ..Limits::default()
        },
        maintenance: Maintenance {
            persist_bytes: config.persist_bytes,
            persist_interval: config.persist_interval,
            log_keep_entries: config.log_keep_entries,
            history_revisions: config.history_revisions,
            history_bytes: history_bytes(config),
            undo_window: undo_window(config),
            ..Maintenance::default()
        },
    }
}

/// How long history is kept beyond its limits, so that a mistake can be undone. Limits that an
/// operator has chosen are exact, and get no such time.
fn undo_window(config: &NodeConfig) -> std::time::Duration {
    let default = Maintenance::default();
    let is_default =
        config.history_revisions == default.history_revisions && config.history_bytes.is_none();
    if is_default { default.undo_window } else { Default::default() }
}

/// An operator who has chosen a number of revisions gets all of them, unless bytes are limited too.
fn history_bytes(config: &NodeConfig) -> Option<u64> {
    let default = Maintenance::default();
    let has_default_revisions = config.history_revisions == default.history_revisions;
    config.history_bytes.or(default.history_bytes.filter(|_| has_default_revisions))
}

fn initial_members(config: &NodeConfig) -> Vec<BootstrapNode> {
    let initial_member = |m: &crate::config::Member| BootstrapNode {
        id: m.node,
        client_address: m.client.clone(),
        peer_address: m.peer.clone(),
        http_address: m.http.clone(),
    };
    config.bootstrap.members.iter().map(initial_member).collect()
}

/// Another voter of the shard.
fn successor(ctx: &NodeContext, shard: ShardId) -> Option<NodeId> {
    ctx.catalog.with(|catalog| {
        let descriptor = &catalog.shard(shard)?.record.descriptor;
        let voters = descriptor.members.iter().filter(|m| m.role == atoll_raft::Role::Voter);
        voters.map(|m| m.node).find(|n| *n != ctx.node)
    })
}
