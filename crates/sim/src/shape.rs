//! The sizes, speeds and settings of a run, generated from the seed.

use std::time::Duration;

use atoll_base::Rng;
use atoll_node::{LaneConfig, Limits, Maintenance, RaftSettings};
use atoll_state_machine::MachineLimits;
use atoll_storage::LogOptions;

use crate::network::NetworkProfile;

/// The leaderless keyspace.
pub(crate) const LEADERLESS: &str = "leaderless";
/// The keyspace of the range clients. In runs without them the operator creates and drops it.
pub(crate) const SCRATCH: &str = "scratch";

/// The settings of all lanes of a run.
pub(crate) type LaneSettings = (RaftSettings, Limits, Maintenance);

/// Sizes and speeds of one run, drawn from its seed.
#[derive(Clone, Debug)]
pub struct Shape {
    /// The number of initial nodes.
    pub nodes: usize,
    /// Nodes that join it later.
    pub spares: usize,
    /// Whether replicas move, keyspaces come and go, and nodes join.
    pub changes: bool,
    /// Whether the shards of a keyspace split and merge all the time, with clients in it.
    pub reshapes: bool,
    /// Whether the run ends by deleting all data, and checks the size of the nodes.
    pub empties: bool,
    /// Whether it otherwise ends with disks that are slow in a harmless way.
    pub has_false_alarm: bool,
    /// Whether those clients also write keys with a TTL.
    pub has_expiry: bool,
    /// Whether logs are damaged. Such runs have no witnesses: an entry committed by a damaged
    /// replica and a witness may have no other copy.
    pub damages_logs: bool,
    /// Records that are imported.
    pub imported: u32,
    /// Whether clients append to a list.
    pub has_list: bool,
    /// Whether transactions over several shards move money.
    pub has_transfers: bool,
    /// Whether the accounts of those transactions are reserved now and then.
    pub has_reservations: bool,
    /// Whether clients use a stream.
    pub has_stream: bool,
    /// Whether clients use pull consumers.
    pub has_pulls: bool,
    /// Holders of leases and locks.
    pub holders: usize,
    /// Lanes of every node.
    pub lanes: u16,
    /// Number of user shards.
    pub shards: usize,
    /// Number of clients that read and write.
    pub clients: u32,
    /// Calls that a client has in progress.
    pub slots: u32,
    /// Registers per shard: few make conflicts.
    pub registers: u32,
    /// Accounts per shard.
    pub accounts: u32,
    /// Watchers of parts, besides those that watch everything.
    pub watchers: u32,
    /// Longest padding of a value.
    pub padding_max: u64,
    /// Longest pause of a client between calls.
    pub think: Duration,
    /// The length of the fault phase.
    pub duration: Duration,
    /// The network.
    pub network: NetworkProfile,
    /// Time that a lane's turn takes, at most.
    pub turn: Duration,
    /// The latency of a log write: minimum and spread.
    pub sync: (Duration, Duration),
    /// Time that persisting an engine takes, at most.
    pub persist: Duration,
    /// Largest clock drift.
    pub drift_ppm: u64,
    /// Replicas per shard: all nodes, or three of them.
    pub replicas: usize,
    /// Set when the user shards are primary-backup shards.
    pub primary_backup: Option<PrimaryBackupShape>,
    /// The log.
    pub log: LogOptions,
}

/// The primary-backup shards of a run.
#[derive(Clone, Copy, Default, Debug)]
pub struct PrimaryBackupShape {
    /// Replicas per shard.
    pub replicas: usize,
    /// How many of them must be in sync.
    pub min_in_sync: u32,
    /// Whether primaries serve reads under a lease.
    pub lease_reads: bool,
}

/// Each `*_SEED` gives one choice its own random stream, so that it changes no other draw.
const PROTOCOL_SEED: u64 = 0x51ee_b11f_0000_0b0b;

impl PrimaryBackupShape {
    /// Drawn for a quarter of the runs with several nodes.
    #[must_use]
    pub fn random(seed: u64, nodes: usize) -> Option<Self> {
        let mut rng = Rng::new(seed ^ PROTOCOL_SEED);
        (nodes > 1 && rng.chance(1, 4)).then(|| Self {
            replicas: nodes.min(*rng.pick(&[2, 2, 3, 3, 5]).expect("not empty")),
            min_in_sync: rng.range(1, 3) as u32,
            lease_reads: rng.chance(1, 3),
        })
    }
}

impl Shape {
    /// All nodes, those that join later too.
    #[must_use]
    pub fn all_nodes(&self) -> usize {
        self.nodes + self.spares
    }

    /// Draws a shape, except for the given values.
    #[must_use]
    pub fn random(rng: &mut Rng, nodes: Option<usize>, duration: Option<Duration>) -> Self {
        let nodes = nodes.unwrap_or_else(|| {
            *rng.pick(&[1, 2, 3, 3, 3, 3, 4, 5, 5, 5, 6, 7]).expect("not empty")
        });
        let ms = |rng: &mut Rng, low, high| Duration::from_millis(rng.range(low, high));
        let micros = |rng: &mut Rng, low, high| Duration::from_micros(rng.range(low, high));
        let duration = duration.unwrap_or_else(|| ms(rng, 3_000, 15_000));
        let all = rng.chance(2, 3);
        let changes = rng.chance(1, 2);
        let spares = if changes { rng.below(3) as usize } else { 0 };
        let think = match rng.below(3) {
            0 => ms(rng, 60, 400),
            _ => ms(rng, 2, 80),
        };
        let padding_max = *rng.pick(&[0, 50, 400, 3_000]).expect("not empty");
        // Segments that a run fills many times, where its records are small enough for them.
        let segment_kib = match padding_max <= 400 && rng.chance(1, 3) {
            true => 32,
            false => *rng.pick(&[256, 512]).expect("not empty"),
        };
        Self {
            nodes,
            spares: spares.min(7 - nodes),
            changes,
            damages_logs: false,
            reshapes: false,
            empties: false,
            has_false_alarm: false,
            has_expiry: false,
            imported: 0,
            has_list: false,
            has_transfers: false,
            has_reservations: false,
            has_stream: false,
            has_pulls: false,
            holders: *rng.pick(&[0, 0, 2, 3, 4]).expect("not empty"),
            lanes: rng.range(1, 4) as u16,
            shards: rng.range(1, 5) as usize,
            clients: rng.range(2, 6) as u32,
            slots: rng.range(1, 5) as u32,
            registers: rng.range(1, 8) as u32,
            accounts: rng.range(2, 8) as u32,
            watchers: rng.range(0, 4) as u32,
            padding_max,
            think,
            duration,
            network: NetworkProfile::random(rng),
            turn: micros(rng, 5, 200),
            sync: (micros(rng, 30, 2_000), micros(rng, 50, 10_000)),
            persist: ms(rng, 1, 200),
            drift_ppm: rng.below(5_000),
            replicas: if all { nodes } else { nodes.min(3) },
            primary_backup: None,
            log: LogOptions {
                segment_bytes: segment_kib << 10,
                spare_segments: rng.below(2) as usize,
                record_bytes_max: (segment_kib as usize).min(256) * 768,
                shard_payload_bytes_max: *rng.pick(&[0, 4 << 10, 1 << 20]).expect("not empty"),
            },
        }
    }
}

const QUIESCE_SEED: u64 = 0x51ee_b11f_0000_0001;

const USUAL_SEED: u64 = 0x51ee_b11f_0000_0002;

const IMPORT_SEED: u64 = 0x51ee_b11f_0000_0003;

/// How many records are imported in the run of `seed`: none in half of the runs.
#[must_use]
pub fn imported(seed: u64) -> u32 {
    let mut rng = Rng::new(seed ^ IMPORT_SEED);
    if rng.chance(1, 2) { rng.range(20, 120) as u32 } else { 0 }
}

const RESHAPE_SEED: u64 = 0x51ee_b11f_0000_0021;

/// Whether shards split and merge under clients, in a run with an operator: in a third of them.
#[must_use]
pub fn reshapes(seed: u64) -> bool {
    Rng::new(seed ^ RESHAPE_SEED).chance(1, 3)
}

const LIST_SEED: u64 = 0x51ee_b11f_0000_0004;

/// Whether clients append to a list in the run of `seed`: in half of the runs.
#[must_use]
pub fn has_list(seed: u64) -> bool {
    Rng::new(seed ^ LIST_SEED).chance(1, 2)
}

const TRANSFERS_SEED: u64 = 0x51ee_b11f_0000_0005;

/// Whether transactions over several shards move money in the run of `seed`: in half of the runs
/// that have several.
#[must_use]
pub fn has_transfers(seed: u64, shards: usize) -> bool {
    shards > 1 && Rng::new(seed ^ TRANSFERS_SEED).chance(1, 2)
}

const STREAM_SEED: u64 = 0x51ee_b11f_0000_0006;

/// Whether clients use a stream in the run of `seed`: in half of the runs.
#[must_use]
pub fn has_stream(seed: u64) -> bool {
    Rng::new(seed ^ STREAM_SEED).chance(1, 2)
}

const PARTITIONS_SEED: u64 = 0x51ee_b11f_0000_0034;

/// Whether the stream of the run of `seed` has a partition in each shard: half of the streams.
#[must_use]
pub fn has_partitions(seed: u64) -> bool {
    has_stream(seed) && Rng::new(seed ^ PARTITIONS_SEED).chance(1, 2)
}

const PULLS_SEED: u64 = 0x51ee_b11f_0000_0046;

/// Whether clients use pull consumers in the run of `seed`: in a quarter of the runs.
#[must_use]
pub fn has_pulls(seed: u64) -> bool {
    Rng::new(seed ^ PULLS_SEED).chance(1, 4)
}

/// The server's default election timeout and heartbeat interval.
const USUAL_TIMES_MS: (u64, u64) = (500, 100);

/// The election timeout and heartbeat interval: the defaults in half of the runs, otherwise random
/// values that a server accepts.
fn election_times(rng: &mut Rng, seed: u64) -> (Duration, Duration) {
    let election = if rng.chance(1, 2) { rng.range(100, 400) } else { rng.range(400, 1_000) };
    let any = (election, rng.range(election / 12, election / 3 + 1));
    let is_usual = Rng::new(seed ^ USUAL_SEED).chance(1, 2);
    let (election, heartbeat) = if is_usual { USUAL_TIMES_MS } else { any };
    (Duration::from_millis(election), Duration::from_millis(heartbeat))
}

/// A lane's settings, with limits small enough to be reached within seconds. Idle groups quiesce in
/// half of the runs.
#[must_use]
pub fn lane_settings(rng: &mut Rng, seed: u64) -> (RaftSettings, Limits, Maintenance) {
    let (election_timeout_min, heartbeat_interval) = election_times(rng, seed);
    let raft = RaftSettings {
        election_timeout_min,
        heartbeat_interval,
        append_bytes_max: *rng.pick(&[200, 4 << 10, 1 << 20]).expect("not empty"),
        inflight_messages_max: *rng.pick(&[1, 4, 256]).expect("not empty"),
        inflight_bytes_max: *rng.pick(&[4 << 10, 64 << 10, 16 << 20]).expect("not empty"),
        uncommitted_bytes_max: *rng.pick(&[32 << 10, 1 << 20, 64 << 20]).expect("not empty"),
        tail_bytes_max: *rng.pick(&[0, 4 << 10, 8 << 20]).expect("not empty"),
        quiesce: Rng::new(seed ^ QUIESCE_SEED).chance(1, 2),
    };
    let state_machine = MachineLimits {
        lease_ttl_min_ms: 100,
        clients_max: *rng.pick(&[8, 100_000, 100_000]).expect("not empty"),
        ..MachineLimits::default()
    };
    let entry_bytes_max = *rng.pick(&[100, 8 << 10, 512 << 10]).expect("not empty");
    let requests_per_shard_max = *rng.pick(&[8, 64, 16_384]).expect("not empty");
    let limits = Limits {
        state_machine,
        entry_bytes_max,
        requests_per_shard_max,
        waits_per_shard_max: requests_per_shard_max,
        apply_bytes_per_turn: *rng.pick(&[500, 64 << 10, 4 << 20]).expect("not empty"),
        snapshot_chunk_bytes: *rng.pick(&[300, 4 << 10, 256 << 10]).expect("not empty"),
        // In some runs most range deletes, ends of leases, splits and merges go to another thread.
        inline_rows_max: if seed % 13 == 7 { 1 } else { Limits::default().inline_rows_max },
        ..Limits::default()
    };
    let maintenance = Maintenance {
        persist_bytes: *rng.pick(&[2 << 10, 32 << 10, 1 << 20]).expect("not empty"),
        persist_interval: Duration::from_millis(rng.range(100, 5_000)),
        log_keep_entries: *rng.pick(&[0, 5, 50, 1_000]).expect("not empty"),
        history_bytes: Some(1 << 20),
        history_revisions: *rng.pick(&[50, 500, 100_000]).expect("not empty"),
        undo_window: Duration::from_secs(seed % 3),
        history_hold: Duration::from_millis(500),
    };
    (raft, limits, maintenance)
}

/// A lane's whole configuration.
#[must_use]
pub fn lane_config(
    base: &(RaftSettings, Limits, Maintenance),
    node: atoll_base::NodeId,
    lane: u16,
    lanes: u16,
    seed: u64,
) -> LaneConfig {
    let mut raft = base.0.clone();
    // Some lanes differ from their peers and refuse to quiesce.
    raft.quiesce &= !seed.is_multiple_of(8);
    LaneConfig {
        node,
        lane: atoll_base::LaneId(lane),
        lanes,
        seed,
        raft,
        limits: base.1.clone(),
        maintenance: base.2.clone(),
    }
}
