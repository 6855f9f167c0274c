//! What backups hold of [`Extras`], of pull consumers, of controls, and of consumers with many
//! unacknowledged messages: see `docs/formats/backup.md`.
//!
//! [`LoadData`] is public and can't get a variant. So each item is the body of a lone message at
//! offset 0, which no stream has.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Feature, Timestamp};
use bytes::Bytes;

use crate::control_op::{SavedControl, SavedSchedule};
use crate::load_op::LoadData;
use crate::pull_op::Extras;
use crate::pull_query::PullInfo;
use crate::queue_op::{SavedError, SavedPostponement};
use crate::stream_op::Message;

/// The offsets of one [`PullLoad::Unacknowledged`] or [`PullLoad::Postponed`].
pub const OFFSETS_MAX: usize = 1000;

/// The errors of one [`PullLoad::Errors`].
pub const ERRORS_MAX: usize = 250;

/// An addition to a stream that is being loaded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PullLoad {
    /// Before its messages. The stream applies no retention until [`PullLoad::End`].
    Extras(Extras),
    /// After its consumers: makes one of them a pull consumer.
    Consumer(PullInfo),
    /// After everything else of a stream with [`PullLoad::Extras`].
    End,
    /// After its consumers: opens messages for one of them and advances its cursor. Since format 5.
    Unacknowledged {
        /// The consumer.
        consumer: Bytes,
        /// Ascending. Those below the consumer's present cursor are ignored.
        offsets: Vec<u64>,
        /// The new cursor, after all of them.
        cursor: u64,
    },
    /// After everything else: a schedule, or the pause and limits of a consumer. Since format 5.
    Control(SavedControl),
    /// After all its offsets: a consumer, and the last errors of some of its jobs. Since format 6.
    Errors(Bytes, Vec<SavedError>),
    /// Schedules that format 5 can't hold. Since format 6.
    Schedules(Vec<SavedSchedule>),
    /// After its errors: a consumer, and the times of some of its postponed jobs. Since format 7.
    Postponed(Bytes, Vec<SavedPostponement>),
}

impl PullLoad {
    /// The first byte of [`PullLoad::Schedules`].
    pub const SCHEDULES: u8 = 14;
    /// The first byte of [`PullLoad::Postponed`].
    pub const POSTPONED: u8 = 15;

    /// The load data that carries it.
    #[must_use]
    pub fn to_data(&self, stream: &Bytes) -> LoadData {
        let mut w = Writer::default();
        match self {
            Self::Extras(extras) => extras.encode(w.u8(1)),
            Self::Consumer(info) => info.encode(w.u8(2)),
            Self::Errors(consumer, errors) => _ = w.u8(6).bytes(consumer).field(errors),
            Self::Postponed(consumer, jobs) => {
                _ = w.u8(Self::POSTPONED).bytes(consumer).field(jobs)
            }
            Self::End => _ = w.u8(3),
            Self::Schedules(all) => _ = w.u8(Self::SCHEDULES).field(all),
            Self::Control(control) => control.encode(w.u8(5)),
            Self::Unacknowledged { consumer, offsets, cursor } => {
                w.u8(4).bytes(consumer).varint(*cursor);
                w.list(offsets, |offset, w| _ = w.varint(*offset));
            }
        }
        let message = Message {
            offset: 0,
            appended_at: Timestamp(0),
            subject: Bytes::new(),
            key: Bytes::new(),
            headers: Vec::new(),
            body: w.finish().into(),
            delay_ms: 0,
        };
        LoadData::Messages { stream: stream.clone(), messages: vec![message] }
    }

    /// The addition that the messages of a [`LoadData::Messages`] carry, if any.
    #[must_use]
    pub fn of(messages: &[Message]) -> Option<Result<Self, DecodeError>> {
        let [Message { offset: 0, body, .. }] = messages else { return None };
        let mut r = Reader::new(body.clone());
        Some(Self::decode(&mut r).and_then(|load| r.finish("pull load").map(|()| load)))
    }

    /// The later addition to [`Feature::JetStream`] that load data uses, if it uses one.
    #[must_use]
    pub fn extension(data: &LoadData) -> Option<Feature> {
        let LoadData::Messages { messages, .. } = data else { return None };
        match Self::of(messages)?.ok()? {
            Self::Unacknowledged { .. } => Some(Feature::Format5),
            Self::Errors(..) => Some(Feature::JobErrors),
            Self::Postponed(..) => Some(Feature::PostponedJobs),
            Self::Control(_) => Some(Feature::Format5),
            Self::Schedules(_) => Some(Feature::StoredSchedules),
            Self::Extras(extras) => extras.extension(),
            Self::Consumer(_) | Self::End => None,
        }
    }

    fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("pull load")? {
            1 => Extras::decode(r).map(Self::Extras),
            2 => PullInfo::decode(r).map(Self::Consumer),
            3 => Ok(Self::End),
            4 => Ok(Self::Unacknowledged {
                consumer: r.bytes("consumer name")?,
                cursor: r.varint("cursor")?,
                offsets: r.list("offsets", |r| r.varint("offset"))?,
            }),
            5 => SavedControl::decode(r).map(Self::Control),
            6 => Ok(Self::Errors(r.bytes("consumer name")?, r.field("errors")?)),
            Self::SCHEDULES => r.field("schedules").map(Self::Schedules),
            Self::POSTPONED => Ok(Self::Postponed(r.bytes("consumer name")?, r.field("jobs")?)),
            other => Err(unknown("pull load", other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_pull_load() {
        atoll_fuzz::check(|bytes| PullLoad::decode(&mut Reader::new(bytes)));
    }
}
