//! The ways in which a worker gives a job back: a nak, a rejection and a postponement.

use atoll_api::stream_op::{DELAY_MS_MAX, check_delay};
use atoll_api::{DeliveryId, StreamStep, is_dead_letters};
use atoll_base::{Code, Feature};

use super::consumer::BACKOFF_MAX_MS;
use crate::step::Step;
use crate::stop::{Stop, refuse};
use crate::stream::table::{StreamTable, text};

/// A century. A later due time would not fit the types for dates of all clients.
const PAUSE_MAX_MS: u64 = 100 * DELAY_MS_MAX;

impl StreamTable {
    /// Applies a nak, failure, rejection or postponement that came as a command of its own. The
    /// caller passes it as `verdict`, the form that it has as a step of a transaction, so that both
    /// forms follow the same rules.
    pub(crate) fn give_back(
        &mut self,
        verdict: &StreamStep,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        self.check_verdict(verdict, step)?;
        self.apply_verdict(verdict, step)
    }

    /// Checks `verdict`, which ends a delivery, without changing anything.
    pub(crate) fn check_verdict(
        &self,
        verdict: &StreamStep,
        step: &Step<'_, '_>,
    ) -> Result<(), Stop> {
        verdict.delivery().map_or(Ok(()), |delivery| self.check_held(delivery))?;
        match verdict {
            StreamStep::Postpone { until, .. } => Ok(check_delay(
                "postponement has a delay",
                until.millis_from(step.clock),
                DELAY_MS_MAX,
            )?),
            StreamStep::Reject { delivery, .. } if is_dead_letters(&delivery.stream) => {
                let offset = delivery.offset;
                let stream = text(&delivery.stream);
                let text = format!("message {offset} of {stream} is a dead letter already");
                refuse(Code::InvalidArgument, text)
            }
            _ => Ok(()),
        }
    }

    /// Applies `verdict` without checking it again. Its check may have been at an earlier time, or
    /// under the rules of an earlier format.
    pub(crate) fn apply_verdict(
        &mut self,
        verdict: &StreamStep,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        match verdict {
            StreamStep::Ack(delivery) => self.ack(delivery, step),
            StreamStep::Nak { delivery, pause_ms } => self.nak(delivery, *pause_ms, "", step),
            StreamStep::Fail { delivery, pause_ms, reason } => {
                self.nak(delivery, *pause_ms, reason, step)
            }
            StreamStep::Reject { delivery, reason } => {
                self.fail(delivery, reason, step, |found| found.reject(delivery.offset))
            }
            StreamStep::Postpone { delivery, until } => {
                self.postpone(delivery, until.millis_from(step.clock), step)
            }
            other => Err(step.scope.inconsistent(format!("{other:?} ends no delivery")).into()),
        }
    }

    fn nak(
        &mut self,
        delivery: &DeliveryId,
        pause_ms: Option<u64>,
        reason: &str,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        // Released programs may name any pause, so it is not refused.
        let keeps_pause = step.counters.rules.has(Feature::LongDelays);
        let pause_max = if keeps_pause { PAUSE_MAX_MS } else { BACKOFF_MAX_MS };
        let pause_ms = pause_ms.map(|ms| ms.min(pause_max));
        self.fail(delivery, reason, step, |it| it.fail(delivery.offset, delivery.token, pause_ms))
    }

    fn postpone(
        &mut self,
        delivery: &DeliveryId,
        delay_ms: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), Stop> {
        let DeliveryId { stream, consumer, offset, .. } = delivery;
        self.end_hold(delivery, step)?.postpone(stream, *offset, delay_ms, step);
        self.note_due_time(stream, consumer, step);
        Ok(self.deliver(stream, consumer, step)?)
    }
}
