//! The encoding of stream commands and replies: see `docs/formats/commands.md`.

use atoll_base::codec;
use atoll_base::codec::{DecodeError, Field, Reader, Writer, unknown};

use crate::stream_op::{
    Appended, DeliveryId, Header, JoinOp, MESSAGES_PER_PUBLISH_MAX, Message, NewMessage, Retention,
    StreamOp, StreamOptions, StreamReply, StreamStep, StreamUpdate, Worker, WorkerReport,
    WorkerState,
};

pub(crate) const CREATE: u8 = 32;
pub(crate) const DELETE_CONSUMER: u8 = 41;
pub(crate) const UPDATE: u8 = 44;
pub(crate) const REDRIVE: u8 = 45;
pub(crate) const PULL: u8 = 46;
/// The first and last opcode for stream commands that are newer than format 3.
pub(crate) const LATER_FIRST: u8 = 96;
pub(crate) const LATER_LAST: u8 = 127;

const REPLY_DONE: u8 = 33;
const REPLY_PUBLISHED: u8 = 34;
const REPLY_JOINED: u8 = 35;

const JOIN_FROM: u8 = 1;
const JOIN_BY_KEY: u8 = 2;
const JOIN_TRIES: u8 = 4;
const JOIN_HOLD: u8 = 8;
const JOIN_REPORTS: u8 = 16;
const JOIN_MAY_LAPSE: u8 = 32;
const JOIN_RUNNER: u8 = 64;

codec!(handwritten StreamOptions, NewMessage);
codec! { struct Message { offset, appended_at, delay_ms, subject, key, body, headers } }
codec! { struct Worker { lease, number } }
codec! { struct DeliveryId { stream, consumer, offset, token } }
codec! { enum WorkerState { 0 => Asking, 1 => Busy, 2 => Reserving(token), 3 => Crashed } }
codec! { struct WorkerReport { stream, consumer, worker, number, started, state } }
codec! { struct StreamUpdate { max_age_ms, max_bytes, max_messages } }
codec! { enum StreamOp {
    CREATE => Create { stream, options },
    33 => Delete { stream },
    34 => Publish { stream, messages },
    35 => Join(join),
    36 => Leave { stream, consumer, worker },
    37 => Ack(delivery),
    38 => Nak { delivery, pause_ms },
    39 => EndBackoff { delivery, term },
    40 => EndHold { delivery, term },
    DELETE_CONSUMER => DeleteConsumer { stream, consumer },
    UPDATE => Update { stream, update },
    REDRIVE => Redrive { stream, before, limit },
    PULL => Pull { stream, op },
    96 => Report(report),
    97 => Control { stream, name, op },
    98 => Fail { delivery, pause_ms, reason },
    99 => Queue { stream, op },
    100 => Reject { delivery, reason },
    101 => Postpone { delivery, until },
} }
codec! { enum StreamStep {
    5 => Publish { stream, message },
    6 => Ack(delivery),
    8 => Nak { delivery, pause_ms },
    10 => Fail { delivery, pause_ms, reason },
    11 => Cancel { stream, job },
    12 => PublishAt { stream, message, due },
    13 => Reject { delivery, reason },
    14 => Postpone { delivery, until },
    15 => PublishNamed { stream, job },
    16 => CancelNamed { stream, name },
    17 => KeepJob { stream, offset },
} }

/// A number for which absence is written as 0.
fn some(value: u64) -> Option<u64> {
    (value != 0).then_some(value)
}

impl StreamOptions {
    #[doc(hidden)]
    pub fn encode(&self, w: &mut Writer) {
        w.u8(match self.retention {
            Retention::Limits => 0,
            Retention::Work => 1,
        });
        w.varint(self.max_age_ms.unwrap_or(0)).varint(self.max_bytes);
        w.varint(self.max_messages.unwrap_or(0));
    }

    #[doc(hidden)]
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            retention: r.one_of("retention", &[Retention::Limits, Retention::Work])?,
            max_age_ms: some(r.varint("max age")?),
            max_bytes: r.varint("max bytes")?,
            max_messages: some(r.varint("max messages")?),
        })
    }
}

#[doc(hidden)]
pub fn encode_headers(headers: &[Header], w: &mut Writer) {
    w.list(headers, |(name, value), w| _ = w.bytes(name).bytes(value));
}

#[doc(hidden)]
pub fn decode_headers(r: &mut Reader) -> Result<Vec<Header>, DecodeError> {
    r.list("headers", |r| Ok((r.bytes("header name")?, r.bytes("header value")?)))
}

impl NewMessage {
    pub(crate) fn encode(&self, w: &mut Writer) {
        w.bytes(&self.subject).bytes(&self.key);
        w.bytes(self.id.as_deref().unwrap_or_default());
        encode_headers(&self.headers, w);
        w.bytes(&self.body).varint(self.delay_ms);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            subject: r.bytes("message subject")?,
            key: r.bytes("message key")?,
            id: Some(r.bytes("message id")?).filter(|id| !id.is_empty()),
            headers: decode_headers(r)?,
            body: r.bytes("message body")?,
            delay_ms: r.varint("message delay")?,
        })
    }
}

impl Field for JoinOp {
    fn write_field(&self, w: &mut Writer) {
        let flag = |on: bool, bit: u8| if on { bit } else { 0 };
        w.u8(flag(self.from.is_some(), JOIN_FROM)
            | flag(self.by_key, JOIN_BY_KEY)
            | flag(self.tries.is_some(), JOIN_TRIES)
            | flag(self.hold_ms.is_some(), JOIN_HOLD)
            | flag(self.reports, JOIN_REPORTS)
            | flag(self.may_lapse, JOIN_MAY_LAPSE)
            | flag(self.is_runner, JOIN_RUNNER));
        w.bytes(&self.stream).bytes(&self.consumer);
        self.worker.encode(w);
        w.varint(self.prefetch);
        for number in [self.from, self.tries, self.hold_ms].into_iter().flatten() {
            w.varint(number);
        }
    }

    fn read_field(r: &mut Reader, _: &'static str) -> Result<Self, DecodeError> {
        let known = JOIN_FROM
            | JOIN_BY_KEY
            | JOIN_TRIES
            | JOIN_HOLD
            | JOIN_REPORTS
            | JOIN_MAY_LAPSE
            | JOIN_RUNNER;
        let flags = r.flags("join flags", known)?;
        let (stream, consumer) = (r.bytes("stream name")?, r.bytes("consumer name")?);
        let (worker, prefetch) = (Worker::decode(r)?, r.varint("prefetch")?);
        let mut number = |bit: u8, what| (flags & bit != 0).then(|| r.varint(what)).transpose();
        Ok(Self {
            stream,
            consumer,
            worker,
            prefetch,
            from: number(JOIN_FROM, "first offset")?,
            by_key: flags & JOIN_BY_KEY != 0,
            tries: number(JOIN_TRIES, "tries")?,
            hold_ms: number(JOIN_HOLD, "hold")?,
            reports: flags & JOIN_REPORTS != 0,
            may_lapse: flags & JOIN_MAY_LAPSE != 0,
            is_runner: flags & JOIN_RUNNER != 0,
        })
    }
}

/// Run-length encodes offsets; most publishes have one run.
pub(crate) fn encode_appended(all: &[Appended], w: &mut Writer) {
    let follows = |a: &Appended, b: &Appended| {
        b.offset == a.offset.wrapping_add(1) && a.duplicate == b.duplicate
    };
    let runs: Vec<&[Appended]> = all.chunk_by(follows).collect();
    w.varint(runs.len() as u64);
    for run in runs {
        let first = run.first().expect("a run has an item");
        w.varint(first.offset).varint(run.len() as u64).u8(u8::from(first.duplicate));
    }
}

/// Decodes the offsets of a publish, bounded by the limit of messages per publish.
pub(crate) fn decode_appended(r: &mut Reader) -> Result<Vec<Appended>, DecodeError> {
    let mut all = Vec::new();
    r.list("runs of offsets", |r| {
        let (first, length) = (r.varint("offset")?, r.varint("offsets")?);
        let duplicate = r.bool("duplicate")?;
        let space = MESSAGES_PER_PUBLISH_MAX - all.len() as u64;
        if length > space || first.checked_add(length).is_none() {
            return Err(unknown("offsets", length));
        }
        all.extend((first..first + length).map(|offset| Appended { offset, duplicate }));
        Ok(())
    })?;
    Ok(all)
}

impl StreamReply {
    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Done => drop(w.u8(REPLY_DONE)),
            Self::Published(all) => encode_appended(all, w.u8(REPLY_PUBLISHED)),
            Self::Joined { cursor } => drop(w.u8(REPLY_JOINED).varint(*cursor)),
        }
    }

    /// Decodes the reply `tag`; an unknown one is refused as `what`.
    pub(crate) fn decode(tag: u8, r: &mut Reader, what: &'static str) -> Result<Self, DecodeError> {
        match tag {
            REPLY_DONE => Ok(Self::Done),
            REPLY_PUBLISHED => decode_appended(r).map(Self::Published),
            REPLY_JOINED => r.varint("cursor").map(|cursor| Self::Joined { cursor }),
            other => Err(unknown(what, other)),
        }
    }
}
