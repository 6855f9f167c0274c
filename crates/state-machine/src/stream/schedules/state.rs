//! The state of one schedule.

use atoll_api::NewMessage;
use atoll_api::schedule::{DUE_HEADER, Occurrence, SCHEDULE_HEADER, Schedule, ScheduleStatus};
use atoll_api::unused_times::UnusedTimes;
use atoll_base::codec::{DecodeError, Reader, Writer};
use atoll_base::{Code, Failure, Retry};
use bytes::Bytes;

use crate::shares::{User, read_head, write_head};

const VERSION: u8 = 1;

/// A schedule and what it has done.
#[derive(Clone, Debug)]
pub struct ScheduleState {
    /// What was set.
    pub schedule: Schedule,
    /// The user who has changed it last, if that user has a share.
    pub(crate) owner: Option<User>,
    /// A serial number of the shard, which changes with everything else.
    pub version: u64,
    /// The times for which it may still publish.
    pub unused: UnusedTimes,
    /// When it has last published or skipped an occurrence, milliseconds since 1970.
    pub advanced_at: u64,
    /// The occurrence that it has published last, and the offset of that message.
    pub(crate) last: Option<(Occurrence, u64)>,
    /// The occurrences that it has published.
    pub published: u64,
    /// The occurrences that it has left out.
    pub skipped: u64,
    /// Whether it is paused. The record of format 5 lacks this field and the following ones.
    pub is_paused: bool,
    /// Whether it could not publish at its last step, although the stream had room.
    pub(crate) is_blocked: bool,
    /// When the leader must look at it. No unused occurrence is earlier, unless it is late.
    pub(crate) due: u64,
    /// The time by which `due` was worked out.
    pub(crate) planned_at: u64,
    pub(crate) message_record: MessageRecord,
}

/// The state of the record that holds a schedule's message in the index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum MessageRecord {
    Unwritten,
    /// The record can be read. The number is the cost of the schedule.
    Intact(u64),
    /// The record is damaged, and the number is the cost that the schedule had. It now has an empty
    /// message, which it never publishes.
    Lost(u64),
}

/// Formats a time in RFC 3339. It has milliseconds, so it differs from all regular occurrences.
pub(crate) fn utc_text(ms: u64) -> String {
    // The years of this calculation begin in March, and repeat after 400 years.
    let days = ms / 86_400_000 + 719_468;
    let day_of_era = days % 146_097;
    let year_of_era =
        (day_of_era - day_of_era / 1460 + day_of_era / 36_524 - day_of_era / 146_096) / 365;
    let day_of_year = day_of_era - (365 * year_of_era + year_of_era / 4 - year_of_era / 100);
    let months = (5 * day_of_year + 2) / 153;
    let day = day_of_year - (153 * months + 2) / 5 + 1;
    let month = (months + 2) % 12 + 1;
    let year = days / 146_097 * 400 + year_of_era + u64::from(month <= 2);
    format!(
        "{year:04}-{month:02}-{day:02}T{:02}:{:02}:{:02}.{:03}+00:00",
        ms / 3_600_000 % 24,
        ms / 60_000 % 60,
        ms / 1000 % 60,
        ms % 1000
    )
}

/// The message that a schedule publishes for the time with this text.
pub(crate) fn message_for(name: &Bytes, schedule: &Schedule, time: &str) -> NewMessage {
    let mut message = schedule.message.clone();
    message.headers.push((SCHEDULE_HEADER.into(), name.clone()));
    message.headers.push((DUE_HEADER.into(), Bytes::copy_from_slice(time.as_bytes())));
    message
}

impl ScheduleState {
    /// A schedule that is set at `now`.
    #[must_use]
    pub fn new(schedule: Schedule, version: u64, now: u64) -> Self {
        let unused = UnusedTimes::new(now);
        Self {
            schedule,
            owner: None,
            version,
            unused,
            advanced_at: 0,
            last: None,
            published: 0,
            skipped: 0,
            is_paused: false,
            is_blocked: false,
            due: u64::MAX,
            planned_at: 0,
            message_record: MessageRecord::Unwritten,
        }
    }

    /// Its status, without what only the leader knows: its next times and its problem.
    #[must_use]
    pub fn status(&self, name: Bytes) -> ScheduleStatus {
        let mut status = ScheduleStatus::new(name, self.schedule.clone());
        status.last = self.last.as_ref().map(|(last, _)| last.clone());
        status.published = self.published;
        status.skipped = self.skipped;
        status.is_paused = self.is_paused;
        status
    }

    pub(crate) fn cost(&self) -> u64 {
        match self.message_record {
            MessageRecord::Unwritten => self.schedule.cost(),
            MessageRecord::Intact(cost) | MessageRecord::Lost(cost) => cost,
        }
    }

    /// Fails if its message is lost.
    pub(crate) fn check_intact(&self, stream: &[u8], name: &[u8]) -> Result<(), Failure> {
        let MessageRecord::Lost(_) = self.message_record else { return Ok(()) };
        let text = format!(
            "the message of schedule {} of stream {} is damaged: set the schedule again",
            name.escape_ascii(),
            stream.escape_ascii()
        );
        Err(Failure::new(Code::Damaged, text).with_retry(Retry::Never))
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        self.schedule.encode(write_head(&mut w, VERSION, self.owner.as_ref()));
        self.unused.encode(w.varint(self.version));
        w.optional(self.last.as_ref(), |w, (last, offset)| w.field(last).varint(*offset));
        w.varint(self.published).varint(self.skipped).varint(self.advanced_at);
        w.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        // Copy the bytes, or the message would keep a log entry or a block of the engine in memory.
        let mut r = Reader::new(Bytes::copy_from_slice(bytes));
        let (_, owner) = read_head(&mut r, VERSION, "version of a schedule's record")?;
        let state = Self {
            schedule: Schedule::decode(&mut r)?,
            owner,
            version: r.varint("version of a schedule")?,
            unused: UnusedTimes::decode(&mut r)?,
            last: r.optional("last", |r, _| Ok((Occurrence::decode(r)?, r.varint("offset")?)))?,
            published: r.varint("published")?,
            skipped: r.varint("skipped")?,
            advanced_at: r.varint("time of the last step")?,
            is_paused: false,
            is_blocked: false,
            due: u64::MAX,
            planned_at: 0,
            message_record: MessageRecord::Unwritten,
        };
        r.finish("schedule").map(|()| state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_of_an_extra_run_is_in_rfc_3339() {
        assert_eq!(utc_text(0), "1970-01-01T00:00:00.000+00:00");
        assert_eq!(utc_text(1_709_251_199_007), "2024-02-29T23:59:59.007+00:00");
    }

    #[test]
    fn fuzz_record_of_schedule() {
        atoll_fuzz::check(|bytes| ScheduleState::decode(&bytes));
    }
}
