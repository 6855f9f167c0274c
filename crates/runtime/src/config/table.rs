//! The one table of settings.

use std::path::PathBuf;
use std::time::Duration;

use atoll_base::NodeId;
use atoll_text::quantity;
use atoll_transport::Tls;

use super::bootstrap::Bootstrap;
use super::buckets::Buckets;
use super::retention::{CompactionMode, Retention};
use super::value::{self, Bad, within};

/// A node's validated settings. `SETTINGS` documents each field.
#[derive(Clone, Debug, Default)]
#[expect(missing_docs, reason = "`SETTINGS` documents each field")]
pub struct NodeConfig {
    pub node_id: NodeId,
    pub data: PathBuf,
    pub listen: String,
    pub peer_listen: String,
    pub http_listen: String,
    pub unconfirmed_writes: bool,
    pub metrics_role: String,
    pub nats_listen: String,
    pub nats_advertise: String,
    pub nats_monitor_listen: String,
    pub nats_monitor_user: String,
    pub bootstrap: Bootstrap,
    pub join: Vec<String>,
    pub zone: String,
    pub region: Option<atoll_cluster::catalog::region::Region>,
    pub cluster_name: String,
    pub tls_dir: PathBuf,
    pub peer_tls_dir: PathBuf,
    pub tls_node_name: String,
    /// The certificates that these three settings name.
    pub tls: Option<Tls>,
    pub tls_allow_anonymous: bool,
    pub insecure_listen: bool,
    pub upgrade_data: bool,
    pub lanes: u16,
    pub worker_threads: usize,
    pub log_level: String,
    pub log_format: LogFormat,
    /// Zero if no request counts as slow.
    pub slow_request_time: Duration,
    pub connections_max: usize,
    pub http_connections_max: usize,
    pub requests_in_flight_max: usize,
    /// `None` for the memory of the container or the machine.
    pub memory_bytes: Option<u64>,
    pub request_memory_bytes: usize,
    pub message_bytes_max: usize,
    pub key_bytes_max: u64,
    pub value_bytes_max: u64,
    pub txn_ops_max: u64,
    pub election_timeout: Duration,
    pub heartbeat_interval: Duration,
    pub wal_segment_bytes: u64,
    pub wal_keep_bytes: u64,
    pub engine_cache_bytes: u64,
    pub engine_write_buffer_bytes: u64,
    pub persist_bytes: u64,
    pub persist_interval: Duration,
    pub scrub_interval: Duration,
    pub scrub_rate: u64,
    pub log_keep_entries: u64,
    pub disk_reserve_bytes: u64,
    pub history_revisions: u64,
    pub history_bytes: Option<u64>,
    pub shutdown_timeout: Duration,
    pub etcd_keyspace: String,
    pub etcd_request_bytes_max: usize,
    pub etcd_txn_ops_max: usize,
    pub etcd_auto_compaction_mode: CompactionMode,
    /// `None` if history is kept until a client compacts it.
    pub etcd_auto_compaction_retention: Option<Retention>,
    pub backup_buckets: Buckets,
    pub backup_folders: Vec<PathBuf>,
    pub job_buckets: Buckets,
    pub job_folders: Vec<PathBuf>,
    pub job_memory: usize,
    pub job_programs: bool,
    pub job_slots: usize,
    pub job_variables: Vec<String>,
    /// Each setting as text. Bug reports include them, so none is a secret.
    pub texts: Vec<SettingText>,
}

/// A setting as it is shown to users.
#[derive(Clone, Debug)]
pub struct SettingText {
    /// Its name in the file of settings.
    pub name: &'static str,
    /// The value in force.
    pub value: String,
    /// Where the value comes from.
    pub source: String,
}

impl NodeConfig {
    /// The address at which other nodes reach this one.
    #[must_use]
    pub fn own_peer_address(&self) -> &str {
        self.bootstrap.member(self.node_id).map_or(&self.peer_listen, |own| &own.peer)
    }

    /// Threads that serve connections.
    pub fn network_threads(&self) -> usize {
        let cores = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        match self.worker_threads {
            0 => (cores() / 2).max(1),
            threads => threads,
        }
    }

    /// The node joins a cluster that exists.
    pub fn is_joining(&self) -> bool {
        !self.join.is_empty()
    }
}

/// How log lines are written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LogFormat {
    /// Human-readable.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

/// One setting.
pub(crate) struct Setting {
    /// Its name: the key of the file; the flag has `-` for `_`, the variable capitals.
    pub(crate) name: &'static str,
    /// `None` if the setting is required.
    pub(crate) default: Option<&'static str>,
    /// The allowed values, for help and errors.
    pub(crate) allowed: &'static str,
    /// The help text.
    pub(crate) about: &'static str,
    /// Whether the flag may stand without a value (then `true`).
    pub(crate) kind: Kind,
    /// Validates and stores a value.
    pub(super) set: fn(&mut NodeConfig, &str) -> Result<(), Bad>,
}

/// How a setting is given as a flag.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// `--name VALUE`
    Value,
    /// `--name`
    Switch,
}

const fn setting(
    name: &'static str,
    default: Option<&'static str>,
    allowed: &'static str,
    about: &'static str,
    set: fn(&mut NodeConfig, &str) -> Result<(), Bad>,
) -> Setting {
    Setting { name, default, allowed, about, kind: Kind::Value, set }
}

fn sized(text: &str, low: u64, high: u64) -> Result<u64, Bad> {
    within(quantity::bytes(text)?, low, high).map_err(|()| "it is out of bounds".to_owned())
}

fn timed(text: &str, low: Duration, high: Duration) -> Result<Duration, Bad> {
    within(quantity::duration(text)?, low, high).map_err(|()| "it is out of bounds".to_owned())
}

const MS: fn(u64) -> Duration = Duration::from_millis;
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
/// The least memory with which a node starts.
pub const MEMORY_BYTES_MIN: u64 = 256 * MIB;

/// Every setting of a node, in the order of the documentation.
pub(crate) const SETTINGS: &[Setting] = &[
    setting(
        "node_id",
        None,
        "1 or more, never reused",
        "Unique id of this node in the cluster.",
        |c, v| {
            c.node_id = NodeId(value::number(v, 1, u64::MAX)?);
            Ok(())
        },
    ),
    setting("data", None, "a folder", "Path to the data folder.", |c, v| {
        c.data = PathBuf::from(v);
        if v.is_empty() { Err("it is empty".to_owned()) } else { Ok(()) }
    }),
    setting(
        "listen",
        Some("127.0.0.1:7400"),
        "host:port, or :port for loopback",
        "Address to listen on for client traffic (gRPC, including the etcd API).",
        |c, v| value::address(v).map(|it| c.listen = it),
    ),
    setting(
        "peer_listen",
        Some("127.0.0.1:7401"),
        "host:port, or :port for loopback",
        "Address to listen on for peer traffic.",
        |c, v| value::address(v).map(|it| c.peer_listen = it),
    ),
    setting(
        "http_listen",
        Some("127.0.0.1:7402"),
        "host:port, or :port for loopback",
        "Address to listen on for health checks, metrics and the web console.",
        |c, v| value::address(v).map(|it| c.http_listen = it),
    ),
    setting(
        "unconfirmed_writes",
        Some("false"),
        "true or false",
        "After a start, lets users write to leaderless keyspaces and use subjects before the node \
         has reached the catalog. A user who was deleted meanwhile can then still write.",
        |c, v| value::switch(v).map(|on| c.unconfirmed_writes = on),
    ),
    setting(
        "metrics_role",
        Some(""),
        "any text",
        "While users are enabled, /metrics needs a user with this role or root. If empty, it needs \
         no login, but only root sees streams.",
        |c, v| {
            v.clone_into(&mut c.metrics_role);
            Ok(())
        },
    ),
    setting(
        "nats_listen",
        Some(""),
        "host:port, or :port for loopback",
        "Address to listen on for NATS clients. Disabled if empty.",
        |c, v| {
            c.nats_listen = if v.is_empty() { String::new() } else { value::address(v)? };
            Ok(())
        },
    ),
    setting(
        "nats_advertise",
        Some(""),
        "host:port, or none",
        "Address of this node that NATS clients are told for reconnecting. If empty, nats_listen, \
         with the host from bootstrap in place of 0.0.0.0. Behind a load balancer, use none.",
        |c, v| {
            c.nats_advertise =
                if matches!(v, "" | "none") { v.to_owned() } else { value::address(v)? };
            Ok(())
        },
    ),
    setting(
        "nats_monitor_listen",
        Some(""),
        "host:port, or :port for loopback",
        "Address to serve /healthz, /varz, /connz and /jsz on, for NATS's monitoring tools. It \
         needs nats_listen. Disabled if empty.",
        |c, v| {
            c.nats_monitor_listen = if v.is_empty() { String::new() } else { value::address(v)? };
            Ok(())
        },
    ),
    setting(
        "nats_monitor_user",
        Some(""),
        "any text",
        "Requests to nats_monitor_listen without a login see what this user may see. If empty, \
         they are refused while users are enabled.",
        |c, v| {
            v.clone_into(&mut c.nats_monitor_user);
            Ok(())
        },
    ),
    setting(
        "bootstrap",
        Some(""),
        "ID=HOST[:CLIENT_PORT/PEER_PORT[/HTTP_PORT]], separated by commas",
        "Initial cluster members and their advertised addresses; must be the same on every node. \
         If empty, starts a single-node cluster. A host without ports has 7400, 7401 and 7402, and \
         unless it is loopback, its node listens on them on all addresses by default.",
        |c, v| v.parse().map(|it| c.bootstrap = it),
    ),
    setting(
        "join",
        Some(""),
        "HOST:PORT, separated by commas",
        "Client or peer addresses of a cluster to join; the balancer then moves shards to this \
         node. If set, bootstrap may list only this node, to advertise its addresses.",
        |c, v| {
            let addresses = v.split(',').map(str::trim).filter(|a| !a.is_empty());
            c.join = addresses.map(value::address).collect::<Result<_, _>>()?;
            Ok(())
        },
    ),
    setting(
        "zone",
        Some(""),
        "up to 64 of A-Z a-z 0-9 . _ -",
        "Failure domain of this node, such as a rack. Replicas are spread across zones.",
        |c, v| {
            if v.len() > 64 || !v.chars().all(|c| c.is_ascii_alphanumeric() || "._-".contains(c)) {
                return Err("it is not the name of a zone".to_owned());
            }
            v.clone_into(&mut c.zone);
            Ok(())
        },
    ),
    setting(
        "region",
        Some(""),
        "up to 64 of A-Z a-z 0-9 . _ -",
        "Region of this node: the nodes that share a fast network. Keyspaces are placed by region.",
        |c, v| {
            let region = (!v.is_empty()).then(|| v.parse()).transpose();
            c.region = region.map_err(|_| "it is not the name of a region")?;
            Ok(())
        },
    ),
    Setting {
        name: "upgrade_data",
        default: Some("false"),
        allowed: "true or false",
        about: "Open a data folder from before the previous release. Stop all nodes first. \
                Earlier versions can then no longer open the folder.",
        kind: Kind::Switch,
        set: |c, v| value::switch(v).map(|it| c.upgrade_data = it),
    },
    setting(
        "cluster_name",
        Some("atoll"),
        "any text",
        "Name of the cluster. Nodes bootstrapped with a different name or member list reject each \
         other.",
        |c, v| {
            v.clone_into(&mut c.cluster_name);
            Ok(())
        },
    ),
    setting(
        "tls_dir",
        Some(""),
        "a folder with tls.crt, tls.key and ca.crt",
        "Path to the TLS certificates (see `atoll certs create`). Enables TLS on all ports. The \
         files are reloaded every 10 s.",
        |c, v| value::folder(v).map(|it| c.tls_dir = it),
    ),
    setting(
        "peer_tls_dir",
        Some(""),
        "a folder like tls_dir",
        "Path to the TLS certificates for peer traffic. Defaults to tls_dir.",
        |c, v| value::folder(v).map(|it| c.peer_tls_dir = it),
    ),
    setting(
        "tls_node_name",
        Some(atoll_transport::tls::NODE_NAME),
        "a DNS name",
        "Name that identifies node certificates. A certificate valid for it has full access.",
        |c, v| value::dns_name(v).map(|it| c.tls_node_name = it),
    ),
    Setting {
        name: "tls_allow_anonymous",
        default: Some("false"),
        allowed: "true or false",
        about: "Until users are enforced, serve TLS clients that have no certificate: any client \
                that reaches the ports has all rights.",
        kind: Kind::Switch,
        set: |c, v| value::switch(v).map(|it| c.tls_allow_anonymous = it),
    },
    Setting {
        name: "insecure_listen",
        default: Some("false"),
        allowed: "true or false",
        about: "Allow non-loopback addresses without TLS: any client that reaches the ports can \
                read and write all data. With tls_dir, also accept plaintext connections.",
        kind: Kind::Switch,
        set: |c, v| value::switch(v).map(|it| c.insecure_listen = it),
    },
    setting(
        "lanes",
        Some("0"),
        "0 to 256",
        "Number of lanes (threads that run shards). 0 means one per core.",
        |c, v| value::number(v, 0, 256).map(|n| c.lanes = n as u16),
    ),
    setting(
        "worker_threads",
        Some("0"),
        "0 to 1024",
        "Number of network threads. 0 means one per two cores.",
        |c, v| value::number(v, 0, 1024).map(|n| c.worker_threads = n as usize),
    ),
    setting(
        "log_level",
        Some("info"),
        "error, warn, info, debug, trace, or a filter such as atoll_node=debug,info",
        "Log level or filter.",
        |c, v| value::log_filter(v).map(|it| c.log_level = it),
    ),
    setting("log_format", Some("text"), "text or json", "Log output format.", |c, v| {
        c.log_format = match v.trim().to_ascii_lowercase().as_str() {
            "text" => LogFormat::Text,
            "json" => LogFormat::Json,
            _ => return Err("it is neither text nor json".to_owned()),
        };
        Ok(())
    }),
    setting(
        "slow_request_time",
        Some("100ms"),
        "0s to 1h",
        "Requests that take this long are logged and listed by `atoll cluster slow`. 0s turns that \
         off.",
        |c, v| timed(v, MS(0), MS(3_600_000)).map(|time| c.slow_request_time = time),
    ),
    setting(
        "connections_max",
        Some("10000"),
        "16 to 1000000",
        "Maximum number of client connections. Further ones are closed.",
        |c, v| value::number(v, 16, 1_000_000).map(|n| c.connections_max = n as usize),
    ),
    setting(
        "http_connections_max",
        Some("1024"),
        "16 to 1000000",
        "Maximum number of HTTP connections. Further ones are closed.",
        |c, v| value::number(v, 16, 1_000_000).map(|n| c.http_connections_max = n as usize),
    ),
    setting(
        "requests_in_flight_max",
        Some("16384"),
        "1 to 1000000",
        "Maximum concurrent requests per connection. Further ones are rejected as overloaded.",
        |c, v| value::number(v, 1, 1_000_000).map(|n| c.requests_in_flight_max = n as usize),
    ),
    setting(
        "memory_bytes",
        Some("auto"),
        "`auto`, or 256MiB or more",
        "Memory that the node may use. `auto` is the limit of its container or service, or else the \
         machine's memory. Below 4GiB, the defaults of caches and budgets shrink in proportion.",
        |c, v| {
            let is_auto = v.trim().eq_ignore_ascii_case("auto");
            let bytes = (!is_auto).then(|| sized(v, MEMORY_BYTES_MIN, u64::MAX));
            bytes.transpose().map(|bytes| c.memory_bytes = bytes)
        },
    ),
    setting(
        "request_memory_bytes",
        Some("256MiB"),
        "4MiB to 64GiB",
        "Maximum bytes of client requests in progress, over all ports. Further ones wait or are \
        rejected as overloaded.",
        |c, v| sized(v, 4 * MIB, 64 * GIB).map(|size| c.request_memory_bytes = size as usize),
    ),
    setting(
        "message_bytes_max",
        Some("16MiB"),
        "64KiB to 1GiB",
        "Maximum size of a client request or response.",
        |c, v| sized(v, 64 * KIB, GIB).map(|size| c.message_bytes_max = size as usize),
    ),
    setting(
        "key_bytes_max",
        Some("16KiB"),
        "1B to 16KiB",
        "Maximum size of a key written through this node.",
        |c, v| sized(v, 1, 16 * KIB).map(|size| c.key_bytes_max = size),
    ),
    setting(
        "value_bytes_max",
        Some("8MiB"),
        "1B to 8MiB",
        "Maximum size of a value written through this node.",
        |c, v| sized(v, 1, 8 * MIB).map(|size| c.value_bytes_max = size),
    ),
    setting(
        "txn_ops_max",
        Some("1024"),
        "1 to 1024",
        "Maximum number of comparisons and operations in a transaction or batch, including nested \
         ones.",
        |c, v| value::number(v, 1, 1024).map(|n| c.txn_ops_max = n),
    ),
    setting(
        "election_timeout",
        Some("500ms"),
        "50ms to 60s",
        "Time without a heartbeat before a follower starts an election; randomized up to twice \
         this value.",
        |c, v| timed(v, MS(50), MS(60_000)).map(|time| c.election_timeout = time),
    ),
    setting(
        "heartbeat_interval",
        Some("100ms"),
        "5ms to 10s, at most a third of election_timeout",
        "Time between leader heartbeats.",
        |c, v| timed(v, MS(5), MS(10_000)).map(|time| c.heartbeat_interval = time),
    ),
    setting(
        "wal_segment_bytes",
        Some("64MiB"),
        "32MiB to 1GiB",
        "Size of a write-ahead log segment. A few segments are preallocated.",
        |c, v| sized(v, 32 * MIB, GIB).map(|size| c.wal_segment_bytes = size),
    ),
    setting(
        "wal_keep_bytes",
        Some("6GiB"),
        "0 to 64GiB",
        "Additional log that is kept so that a node that was down needs no snapshots. It is never \
         more than this node's data, or a quarter of its free disk space.",
        |c, v| sized(v, 0, 64 * GIB).map(|size| c.wal_keep_bytes = size),
    ),
    setting(
        "engine_cache_bytes",
        Some("256MiB"),
        "1MiB to 1TiB",
        "Total size of the storage engine's block, row and range caches.",
        |c, v| sized(v, MIB, 1024 * GIB).map(|size| c.engine_cache_bytes = size),
    ),
    setting(
        "engine_write_buffer_bytes",
        Some("32MiB"),
        "1MiB to 64GiB",
        "Memtable size that triggers a flush. About three times this much memory is used during \
         flushes.",
        |c, v| sized(v, MIB, 64 * GIB).map(|size| c.engine_write_buffer_bytes = size),
    ),
    setting(
        "persist_bytes",
        Some("64MiB"),
        "1MiB to 16GiB",
        "Bytes of applied changes after which the engine is persisted and the log compacted.",
        |c, v| sized(v, MIB, 16 * GIB).map(|size| c.persist_bytes = size),
    ),
    setting(
        "persist_interval",
        Some("10s"),
        "100ms to 1h",
        "Maximum time before applied changes are persisted in the engine. 1 MiB or more is \
         persisted earlier, after half a second with almost no writes.",
        |c, v| timed(v, MS(100), MS(3_600_000)).map(|time| c.persist_interval = time),
    ),
    setting(
        "scrub_interval",
        Some("1d"),
        "0s to 365d",
        "Time between two background checks of all files and replicas; 0s turns them off.",
        |c, v| timed(v, MS(0), MS(365 * 86_400_000)).map(|time| c.scrub_interval = time),
    ),
    setting(
        "scrub_rate",
        Some("8MiB"),
        "1MiB to 16GiB",
        "Bytes per second that each node reads for a background check.",
        |c, v| sized(v, MIB, 16 * GIB).map(|rate| c.scrub_rate = rate),
    ),
    setting(
        "log_keep_entries",
        Some("10000"),
        "0 or more",
        "Number of log entries per shard retained after compaction for slow followers. A follower \
         further behind receives a snapshot, unless `wal_keep_bytes` covers it.",
        |c, v| value::number(v, 0, u64::MAX).map(|n| c.log_keep_entries = n),
    ),
    setting(
        "disk_reserve_bytes",
        Some("256MiB"),
        "0 to 1TiB",
        "Disk space reserved in the data folder. On a nearly full disk it is released to finish \
         pending writes, and new data is rejected until it can be reserved again. Reads and \
         deletes continue.",
        |c, v| sized(v, 0, 1024 * GIB).map(|size| c.disk_reserve_bytes = size),
    ),
    setting(
        "history_revisions",
        Some("100000"),
        "1 or more",
        "Number of revisions retained per shard, unless its keyspace overrides it.",
        |c, v| value::number(v, 1, u64::MAX).map(|n| c.history_revisions = n),
    ),
    setting(
        "history_bytes",
        Some("auto"),
        "`auto`, or 1MiB or more",
        "Bytes of history retained per shard, unless its keyspace has limits of its own. `auto` is \
         64MiB, or no limit if `history_revisions` was changed.",
        |c, v| {
            let is_auto = v.trim().eq_ignore_ascii_case("auto");
            c.history_bytes = if is_auto { None } else { Some(sized(v, MIB, u64::MAX)?) };
            Ok(())
        },
    ),
    setting(
        "etcd_keyspace",
        Some("etcd"),
        "a keyspace name",
        "Default keyspace of the etcd API. Created with one shard on first use.",
        |c, v| {
            atoll_cluster::plan::validate_name(v).map_err(|f| f.message)?;
            v.clone_into(&mut c.etcd_keyspace);
            Ok(())
        },
    ),
    setting(
        "etcd_request_bytes_max",
        Some("1536KiB"),
        "64KiB to 8MiB",
        "Maximum size of an etcd write request.",
        |c, v| sized(v, 64 * KIB, 8 * MIB).map(|size| c.etcd_request_bytes_max = size as usize),
    ),
    setting(
        "etcd_txn_ops_max",
        Some("128"),
        "1 to 1024",
        "Maximum number of comparisons, or operations per branch, in an etcd transaction.",
        |c, v| value::number(v, 1, 1024).map(|n| c.etcd_txn_ops_max = n as usize),
    ),
    setting(
        "etcd_auto_compaction_mode",
        Some("periodic"),
        "periodic or revision",
        "Whether etcd_auto_compaction_retention is an age or a number of revisions.",
        |c, v| v.parse().map(|it| c.etcd_auto_compaction_mode = it),
    ),
    // After the mode, which it reads.
    setting(
        "etcd_auto_compaction_retention",
        Some("0"),
        "periodic: 1s to 365d, or a number of hours; revision: a number",
        "History of etcd_keyspace that automatic compaction retains; 0 turns it off. Should be \
         the same on every node.",
        |c, v| {
            c.etcd_auto_compaction_retention = c.etcd_auto_compaction_mode.retention(v)?;
            Ok(())
        },
    ),
    setting(
        "backup_buckets",
        Some(""),
        "BUCKET or BUCKET/FOLDER, separated by commas; or *",
        "Where in S3 this node may write and remove scheduled backups, with its credentials.",
        |c, v| v.parse().map(|buckets| c.backup_buckets = buckets),
    ),
    setting(
        "backup_folders",
        Some(""),
        "absolute paths, separated by commas",
        "Folders in which this node may write and remove scheduled backups.",
        |c, v| value::folders(v).map(|all| c.backup_folders = all),
    ),
    setting(
        "job_buckets",
        Some(""),
        "BUCKET or BUCKET/FOLDER, separated by commas; or *",
        "Where in S3 jobs may read and write with this node's credentials.",
        |c, v| v.parse().map(|buckets| c.job_buckets = buckets),
    ),
    setting(
        "job_folders",
        Some(""),
        "absolute paths, separated by commas",
        "Folders that MapReduce jobs may read and write on this node. If empty, it runs no jobs \
         over its files.",
        |c, v| value::folders(v).map(|all| c.job_folders = all),
    ),
    setting(
        "job_memory",
        Some("128MiB"),
        "16MiB to 16GiB",
        "Memory per job task for sorting, combining and merging.",
        |c, v| sized(v, 16 * MIB, 16 * GIB).map(|size| c.job_memory = size as usize),
    ),
    Setting {
        name: "job_programs",
        default: Some("false"),
        allowed: "true or false",
        about: "Allow jobs to run external commands as this node's operating system user.",
        kind: Kind::Switch,
        set: |c, v| value::switch(v).map(|it| c.job_programs = it),
    },
    setting(
        "job_slots",
        Some("0"),
        "0 to 1024",
        "Maximum number of concurrent job tasks. 0 means one per core. By default they \
         get at most a quarter of `memory_bytes`.",
        |c, v| value::number(v, 0, 1024).map(|n| c.job_slots = n as usize),
    ),
    setting(
        "job_variables",
        Some("*"),
        "names, separated by commas; a final * stands for any end",
        "Environment variables of this node that commands of jobs inherit, for example \
         `PATH,HOME,LC_*`.",
        |c, v| {
            let names = v.split(',').map(str::trim).filter(|name| !name.is_empty());
            c.job_variables = names.map(str::to_owned).collect();
            let is_other = |c: char| !c.is_ascii_alphanumeric() && c != '_';
            let mut names = c.job_variables.iter().map(|it| it.trim_suffix('*'));
            let bad = names.find(|name| name.contains(is_other));
            bad.map_or(Ok(()), |name| Err(format!("{name:?} is not the name of a variable")))
        },
    ),
    setting(
        "shutdown_timeout",
        Some("10s"),
        "100ms to 10m",
        "Maximum time to wait for requests in flight on shutdown. Idle connections do not delay \
         it.",
        |c, v| timed(v, MS(100), MS(600_000)).map(|time| c.shutdown_timeout = time),
    ),
];
