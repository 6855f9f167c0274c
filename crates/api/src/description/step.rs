//! The description of each step of a transaction, and the walk over nested steps.

use atoll_base::{Feature, LeaseId};
use bytes::Bytes;

use crate::access::Access;
use crate::command::{DeleteOp, PutOp, TxnOp, TxnStep};
use crate::expiry::Expiry;
use crate::query::{KeyEnd, RangeQuery};
use crate::stream_op::{NewMessage, StreamStep};

/// The properties of one step, without those of the steps that are nested in it.
pub struct StepDescription<'a> {
    /// What the step acts on.
    pub target: StepTarget<'a>,
    /// Whether the caller needs the right to read the target. A change needs the right to write it.
    pub needs_read: bool,
    /// The size of the key and value, or of the message, if the step adds data.
    pub added_bytes: Option<usize>,
    /// Whether the shard refuses the step unless it removes as much as it adds.
    pub only_replaces: bool,
    /// The lease that the step attaches its key to.
    pub lease: Option<LeaseId>,
    /// Whether the key's expiry counts from the time of the log entry.
    pub has_ttl: bool,
    /// Whether many callers are likely to change the key at once.
    pub is_hot: bool,
    /// The feature of the step, if it is newer than transactions.
    pub feature: Option<Feature>,
}

/// What a step acts on, and how.
#[derive(Clone, Copy, Debug)]
pub enum StepTarget<'a> {
    /// It sets this key.
    Set(&'a Bytes),
    /// It removes keys.
    Delete(&'a DeleteOp),
    /// It reads keys.
    Range(&'a RangeQuery),
    /// It changes a stream.
    Stream(&'a StreamStep),
    /// It runs other steps.
    Txn(&'a TxnOp),
}

impl TxnStep {
    /// Returns what the rules about transactions need to know about the step.
    #[inline]
    pub fn describe(&self) -> StepDescription<'_> {
        let on = StepDescription::new;
        match self {
            Self::Put(put) => StepDescription::put(put),
            Self::ExpiringPut(put, expiry) => StepDescription {
                has_ttl: matches!(expiry, Expiry::After(_)),
                feature: Some(Feature::Format5),
                ..StepDescription::put(put)
            },
            Self::Increment(increment) => StepDescription {
                added_bytes: Some(increment.key.len()),
                has_ttl: increment.ttl_ms.is_some(),
                is_hot: true,
                feature: Some(Feature::Format5),
                ..on(StepTarget::Set(&increment.key))
            },
            Self::Delete(it) => {
                StepDescription { needs_read: it.prev_kv, ..on(StepTarget::Delete(it)) }
            }
            Self::Range(query) => on(StepTarget::Range(query)),
            Self::Stream(step) => StepDescription::stream(step),
            Self::Txn(inner) => on(StepTarget::Txn(inner)),
        }
    }

    /// Returns the step's own key or range, and whether it changes them.
    #[inline]
    pub fn keys(&self) -> Option<(Access, &Bytes, &KeyEnd)> {
        match self.describe().target {
            StepTarget::Set(key) => Some((Access::Write, key, &KeyEnd::Single)),
            StepTarget::Delete(delete) => Some((Access::Write, &delete.key, &delete.end)),
            StepTarget::Range(query) => Some((Access::Read, &query.start, &query.end)),
            StepTarget::Stream(_) | StepTarget::Txn(_) => None,
        }
    }

    /// Returns the first key of the step, or the name of its stream.
    pub fn first_key(&self) -> Option<&Bytes> {
        match self.describe().target {
            StepTarget::Set(key) | StepTarget::Delete(DeleteOp { key, .. }) => Some(key),
            StepTarget::Range(query) => Some(&query.start),
            StepTarget::Stream(step) => Some(step.stream()),
            StepTarget::Txn(inner) => inner.first_key(),
        }
    }

    /// Returns the transaction, if the step is a nested one.
    pub fn nested(&self) -> Option<&TxnOp> {
        if let Self::Txn(inner) = self { Some(inner) } else { None }
    }

    /// Returns the step on a stream, if it is one.
    pub fn on_stream(&self) -> Option<&StreamStep> {
        if let Self::Stream(step) = self { Some(step) } else { None }
    }
}

impl<'a> StepDescription<'a> {
    fn new(target: StepTarget<'a>) -> Self {
        Self {
            target,
            needs_read: true,
            added_bytes: None,
            only_replaces: false,
            lease: None,
            has_ttl: false,
            is_hot: false,
            feature: None,
        }
    }

    #[inline]
    fn stream(step: &'a StreamStep) -> Self {
        // The token of a delivery is easy to guess, so only a user who may read can settle one.
        let of = |feature| Self { feature, ..Self::new(StepTarget::Stream(step)) };
        let publish = |message: &NewMessage, feature| Self {
            needs_read: false,
            added_bytes: Some(message.cost() as usize),
            ..of(feature)
        };
        match step {
            StreamStep::Publish { message, .. } => publish(message, None),
            StreamStep::PublishAt { message, .. } => publish(message, Some(Feature::QueuedJobs)),
            StreamStep::Ack(_) => of(None),
            StreamStep::Nak { .. } => of(Some(Feature::Format5)),
            StreamStep::Fail { .. } => of(Some(Feature::JobErrors)),
            StreamStep::Reject { .. } => of(Some(Feature::RejectedJobs)),
            StreamStep::Postpone { .. } => of(Some(Feature::PostponedJobs)),
            StreamStep::Cancel { job, .. } => of(Some(job.feature())),
            // It may cancel a job, so it needs the rights of a cancel.
            StreamStep::PublishNamed { job, .. } => Self {
                added_bytes: Some(job.message.cost() as usize + job.name.len()),
                only_replaces: !job.may_grow,
                ..of(Some(Feature::NamedJobs))
            },
            StreamStep::CancelNamed { .. } | StreamStep::KeepJob { .. } => {
                of(Some(Feature::NamedJobs))
            }
        }
    }

    #[inline]
    fn put(put: &'a PutOp) -> Self {
        Self {
            needs_read: put.prev_kv,
            added_bytes: Some(put.key.len() + put.value.len()),
            lease: put.lease,
            ..Self::new(StepTarget::Set(&put.key))
        }
    }
}

impl TxnOp {
    /// Returns the steps of both branches, without those in nested transactions.
    pub fn own_steps(&self) -> impl Iterator<Item = &TxnStep> {
        self.then.iter().chain(&self.otherwise)
    }

    /// Visits the steps of both branches until `find` has a result. A nested transaction comes just
    /// before its steps. This is not an `Iterator`, which would have to allocate its stack.
    pub fn find_step<'a, T>(
        &'a self,
        find: &mut impl FnMut(&'a TxnStep) -> Option<T>,
    ) -> Option<T> {
        self.own_steps().find_map(|step| find(step).or_else(|| step.nested()?.find_step(find)))
    }

    /// Whether `holds` is true of a step at any depth.
    pub fn any_step(&self, holds: impl Fn(&TxnStep) -> bool) -> bool {
        self.find_step(&mut |step| holds(step).then_some(())).is_some()
    }

    /// Visits all steps in the order of [`Self::find_step`].
    pub fn for_each_step<'a>(&'a self, mut each: impl FnMut(&'a TxnStep)) {
        self.find_step::<()>(&mut |step| {
            each(step);
            None
        });
    }

    /// Counts the compares and steps at all depths.
    pub fn count_parts(&self) -> u64 {
        let mut count = self.compares.len();
        self.for_each_step(|step| count += 1 + step.nested().map_or(0, |it| it.compares.len()));
        count as u64
    }
}
