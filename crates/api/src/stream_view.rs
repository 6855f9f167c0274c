//! A *view* holds the streams of a shard as they were at one moment, while a backup copies them.
//! Since format 4. The bytes are described in `docs/formats/backup.md`.
//!
//! The shard's leader opens a view. It then stays on that node, whatever happens to the shard.

use std::time::Duration;

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{LogIndex, NodeId};
use bytes::Bytes;

use crate::control_op::SavedControl;
use crate::load_op::{decode_message, encode_message};
use crate::pull_query::{Described, PullInfo};
use crate::query::KeyRange;
use crate::shape_op::{decode_range, encode_range};
use crate::stream_op::{ConsumerInfo, Message};

/// How long a view stays open after its last use.
pub const VIEW_KEPT_FOR: Duration = Duration::from_secs(60);

/// Bytes that an offset counts against limits of responses.
pub const OFFSET_COST: u64 = 10;

/// A request about one view of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ViewRequest {
    /// A random number that the backup chooses.
    pub id: u64,
    /// What to do.
    pub op: ViewOp,
}

/// What to do with a view. All but `Open` go to the node that has it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ViewOp {
    /// Opens the view, or replaces it by a newer one. It has the streams whose names are in the
    /// range, with every transaction over several shards that was committed before. Refused with
    /// `StaleEpoch` when the shard does not hold all of the range.
    Open(KeyRange),
    /// Reads a page. Refused with `NotFound` unless the view is open at this
    /// [`OpenedView::applied`].
    Read(LogIndex, ViewQuery),
    /// Keeps the view open for another [`VIEW_KEPT_FOR`].
    Renew,
    /// Closes the view.
    Close,
}

/// A page of a view. An empty page is the last one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ViewQuery {
    /// Streams, each followed by its dead letters.
    Streams {
        /// The last name of the previous page; empty for the first one.
        after: Bytes,
    },
    /// The consumers of a stream, by name.
    Consumers {
        /// The stream.
        stream: Bytes,
        /// The last name of the previous page; empty for the first one.
        after: Bytes,
    },
    /// As `Consumers`, but without the offsets of deferred messages, which may be too many for one
    /// response. Since format 5.
    ConsumersWithoutDeferred {
        /// The stream.
        stream: Bytes,
        /// The last name of the previous page; empty for the first one.
        after: Bytes,
    },
    /// The offsets of a consumer's deferred messages. Since format 5.
    Deferred {
        /// The stream.
        stream: Bytes,
        /// The consumer.
        consumer: Bytes,
        /// The first offset.
        from: u64,
    },
    /// All controls of a stream, in one page. Since format 5.
    Controls {
        /// The stream.
        stream: Bytes,
    },
    /// The messages of a stream.
    Messages {
        /// The stream.
        stream: Bytes,
        /// The first offset.
        from: u64,
    },
}

/// The response to [`ViewOp::Open`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OpenedView {
    /// The node that has the view.
    pub node: NodeId,
    /// The last entry that it includes.
    pub applied: LogIndex,
    /// No command after this entry has changed a stream. So two views with the same value differ
    /// only in what time changes, such as messages that have grown old.
    pub changed_at: LogIndex,
    /// If the shard has no streams, the node keeps no view.
    pub has_streams: bool,
}

/// The response to a [`ViewRequest`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ViewResponse {
    /// The view is open.
    Opened(OpenedView),
    /// Streams and their names. [`Described::oldest`] and [`Described::consumers`] are not set.
    Streams(Vec<(Bytes, Described)>),
    /// Consumers. Pull consumers have the second part.
    Consumers(Vec<(ConsumerInfo, Option<PullInfo>)>),
    /// Messages.
    Messages(Vec<Message>),
    /// Offsets, ascending.
    Offsets(Vec<u64>),
    /// Controls.
    Controls(Vec<SavedControl>),
    /// The response to `Renew` and `Close`.
    Done,
}

/// Bytes that a stream counts against limits of responses.
#[must_use]
pub fn stream_cost((name, described): &(Bytes, Described)) -> u64 {
    (name.len() + described.extras.as_ref().map_or(0, |it| it.metadata.len()) + 256) as u64
}

/// Bytes that a consumer counts against limits of responses.
#[must_use]
pub fn consumer_cost((info, pull): &(ConsumerInfo, Option<PullInfo>)) -> u64 {
    let own = info.name.len() as u64 + OFFSET_COST * info.unacknowledged.len() as u64 + 128;
    own + pull.as_ref().map_or(0, PullInfo::cost)
}

impl ViewRequest {
    /// Appends its bytes.
    pub fn encode(&self, w: &mut Writer) {
        w.varint(self.id);
        match &self.op {
            ViewOp::Open(range) => encode_range(range, w.u8(1)),
            ViewOp::Read(applied, query) => query.encode(w.u8(2).varint(applied.0)),
            ViewOp::Renew => _ = w.u8(3),
            ViewOp::Close => _ = w.u8(4),
        }
    }

    /// Decodes one request from `r`.
    ///
    /// # Errors
    /// If the encoding is malformed or unknown to this build.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let id = r.varint("id of a view")?;
        let op = match r.u8("view request")? {
            1 => ViewOp::Open(decode_range(r)?),
            2 => ViewOp::Read(LogIndex(r.varint("applied index")?), ViewQuery::decode(r)?),
            3 => ViewOp::Renew,
            4 => ViewOp::Close,
            other => return Err(unknown("view request", other)),
        };
        Ok(Self { id, op })
    }
}

impl ViewQuery {
    fn encode(&self, w: &mut Writer) {
        match self {
            Self::Streams { after } => w.u8(1).bytes(after),
            Self::Consumers { stream, after } => w.u8(2).bytes(stream).bytes(after),
            Self::Messages { stream, from } => w.u8(3).bytes(stream).varint(*from),
            Self::ConsumersWithoutDeferred { stream, after } => w.u8(4).bytes(stream).bytes(after),
            Self::Controls { stream } => w.u8(6).bytes(stream),
            Self::Deferred { stream, consumer, from } => {
                w.u8(5).bytes(stream).bytes(consumer).varint(*from)
            }
        };
    }

    fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let (kind, stream) = (r.u8("view query")?, r.bytes("stream name")?);
        Ok(match kind {
            1 => Self::Streams { after: stream },
            2 => Self::Consumers { stream, after: r.bytes("consumer name")? },
            3 => Self::Messages { stream, from: r.varint("first offset")? },
            4 => Self::ConsumersWithoutDeferred { stream, after: r.bytes("consumer name")? },
            5 => Self::Deferred {
                stream,
                consumer: r.bytes("consumer name")?,
                from: r.varint("first offset")?,
            },
            6 => Self::Controls { stream },
            other => return Err(unknown("view query", other)),
        })
    }
}

impl ViewResponse {
    /// Bytes that it counts against limits of responses.
    #[must_use]
    pub fn cost(&self) -> u64 {
        match self {
            Self::Streams(all) => all.iter().map(stream_cost).sum(),
            Self::Consumers(all) => all.iter().map(consumer_cost).sum(),
            Self::Messages(all) => all.iter().map(Message::cost).sum(),
            Self::Offsets(all) => OFFSET_COST * all.len() as u64,
            Self::Controls(all) => {
                all.iter().map(|it| (it.name.len() + it.record.len()) as u64).sum()
            }
            Self::Opened(_) | Self::Done => 0,
        }
    }

    /// Appends its bytes.
    pub fn encode(&self, w: &mut Writer) {
        match self {
            Self::Opened(OpenedView { node, applied, changed_at, has_streams }) => {
                w.u8(1).varint(node.0).varint(applied.0).varint(changed_at.0);
                w.u8((*has_streams).into())
            }
            Self::Streams(all) => w.u8(2).list(all, |(name, it), w| it.encode(w.bytes(name))),
            Self::Consumers(all) => w.u8(3).list(all, encode_consumer),
            Self::Messages(all) => w.u8(4).list(all, encode_message),
            Self::Done => w.u8(5),
            Self::Controls(all) => w.u8(7).list(all, SavedControl::encode),
            Self::Offsets(all) => w.u8(6).list(all, |offset, w| _ = w.varint(*offset)),
        };
    }

    /// Decodes one response from `r`.
    ///
    /// # Errors
    /// If the encoding is malformed or unknown to this build.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match r.u8("view response")? {
            1 => Self::Opened(OpenedView {
                node: NodeId(r.varint("node")?),
                applied: LogIndex(r.varint("applied index")?),
                changed_at: LogIndex(r.varint("index of the last change")?),
                has_streams: r.bool("has streams")?,
            }),
            2 => Self::Streams(
                r.list("streams", |r| Ok((r.bytes("stream name")?, Described::decode(r)?)))?,
            ),
            3 => Self::Consumers(r.list("consumers", decode_consumer)?),
            4 => Self::Messages(r.list("messages", decode_message)?),
            5 => Self::Done,
            6 => Self::Offsets(r.list("offsets", |r| r.varint("offset"))?),
            7 => Self::Controls(r.list("controls", SavedControl::decode)?),
            other => return Err(unknown("view response", other)),
        })
    }
}

fn encode_consumer((it, pull): &(ConsumerInfo, Option<PullInfo>), w: &mut Writer) {
    w.bytes(&it.name).varint(it.cursor).list(&it.unacknowledged, |offset, w| _ = w.varint(*offset));
    w.varint(it.waiting).varint(it.held).varint(it.paused).varint(it.delayed).varint(it.spent);
    w.varint(it.lost).varint(it.failures).varint(it.workers);
    w.u8(it.by_key.into()).varint(it.tries).varint(it.hold_ms);
    w.optional(pull.as_ref(), |w, pull| {
        pull.encode(w);
        w
    });
}

fn decode_consumer(r: &mut Reader) -> Result<(ConsumerInfo, Option<PullInfo>), DecodeError> {
    let info = ConsumerInfo {
        name: r.bytes("consumer name")?,
        cursor: r.varint("cursor")?,
        unacknowledged: r.list("offsets", |r| r.varint("offset"))?,
        waiting: r.varint("waiting")?,
        held: r.varint("held")?,
        paused: r.varint("paused")?,
        delayed: r.varint("delayed")?,
        spent: r.varint("spent")?,
        lost: r.varint("lost")?,
        failures: r.varint("failures")?,
        workers: r.varint("workers")?,
        by_key: r.bool("by key")?,
        tries: r.varint("tries")?,
        hold_ms: r.varint("hold")?,
    };
    Ok((info, r.optional("pull info", |r, _| PullInfo::decode(r))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_views() {
        atoll_fuzz::check(|bytes| ViewRequest::decode(&mut Reader::new(bytes)));
        atoll_fuzz::check(|bytes| ViewResponse::decode(&mut Reader::new(bytes)));
    }
}
