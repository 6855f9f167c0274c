//! Hands out the messages of a pull consumer that have used up their deliveries, so that a gateway
//! reports each of them at least once. Since format 4.
//!
//! ```text
//!   last wait ──ends──> used up ──Report claims──> last wait again ──Report confirms──> reported
//! ```
//!
//! Of several gateways, one gets the claim. If it stops, the wait ends again and another one does.

use atoll_api::pull_op::{REPORT_WAIT_MS, REPORTED_MAX};
use atoll_api::pull_query::PullResponse;
use atoll_base::{Timestamp, injected_bug};

use super::commands::Names;
use super::state::REPORTED;
use crate::stop::{Stop, check_count};
use crate::stream::consumers::consumer::{Open, SentMessage};
use crate::stream::consumers::delay::Now;
use crate::stream::state::StreamState;

impl StreamState {
    /// Applies [`PullOp::Report`](atoll_api::pull_op::PullOp::Report).
    pub(crate) fn report(
        &mut self,
        names: Names<'_>,
        reported: &[u64],
        now: Now,
    ) -> Result<Vec<(u64, u64)>, Stop> {
        check_count("offsets", reported.len(), REPORTED_MAX)?;
        self.note_active(names.consumer, now);
        let now = now.latest;
        let keeps_them = self.follows_consumers();
        for &offset in reported {
            let (found, pull) = self.pull_consumer(names)?;
            let sent = found.sent(offset).filter(|it| pull.exhausted.contains(&(it.due, offset)));
            let Some(SentMessage { sequence, deliveries, .. }) = sent else { continue };
            let found = self.consumer_mut(names)?;
            match keeps_them || injected_bug!(ReportedMessageKept) {
                true => found.replace(offset, Open::sent(REPORTED, sequence, deliveries)),
                false => found.settle(offset),
            }
        }
        let pull = self.pull_consumer(names)?.1;
        let over = pull.unreported().take_while(|(due, _)| *due <= pull.time(now));
        let over: Vec<u64> = over.take(REPORTED_MAX).map(|(_, offset)| offset).collect();
        let until = pull.time(Timestamp(now.0.saturating_add(REPORT_WAIT_MS)));
        let (found, mut claimed) = (self.consumer_mut(names)?, Vec::new());
        for offset in over {
            let Some(SentMessage { sequence, deliveries, .. }) = found.sent(offset) else {
                continue;
            };
            found.replace(offset, Open::sent(until, sequence, deliveries));
            claimed.push((offset, deliveries));
        }
        Ok(claimed)
    }

    /// Answers [`PullQuery::NextReport`](atoll_api::pull_query::PullQuery::NextReport).
    pub(crate) fn next_report(&self, names: Names<'_>, now: Now) -> Result<PullResponse, Stop> {
        let pull = self.pull_consumer(names)?.1;
        let now = pull.steady_stamp(now);
        // If the clock has gone back, the command that follows corrects the lag.
        let left = |(due, _): (Timestamp, u64)| match now < pull.active_at {
            true => 0,
            false => due.0.saturating_sub(pull.time(now).0),
        };
        Ok(PullResponse::NextReport(pull.unreported().next().map(left)))
    }
}
