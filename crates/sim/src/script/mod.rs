//! Scripts: runs with fixed settings, faults and membership changes.
//!
//! A seed stops reproducing a failure when the generators change. A script fixes what matters for
//! the failure and leaves the rest to the seed. It also lists the rare branches (`cov_mark!`) that
//! its runs must reach, so that it fails when it no longer covers its scenario.
//!
//! ```text
//! # A comment.
//! set nodes 3
//! set shards 1
//! set duration-ms 5000
//! network calm
//! operator 500ms remove node 3 from shard 1
//! at 1200ms crash node 2 losing stretch for 800ms
//! at 2s on install after 0ms within 3s blackout for 300ms
//! reach a snapshot was installed
//! ```
//!
//! * `set NAME NUMBER`: one of [`SETTINGS`]; `nodes`, `shards` and `duration-ms` must be set.
//!   `backups`, `min-in-sync` and `primary-lease` make the user shards primary-backup shards.
//!   With `empties`, the run ends by deleting all data, and checks the size of the nodes.
//!   With `one-shots`, which needs `reshapes` and no balancer, shards keep two sessions in memory,
//!   and each increment, transaction and acknowledgement has a client id of its own.
//! * `network calm`: no loss, no repetition, short delays.
//! * `keyspace leaderless`: adds such a keyspace, with clients.
//! * `operator random`: the operator makes random changes, as in a run without a script.
//! * `operator T CHANGE`: from T on, and after the change before it. A change is `add node N to
//!   shard S [as witness]`, `promote node N in shard S`, `remove node N from shard S`, `prefer node
//!   N in shard S`, or `create` and `drop`, of a keyspace of its own. `add node N to shard S
//!   directly` only writes the descriptor, without an operation.
//! * `operator balance`: the balancer is on, and with `set reshapes 1` it splits and merges shards.
//!   `operator T drain node N` adds a drain to that.
//! * `operator skew`: the balancer also evens out load and bytes, and most requests go to the first
//!   two shards.
//! * `operator late`: replicas are retired only at the end of the run.
//! * `at T [on MOMENT [after T] [within T]] FAULT for T`: a fault and how long it lasts. A moment
//!   is `vote`, `lead`, `announce`, `install`, `change`, `removal`, `boot` or `describe`.
//! * `region NAME nodes N,N`, `round-trip NAME NAME T`, `clients in NAME`: where nodes and clients
//!   are. Without the last, the clients take turns. `network jitter T` adds up to T to each message.
//! * `policy [at T] [home NAME] [only NAME,NAME] [survive] [read-in NAME,NAME]`: the region policy
//!   of the operator's keyspaces and of `default`, which has shards 2 and 3.
//! * `at T cut region NAME for T` cuts its nodes off from the others; `lose` turns them off.
//! * `expect from T to T WHAT`: `shard S led in NAME`, `shard S keeps its term`, `shard S serves`
//!   (a write in every second), `policies hold`, or `progress within T`: with `set reshapes 1`, each
//!   write, lock, message and event arrives within T.
//! * `reach MARK`: at least one of the runs takes this branch.
//!
//! Faults: `crash WHO [losing bit\|stretch\|engine]`, `rot WHO`, `lose-values WHO`, `fail-reads WHO`,
//! `blackout`, `pause WHO`, `isolate WHO`, `mute WHO`, `deafen WHO`, `stall WHO by T`, `hang WHO`, `slow WHO by T`,
//! `fill WHO`, `fail-sync WHO`, `transfer shard S to node N`, `part N,N`, `storm`,
//! `set-back-clocks by T` and `advance-clocks by T` (those of a majority), and `sleep by T` (all nodes). WHO is `node N`,
//! `leader of shard S`, or `actor`: the node that triggered the fault. Shard 1 is the catalog's.

mod reader;
mod regions;

use std::fmt;
use std::ops::RangeInclusive;

use atoll_base::{NodeId, ShardId, Time};
use atoll_cluster::catalog::operation::MemberGoal;

use crate::faults::Planned;
use crate::network::NetworkProfile;
use crate::regions::Regions;
use crate::shape::{LaneSettings, Shape};

/// Sets one number of a run.
type Setter = fn(&mut Shape, &mut LaneSettings, u64);

/// The settings of `set`: name, valid range and setter.
pub const SETTINGS: &[(&str, RangeInclusive<u64>, Setter)] = &[
    ("nodes", 1..=7, |shape, _, n| shape.nodes = n as usize),
    ("replicas", 1..=7, |shape, _, n| shape.replicas = n as usize),
    ("backups", 1..=4, |shape, _, n| {
        shape.primary_backup.get_or_insert_default().replicas = n as usize + 1;
    }),
    ("min-in-sync", 1..=5, |shape, _, n| {
        shape.primary_backup.get_or_insert_default().min_in_sync = n as u32;
    }),
    ("primary-lease", 0..=1, |shape, _, on| {
        shape.primary_backup.get_or_insert_default().lease_reads = on == 1;
    }),
    ("lanes", 1..=3, |shape, _, n| shape.lanes = n as u16),
    ("shards", 1..=8, |shape, _, n| shape.shards = n as usize),
    ("clients", 0..=8, |shape, _, n| shape.clients = n as u32),
    ("holders", 0..=8, |shape, _, n| shape.holders = n as usize),
    ("reshapes", 0..=1, |shape, _, on| shape.reshapes = on == 1),
    // Only the workers of a stream have messages to acknowledge.
    ("one-shots", 0..=1, |shape, _, on| shape.has_stream = on == 1),
    ("empties", 0..=1, |shape, _, on| shape.empties = on == 1),
    ("expiry", 0..=1, |shape, _, on| shape.has_expiry = on == 1),
    ("transfers", 0..=1, |shape, _, on| shape.has_transfers = on == 1),
    ("reservations", 0..=1, |shape, _, on| shape.has_reservations = on == 1),
    ("think-ms", 1..=1_000, |shape, _, ms| shape.think = millis(ms)),
    ("duration-ms", 100..=90_000, |shape, _, ms| shape.duration = millis(ms)),
    ("persist-ms", 1..=1_000, |shape, _, ms| shape.persist = millis(ms)),
    ("padding-bytes", 0..=3_000, |shape, _, bytes| shape.padding_max = bytes),
    ("election-ms", 50..=2_000, |_, settings, ms| {
        settings.0.election_timeout_min = millis(ms);
        settings.0.heartbeat_interval = millis(ms / 6);
    }),
    ("inflight-bytes", 4 << 10..=1 << 30, |_, settings, bytes| {
        let raft = &mut settings.0;
        (raft.inflight_bytes_max, raft.inflight_messages_max) = (bytes as usize, 256);
    }),
    ("quiesce", 0..=1, |_, settings, on| settings.0.quiesce = on == 1),
    ("snapshot-chunk-bytes", 100..=1 << 20, |_, settings, bytes| {
        settings.1.snapshot_chunk_bytes = bytes as usize;
    }),
    ("persist-bytes", 1..=1 << 30, |_, settings, bytes| settings.2.persist_bytes = bytes),
    ("persist-interval-ms", 1..=60_000, |_, settings, ms| {
        settings.2.persist_interval = millis(ms);
    }),
    ("log-keep-entries", 0..=1 << 20, |_, settings, n| settings.2.log_keep_entries = n),
];

fn millis(ms: u64) -> std::time::Duration {
    std::time::Duration::from_millis(ms)
}

/// A change of members, or of keyspaces.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Change {
    /// Submits an operation.
    Members(NodeId, ShardId, MemberGoal),
    /// Adds a learner without an operation, which would wait for the group to start.
    AddDirectly(NodeId, ShardId),
    /// Creates the scratch keyspace.
    Create,
    /// Drops it.
    Drop,
}

/// What the operator of a script does.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) enum Operating {
    /// The run has no operator.
    #[default]
    Absent,
    /// Random changes.
    Random,
    /// These changes, none before its time.
    Listed(Vec<(Time, Change)>),
}

/// A parsed script.
#[derive(Clone, Default)]
pub struct Script {
    settings: Vec<(&'static str, Setter, u64)>,
    network: Option<NetworkProfile>,
    pub(crate) faults: Vec<Planned>,
    pub(crate) operating: Operating,
    /// Replicas are retired only at the end of the run.
    pub(crate) is_late: bool,
    /// The load is uneven, and the balancer measures it.
    pub(crate) is_skewed: bool,
    /// Set when the balancer is on: the nodes that are drained, and when.
    pub(crate) drains: Option<Vec<(Time, NodeId)>>,
    /// Whether the run has a leaderless keyspace.
    pub(crate) has_leaderless: bool,
    pub(crate) regions: Regions,
    /// Coverage marks that the script's runs must reach.
    pub reach: Vec<String>,
}

impl fmt::Debug for Script {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} settings, {:?}, {:?}", self.settings.len(), self.faults, self.operating)
    }
}

/// A parse error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ScriptError {
    /// The line, counted from 1.
    pub line: usize,
    /// What is wrong with it.
    pub what: String,
}

impl fmt::Display for ScriptError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}: {}", self.line, self.what)
    }
}

impl std::error::Error for ScriptError {}

impl Script {
    /// Reads a script.
    ///
    /// # Errors
    ///
    /// The first line that is malformed or refers to a missing node or shard.
    pub fn read(text: &str) -> Result<Self, ScriptError> {
        reader::read(text)
    }

    /// The value of a setting, if the script has one.
    fn setting(&self, name: &str) -> Option<u64> {
        self.settings.iter().rev().find(|(known, ..)| *known == name).map(|(.., value)| *value)
    }

    /// Whether commands come from clients that send only one.
    pub(crate) fn has_one_shots(&self) -> bool {
        self.setting("one-shots") == Some(1)
    }

    /// Overrides the values drawn from the seed.
    pub(crate) fn apply(&self, shape: &mut Shape, settings: &mut LaneSettings) {
        for (_, set, value) in &self.settings {
            set(shape, settings, *value);
        }
        shape.spares = shape.spares.min(7 - shape.nodes);
        shape.replicas = shape.replicas.min(shape.nodes);
        shape.network = self.network.unwrap_or(shape.network);
        shape.changes = self.operating != Operating::Absent || shape.primary_backup.is_some();
        if let Some(it) = &mut shape.primary_backup {
            it.replicas = it.replicas.max(2).min(shape.nodes);
            it.min_in_sync = it.min_in_sync.clamp(1, it.replicas as u32);
        }
        shape.changes |= self.drains.is_some();
        if !self.regions.nodes.is_empty() {
            (shape.changes, shape.spares) = (true, 0);
        }
        shape.changes |= shape.reshapes || self.has_leaderless;
        shape.has_transfers &= shape.reshapes || shape.shards > 1;
    }
}
