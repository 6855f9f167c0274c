//! Judges a node's disk by the progress of its log, and by comparison with its peers (HEALTH-2).

mod audit;

use std::collections::VecDeque;
use std::time::Duration;

use atoll_base::{Time, injected_bug};
use atoll_replica::DiskState;

use super::steady::Steady;

/// A disk is far slower than those of the peers if it takes this many times as long.
const PEER_FACTOR: u32 = 4;
/// A verdict is withdrawn when the peers' disks turn out to be quicker by less than this factor.
const EQUAL_FACTOR: u32 = 2;
/// Syncs that usually take less are never slow.
pub(super) const SLOW_MIN: Duration = Duration::from_millis(100);
/// A write hangs after this many election timeouts, if the peers are far quicker.
const HANG_TIMEOUTS: u32 = 2;
const HANG_MIN: Duration = Duration::from_secs(1);
/// A peer's current sync may have taken this much longer than its last report says.
const REPORT_DELAY: Duration = Duration::from_millis(200);
/// After this multiple of that time a write is overdue, whatever the peers' disks do.
const OVERDUE_FACTOR: u32 = 5;
/// The usual time of a sync is the median of this many.
const SAMPLES: usize = 5;
/// A disk counts as slow until it has been quick for this long. That doubles with each relapse.
const RECOVERY_MIN: Duration = Duration::from_secs(10);
const RECOVERY_MAX: Duration = Duration::from_secs(320);
/// How long the log is idle before the disk is tried, at least.
const TRIAL_PAUSE_MIN: Duration = Duration::from_millis(250);

/// The state of the writer of a node's log.
#[derive(Clone, Copy, Default, Debug)]
pub struct LogProgress {
    /// Whether a write is waiting or in progress.
    pub is_busy: bool,
    /// How many writes the disk has completed or refused.
    pub writes: u64,
    /// How many of them had no sync, and so say nothing about the disk's speed.
    pub writes_without_sync: u64,
    /// How long the last sync took.
    pub last_sync: Duration,
    /// Whether a lane is still in the turn of the last observation. It then waits for the engine's
    /// files, and gives the log nothing to write.
    pub is_lane_blocked: bool,
}

#[derive(Debug)]
pub(super) struct Disk {
    /// How late the peers' reports may be, unless one is current. They may have waited that long too.
    pub(super) report_age: Duration,
    /// Whether the node keeps the disk busy with replicas that catch up.
    pub(super) has_bulk_work: bool,
    election_timeout: Duration,
    last: LogProgress,
    observed_at: Time,
    busy_at: Time,
    /// For how long no write has ended although one is waiting.
    stalled: Duration,
    syncs: VecDeque<Duration>,
    /// Since when its syncs have been far slower than the peers have reported theirs.
    slower_since: Option<Time>,
    is_slow: Steady<bool>,
    is_like_peers: Steady<bool>,
    state: DiskState,
    is_overdue: bool,
    /// The longest time that has counted against the disk since it was healthy.
    worst: Duration,
    /// When the disk was last found slow or hanging.
    failed_at: Option<Time>,
    recovery: Duration,
}

impl Disk {
    pub(super) fn new(election_timeout: Duration, now: Time) -> Self {
        Self {
            report_age: Duration::ZERO,
            has_bulk_work: false,
            election_timeout,
            last: LogProgress::default(),
            observed_at: now,
            busy_at: now,
            stalled: Duration::ZERO,
            syncs: VecDeque::new(),
            slower_since: None,
            is_slow: Steady::new(false),
            is_like_peers: Steady::new(false),
            state: DiskState::Healthy,
            is_overdue: false,
            worst: Duration::ZERO,
            failed_at: None,
            recovery: RECOVERY_MIN,
        }
    }

    /// Takes the state of the log, and the [`Self::sync_time`] of each reachable peer.
    pub(super) fn observe(&mut self, now: Time, log: LogProgress, mut peers: Vec<Duration>) {
        self.measure(now, log);
        peers.sort_unstable();
        let typical = peers.get(peers.len().saturating_sub(1) / 2).copied();
        let limit = HANG_MIN.max(self.election_timeout * HANG_TIMEOUTS);
        let is_overdue = |time| time >= limit * OVERDUE_FACTOR;
        // Most disks may hang together, so an overdue write is compared with the quickest one.
        let reference = |own| if is_overdue(own) { peers.first().copied() } else { typical };
        let is_far_slower = |own: Duration, delay| {
            reference(own).is_some_and(|it| own / PEER_FACTOR >= it.saturating_add(delay))
        };
        let delay = REPORT_DELAY + self.report_age;
        // Bulk work explains slow syncs, but no overdue write, and it ends no earlier verdict.
        let is_excused = self.has_bulk_work && self.state == DiskState::Healthy;
        let is_late = |time| if is_excused { is_overdue(time) } else { time >= limit };
        let is_hang = |time| is_late(time) && is_far_slower(time, delay);
        // Both states last until a write ends in time.
        let is_waiting = !self.stalled.is_zero();
        self.is_overdue = is_overdue(self.stalled)
            || self.is_overdue && (is_waiting || is_overdue(log.last_sync));
        let mut hangs = is_hang(self.stalled)
            || self.state == DiskState::Hanging && (is_waiting || is_hang(log.last_sync));
        let usual = self.usual_sync();
        let is_slower = !is_excused && usual >= SLOW_MIN && is_far_slower(usual, Duration::ZERO);
        self.slower_since = is_slower.then(|| self.slower_since.unwrap_or(now));
        let is_slow = self.slower_since.is_some_and(|at| now.since(at) >= self.report_age);
        if self.is_slow.follow(now, is_slow) || hangs {
            self.note_failure(now);
        }
        let is_like_peers = self.state != DiskState::Healthy
            && reference(self.worst).is_some_and(|it| self.worst / EQUAL_FACTOR < it);
        if self.is_like_peers.follow(now, is_like_peers) && is_like_peers {
            hangs = false;
            self.failed_at = None;
        }
        hangs |= self.is_overdue && injected_bug!(EqualDisksJudged);
        self.state = match self.failed_at {
            _ if injected_bug!(HangingLeaderStays) => DiskState::Healthy,
            _ if hangs => DiskState::Hanging,
            Some(at) if now.since(at) < self.recovery => DiskState::Slow,
            _ => DiskState::Healthy,
        };
    }

    fn note_failure(&mut self, now: Time) {
        if self.state == DiskState::Healthy {
            let is_relapse = self.failed_at.is_some_and(|at| now.since(at) < 2 * RECOVERY_MAX);
            self.recovery =
                if is_relapse { RECOVERY_MAX.min(2 * self.recovery) } else { RECOVERY_MIN };
            self.worst = Duration::ZERO;
        }
        self.worst = self.worst.max(self.stalled).max(self.usual_sync());
        self.failed_at = Some(now);
    }

    fn measure(&mut self, now: Time, log: LogProgress) {
        // A process that was stopped has not waited for its disk all that time.
        let passed = now.since(self.observed_at).min(self.election_timeout);
        let has_written = log.writes != self.last.writes;
        let has_waited = log.is_busy && self.last.is_busy && !has_written || log.is_lane_blocked;
        self.stalled = if has_waited { self.stalled + passed } else { Duration::ZERO };
        let syncs = |log: LogProgress| log.writes - log.writes_without_sync;
        if syncs(log) != syncs(self.last) {
            self.syncs.truncate(SAMPLES - 1);
            self.syncs.push_front(log.last_sync);
        }
        if has_written || log.is_busy {
            self.busy_at = now;
        }
        (self.last, self.observed_at) = (log, now);
    }

    fn usual_sync(&self) -> Duration {
        let mut syncs = [Duration::ZERO; SAMPLES];
        syncs.iter_mut().zip(&self.syncs).for_each(|(place, sync)| *place = *sync);
        syncs.sort_unstable();
        syncs[SAMPLES / 2]
    }

    /// What peers compare their disks with. It rises sooner than this disk's own measure, so that
    /// disks that become slow together don't look slow to themselves.
    pub(super) fn sync_time(&self) -> Duration {
        self.stalled.max(self.last.last_sync).max(self.usual_sync())
    }

    pub(super) fn state(&self) -> DiskState {
        self.state
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue
    }

    /// Whether the log has been idle for long enough to try the disk. A trial delays the writes that
    /// arrive meanwhile, so a slow disk is tried less often.
    pub(super) fn is_trial_due(&self, now: Time) -> bool {
        let pause = 2 * self.usual_sync().min(self.last.last_sync);
        now.since(self.busy_at) >= pause.max(TRIAL_PAUSE_MIN)
    }
}
