//! Read-only inspection of a lane, for the simulator, status pages and tests.

use atoll_api::{KeyRange, StreamInfo, StreamStatus};
use atoll_base::{KeyspaceId, LogIndex, NodeId, Revision, ShardId, Timestamp, VersionVector};
use atoll_cluster::ReplicaStatus;
use atoll_cluster::usage::CatchUp;
use atoll_raft::{Counters, RaftCore};
use atoll_state_machine::StateMachine;
use atoll_state_machine::stream::{ConsumerHealth, Now, UnopenedIndex};
use bytes::Bytes;

use crate::lane::Lane;
use crate::strict::replica::ReplicaState;

/// A stream as its leader sees it.
#[derive(Clone, Debug)]
pub struct StreamReport {
    /// Its keyspace.
    pub keyspace: KeyspaceId,
    /// Its name.
    pub name: Bytes,
    /// Its state.
    pub info: StreamInfo,
    /// False while the leader counts its messages, or can't read them. The consumers' `waiting` may
    /// then be too high.
    pub is_counted: bool,
    /// The number of its messages.
    pub messages: u64,
    /// How well each consumer of `info` keeps up.
    pub health: Vec<ConsumerHealth>,
    /// Its paused consumers.
    pub paused: Vec<Bytes>,
    /// The number of its schedules that can't publish.
    pub blocked_schedules: u64,
    /// The occurrences that its schedules have left out since the replica was opened.
    pub skipped_occurrences: u64,
    /// The number of its dead letters.
    pub dead_letters: u64,
    /// The longest time for which one of its consumers has had work and finished none.
    pub stalled_seconds: u64,
}

/// What the strict replicas of a lane store besides keys and messages.
#[derive(Clone, Copy, Default, Debug)]
pub struct StoredCounts {
    /// The bytes of history that count against its limits.
    pub history_bytes: u64,
    /// Fencing marks.
    pub marks: u64,
    /// Sessions of clients, with their stored replies.
    pub sessions: u64,
    /// Leases.
    pub leases: u64,
    /// Locks, semaphores and elections.
    pub locks: u64,
    /// Open watches.
    pub watches: u64,
}

impl Lane {
    /// Whether a leaderless replica has stopped serving, to merge a snapshot into its rows.
    #[must_use]
    pub fn merges_snapshot(&self, shard: ShardId) -> bool {
        self.leaderless.merges_snapshot(shard)
    }

    /// Sums what the replicas store. Takes time linear in their number.
    #[must_use]
    pub fn stored_counts(&self) -> StoredCounts {
        let mut sum = StoredCounts::default();
        for replica in self.replicas.values() {
            let Some(state_machine) = replica.state_machine() else { continue };
            sum.history_bytes += state_machine.history_bytes();
            sum.marks += state_machine.mark_count();
            sum.sessions += state_machine.session_count() as u64;
            sum.leases += state_machine.lease_count() as u64;
            sum.locks += state_machine.lock_count() as u64;
            sum.watches += replica.watches.len() as u64;
        }
        sum
    }

    /// The number of open watches of a replica.
    #[must_use]
    pub fn watches(&self, shard: ShardId) -> usize {
        self.replicas.get(&shard).map_or(0, |replica| replica.watches.len())
    }

    /// Returns the status of every replica of this lane.
    #[must_use]
    pub fn statuses(&self) -> Vec<ReplicaStatus> {
        let node = self.turn.config.node;
        let replicas = self.replicas.values().map(|replica| replica.status(node));
        replicas.chain(self.leaderless.statuses(&self.turn)).collect()
    }

    /// The replicas that are catching up from this lane.
    #[must_use]
    pub fn catch_ups(&self) -> Vec<CatchUp> {
        self.turn.catch_ups.progress()
    }

    /// Sums the Raft counters since the lane opened, including those of removed replicas. Takes
    /// time linear in the number of replicas.
    #[must_use]
    pub fn counters(&self) -> Counters {
        let mut sum = self.counted;
        for replica in self.replicas.values() {
            sum += replica.group.core().counters();
        }
        sum
    }

    /// The times by which the lane decides whether a message is due, if its node has the time `wall`.
    #[must_use]
    pub fn stream_now(&self, wall: Timestamp) -> Now {
        let earliest = Timestamp(wall.0.saturating_sub(self.turn.clock.dispute.earlier_ms));
        Now { earliest, latest: wall }
    }

    /// Begins the counts that [`Lane::streams`] lacks. Large ones continue in the next turns.
    pub fn count_streams(&mut self) {
        for (shard, replica) in self.replicas.iter_mut().filter(|(_, it)| it.leads()) {
            if let ReplicaState::Serving(machine) = &replica.condition
                && replica.timers.deliveries.counts.request_all(machine, &mut self.turn)
            {
                self.work_left = true;
                // Without the flag, its next input would list the shard again. It would then apply two
                // batches in one turn, and the second would not see the writes of the first.
                if !std::mem::replace(&mut replica.touched, true) {
                    self.touched.push(*shard);
                }
            }
        }
        self.turn.bytes_read = 0;
    }

    /// Reports the streams of the shards that this lane leads. Scans all unacknowledged messages.
    /// The caller tells the time, because the last turn of an idle lane may be long ago.
    #[must_use]
    pub fn streams(&self, wall: Timestamp) -> Vec<StreamReport> {
        let now = self.stream_now(wall);
        let queues = &self.reporting.queues;
        let mut reports = Vec::new();
        for replica in self.replicas.values().filter(|replica| replica.leads()) {
            let Some(machine) = replica.state_machine() else { continue };
            for name in machine.stream_names() {
                let counts = &replica.timers.deliveries.counts;
                let counted = counts.status(name, machine, now);
                let is_counted = matches!(counted, Ok(Some(_)))
                    && !counts.index(name).is_some_and(UnopenedIndex::has_failed);
                let status = counted.transpose().unwrap_or_else(|| machine.stream_status(name));
                let Ok(StreamStatus { info, messages, .. }) = status else { continue };
                let blocked_schedules =
                    replica.timers.waiting_schedules.blocked_count(name, machine);
                let health = info.consumers.iter().map(|it| {
                    let from = queues.searched_until(replica.shard(), name, &it.name);
                    machine.consumer_health(self.turn.engine.as_ref(), name, &it.name, from, wall)
                });
                reports.push(StreamReport {
                    health: health.collect(),
                    keyspace: replica.descriptor.keyspace,
                    name: name.clone(),
                    info,
                    is_counted,
                    messages,
                    paused: machine.paused_consumers(name),
                    blocked_schedules,
                    skipped_occurrences: machine.schedule_skips(name).count,
                    dead_letters: machine.dead_letter_summary(name).0,
                    stalled_seconds: queues.stalled_for(replica.shard(), name).as_secs(),
                });
            }
        }
        reports
    }

    /// Every replica's shard and applied index, and `true` unless it is quarantined.
    pub fn conditions(&self) -> impl Iterator<Item = (ShardId, LogIndex, bool)> {
        let all = self.replicas.iter();
        all.map(|(shard, replica)| (*shard, replica.applied, !replica.is_quarantined()))
    }

    /// The members and the leader of each group whose replica here is quiesced.
    pub fn quiesced(&self) -> impl Iterator<Item = (ShardId, Vec<NodeId>)> {
        let cores = self.replicas.iter().map(|(shard, replica)| (*shard, replica.group.core()));
        cores.filter(|(_, core)| core.is_quiesced()).map(|(shard, core)| {
            (shard, core.membership().nodes().into_iter().chain(core.leader()).collect())
        })
    }

    /// The key range of each replica, even if its data is incomplete.
    pub fn ranges(&self) -> impl Iterator<Item = (ShardId, KeyspaceId, &KeyRange)> {
        let all = self.replicas.iter().filter(|(_, replica)| !replica.is_quarantined());
        let all = all.filter(|(_, replica)| !replica.held.range.is_empty());
        all.map(|(shard, replica)| (*shard, replica.held.keyspace, &replica.held.range))
    }

    /// The revision of the replica's state; `None` when it has none.
    #[must_use]
    pub fn revision(&self, shard: ShardId) -> Option<Revision> {
        Some(self.replicas.get(&shard)?.state_machine()?.revision())
    }

    /// The state of the replica, if it has one.
    #[must_use]
    pub fn state_machine(&self, shard: ShardId) -> Option<&StateMachine> {
        self.replicas.get(&shard)?.state_machine()
    }

    /// The replication core of a strict replica.
    #[must_use]
    pub fn core(&self, shard: ShardId) -> Option<&RaftCore> {
        Some(self.replicas.get(&shard)?.group.core())
    }

    /// Whether the replica here leads its group.
    #[must_use]
    pub fn leads(&self, shard: ShardId) -> bool {
        self.replicas.get(&shard).is_some_and(crate::strict::replica::Replica::leads)
    }

    /// Returns a leaderless replica's version vector and the hash of its rows, or `None` if it is
    /// not running, or may be within a merge or a long delete. Equal vectors imply equal hashes.
    ///
    /// Scans the whole shard: not for production use.
    ///
    /// # Errors
    /// When the engine can't be read.
    ///
    /// # Panics
    /// When an invariant of the replica does not hold.
    #[must_use]
    pub fn leaderless_digest(
        &self,
        shard: ShardId,
    ) -> Option<Result<(VersionVector, u64), String>> {
        self.leaderless.digest(shard, self.turn.engine.as_ref())
    }

    /// Why a replica does not serve, if it does not.
    #[must_use]
    pub fn trouble(&self, shard: ShardId) -> Option<String> {
        if self.leaderless.is_here(shard) {
            return self.leaderless.trouble(shard);
        }
        match &self.replicas.get(&shard)?.condition {
            ReplicaState::Serving(_) | ReplicaState::Witness => None,
            ReplicaState::Rebuilding { reason } | ReplicaState::Quarantined { reason } => {
                Some(reason.clone())
            }
        }
    }

    /// Checks the invariants of a replica's core and state machine, and returns
    /// [`Lane::state_hash`].
    ///
    /// Scans the whole shard: not for production use.
    ///
    /// # Errors
    /// The first invariant of the state machine that does not hold.
    ///
    /// # Panics
    /// When an invariant of the core does not hold.
    #[must_use]
    pub fn check(&self, shard: ShardId) -> Option<Result<u64, String>> {
        let replica = self.replicas.get(&shard)?;
        replica.group.core().validate();
        let checked = replica.state_machine()?.check(self.turn.engine.as_ref());
        match checked {
            Ok(()) => self.state_hash(shard),
            Err(error) => Some(Err(error.to_string())),
        }
    }

    /// The hash of a replica's whole state, equal on all replicas that applied the same entries;
    /// `None` when there is no state.
    ///
    /// Scans the whole shard: not for production use.
    ///
    /// # Errors
    /// When the engine can't be read.
    #[must_use]
    pub fn state_hash(&self, shard: ShardId) -> Option<Result<u64, String>> {
        let state_machine = self.replicas.get(&shard)?.state_machine()?;
        let hash = state_machine.state_hash(self.turn.engine.as_ref());
        Some(hash.map_err(|error| error.to_string()))
    }
}
