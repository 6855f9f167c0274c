//! The queries of older backup programs, which expect all of a consumer or of a stream's controls in
//! one response. This module can go with the support for those programs.

use atoll_api::control_op::{SavedControl, SavedSchedule};
use atoll_base::Code;
use bytes::Bytes;

use super::{StreamView, ViewedConsumer};
use crate::stop::{Stop, refuse};
use crate::stream::UNACKNOWLEDGED_MAX;
use crate::stream::consumers::backlog::Backlog;
use crate::stream::records::lookup::Lookup;
use crate::stream::table::text;

impl StreamView {
    /// Completes the offsets of a consumer, for a program from before format 5. It saves them as one
    /// position, which a load must be able to take.
    pub(super) fn with_deferred(
        &self,
        name: &Bytes,
        ((mut info, pull), backlog): (ViewedConsumer, Backlog),
    ) -> Result<ViewedConsumer, Stop> {
        let count = info.unacknowledged.len() as u64 + backlog.count();
        if count > UNACKNOWLEDGED_MAX as u64 {
            let (consumer, name) = (text(&info.name), text(name));
            let text = format!(
                "consumer {consumer} of {name} has {count} waiting messages, this program can save \
                 {UNACKNOWLEDGED_MAX}: use a newer one"
            );
            return refuse(Code::TooLarge, text);
        }
        let view = &*self.view;
        for offset in backlog.offsets(Lookup { scope: &self.scope, reads: &view, name }, 0) {
            info.unacknowledged.push(offset?);
        }
        info.unacknowledged.sort();
        Ok((info, pull))
    }

    /// Lists the controls for a program from before format 6, which must not leave any out.
    pub(super) fn all_controls(&self, stream: &Bytes) -> Result<Vec<SavedControl>, Stop> {
        let mut schedules: Vec<SavedSchedule> = Vec::new();
        while SavedSchedule::fit_in_controls(&schedules) {
            let after = schedules.last().map(|it| it.name.clone()).unwrap_or_default();
            let page = self.schedules(stream, &after)?;
            if page.is_empty() {
                let mut all = self.controls(stream)?;
                all.extend(schedules.into_iter().map(SavedSchedule::into_control));
                return Ok(all);
            }
            schedules.extend(page);
        }
        let text = format!(
            "stream {} has a paused schedule, or more than the {} schedules or 2 MiB that this \
             program can save: use a newer one",
            text(stream),
            SavedSchedule::IN_MEMORY_COUNT_MAX
        );
        refuse(Code::TooLarge, text)
    }
}
