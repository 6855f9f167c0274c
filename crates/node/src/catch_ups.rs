//! The replicas that are catching up from this lane, by its log or by a snapshot.
//!
//! Each sender reports what its receiver lacks, and learns whether it may send. Urgent and tiny
//! transfers begin at once. For the others the node's [`CatchUpQueue`](crate::CatchUpQueue) decides.

mod audit;

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::{NodeId, ShardId, Time, injected_bug};
use atoll_cluster::usage::CatchUp;

use crate::config::LaneConfig;

/// How often a lane with transfers exchanges them with the node's queue.
const EXCHANGE_INTERVAL: Duration = Duration::from_millis(50);
/// A transfer without progress for this long lets the next one begin, and slows no writer. A chunk
/// may wait five seconds for the rate of moves.
const STALL_MAX: Duration = Duration::from_secs(6);
/// How long a transfer may take to begin. Its receiver may need another shard's snapshot first.
const START_MAX: Duration = Duration::from_secs(2);
/// How long a transfer may be without progress after its last chunk.
const INSTALL_MAX: Duration = Duration::from_secs(30);
/// A transfer is forgotten after this many election timeouts without a report.
const REPORTS_MISSED_MAX: u32 = 4;
/// A transfer is tiny if it has this part of [`Limits::catch_up_bytes`](crate::Limits).
const TINY_DIVISOR: u64 = 128;
/// The time constant of the average rate, in milliseconds.
const AVERAGE_MS: u64 = 4_000;

/// A shard, and the node whose replica of it catches up.
pub(crate) type Receiver = (ShardId, NodeId);

/// What one receiver lacks.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Lag {
    pub(crate) needs_snapshot: bool,
    /// A count that grows by the bytes that it receives; `None` while that is unknown.
    pub(crate) position: Option<u64>,
    pub(crate) left_bytes: Option<u64>,
    /// The shard's replicas with data that are up to date.
    pub(crate) copies: usize,
    /// Whether it can take data now.
    pub(crate) is_ready: bool,
    /// Whether it must not wait for other transfers.
    pub(crate) is_urgent: bool,
    /// Whether it is a voter without which the shard has no quorum.
    pub(crate) blocks_quorum: bool,
    /// Whether it has all chunks.
    pub(crate) is_installing: bool,
    /// See [`LogHold::pressure`](crate::log_hold::LogHold::pressure).
    pub(crate) log_pressure: u8,
}

/// The progress of one receiver.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Transfer {
    pub(crate) lag: Lag,
    /// `None` while it waits for its turn.
    pub(crate) stalls_at: Option<Time>,
    done_bytes: u64,
    bytes_per_second: u64,
    /// The time that this rate covers.
    averaged_ms: u64,
    reported_at: Time,
}

impl Transfer {
    pub(crate) fn admit(&mut self, now: Time) {
        self.stalls_at.get_or_insert(now.after(START_MAX));
    }

    pub(crate) fn is_admitted(&self) -> bool {
        self.stalls_at.is_some()
    }

    pub(crate) fn is_running(&self, now: Time) -> bool {
        self.stalls_at.is_some_and(|at| now < at)
    }

    pub(crate) fn makes_progress(&self, now: Time) -> bool {
        self.lag.is_ready && self.is_running(now) && self.done_bytes > 0
    }

    /// Whether its receiver takes what it gets, even if that is little while it waits for its turn.
    pub(crate) fn is_alive(&self, now: Time) -> bool {
        self.lag.is_ready && (self.is_running(now) || !self.is_admitted())
    }

    fn update(&mut self, lag: Lag, now: Time) {
        let before = std::mem::replace(&mut self.lag, lag);
        let from = before.position.filter(|_| before.needs_snapshot == lag.needs_snapshot);
        let bytes = lag.position.zip(from).map_or(0, |(to, from)| to.saturating_sub(from));
        let ms = now.since(std::mem::replace(&mut self.reported_at, now)).as_millis() as u64;
        // The first bytes arrive in a burst, so they weigh only as much as the time that they took.
        let weight = if self.done_bytes == 0 { 1 } else { self.averaged_ms };
        self.averaged_ms = (weight + ms).min(AVERAGE_MS);
        self.bytes_per_second = (self.bytes_per_second * weight + bytes * 1000) / (weight + ms);
        self.done_bytes += bytes;
        if bytes > 0 || lag.is_installing != before.is_installing {
            let patience = if lag.is_installing { INSTALL_MAX } else { STALL_MAX };
            self.stalls_at = self.stalls_at.map(|_| now.after(patience));
        }
        if lag.needs_snapshot && !before.needs_snapshot || !lag.is_ready && !self.is_running(now) {
            self.stalls_at = None;
        }
    }
}

/// The transfers of one lane.
pub(crate) struct CatchUps {
    pub(crate) transfers: BTreeMap<Receiver, Transfer>,
    /// When the node's queue needs to hear of them.
    pub(crate) exchange_at: Option<Time>,
    /// What replicas have sent or received for catching up since the last exchange.
    bulk_bytes: u64,
    node: NodeId,
    tiny_bytes: u64,
    silence_max: Duration,
}

impl CatchUps {
    pub(crate) fn new(config: &LaneConfig) -> Self {
        Self {
            transfers: BTreeMap::new(),
            exchange_at: None,
            bulk_bytes: 0,
            node: config.node,
            tiny_bytes: config.limits.catch_up_bytes / TINY_DIVISOR,
            silence_max: config.raft.election_timeout_min * REPORTS_MISSED_MAX,
        }
    }

    /// Returns whether the transfer may run. Repeat this after each election timeout.
    pub(crate) fn report(&mut self, receiver: Receiver, lag: Lag, now: Time) -> bool {
        let is_tiny = lag.left_bytes.is_some_and(|bytes| self.is_tiny(bytes));
        let transfer = self.transfers.entry(receiver).or_default();
        let done_before = transfer.done_bytes;
        transfer.update(lag, now);
        self.bulk_bytes += transfer.done_bytes - done_before;
        if lag.is_ready && (lag.is_urgent || is_tiny || injected_bug!(CatchUpsNotQueued)) {
            transfer.admit(now);
        }
        self.exchange_at.get_or_insert(now);
        transfer.is_admitted()
    }

    pub(crate) fn is_tiny(&self, bytes: u64) -> bool {
        bytes <= self.tiny_bytes
    }

    pub(crate) fn has_sent_to(&self, receiver: Receiver) -> bool {
        self.transfers.get(&receiver).is_some_and(|it| it.done_bytes > 0)
    }

    pub(crate) fn end(&mut self, receiver: Receiver) {
        self.transfers.remove(&receiver);
    }

    /// Counts bytes with which a replica of this lane catches up.
    pub(crate) fn on_received(&mut self, bytes: usize, now: Time) {
        self.bulk_bytes += bytes as u64;
        self.exchange_at.get_or_insert(now.after(EXCHANGE_INTERVAL));
    }

    /// Forgets the transfers of replicas that are gone. Returns the bytes since the last exchange.
    pub(crate) fn begin_exchange(&mut self, now: Time) -> u64 {
        self.transfers.retain(|_, it| now.since(it.reported_at) < self.silence_max);
        self.exchange_at = (!self.transfers.is_empty()).then(|| now.after(EXCHANGE_INTERVAL));
        std::mem::take(&mut self.bulk_bytes)
    }

    pub(crate) fn progress(&self) -> Vec<CatchUp> {
        let describe = |(&(shard, node), transfer): (&Receiver, &Transfer)| {
            let mut it = CatchUp::default();
            (it.shard, it.node, it.needs_snapshot) = (shard, node, transfer.lag.needs_snapshot);
            (it.left_bytes, it.is_waiting) = (transfer.lag.left_bytes, !transfer.is_admitted());
            // Only its sender knows how far a leaderless replica of this node is.
            if node != self.node {
                (it.done_bytes, it.bytes_per_second) =
                    (transfer.done_bytes, transfer.bytes_per_second);
            }
            it
        };
        self.transfers.iter().map(describe).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_at_the_start_does_not_inflate_the_rate() {
        let mut transfer = Transfer::default();
        for (ms, position) in [(0, 0), (10, 1_000), (1_000, 2_000), (2_000, 3_000)] {
            let lag = Lag { position: Some(position), ..Lag::default() };
            transfer.update(lag, Time::from_millis(ms));
        }
        assert!((1_000..=1_500).contains(&transfer.bytes_per_second), "{transfer:?}");
    }
}
