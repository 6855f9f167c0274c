//! The state of one schedule.

use atoll_api::NewMessage;
use atoll_api::schedule::{DUE_HEADER, Occurrence, SCHEDULE_HEADER, Schedule};
use atoll_api::unused_times::UnusedTimes;
use atoll_base::codec::{DecodeError, Reader, Writer};
use bytes::Bytes;

const VERSION: u8 = 1;

/// A schedule and what it has done.
#[derive(Clone, Debug)]
pub struct ScheduleState {
    /// What was set.
    pub schedule: Schedule,
    /// A serial number of the shard, which changes with everything else.
    pub version: u64,
    /// The times for which it may still publish.
    pub unused: UnusedTimes,
    /// The occurrence that it has published last, and the offset of that message.
    pub(crate) last: Option<(Occurrence, u64)>,
    pub(crate) published: u64,
    pub(crate) skipped: u64,
}

/// What a schedule counts against limits: its message, and an allowance for all else.
pub(super) fn cost(schedule: &Schedule) -> u64 {
    schedule.message.cost() + 1024
}

/// The message that a schedule publishes for the time with this text.
pub(super) fn message_for(name: &Bytes, schedule: &Schedule, time: &str) -> NewMessage {
    let mut message = schedule.message.clone();
    message.headers.push((SCHEDULE_HEADER.into(), name.clone()));
    message.headers.push((DUE_HEADER.into(), Bytes::copy_from_slice(time.as_bytes())));
    message
}

impl ScheduleState {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut w = Writer::default();
        self.schedule.encode(w.u8(VERSION));
        self.unused.encode(w.varint(self.version));
        w.optional(self.last.as_ref(), |w, (last, offset)| last.encode(w).varint(*offset));
        w.varint(self.published).varint(self.skipped);
        w.finish()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        // Copy the bytes, or the message would keep a log entry or a block of the engine in memory.
        let mut r = Reader::new(Bytes::copy_from_slice(bytes));
        r.version(VERSION, "version of a schedule's record")?;
        let state = Self {
            schedule: Schedule::decode(&mut r)?,
            version: r.varint("version of a schedule")?,
            unused: UnusedTimes::decode(&mut r)?,
            last: r.optional("last", |r, _| Ok((Occurrence::decode(r)?, r.varint("offset")?)))?,
            published: r.varint("published")?,
            skipped: r.varint("skipped")?,
        };
        r.finish("schedule").map(|()| state)
    }
}
