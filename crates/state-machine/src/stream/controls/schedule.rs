//! The state of one schedule.

use atoll_api::NewMessage;
use atoll_api::schedule::{DUE_HEADER, Occurrence, SCHEDULE_HEADER, Schedule};
use atoll_api::unused_times::UnusedTimes;
use atoll_base::codec::{DecodeError, Reader, Writer};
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
    /// Those that it has left out.
    pub skipped: u64,
}

/// The message that a schedule publishes for the time with this text.
pub(super) fn message_for(name: &Bytes, schedule: &Schedule, time: &str) -> NewMessage {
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
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        self.schedule.encode(write_head(&mut w, VERSION, self.owner.as_ref()));
        self.unused.encode(w.varint(self.version));
        w.optional(self.last.as_ref(), |w, (last, offset)| w.field(last).varint(*offset));
        w.varint(self.published).varint(self.skipped).varint(self.advanced_at);
        w.finish()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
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
        };
        r.finish("schedule").map(|()| state)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_record_of_schedule() {
        atoll_fuzz::check(|bytes| ScheduleState::decode(&bytes));
    }
}
