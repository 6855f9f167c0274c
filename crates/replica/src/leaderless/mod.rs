//! One replica of a leaderless shard: every replica accepts writes, and all converge.
//!
//! # Problem
//!
//! Partitioned replicas must keep accepting writes and converge afterwards, without full scans,
//! without resurrecting deleted keys, and without dropping writes by timestamp.
//!
//! # Idea
//!
//! Each replica keeps a log, and the logs are exchanged in causal order. The writes that a replica
//! accepts in one turn form an [`Update`]. It has the next sequence number of this *origin*, and
//! lists its dependencies as a version vector (one number per replica).
//!
//! ```text
//!   writes ─> update ─> log, fsync ─> apply ─> send to all others
//!                                                │
//!             other replica: has all before it? ─┴─ yes ─> log, fsync ─> apply ─> acknowledge
//!                                                └─ no ──> keep it aside, fetch the rest
//! ```
//!
//! Every message carries its sender's vector. A replica that stays behind a peer fetches the
//! missing updates from that peer's log. This one mechanism repairs lost messages, partitions and
//! restarts. If the updates were truncated, the replica merges a snapshot. Replicas that are known
//! to be equal send nothing.
//!
//! # Invariants
//!
//! * **LEADERLESS-1** Replicas with equal vectors have applied the same updates in causal order, so
//!   their rows are equal.
//! * **LEADERLESS-2** An update is sent and acknowledged only when it is durable and applied.
//! * **LEADERLESS-3** An update takes effect once per replica: it is accepted only with its
//!   origin's next number. Numbers are never reused.
//! * **LEADERLESS-4** An entry leaves the log only when the engine has persisted its effects.
//!
//! Quorums and changes of members are in `quorum`.
//!
//! # References
//!
//! Causal delivery by vectors: Birman, Schiper, Stephenson 1991, Bayou (Petersen et al. 1997).
//! Unlike Dynamo (2007) there is no hinted handoff, read repair or hash tree.

mod log;
mod peer;
mod quorum;
#[cfg(test)]
mod tests;
mod update;

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_base::codec::DecodeError;
use atoll_base::{Entry, Epoch, LogIndex, NodeId, ReplicaId, ShardId, Time, VersionVector};
use atoll_storage::LogError;
use bytes::Bytes;

pub use log::{CheckedEntries, StartError, TERM, UpdateLog};
pub use quorum::Members;
pub use update::Update;

use crate::exchange::{ExchangeBody, ExchangeMessage, SyncState};
use crate::peer::{PeerBody, PeerMessage};
use crate::sink::Sink;
use peer::{INTERVAL_MIN, Peer};

/// How long to try other peers' logs for truncated updates before fetching a snapshot.
const SNAPSHOT_DELAY: Duration = Duration::from_millis(300);
/// The timeout of a fetch. Responses may be large.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
/// A former member is dropped after this long without a response.
const FORMER_MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

/// The arguments of [`LeaderlessGroup::new`].
pub struct LeaderlessStart {
    /// The shard.
    pub shard: ShardId,
    /// This replica.
    pub id: ReplicaId,
    /// The members, in an epoch that this node has persisted.
    pub members: Members,
    /// The last epoch that was known to be stable, and its voters.
    pub stable: (Epoch, Vec<NodeId>),
    /// `Syncing` or `Rebuilding`.
    pub sync: SyncState,
    /// Its log.
    pub log: UpdateLog,
    /// Random, so that responses from before a restart match no round.
    pub seed: u64,
}

/// Why a message could not be handled.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// An update in it can't be read.
    #[error("update from a replica can't be read")]
    Update(#[from] DecodeError),
    /// The requested updates can't be read from the log.
    #[error("log can't be read for another replica")]
    Log(#[from] LogError),
}

/// One replica of a leaderless shard.
pub struct LeaderlessGroup {
    /// Its log.
    pub log: UpdateLog,
    shard: ShardId,
    id: ReplicaId,
    members: Members,
    /// The other members, and former ones that may still have updates.
    peers: BTreeMap<NodeId, Peer>,
    stable: (Epoch, Vec<NodeId>),
    sync: SyncState,
    sync_round: u64,
    /// The last round that was started, and the last one whose probes were sent.
    round: u64,
    round_sent: u64,
    /// When the next fetch may be sent, and which peer got the last one.
    fetched: (Time, NodeId),
    /// No update is taken: a snapshot is being merged.
    is_paused: bool,
}

impl LeaderlessGroup {
    /// Starts a replica.
    #[must_use]
    pub fn new(start: LeaderlessStart) -> Self {
        let LeaderlessStart { shard, id, members, stable, sync, log, seed } = start;
        let mut this = Self {
            log,
            shard,
            id,
            members: members.clone(),
            peers: BTreeMap::new(),
            stable,
            sync,
            sync_round: 0,
            round: 0,
            round_sent: seed >> 8,
            fetched: (Time::ZERO, id.node),
            is_paused: false,
        };
        this.change_members(members);
        this
    }

    /// Enters an epoch. The node must have persisted it: a replica that went back to an older one
    /// could acknowledge writes that the newer one never sees (LEADERLESS-7).
    ///
    /// # Panics
    /// When the epoch goes back.
    pub fn change_members(&mut self, members: Members) {
        assert!(members.epoch >= self.members.epoch, "epoch of shard {} goes back", self.shard);
        for node in members.voters.iter().chain(&members.learners) {
            self.peers.entry(*node).or_default();
        }
        self.peers.remove(&self.id.node);
        for peer in self.peers.values_mut() {
            peer.forget_replies();
            peer.stuck_since = None;
        }
        self.members = members;
        if self.sync == SyncState::Synced {
            self.sync = SyncState::Syncing;
        }
        self.sync_round = self.start_round();
    }

    /// These entries are applied: sends the replica's own updates to all members, and acknowledges
    /// the others to their origins.
    pub fn applied(&mut self, now: Time, entries: Vec<Entry>, sink: &mut Sink) {
        let (mut own, mut origins) = (Vec::new(), Vec::new());
        for entry in entries {
            let origin = self.log.mark_applied(entry.index);
            if origin == self.id {
                own.push(entry.payload);
            } else if !origins.contains(&origin.node) {
                origins.push(origin.node);
            }
        }
        for (node, peer) in &self.peers {
            if !own.is_empty() && self.members.contains(*node) && peer.is_reachable(now) {
                self.send(*node, ExchangeBody::Updates(own.clone()), sink);
            } else if origins.contains(node) {
                self.send(*node, ExchangeBody::Updates(Vec::new()), sink);
            }
        }
    }

    /// Sends a message with this replica's state.
    pub fn send(&self, to: NodeId, body: ExchangeBody, sink: &mut Sink) {
        let body = PeerBody::Leaderless(ExchangeMessage {
            incarnation: self.id.incarnation,
            has: self.log.has.clone(),
            sync: self.sync,
            stable: self.stable.clone(),
            body,
        });
        sink.send(to, PeerMessage { shard: self.shard, epoch: self.members.epoch, body });
    }

    /// Handles a message. Returns its body if that belongs to a snapshot transfer.
    ///
    /// # Errors
    /// [`ExchangeError`]; the replica can continue.
    pub fn on_message(
        &mut self,
        now: Time,
        (from, epoch): (NodeId, Epoch),
        message: ExchangeMessage,
        sink: &mut Sink,
    ) -> Result<Option<ExchangeBody>, ExchangeError> {
        let is_own_epoch = self.is_own_epoch(epoch);
        let peer = self.peers.entry(from).or_default();
        let has_entered_epoch = is_own_epoch && peer.epoch < epoch;
        let (updates, was_reachable) = (peer.has.updates(), peer.is_reachable(now));
        peer.on_message(now, epoch, &message);
        let stays_behind = peer.has.updates() == updates && !peer.has.covers(&self.log.has);
        let is_stuck = was_reachable && (stays_behind || !is_own_epoch);
        peer.stuck_since = is_stuck.then(|| peer.stuck_since.unwrap_or(now));
        if has_entered_epoch {
            peer.due = now;
        }
        if matches!(message.body, ExchangeBody::FetchReply { .. } | ExchangeBody::Truncated(_)) {
            self.fetched.0 = now.after(INTERVAL_MIN);
        }
        let mut transfer = None;
        match message.body {
            ExchangeBody::Updates(updates) => self.accept(&updates, sink)?,
            // LEADERLESS-8. The probe is repeated.
            ExchangeBody::Probe(_) if !self.log.is_replayed() => {}
            ExchangeBody::Probe(round) => self.send(from, ExchangeBody::ProbeReply(round), sink),
            ExchangeBody::ProbeReply(round) => {
                if is_own_epoch && round <= self.round_sent && peer.sync == message.sync {
                    peer.on_reply(round);
                }
            }
            ExchangeBody::Fetch(vector) => self.on_fetch(from, &vector, sink)?,
            ExchangeBody::FetchReply { updates, more } => {
                let before = self.log.taken.updates();
                self.accept(&updates, sink)?;
                if more && self.log.taken.updates() > before {
                    self.fetch(now, from, sink);
                }
            }
            ExchangeBody::Truncated(vector) => peer.truncated = Some((vector, now)),
            body @ (ExchangeBody::SnapshotPull { .. } | ExchangeBody::SnapshotChunk(_)) => {
                transfer = Some(body);
            }
        }
        self.learn_stable(message.stable);
        Ok(transfer)
    }

    fn accept(&mut self, updates: &[Bytes], sink: &mut Sink) -> Result<(), DecodeError> {
        if !self.takes_updates() {
            return Ok(());
        }
        updates.iter().try_for_each(|payload| self.log.accept(payload, sink))
    }

    fn fetch(&mut self, now: Time, from: NodeId, sink: &mut Sink) {
        atoll_base::cov_mark!("a replica asked for updates that did not come");
        self.fetched = (now.after(FETCH_TIMEOUT), from);
        self.send(from, ExchangeBody::Fetch(self.log.taken.clone()), sink);
    }

    fn on_fetch(&self, from: NodeId, has: &VersionVector, sink: &mut Sink) -> Result<(), LogError> {
        if !has.covers(&self.log.truncated) {
            self.send(from, ExchangeBody::Truncated(self.log.truncated.clone()), sink);
            return Ok(());
        }
        let (updates, more) = self.log.missing_from(has).inspect_err(|_| {
            // A snapshot does not need the log.
            self.send(from, ExchangeBody::Truncated(self.log.has.clone()), sink);
        })?;
        self.send(from, ExchangeBody::FetchReply { updates, more }, sink);
        Ok(())
    }

    /// Sends the probes and fetches that are due. Call it at the end of every turn.
    pub fn tick(&mut self, now: Time, sink: &mut Sink) {
        self.peers.retain(|node, peer| {
            peer.truncated.take_if(|(vector, _)| self.log.taken.covers(vector));
            self.members.contains(*node) || peer.silence(now) < FORMER_MEMBER_TIMEOUT
        });
        let has_news = self.advance_sync() || self.round_sent < self.round;
        self.round_sent = self.round;
        if !has_news && self.next_deadline().is_none_or(|due| now < due) {
            return;
        }
        if let Some(source) = self.fetch_source(now) {
            self.fetch(now, source, sink);
        }
        for node in self.peers.keys().copied().collect::<Vec<_>>() {
            let is_idle = self.is_idle(node, &self.peers[&node]);
            let Some(peer) = self.peers.get_mut(&node) else { continue };
            if peer.due <= now && !is_idle {
                peer.reschedule(now);
            } else if !has_news || !peer.is_reachable(now) {
                continue;
            }
            peer.silent_since.get_or_insert(now);
            self.send(node, ExchangeBody::Probe(self.round), sink);
        }
    }

    /// Picks, round-robin, a peer that has been ahead of this replica for an interval.
    fn fetch_source(&self, now: Time) -> Option<NodeId> {
        let (at, last) = self.fetched;
        if !self.takes_updates() || now < at {
            return None;
        }
        let sources = self.peers.iter().filter(|(_, peer)| {
            peer.truncated.is_none() && peer.is_reachable(now) && !self.log.taken.covers(&peer.had)
        });
        let (node, peer) = sources.min_by_key(|(node, _)| **node <= last)?;
        (peer.due <= now).then_some(*node)
    }

    /// The peers that have updates which only a snapshot can supply.
    pub fn snapshot_sources(&self, now: Time) -> impl Iterator<Item = NodeId> {
        let sources = self.peers.iter().filter(move |(_, peer)| {
            peer.truncated.as_ref().is_some_and(|(vector, at)| {
                now.since(*at) >= SNAPSHOT_DELAY && !self.log.taken.covers(vector)
            }) && peer.is_reachable(now)
                && self.takes_updates()
        });
        sources.map(|(node, _)| *node)
    }

    /// Whether there is nothing to learn from a peer or to send to it.
    fn is_idle(&self, node: NodeId, peer: &Peer) -> bool {
        let is_known = peer.silent_since.is_none();
        match (self.is_member(), self.members.contains(node)) {
            (true, true) => {
                is_known
                    && peer.has == self.log.has
                    && peer.replied == self.round
                    && peer.is_synced_at(self.members.epoch)
            }
            (true, false) => is_known && self.log.has.covers(&peer.has),
            (false, true) => peer.has.covers(&self.log.has),
            (false, false) => true,
        }
    }

    /// A peer's node can be reached again.
    pub fn reached(&mut self, node: NodeId, now: Time) {
        if let Some(peer) = self.peers.get_mut(&node) {
            (peer.due, peer.silent_since, peer.stuck_since) = (now, Some(now), None);
        }
    }

    /// When to call [`LeaderlessGroup::tick`]; `None` while all replicas are known to be equal.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        let busy = self.peers.iter().filter(|(node, peer)| !self.is_idle(**node, peer));
        busy.map(|(_, peer)| peer.due).min()
    }

    /// Takes no more updates, so that a snapshot can be merged.
    pub fn pause(&mut self) {
        self.is_paused = true;
    }

    /// The merge is persisted, and the engine has these updates.
    pub fn resume(&mut self, has: &VersionVector) {
        self.log.merged(has);
        self.is_paused = false;
    }

    /// Removes entries up to `persisted` (LEADERLESS-4) that all members have, and those up to
    /// `expired` in any case. Returns the first entry kept, if that moved.
    pub fn truncate(
        &mut self,
        persisted: LogIndex,
        expired: LogIndex,
        sink: &mut Sink,
    ) -> Option<LogIndex> {
        let mut common = self.log.has.clone();
        let members = self.peers.iter().filter(|(node, _)| self.members.contains(**node));
        members.for_each(|(_, peer)| common.intersect(&peer.has));
        self.log.truncate(persisted, &common, expired, sink)
    }

    /// The updates of a peer, if it responds and needs no snapshot from this replica.
    #[must_use]
    pub fn updates_within_log(&self, node: NodeId, now: Time) -> Option<&VersionVector> {
        let peer = self.peers.get(&node)?;
        let is_working = peer.is_reachable(now) && peer.sync != SyncState::Rebuilding;
        (is_working && peer.has.covers(&self.log.truncated)).then_some(&peer.has)
    }

    /// The first entry of the log that a peer lacks, as far as this replica knows.
    #[must_use]
    pub fn first_needed_by(&self, node: NodeId) -> Option<LogIndex> {
        Some(self.log.first_missing_from(&self.peers.get(&node)?.has))
    }

    /// This replica.
    #[must_use]
    pub fn id(&self) -> ReplicaId {
        self.id
    }

    /// The members in this replica's epoch.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.members
    }

    /// Whether a snapshot is being merged.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    fn is_member(&self) -> bool {
        self.members.contains(self.id.node)
    }

    fn takes_updates(&self) -> bool {
        !self.is_paused && self.is_member()
    }
}
