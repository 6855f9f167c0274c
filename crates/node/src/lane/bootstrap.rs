//! An initial replica votes only after the engine has persisted its initial configuration.
//!
//! The initial configuration is in no log entry. Until an entry records a configuration
//! ([`crate::strict::members`], MEMBER-4), a restarted replica reads it from the engine. If initial members
//! voted before it is durable, a power loss of the whole group after a descriptor change could
//! leave no replica that knows the voters.
//!
//! The engine therefore lists every group in which this node has voted. If a lost log section could
//! belong to any shard, those in the engine but not in the log are damaged (known failure T14).

use atoll_api::CHILD_START;
use atoll_base::{LogIndex, NodeId, ShardId, Term, injected_bug};
use atoll_cluster::descriptor::CHILD_EPOCH;
use atoll_cluster::{Descriptor, Protocol};
use atoll_raft::{Membership, Role};
use atoll_storage::{RecoveredShard, StoredLogLoss};

use crate::lane::Lane;
use crate::leaderless::create_initial;
use crate::records::{self, Held, INITIAL_EPOCH, RecordsError};
use crate::strict::members::desired_members;

/// Whether `node` is known to have been a member ever since the shard was created. The catalog
/// gives such members the shard's id as incarnation; that of shard 1 is also a node's incarnation.
pub(crate) fn is_initial_member(descriptor: &Descriptor, node: NodeId) -> bool {
    let shard = descriptor.shard;
    shard != ShardId::SYSTEM
        && descriptor.members.iter().any(|m| m.node == node && m.incarnation.0 == shard.0)
}

/// A witness can't read the entry of a split: it starts from the child's first descriptor.
pub(crate) fn is_witness_of_child(descriptor: &Descriptor, node: NodeId) -> bool {
    descriptor.parent.is_some()
        && descriptor.epoch == CHILD_EPOCH
        && descriptor.members.iter().any(|m| m.node == node && m.role == Role::Witness)
}

/// The configuration before the log, if none is recorded: that of the epoch 1 descriptor if it
/// names this node, else empty; the replica then starts uninitialized.
pub(crate) fn initial_members(descriptor: &Descriptor, node: NodeId) -> Membership {
    match descriptor.epoch {
        INITIAL_EPOCH => Some(desired_members(descriptor)).filter(|it| it.role(node).is_some()),
        _ => None,
    }
    .unwrap_or_default()
}

/// How the start of a replica's log relates to its state in the engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LogStart {
    /// The engine has the state before the log, or the log was never compacted.
    Covered,
    /// The log begins at the split that created the shard; there is no state.
    Split,
    /// The log is compacted, and the state is being replaced by a snapshot.
    Installing,
    /// The log was compacted for an engine that has been lost since.
    AfterEngine,
}

/// The configurations with which a replica starts. One that is unknown is empty.
pub(crate) struct Configurations {
    pub(crate) initial: Membership,
    pub(crate) before_log: Membership,
    /// `before_log` comes from an applied entry or a snapshot.
    pub(crate) is_recorded: bool,
}

impl Lane {
    /// Whether `recovered`, which may be empty, is all that this node ever logged for the shard.
    ///
    /// Votes and entries are logged before they are acknowledged, so they are missing only if:
    ///
    /// * An earlier replica or disk had them. Then the node has left the shard at some time: a
    ///   node that lost its disk can't start while it is a member.
    /// * The log is damaged. A child votes before the engine has persisted it, so a lost section of
    ///   unknown shards may have held its only trace.
    /// * The log is compacted. Then it has a hard state, which records any loss.
    pub(crate) fn has_complete_log(
        &self,
        descriptor: &Descriptor,
        recovered: &RecoveredShard,
    ) -> Result<bool, RecordsError> {
        let engine = self.turn.engine.as_ref();
        let start = if descriptor.parent.is_some() { CHILD_START } else { LogIndex::ZERO };
        let is_initial = is_initial_member(descriptor, self.turn.config.node)
            || self.bootstrap_replicas.removed.contains(&descriptor.shard);
        Ok(is_initial
            && recovered.log.first_index().prev() <= start
            && records::replica_tombstone(engine, descriptor.shard)?.is_none()
            && recovered.damaged.is_none()
            && recovered.hard_state.is_none_or(|state| state.log_loss == StoredLogLoss::None)
            && !records::has_lost_section(engine)?)
    }

    /// Finds the configuration before the log. Descriptors and replayed splits supply only the
    /// shard's first one, which compacted entries may have changed.
    pub(crate) fn configurations(
        &mut self,
        descriptor: &Descriptor,
        start: LogStart,
    ) -> Result<Configurations, RecordsError> {
        let (shard, engine) = (descriptor.shard, self.turn.engine.as_ref());
        let mut recorded = records::membership(engine, shard)?;
        let mut initial = records::initial(engine, shard)?;
        if start == LogStart::AfterEngine {
            (recorded, initial) = (None, None);
            records::remove_configurations(&mut self.turn.applied, shard);
        }
        let initial = initial.filter(|_| !injected_bug!(FoundingForgotten));
        let initial = initial.unwrap_or_else(|| match start {
            LogStart::Covered => initial_members(descriptor, self.turn.config.node),
            // It may have to pass its log on as interim leader.
            LogStart::Split if descriptor.epoch == CHILD_EPOCH => desired_members(descriptor),
            _ => Membership::default(),
        });
        let is_recorded = recorded.is_some();
        let before_log = match recorded {
            Some(recorded) => recorded,
            None if !initial.members.is_empty() => initial.clone(),
            None => records::former(engine, shard)?.unwrap_or_default(),
        };
        Ok(Configurations { initial, before_log, is_recorded })
    }

    /// Why a replica without a log may have had one, if it may.
    pub(crate) fn suspected_loss(&self, shard: ShardId) -> Option<String> {
        let engine = self.turn.engine.as_ref();
        let is_suspect = !matches!(records::former(engine, shard), Ok(None))
            && !matches!(records::has_lost_section(engine), Ok(false));
        let reason = "its records may have been in a lost section of the log";
        self.lost.clone().or_else(|| is_suspect.then(|| reason.to_owned()))
    }

    /// Records this node as an initial member. The replica is created once the record is persisted.
    pub(crate) fn begin_bootstrap(&mut self, descriptor: Descriptor) {
        let shard = descriptor.shard;
        records::put_descriptor(&mut self.turn.applied, &descriptor);
        records::put_initial(&mut self.turn.applied, shard, &desired_members(&descriptor));
        let node = self.turn.config.node;
        let batch = &mut self.turn.applied;
        let is_of_child = is_witness_of_child(&descriptor, node);
        // The witness of a new shard needs no snapshot, so it votes in the first election.
        let is_first = descriptor.epoch == records::INITIAL_EPOCH
            && descriptor.role_of(node) == Some(Role::Witness);
        if is_of_child || is_first {
            records::put_witness(batch, shard, LogIndex::ZERO, Term::ZERO);
        }
        if is_of_child {
            atoll_base::cov_mark!("a witness followed a split");
            records::put_held(batch, shard, &Held::described(&descriptor).emptied());
        }
        if descriptor.protocol == Protocol::Leaderless {
            create_initial(&descriptor, &mut self.turn);
        }
        self.create_when_persisted(descriptor);
    }

    /// Creates the replica after the next persist, which must cover its descriptor.
    pub(crate) fn create_when_persisted(&mut self, descriptor: Descriptor) {
        let shard = descriptor.shard;
        self.bootstrap_replicas.waiting.insert(shard, descriptor);
        self.maintenance.after_persist().bootstrapped.push(shard);
    }

    /// Updates the descriptor of a shard whose bootstrap is pending.
    pub(crate) fn update_bootstrap(&mut self, descriptor: Descriptor) {
        let Some(known) = self.bootstrap_replicas.waiting.get_mut(&descriptor.shard) else {
            return;
        };
        if known.epoch < descriptor.epoch {
            atoll_base::cov_mark!("a descriptor changed during bootstrap");
            // The replica starts with its initial range; only its log changes that.
            if (&known.start, &known.end) != (&descriptor.start, &descriptor.end)
                && self.bootstrap_replicas.reshaped.insert(known.shard)
                && known.parent.is_none()
            {
                let held = Held::described(known);
                records::put_held(&mut self.turn.applied, known.shard, &held);
            }
            // Its group needs its vote until it has committed the removal.
            let node = self.turn.config.node;
            if is_initial_member(known, node) && !is_initial_member(&descriptor, node) {
                self.bootstrap_replicas.removed.insert(known.shard);
            }
            records::put_descriptor(&mut self.turn.applied, &descriptor);
            *known = descriptor;
        }
    }

    /// Creates the replicas whose initial configuration is now persisted.
    pub(crate) fn finish_bootstrap(&mut self, shards: Vec<ShardId>) {
        for shard in shards {
            self.bootstrap_replicas.reshaped.remove(&shard);
            let Some(descriptor) = self.bootstrap_replicas.waiting.remove(&shard) else { continue };
            tracing::debug!(shard = shard.0, "replica bootstrapped");
            if let Err(e) = self.create(descriptor) {
                tracing::error!(shard = shard.0, error = %e, "replica can't be created");
            }
            self.bootstrap_replicas.removed.remove(&shard);
        }
    }
}
