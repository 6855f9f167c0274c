//! The description of every command. No match here has a wildcard, so a new command does not
//! compile until it is described.
//!
//! Never change the `target` or the format of a released command. The state machine reads both
//! while it applies the log, so replicas of different builds would come to differ.

#![deny(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]

use atoll_base::Feature;
use bytes::Bytes;

use super::{Description, Proposer, Right, Space, Target, Waits};
use crate::command::{CommitOnceOp, GuardedOp, IntentOp, Op, PartKey, PutOp, TxnOp, TxnStep};
use crate::control_op::ControlOp;
use crate::history_op::HistoryOp;
use crate::lease_op::LeaseOp;
use crate::load_op::{LoadData, LoadOp};
use crate::lock_op::{AcquireOp, LockOp};
use crate::pull_load::PullLoad;
use crate::pull_op::PullOp;
use crate::queue_op::QueueOp;
use crate::resource::Resource;
use crate::stream_op::{DeliveryId, StreamOp, WorkerReport, WorkerState, stream_home};

const LEADER_EXPIRES: Proposer = Proposer::Leader("proposes expiries");
const LEADER_RESHAPES: Proposer = Proposer::Leader("proposes splits and merges");

impl Op {
    /// Returns the properties of the command. The time is linear in the steps of a transaction.
    #[must_use]
    pub fn describe(&self) -> Description<'_> {
        match self {
            Self::Put(put) => Description { is_allowed_in_jobs: true, ..Description::put(put) },
            Self::ExpiringPut(put, expiry) => Description {
                feature: Some(Feature::Format3),
                expiry: Some(*expiry),
                ..Description::put(put)
            },
            Self::PutSeries(series) => Description {
                right: Right::Write,
                feature: Some(Feature::PutSeries),
                expiry: series.expiry,
                earlier_values: &series.earlier_values,
                ..Description::new("series of puts", Target::Put(&series.last))
            },
            Self::Increment(op) => Description {
                right: Right::ReadWrite,
                extension: Some(Feature::Format5),
                ..Description::new("increments", Target::Put(&op.put))
            },
            Self::Delete(delete) => Description {
                right: if delete.prev_kv { Right::ReadWrite } else { Right::Write },
                space: Space::DeletesKeys,
                is_allowed_leaderless: true,
                ..Description::internal_too("deletes", Target::Delete(delete))
            },
            Self::Txn(txn) => Description::txn(txn),
            Self::EtcdTxn(txn) => Description::etcd_txn(txn),
            Self::EtcdRangeTxn(txn) => {
                Description::etcd_txn(txn).extended_by(Feature::WholeEtcdRanges)
            }
            Self::Guarded(guarded) => Description::guarded(guarded),
            Self::Intent(op) => Description::intent(op),
            Self::CommitOnce(commit) => Description::commit_once(commit),
            Self::Lease(op) => Description::lease(op),
            Self::OwnedGrant(owned) => Description {
                extension: Some(Feature::LeaseOwners),
                ..Description::lease(&owned.grant)
            },
            Self::Owned(it) => it.op.describe().extended_by(Feature::ResourceOwners),
            Self::Lock(op) => Description::lock(op),
            Self::Stream(op) => op.describe(),
            Self::Load(load) => Description::load(load),
            Self::LoadLease(_) => Description {
                feature: Some(Feature::Format2),
                extension: Some(Feature::Format3),
                ..Description::new("bulk loads", Target::Shard)
            },
            Self::Compact { .. } => Description {
                right: Right::Write,
                space: Space::Frees,
                ..Description::internal_too("history", Target::Shard)
            },
            Self::ExpireSessions { .. } => Description {
                proposer: LEADER_EXPIRES,
                ..Description::internal_too("history", Target::Shard)
            },
            Self::ExpireKeys => Description {
                space: Space::DeletesKeys,
                ..Description::by_leader(Feature::Format3, LEADER_EXPIRES)
            },
            Self::DropHistory => Description::by_leader(Feature::Format3, LEADER_EXPIRES),
            Self::UpgradeRules => Description::by_leader(Feature::Format3, LEADER_EXPIRES),
            Self::UseFormat4Rules => Description::by_leader(Feature::Format4, LEADER_EXPIRES),
            Self::History(op) => op.describe(),
            Self::Marks(_) => Description {
                feature: Some(Feature::MarkSweeps),
                space: Space::Frees,
                ..Description::internal_too("guards", Target::Shard)
            },
            Self::Split(_) => Description::by_leader(Feature::Format2, LEADER_RESHAPES),
            Self::Merge(_) => Description::by_leader(Feature::Format2, LEADER_RESHAPES),
        }
    }

    /// Returns the name of the command in the slow log and in metrics.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Put(_) | Self::ExpiringPut(..) | Self::PutSeries(_) => "Put",
            Self::Increment(_) => "Increment",
            Self::Delete(_) => "Delete",
            Self::Txn(_)
            | Self::EtcdTxn(_)
            | Self::EtcdRangeTxn(_)
            | Self::Intent(_)
            | Self::CommitOnce(_) => "Txn",
            Self::Guarded(guarded) => guarded.op.name(),
            Self::Owned(owned) => owned.op.name(),
            Self::Load(_) | Self::LoadLease(_) => "Load",
            Self::Lease(_) | Self::OwnedGrant(_) => "Lease",
            Self::Lock(LockOp::Acquire(_)) => "Acquire",
            Self::Lock(_) => "Lock",
            Self::Stream(
                StreamOp::Publish { .. }
                | StreamOp::Pull { op: PullOp::Publish(_), .. }
                | StreamOp::Queue {
                    op: QueueOp::PublishAt { .. } | QueueOp::PublishNamed(_), ..
                },
            ) => "Publish",
            Self::Stream(
                StreamOp::Ack(_)
                | StreamOp::Nak { .. }
                | StreamOp::Fail { .. }
                | StreamOp::Reject { .. }
                | StreamOp::Postpone { .. },
            ) => "Ack",
            Self::Stream(_) => "Stream",
            Self::Compact { .. }
            | Self::ExpireSessions { .. }
            | Self::ExpireKeys
            | Self::DropHistory
            | Self::UpgradeRules
            | Self::UseFormat4Rules
            | Self::History(_)
            | Self::Marks(_)
            | Self::Split(_)
            | Self::Merge(_) => "Other",
        }
    }
}

impl StreamOp {
    /// Returns the properties of the command.
    #[must_use]
    pub fn describe(&self) -> Description<'_> {
        let base = |right, partition_right, space| Description {
            right,
            partition_right,
            space,
            feature: Some(Feature::Format2),
            is_allowed_in_catalog: true,
            ..Description::new("streams", Target::Stream(self.stream()))
        };
        let read_write = |space| base(Right::ReadWrite, Right::ReadWrite, space);
        let ends = |delivery: &DeliveryId, extension| Description {
            extension,
            resource: Some(Resource::Delivery(delivery.clone())),
            ..read_write(Space::Frees)
        };
        let timer = || Description {
            proposer: LEADER_EXPIRES,
            ..base(Right::Write, Right::Root, Space::Grows)
        };
        match self {
            Self::Create { .. } => Description {
                creates_stream: true,
                // Backups leave keyspace `system` out.
                is_allowed_in_catalog: false,
                ..base(Right::Write, Right::Root, Space::Grows)
            },
            Self::Delete { stream } => Description {
                resource: Some(Resource::Stream(stream.clone())),
                ..base(Right::DeleteStream(stream), Right::Root, Space::Frees)
            },
            Self::Publish { stream, messages } => Description {
                messages,
                resource: Some(Resource::Tail(stream.clone())),
                ..base(Right::Write, Right::Write, Space::Grows)
            },
            Self::Join(join) => Description {
                lease: Some(join.worker.lease),
                attaches_to_lease: true,
                extension: match join.may_lapse {
                    _ if join.is_runner => Some(Feature::WorkerOptions),
                    true => Some(Feature::LapsedDeliveries),
                    false => join.reports.then_some(Feature::Format4),
                },
                takes_memory: true,
                ..read_write(Space::Grows)
            },
            Self::Report(WorkerReport { stream, consumer, worker, state, .. }) => Description {
                extension: Some(Feature::Format4),
                lease: Some(worker.lease),
                resource: (*state == WorkerState::Crashed)
                    .then(|| Resource::Workers(stream.clone(), consumer.clone())),
                ..read_write(Space::Frees)
            },
            Self::Leave { stream, consumer, worker } => Description {
                lease: Some(worker.lease),
                resource: Some(Resource::Workers(stream.clone(), consumer.clone())),
                ..read_write(Space::Frees)
            },
            Self::Ack(delivery) | Self::Nak { delivery, .. } => ends(delivery, None),
            Self::Fail { delivery, .. } => ends(delivery, Some(Feature::JobErrors)),
            Self::Reject { delivery, .. } => ends(delivery, Some(Feature::RejectedJobs)),
            Self::Postpone { delivery, .. } => ends(delivery, Some(Feature::PostponedJobs)),
            Self::EndBackoff { .. } => timer(),
            Self::EndHold { delivery, .. } => {
                Description { resource: Some(Resource::Delivery(delivery.clone())), ..timer() }
            }
            Self::DeleteConsumer { .. } => read_write(Space::Frees),
            Self::Update { .. } => {
                Description { extension: Some(Feature::Format3), ..read_write(Space::Frees) }
            }
            Self::Redrive { stream, .. } => Description {
                extension: Some(Feature::Redrives),
                resource: Some(Resource::Tail(stream.clone())),
                ..read_write(Space::Grows)
            },
            Self::Queue { stream, op } => Description::queue(stream, op),
            Self::Pull { stream, op } => Description::pull(stream, op),
            Self::Control { stream, op, .. } => Description::control(stream, op),
        }
    }
}

impl<'a> Description<'a> {
    /// The strictest properties: the command needs `root`, is refused on a full disk, and is
    /// admitted only by the keyspaces of users that have a leader.
    fn new(family: &'static str, target: Target<'a>) -> Self {
        Self {
            family,
            target,
            right: Right::Root,
            partition_right: Right::Root,
            guards: &[],
            feature: None,
            extension: None,
            proposer: Proposer::Client,
            space: Space::Grows,
            waits: Waits::ForDelayAndLocks,
            resource: None,
            lease: None,
            attaches_to_lease: false,
            expiry: None,
            earlier_values: &[],
            messages: &[],
            conditional_messages: &[],
            only_replaces: false,
            creates_stream: false,
            takes_memory: false,
            needs_whole_range: false,
            is_allowed_in_catalog: false,
            is_allowed_in_jobs: false,
            is_allowed_leaderless: false,
        }
    }

    /// As [`Self::new`], but the keyspaces of the catalog and of jobs admit the command too.
    fn internal_too(family: &'static str, target: Target<'a>) -> Self {
        Self { is_allowed_in_catalog: true, is_allowed_in_jobs: true, ..Self::new(family, target) }
    }

    /// The description of a command that wraps this one. It needs the newer of both formats.
    fn extended_by(self, feature: Feature) -> Self {
        let newer = self.extension.filter(|own| own.format() > feature.format());
        Self { extension: newer.or(Some(feature)), ..self }
    }

    fn by_leader(feature: Feature, proposer: Proposer) -> Self {
        Self { feature: Some(feature), proposer, ..Self::new(feature.name(), Target::Shard) }
    }

    fn put(put: &'a PutOp) -> Self {
        Self {
            right: if put.prev_kv { Right::ReadWrite } else { Right::Write },
            lease: put.lease,
            attaches_to_lease: true,
            is_allowed_leaderless: true,
            ..Self::new("puts", Target::Put(put))
        }
    }

    fn txn(txn: &'a TxnOp) -> Self {
        let feature = if txn.counts_keys() {
            Some(Feature::Format2)
        } else {
            txn.has_stream_steps().then_some(Feature::Format2)
        };
        let (space, waits) = match ack_count(txn) {
            0 if only_deletes(txn) => (Space::DeletesKeys, Waits::ForDelayAndLocks),
            0 => (Space::Grows, Waits::ForDelayAndLocks),
            1 => (Space::Frees, Waits::ForDelayAndLocks),
            // A lock refuses it with `Conflict`, so that a worker can send the other acks alone.
            2.. => (Space::Frees, Waits::ForDelay),
        };
        Self {
            right: Right::Write,
            partition_right: Right::Write,
            feature,
            extension: newer_steps(txn),
            space,
            waits,
            ..Self::internal_too("transactions", Target::Txn(txn))
        }
    }

    fn etcd_txn(txn: &'a TxnOp) -> Self {
        Self {
            is_allowed_in_catalog: false,
            is_allowed_in_jobs: false,
            ..Self::txn(txn).extended_by(Feature::Format6)
        }
    }

    fn guarded(guarded: &'a GuardedOp) -> Self {
        let write = guarded.op.describe();
        Self {
            family: "guards",
            guards: &guarded.guards,
            waits: Waits::ForDelayAndLocks,
            is_allowed_leaderless: false,
            ..write
        }
    }

    fn intent(op: &'a IntentOp) -> Self {
        let step = |target, key| Self {
            right: Right::Part(key),
            partition_right: Right::Part(key),
            feature: Some(Feature::Format2),
            waits: Waits::Never,
            ..Self::internal_too("transactions", target)
        };
        match op {
            IntentOp::Prepare { key, part, guards, .. }
            | IntentOp::Commit { anchor: PartKey { key, .. }, part, guards, .. } => Self {
                partition_right: Right::Write,
                guards,
                extension: newer_steps(part),
                space: match part {
                    _ if ack_count(part) > 0 => Space::Frees,
                    // A delete must pass a full disk, also if it has keys or a lock in another shard.
                    _ if only_deletes(part) => Space::DeletesKeys,
                    _ if !guards.is_empty() && *part == TxnOp::default() => Space::DeletesKeys,
                    _ => Space::Grows,
                },
                ..step(Target::Part(part), key)
            },
            IntentOp::Resolve { key, time: Some(_), .. } => Self {
                space: Space::Frees,
                extension: Some(Feature::Format4),
                ..step(Target::Shard, key)
            },
            IntentOp::OutcomeFor { key, .. } => Self {
                space: Space::Frees,
                extension: Some(Feature::ResourceOwners),
                ..step(Target::Shard, key)
            },
            IntentOp::Resolve { key, .. }
            | IntentOp::Outcome { key, .. }
            | IntentOp::Forget { key, .. } => {
                Self { space: Space::Frees, ..step(Target::Shard, key) }
            }
        }
    }

    /// Only gateways send this command, as `root`, and they check their caller's guards.
    fn commit_once(commit: &'a CommitOnceOp) -> Self {
        let is_alone = commit.intents.is_empty();
        let space = match &commit.part {
            part if only_deletes(part) => Space::DeletesKeys,
            part if ack_count(part) > 0 => Space::Frees,
            // All its steps are prepared, such as an ack in a partition.
            part if !is_alone && *part == TxnOp::default() => Space::Frees,
            _ => Space::Grows,
        };
        Self {
            feature: Some(Feature::Format2),
            extension: match commit.stores_results {
                true => Some(Feature::StoredCommitResults),
                false => newer_steps(&commit.part).or(Some(Feature::Format3)),
            },
            space,
            // Without prepared parts, it would outrun a snapshot if it did not wait.
            waits: if is_alone { Waits::ForDelay } else { Waits::Never },
            is_allowed_in_jobs: true,
            ..Self::new("transactions", Target::Part(&commit.part))
        }
    }

    fn lease(op: &'a LeaseOp) -> Self {
        let base = |lease, right| Self {
            lease,
            right,
            needs_whole_range: true,
            takes_memory: matches!(op, LeaseOp::Grant { .. } | LeaseOp::GrantCopy { .. }),
            ..Self::internal_too("leases", Target::Shard)
        };
        match op {
            LeaseOp::Grant { id, .. } => {
                Self { partition_right: Right::ReadWrite, ..base(*id, Right::Member) }
            }
            LeaseOp::GrantCopy { id, start, .. } => Self {
                target: Target::Name(start),
                feature: Some(Feature::Format2),
                ..base(*id, Right::Member)
            },
            LeaseOp::Revoke { id } => Self {
                partition_right: Right::ReadWrite,
                space: Space::DeletesKeys,
                ..base(Some(*id), Right::RevokeLease(*id))
            },
            // Only the leader has the timers; a client could end a live lease (known failure T28).
            LeaseOp::Expire { id, .. } => Self {
                proposer: LEADER_EXPIRES,
                space: Space::DeletesKeys,
                ..base(Some(*id), Right::Root)
            },
        }
    }

    fn lock(op: &'a LockOp) -> Self {
        let base = |lease| Self {
            right: Right::Write,
            lease,
            is_allowed_in_catalog: true,
            ..Self::new("locks", op.lock().map_or(Target::Shard, Target::Name))
        };
        match op {
            LockOp::Acquire(AcquireOp { claim, .. }) => {
                Self { attaches_to_lease: true, takes_memory: true, ..base(Some(claim.session)) }
            }
            // It must not overtake its request, which may still wait for the check of the lease.
            LockOp::Cancel(claim) => {
                Self { attaches_to_lease: true, space: Space::Frees, ..base(Some(claim.session)) }
            }
            LockOp::Release { lock, session, token } => Self {
                space: Space::Frees,
                resource: Some(Resource::Lock(lock.clone(), *token)),
                ..base(Some(*session))
            },
            LockOp::Proclaim { session, .. } => Self { takes_memory: true, ..base(Some(*session)) },
            LockOp::SetSemaphore { limit, .. } => Self { takes_memory: *limit > 0, ..base(None) },
            LockOp::ExpireWait { .. } | LockOp::EndDelay { .. } => {
                Self { proposer: LEADER_EXPIRES, ..base(None) }
            }
            LockOp::RaiseFence { .. } => Self {
                right: Right::Root,
                proposer: Proposer::Leader("raises the minimum fencing token"),
                ..base(None)
            },
        }
    }

    fn queue(stream: &'a Bytes, op: &'a QueueOp) -> Self {
        let base = |right, space| Self {
            right,
            partition_right: right,
            space,
            feature: Some(Feature::Format2),
            extension: Some(Feature::QueuedJobs),
            resource: Some(Resource::Tail(stream_home(stream))),
            is_allowed_in_catalog: true,
            ..Self::new("streams", Target::Stream(stream))
        };
        let named =
            |space| Self { extension: Some(Feature::NamedJobs), ..base(Right::ReadWrite, space) };
        match op {
            QueueOp::Cancel(job) | QueueOp::Purge { from: job, .. } => {
                Self { extension: Some(job.feature()), ..base(Right::ReadWrite, Space::Frees) }
            }
            QueueOp::RunNow(job) => {
                Self { extension: Some(job.feature()), ..base(Right::ReadWrite, Space::Grows) }
            }
            QueueOp::PublishAt { messages, .. } => {
                Self { messages, ..base(Right::Write, Space::Grows) }
            }
            QueueOp::PublishNamed(job) => Self {
                messages: std::slice::from_ref(&job.message),
                only_replaces: !job.may_grow,
                ..named(Space::Grows)
            },
            QueueOp::CancelNamed(_) => named(Space::Frees),
        }
    }

    fn pull(stream: &'a Bytes, op: &'a PullOp) -> Self {
        let extension = if let PullOp::Configure { extras, .. } = op
            && let Some(feature) = extras.extension()
        {
            Some(feature)
        } else {
            Some(Feature::JetStream)
        };
        let base = |right, space| Self {
            right,
            space,
            feature: Some(Feature::Format2),
            extension,
            ..Self::new("streams", Target::Stream(stream))
        };
        match op {
            PullOp::Configure { creates: true, .. } => {
                Self { creates_stream: true, ..base(Right::Write, Space::Grows) }
            }
            PullOp::CreateAt { .. } => Self {
                creates_stream: true,
                extension: Some(Feature::Format6),
                ..base(Right::Write, Space::Grows)
            },
            PullOp::Publish(messages) => Self {
                extension: match messages.iter().any(|it| it.subject_filter.is_some()) {
                    true => Some(Feature::Format6),
                    false => extension,
                },
                conditional_messages: messages,
                resource: Some(Resource::Tail(stream.clone())),
                ..base(Right::Write, Space::Grows)
            },
            PullOp::PutConsumer { .. } => {
                Self { takes_memory: true, ..base(Right::ReadWrite, Space::Grows) }
            }
            PullOp::Configure { creates: false, .. }
            | PullOp::Remove { .. }
            | PullOp::Take { .. }
            | PullOp::Settle { .. } => base(Right::ReadWrite, Space::Frees),
            PullOp::SettleDated { .. } | PullOp::TakeDated { .. } => {
                Self { extension: Some(Feature::Format6), ..base(Right::ReadWrite, Space::Frees) }
            }
            PullOp::AllowTtl => {
                Self { extension: Some(Feature::Format5), ..base(Right::ReadWrite, Space::Frees) }
            }
            PullOp::Report { .. } => Self {
                extension: Some(Feature::UsedUpReports),
                ..base(Right::ReadWrite, Space::Frees)
            },
        }
    }

    fn control(stream: &'a Bytes, op: &'a ControlOp) -> Self {
        // Stopping the work must be possible when a disk or a quota is full.
        let base = Self {
            right: Right::ReadWrite,
            partition_right: Right::ReadWrite,
            space: Space::Frees,
            feature: Some(Feature::Format2),
            extension: Some(Feature::Format5),
            ..Self::new("streams", Target::Stream(stream))
        };
        match op {
            ControlOp::Pause(_)
            | ControlOp::Resume
            | ControlOp::Limit(_)
            | ControlOp::DeleteSchedule => base,
            ControlOp::SetSchedule(_) => Self { space: Space::Grows, takes_memory: true, ..base },
            ControlOp::PauseSchedule | ControlOp::ResumeSchedule => {
                Self { extension: Some(Feature::StoredSchedules), ..base }
            }
            ControlOp::RunSchedule => Self {
                extension: Some(Feature::StoredSchedules),
                resource: Some(Resource::Tail(stream.clone())),
                space: Space::Grows,
                ..base
            },
            ControlOp::AdvanceBatch(_) => Self {
                proposer: Proposer::Leader("advances a schedule"),
                ..Self::control(stream, &ControlOp::RunSchedule)
            },
            ControlOp::Wake => Self { proposer: LEADER_EXPIRES, ..base },
            ControlOp::Advance(_) => Self {
                proposer: Proposer::Leader("advances a schedule"),
                resource: Some(Resource::Tail(stream.clone())),
                space: Space::Grows,
                ..base
            },
        }
    }

    fn load(load: &'a LoadOp) -> Self {
        let is_for_jetstream = matches!(
            &load.data,
            LoadData::Messages { messages, .. } if PullLoad::of(messages).is_some()
        );
        let extension =
            PullLoad::extension(&load.data).or(is_for_jetstream.then_some(Feature::JetStream));
        Self {
            feature: Some(Feature::Format2),
            extension,
            ..Self::new("bulk loads", Target::Shard)
        }
    }
}

/// The feature of the first step among those of the newest format.
fn newer_steps(txn: &TxnOp) -> Option<Feature> {
    let mut newest: Option<Feature> = None;
    txn.for_each_step(|step| {
        let feature = step.describe().feature;
        if feature.map(Feature::format) > newest.map(Feature::format) {
            newest = feature;
        }
    });
    newest
}

/// Whether the transaction deletes keys and writes none.
fn only_deletes(txn: &TxnOp) -> bool {
    let mut writes = txn.own_steps().filter(|step| !matches!(step, TxnStep::Range(_))).peekable();
    writes.peek().is_some() && writes.all(|step| matches!(step, TxnStep::Delete(_)))
}

/// The number of steps of a transaction that only ends deliveries; 0 for any other.
fn ack_count(txn: &TxnOp) -> usize {
    let is_ack = |step: &TxnStep| matches!(step, TxnStep::Stream(it) if it.delivery().is_some());
    if txn.otherwise.is_empty() && txn.then.iter().all(is_ack) { txn.then.len() } else { 0 }
}

impl HistoryOp {
    fn describe(&self) -> Description<'_> {
        let frees = |feature| Description {
            feature: Some(feature),
            space: Space::Frees,
            ..Description::new("history", Target::Shard)
        };
        match self {
            Self::Limit(_) => frees(Feature::HistoryLimits),
            Self::SetUndoWindow(_) => frees(Feature::UndoWindows),
            Self::CompactForEtcd(_) => {
                Description { right: Right::Write, ..frees(Feature::Format5) }
            }
            Self::NoteHolds(_) => {
                Description::by_leader(Feature::HoldNotes, Proposer::Leader("notes holds"))
            }
            Self::MoveChanges { .. } => {
                Description::by_leader(Feature::ChangeSegments, LEADER_RESHAPES)
            }
            Self::CorrectTime => {
                Description::by_leader(Feature::Format5, Proposer::Leader("corrects its time"))
            }
            Self::UseFormat5Rules => Description::by_leader(Feature::Format5, LEADER_EXPIRES),
            Self::UseFormat6Rules => Description::by_leader(Feature::Format6, LEADER_EXPIRES),
            Self::UseFormat7Rules => Description::by_leader(Feature::Format7, LEADER_EXPIRES),
            Self::UseFormat8Rules => Description::by_leader(Feature::Format8Rules, LEADER_EXPIRES),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{OwnedOp, StreamStep, StreamUpdate, Token};

    #[test]
    fn transaction_of_acks_alone_passes_a_full_disk() {
        let (stream, consumer) = ("s".into(), "c".into());
        let delivery = DeliveryId { stream, consumer, offset: 1, token: Token(1) };
        let ack = TxnStep::Stream(StreamStep::Ack(delivery));
        let space = |then| Op::Txn(TxnOp { then, ..TxnOp::default() }).describe().space;
        assert_eq!(space(vec![ack.clone(), ack.clone()]), Space::Frees);
        assert_eq!(space(vec![ack, TxnStep::put("k", "v")]), Space::Grows);
    }

    #[test]
    fn wrapped_command_needs_the_format_of_its_content() {
        let cancel = StreamStep::CancelNamed { stream: "s".into(), name: "n".into() };
        let txn = TxnOp { then: vec![TxnStep::Stream(cancel)], ..TxnOp::default() };
        let owned = Op::Owned(Box::new(OwnedOp { user: "a".into(), op: Op::Txn(txn.clone()) }));
        for op in [owned, Op::EtcdTxn(txn)] {
            assert_eq!(op.describe().format(), Feature::NamedJobs.format());
        }
    }

    #[test]
    fn refusal_names_the_first_feature_that_the_format_lacks() {
        let op = StreamOp::Update { stream: "s".into(), update: StreamUpdate::default() };
        let check = |format| op.describe().check_format(format).map_err(|it| it.message);
        let refusal_without = |feature: Feature| check(feature.format_before()).unwrap_err();
        assert!(refusal_without(Feature::Format3).contains("need cluster format 3"));
        assert_eq!(check(Feature::Format3.format()), Ok(()));
        assert_eq!(op.describe().format(), Feature::Format3.format());
    }
}
