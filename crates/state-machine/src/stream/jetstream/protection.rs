//! The rules that protect the messages of a stream, whichever API a command comes from. Since
//! format 6. The gateway of NATS checks them first, to refuse a call in JetStream's own words.

use atoll_api::pull_op::{Extras, Keep, PullOp, filters_overlap};
use atoll_api::{StreamOp, StreamOptions};
use atoll_base::{Code, Feature};
use bytes::Bytes;

use crate::step::Step;
use crate::stop::{Stop, check_size, refuse};
use crate::stream::state::StreamState;
use crate::stream::table::{text, updated};

/// The bytes of all pairs of filters that are compared for a new consumer of a work queue.
const COMPARED_BYTES_MAX: u64 = 32 << 20;

impl StreamState {
    /// Whether neither time nor consumers remove messages, because the stream is sealed.
    pub(crate) fn keeps_all(&self, step: &Step<'_, '_>) -> bool {
        step.counters.rules.has(Feature::StreamProtection)
            && self.extras().is_some_and(|it| it.is_sealed)
    }

    /// Refuses a command that would remove protected messages, end their protection, or give the
    /// messages of a work queue to two consumers.
    pub(crate) fn check_protection(&self, op: &StreamOp, step: &Step<'_, '_>) -> Result<(), Stop> {
        let Some(extras) = self.extras() else { return Ok(()) };
        let reason = match op {
            StreamOp::Update { update, .. } if extras.is_sealed => {
                has_lower_limit(updated(self.options, *update), self.options).then_some("is sealed")
            }
            StreamOp::Pull { op, .. } => self.reason_against(op, extras, step)?,
            _ => None,
        };
        reason.map_or(Ok(()), |reason| {
            refuse(Code::PreconditionFailed, format!("stream {} {reason}", text(op.stream())))
        })
    }

    fn reason_against(
        &self,
        op: &PullOp,
        extras: &Extras,
        step: &Step<'_, '_>,
    ) -> Result<Option<&'static str>, Stop> {
        Ok(match op {
            PullOp::Remove { .. } if extras.is_sealed => Some("is sealed"),
            PullOp::Remove { from, before, filter } => {
                let is_delete = filter.is_none() && before.saturating_sub(*from) <= 1;
                let is_purge = filter.is_some() || *from <= self.first;
                let is_allowed =
                    (is_purge || !extras.denies_delete()) && (is_delete || !extras.denies_purge());
                let denies_all = extras.denies_delete() && extras.denies_purge();
                (denies_all || !is_allowed).then_some("denies the removal of messages")
            }
            PullOp::Configure { options, extras: new, creates: false } => {
                let changes_limits = has_lower_limit(*options, self.options)
                    || new.per_subject_max != extras.per_subject_max;
                let cancels = |denies: fn(&Extras) -> bool| denies(extras) && !denies(new);
                if extras.is_sealed && changes_limits {
                    Some("is sealed")
                } else {
                    (cancels(Extras::denies_delete)
                        || cancels(Extras::denies_purge)
                        || new.allows_rollup && new.denies_purge())
                    .then_some("denies the removal of messages, which can't be changed")
                }
            }
            PullOp::PutConsumer { name, options, replaces: None, .. }
                if extras.keep == Keep::UntilAcked && !self.consumers.contains_key(name) =>
            {
                self.has_consumer_for(&options.filters, step)?
                    .then_some("is a work queue, and another consumer gets these subjects")
            }
            _ => None,
        })
    }

    /// Returns whether a consumer gets a subject that the filters select. No filter selects all.
    fn has_consumer_for(&self, own: &[Bytes], step: &Step<'_, '_>) -> Result<bool, Stop> {
        super::search::check_filters(own)?;
        let pull = self.consumers.values().filter_map(|it| it.pull.as_ref());
        let mut others = pull.map(|it| &it.options.filters);
        let pairs = others.clone().flatten().flat_map(|a| own.iter().map(move |b| (a, b)));
        let bytes = pairs.clone().map(|(a, b)| (a.len() + b.len()) as u64).sum();
        step.charge(bytes);
        check_size(
            "the comparison with the filters of other consumers",
            bytes,
            COMPARED_BYTES_MAX,
        )?;
        Ok(others.any(|it| it.is_empty() || own.is_empty())
            || pairs.into_iter().any(|(a, b)| filters_overlap(a, b)))
    }
}

fn has_lower_limit(new: StreamOptions, old: StreamOptions) -> bool {
    let is_lower =
        |new: Option<u64>, old: Option<u64>| new.unwrap_or(u64::MAX) < old.unwrap_or(u64::MAX);
    new.max_bytes < old.max_bytes
        || is_lower(new.max_messages, old.max_messages)
        || is_lower(new.max_age_ms, old.max_age_ms)
}
