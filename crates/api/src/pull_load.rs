//! What backups hold of [`Extras`] and pull consumers: see `docs/formats/backup.md`.
//!
//! [`LoadData`] is public and can't get a variant. So each item is the body of a lone message at
//! offset 0, which no stream has.

use atoll_base::Timestamp;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use bytes::Bytes;

use crate::load_op::LoadData;
use crate::pull_op::Extras;
use crate::pull_query::PullInfo;
use crate::stream_op::Message;

/// An addition to a stream that is being loaded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PullLoad {
    /// Before its messages. The stream applies no retention until [`PullLoad::End`].
    Extras(Extras),
    /// After its consumers: makes one of them a pull consumer.
    Consumer(PullInfo),
    /// After everything else of a stream with [`PullLoad::Extras`].
    End,
}

impl PullLoad {
    /// The load data that carries it.
    #[must_use]
    pub fn to_data(&self, stream: &Bytes) -> LoadData {
        let mut w = Writer::default();
        match self {
            Self::Extras(extras) => extras.encode(w.u8(1)),
            Self::Consumer(info) => info.encode(w.u8(2)),
            Self::End => _ = w.u8(3),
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

    fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        match r.u8("pull load")? {
            1 => Extras::decode(r).map(Self::Extras),
            2 => PullInfo::decode(r).map(Self::Consumer),
            3 => Ok(Self::End),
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
