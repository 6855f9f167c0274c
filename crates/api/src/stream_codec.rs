//! The encoding of stream commands and replies: see `docs/formats/commands.md`.

use atoll_base::Term;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};

use crate::control_op::ControlOp;
use crate::lease_op::lease_id;
use crate::lock_op::Token;
use crate::pull_op::PullOp;
use crate::stream_op::{
    Appended, DeliveryId, Header, JoinOp, MESSAGES_PER_PUBLISH_MAX, NewMessage, Retention,
    StreamOp, StreamOptions, StreamReply, StreamStep, StreamUpdate, Worker, WorkerReport,
    WorkerState,
};

pub(crate) const CREATE: u8 = 32;
const DELETE: u8 = 33;
const PUBLISH: u8 = 34;
const JOIN: u8 = 35;
const LEAVE: u8 = 36;
const ACK: u8 = 37;
const NAK: u8 = 38;
const END_BACKOFF: u8 = 39;
const END_HOLD: u8 = 40;
pub(crate) const DELETE_CONSUMER: u8 = 41;
pub(crate) const UPDATE: u8 = 44;
pub(crate) const REDRIVE: u8 = 45;
pub(crate) const PULL: u8 = 46;
/// The first and last opcode for stream commands that are newer than format 3.
pub(crate) const LATER_FIRST: u8 = 96;
pub(crate) const LATER_LAST: u8 = 127;
const REPORT: u8 = 96;
const CONTROL: u8 = 97;

const REPLY_DONE: u8 = 33;
const REPLY_PUBLISHED: u8 = 34;
const REPLY_JOINED: u8 = 35;

const JOIN_FROM: u8 = 1;
const JOIN_BY_KEY: u8 = 2;
const JOIN_TRIES: u8 = 4;
const JOIN_HOLD: u8 = 8;
const JOIN_REPORTS: u8 = 16;

const WORKER_ASKING: u8 = 0;
const WORKER_BUSY: u8 = 1;
const WORKER_RESERVING: u8 = 2;
const WORKER_CRASHED: u8 = 3;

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

impl Worker {
    #[doc(hidden)]
    pub fn encode(self, w: &mut Writer) {
        w.varint(self.lease.0).varint(self.number);
    }

    #[doc(hidden)]
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self { lease: lease_id(r, "worker's lease")?, number: r.varint("worker")? })
    }
}

impl DeliveryId {
    pub(crate) fn encode(&self, w: &mut Writer) {
        w.bytes(&self.stream).bytes(&self.consumer).varint(self.offset).varint(self.token.0);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            stream: r.bytes("stream name")?,
            consumer: r.bytes("consumer name")?,
            offset: r.varint("offset")?,
            token: Token(r.varint("delivery token")?),
        })
    }
}

fn encode_join(join: &JoinOp, w: &mut Writer) {
    let flag = |on: bool, bit: u8| if on { bit } else { 0 };
    w.u8(flag(join.from.is_some(), JOIN_FROM)
        | flag(join.by_key, JOIN_BY_KEY)
        | flag(join.tries.is_some(), JOIN_TRIES)
        | flag(join.hold_ms.is_some(), JOIN_HOLD)
        | flag(join.reports, JOIN_REPORTS));
    w.bytes(&join.stream).bytes(&join.consumer);
    join.worker.encode(w);
    w.varint(join.prefetch);
    for number in [join.from, join.tries, join.hold_ms].into_iter().flatten() {
        w.varint(number);
    }
}

fn decode_join(r: &mut Reader) -> Result<JoinOp, DecodeError> {
    let known = JOIN_FROM | JOIN_BY_KEY | JOIN_TRIES | JOIN_HOLD | JOIN_REPORTS;
    let flags = r.flags("join flags", known)?;
    let (stream, consumer) = (r.bytes("stream name")?, r.bytes("consumer name")?);
    let (worker, prefetch) = (Worker::decode(r)?, r.varint("prefetch")?);
    let mut number = |bit: u8, what| (flags & bit != 0).then(|| r.varint(what)).transpose();
    Ok(JoinOp {
        stream,
        consumer,
        worker,
        prefetch,
        from: number(JOIN_FROM, "first offset")?,
        by_key: flags & JOIN_BY_KEY != 0,
        tries: number(JOIN_TRIES, "tries")?,
        hold_ms: number(JOIN_HOLD, "hold")?,
        reports: flags & JOIN_REPORTS != 0,
    })
}

fn encode_report(report: &WorkerReport, w: &mut Writer) {
    report.worker.encode(w.bytes(&report.stream).bytes(&report.consumer));
    w.varint(report.number).varint(report.started.0);
    match report.state {
        WorkerState::Asking => w.u8(WORKER_ASKING),
        WorkerState::Busy => w.u8(WORKER_BUSY),
        WorkerState::Reserving(token) => w.u8(WORKER_RESERVING).varint(token.0),
        WorkerState::Crashed => w.u8(WORKER_CRASHED),
    };
}

fn decode_report(r: &mut Reader) -> Result<WorkerReport, DecodeError> {
    Ok(WorkerReport {
        stream: r.bytes("stream name")?,
        consumer: r.bytes("consumer name")?,
        worker: Worker::decode(r)?,
        number: r.varint("number of a report")?,
        started: Token(r.varint("started token")?),
        state: match r.u8("state of a worker")? {
            WORKER_ASKING => WorkerState::Asking,
            WORKER_BUSY => WorkerState::Busy,
            WORKER_RESERVING => WorkerState::Reserving(Token(r.varint("reserved token")?)),
            WORKER_CRASHED => WorkerState::Crashed,
            other => return Err(unknown("state of a worker", other)),
        },
    })
}

impl StreamOp {
    pub(crate) fn number(&self) -> u8 {
        match self {
            Self::Create { .. } => CREATE,
            Self::Delete { .. } => DELETE,
            Self::Publish { .. } => PUBLISH,
            Self::Join(_) => JOIN,
            Self::Leave { .. } => LEAVE,
            Self::Report(_) => REPORT,
            Self::Ack(_) => ACK,
            Self::Nak { .. } => NAK,
            Self::EndBackoff { .. } => END_BACKOFF,
            Self::EndHold { .. } => END_HOLD,
            Self::DeleteConsumer { .. } => DELETE_CONSUMER,
            Self::Update { .. } => UPDATE,
            Self::Redrive { .. } => REDRIVE,
            Self::Pull { .. } => PULL,
            Self::Control { .. } => CONTROL,
        }
    }

    /// Appends the body that follows the opcode.
    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Create { stream, options } => options.encode(w.bytes(stream)),
            Self::Delete { stream } => drop(w.bytes(stream)),
            Self::Publish { stream, messages } => {
                w.bytes(stream).list(messages, NewMessage::encode);
            }
            Self::Join(join) => encode_join(join, w),
            Self::Report(report) => encode_report(report, w),
            Self::Leave { stream, consumer, worker } => {
                worker.encode(w.bytes(stream).bytes(consumer));
            }
            Self::Ack(delivery) => delivery.encode(w),
            Self::Nak { delivery, pause_ms } => {
                delivery.encode(w);
                w.optional(*pause_ms, Writer::varint);
            }
            Self::EndBackoff { delivery, term } | Self::EndHold { delivery, term } => {
                delivery.encode(w);
                w.varint(term.0);
            }
            Self::DeleteConsumer { stream, consumer } => drop(w.bytes(stream).bytes(consumer)),
            Self::Update { stream, update } => {
                w.bytes(stream);
                for limit in [update.max_age_ms, update.max_bytes, update.max_messages] {
                    w.optional(limit, Writer::varint);
                }
            }
            Self::Redrive { stream, before, limit } => {
                w.bytes(stream).varint(*before).varint(*limit);
            }
            Self::Pull { stream, op } => op.encode(w.bytes(stream)),
            Self::Control { stream, name, op } => op.encode(w.bytes(stream).bytes(name)),
        }
    }

    pub(crate) fn decode(number: u8, r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match number {
            CREATE => {
                let stream = r.bytes("stream name")?;
                Self::Create { stream, options: StreamOptions::decode(r)? }
            }
            DELETE => Self::Delete { stream: r.bytes("stream name")? },
            PUBLISH => Self::Publish {
                stream: r.bytes("stream name")?,
                messages: r.list("messages", NewMessage::decode)?,
            },
            JOIN => Self::Join(decode_join(r)?),
            REPORT => Self::Report(decode_report(r)?),
            LEAVE => {
                let (stream, consumer) = (r.bytes("stream name")?, r.bytes("consumer name")?);
                Self::Leave { stream, consumer, worker: Worker::decode(r)? }
            }
            ACK => Self::Ack(DeliveryId::decode(r)?),
            NAK => {
                let delivery = DeliveryId::decode(r)?;
                Self::Nak { delivery, pause_ms: r.optional("pause", Reader::varint)? }
            }
            UPDATE => Self::Update {
                stream: r.bytes("stream name")?,
                update: StreamUpdate {
                    max_age_ms: r.optional("max age", Reader::varint)?,
                    max_bytes: r.optional("max bytes", Reader::varint)?,
                    max_messages: r.optional("max messages", Reader::varint)?,
                },
            },
            REDRIVE => Self::Redrive {
                stream: r.bytes("stream name")?,
                before: r.varint("end of a redrive")?,
                limit: r.varint("limit of a redrive")?,
            },
            PULL => Self::Pull { stream: r.bytes("stream name")?, op: PullOp::decode(r)? },
            CONTROL => Self::Control {
                stream: r.bytes("stream name")?,
                name: r.bytes("name of a control")?,
                op: ControlOp::decode(r)?,
            },
            END_BACKOFF | END_HOLD => {
                let (delivery, term) = (DeliveryId::decode(r)?, Term(r.varint("term")?));
                match number {
                    END_BACKOFF => Self::EndBackoff { delivery, term },
                    _ => Self::EndHold { delivery, term },
                }
            }
            DELETE_CONSUMER => Self::DeleteConsumer {
                stream: r.bytes("stream name")?,
                consumer: r.bytes("consumer name")?,
            },
            other => return Err(unknown("command", other)),
        })
    }
}

/// The tag of a transaction's publish step.
const STEP_PUBLISH: u8 = 5;
/// The tag of a transaction's ack step.
const STEP_ACK: u8 = 6;
const STEP_NAK: u8 = 8;

impl StreamStep {
    /// Appends the step's tag and body.
    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Publish { stream, message } => message.encode(w.u8(STEP_PUBLISH).bytes(stream)),
            Self::Ack(delivery) => delivery.encode(w.u8(STEP_ACK)),
            Self::Nak { delivery, pause_ms } => {
                delivery.encode(w.u8(STEP_NAK));
                w.optional(*pause_ms, Writer::varint);
            }
        }
    }

    pub(crate) fn decode(number: u8, r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match number {
            STEP_PUBLISH => {
                Self::Publish { stream: r.bytes("stream name")?, message: NewMessage::decode(r)? }
            }
            STEP_ACK => Self::Ack(DeliveryId::decode(r)?),
            STEP_NAK => {
                let delivery = DeliveryId::decode(r)?;
                Self::Nak { delivery, pause_ms: r.optional("pause", Reader::varint)? }
            }
            other => return Err(unknown("step", other)),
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
