//! The keys and encoding of stream records: see `docs/formats/commands.md`.

use std::collections::BTreeMap;
use std::ops::Bound;

use atoll_api::control_op::ControlKind;
use atoll_api::message_ttl::MessageTtl;
use atoll_api::pull_op::{Extras, PullOptions};
use atoll_api::pull_query::Activity;
use atoll_api::stream_codec::{decode_headers, encode_headers};
use atoll_api::{
    Message, NewMessage, StreamOptions, Token, Worker, dead_letters_of, is_dead_letters,
    stream_home,
};
use atoll_base::Timestamp;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::ordkey::{KeyReader, KeyWriter};
use atoll_storage::Tree;
use atoll_storage::engine::known_part;
use bytes::Bytes;

use crate::keys::{self, Scope, Span};
use crate::shares::{read_head, write_head};
use crate::stream::consumers::backlog::Backlog;
use crate::stream::consumers::consumer::{
    Consumer, Member, OFFSETS_PER_RECORD, Open, State, WorkerOptions,
};
use crate::stream::consumers::delay::Delay;
use crate::stream::consumers::progress::{Progress, Silence};
use crate::stream::pull::state::PullState;
use crate::stream::state::{Extended, Restore, StreamState};

const VERSION: u8 = 1;
/// A stream or message with the fields of format 3.
const VERSION_EXTENDED: u8 = 2;
const VERSION_WITH_EXTRAS: u8 = 3;
const VERSION_PULL_CONSUMER: u8 = 2;
const VERSION_CONSUMER_WITH_BACKLOG: u8 = 3;
/// A pull consumer that has had a command in a transition of the time. Since format 6.
const VERSION_PULL_CONSUMER_AFTER_JUMP: u8 = 4;
/// It has the fields of the previous version, and deferred messages. Since format 6.
const VERSION_PULL_CONSUMER_WITH_BACKLOG: u8 = 5;
/// It has the fields of version 4, its activity, and any deferred messages. Since format 7.
const VERSION_PULL_CONSUMER_WITH_ACTIVITY: u8 = 6;
const VERSION_REPORTING_WORKER: u8 = 2;
/// Its options precede a record of an earlier version. Since format 8.
const VERSION_WORKER_WITH_OPTIONS: u8 = 3;

const READY: u8 = 0;
const HELD: u8 = 1;
const RETRYING: u8 = 2;
const SPENT: u8 = 3;
const DELAYED: u8 = 4;
const DELAYED_SINCE: u8 = 5;
const SENT: u8 = 6;
/// Precedes the state of a suspect.
const SUSPECT: u8 = 7;
/// Since format 6.
const SENT_DATED: u8 = 8;
/// Begins the record of a message with a last error. Since format 6.
const ERROR: u8 = 9;
/// Precedes the state of a postponed message, which is no suspect. Since format 7.
const POSTPONED: u8 = 10;
/// `HELD` after the time at which the program has begun it. Since format 8.
const HELD_SINCE: u8 = 11;
/// `RETRYING` after the tries of the worker at which it has failed. Since format 8.
const RETRYING_WITH_TRIES: u8 = 12;

/// Marks the dead letter of a message that is lost.
const DAMAGED_HEADER: &str = "atoll-damaged";

/// A stream and its dead letters have adjacent keys, so that no split separates them.
fn stream_part(key: KeyWriter, stream: &Bytes) -> KeyWriter {
    key.string(&stream_home(stream)).u8(u8::from(is_dead_letters(stream)))
}

fn parse_stream(r: &mut KeyReader<'_>) -> Option<Bytes> {
    let home = r.string()?;
    match r.u8()? {
        0 => Some(Bytes::copy_from_slice(&home)),
        1 => Some(dead_letters_of(&home)),
        _ => None,
    }
}

impl Scope {
    pub(crate) fn messages(&self) -> Tree {
        Tree::Messages(self.keyspace)
    }

    pub(crate) fn stream_key(&self, stream: &Bytes) -> Vec<u8> {
        stream_part(self.meta(keys::STREAM), stream).finish()
    }

    pub(crate) fn consumer_key(&self, stream: &Bytes, consumer: &Bytes) -> Vec<u8> {
        stream_part(self.meta(keys::CONSUMER), stream).string(consumer).finish()
    }

    pub(crate) fn worker_key(&self, stream: &Bytes, consumer: &Bytes, place: u64) -> Vec<u8> {
        stream_part(self.meta(keys::WORKER), stream).string(consumer).u64(place).finish()
    }

    pub(crate) fn open_key(&self, stream: &Bytes, consumer: &Bytes, offset: u64) -> Vec<u8> {
        stream_part(self.meta(keys::OPEN), stream).string(consumer).u64(offset).finish()
    }

    /// The keys of all records of open messages that a consumer may have in the engine.
    pub(crate) fn open_keys(
        &self,
        stream: &Bytes,
        name: &Bytes,
        consumer: &Consumer,
    ) -> Vec<Vec<u8>> {
        let offsets = consumer.open().keys().chain(&consumer.changed_open).copied();
        open_records(consumer, offsets)
            .into_iter()
            .map(|at| self.open_key(stream, name, at))
            .collect()
    }

    pub(crate) fn message_id_key(&self, stream: &Bytes, offset: u64) -> Vec<u8> {
        stream_part(self.meta(keys::MESSAGE_ID), stream).u64(offset).finish()
    }

    pub(crate) fn control_key(&self, stream: &Bytes, kind: ControlKind, name: &Bytes) -> Vec<u8> {
        stream_part(self.meta(keys::CONTROL), stream).string(name).u8(kind as u8).finish()
    }

    /// The messages from `offset` on.
    pub(crate) fn messages_from(stream: &Bytes, offset: u64) -> Span {
        let from = Bytes::from(message_key(stream, offset));
        (Bound::Included(from), Bound::Included(Bytes::from(message_key(stream, u64::MAX))))
    }
}

/// The key of a message in the `Messages` tree.
pub(crate) fn message_key(stream: &Bytes, offset: u64) -> Vec<u8> {
    stream_part(KeyWriter::with_capacity(stream.len() + 12), stream).u64(offset).finish()
}

/// The stream and the offset, if a key of the tree `Messages` is that of a message.
pub(crate) fn parse_message_key(bytes: &[u8]) -> Option<(Bytes, u64)> {
    let mut r = KeyReader::new(bytes);
    Some((parse_stream(&mut r)?, r.u64()?))
}

/// The parsed key of a stream's record in `Meta`.
pub(crate) enum Place {
    Stream(Bytes),
    Consumer(Bytes, Bytes),
    /// With the worker's place.
    Worker(Bytes, Bytes, u64),
    /// With the offset.
    Open(Bytes, Bytes, u64),
    /// With the offset.
    MessageId(Bytes, u64),
    /// With the name of the consumer or schedule.
    Control(Bytes, ControlKind, Bytes),
}

pub(crate) fn parse_key(bytes: &[u8]) -> Option<Place> {
    let (tag, mut r) = (*bytes.get(8)?, KeyReader::new(bytes.get(9..)?));
    let stream = parse_stream(&mut r)?;
    let place = match tag {
        keys::STREAM => Place::Stream(stream),
        keys::MESSAGE_ID => Place::MessageId(stream, r.u64()?),
        _ => {
            let consumer = Bytes::copy_from_slice(&r.string()?);
            match tag {
                keys::CONSUMER => Place::Consumer(stream, consumer),
                keys::WORKER => Place::Worker(stream, consumer, r.u64()?),
                keys::OPEN => Place::Open(stream, consumer, r.u64()?),
                keys::CONTROL => {
                    let kinds =
                        [ControlKind::Consumer, ControlKind::Schedule, ControlKind::ScheduleIndex];
                    Place::Control(stream, *kinds.get(usize::from(r.u8()?))?, consumer)
                }
                _ => return None,
            }
        }
    };
    r.tail().is_empty().then_some(place)
}

/// Reads a version, and returns whether the record has the fields of format 3.
fn read_is_extended(r: &mut Reader, what: &'static str) -> Result<bool, DecodeError> {
    match r.u8(what)? {
        VERSION => Ok(false),
        VERSION_EXTENDED => Ok(true),
        other => Err(unknown(what, other)),
    }
}

/// Whether the fields that the first version of the record lacks have the values that it implies.
fn fits_format_2(stream: &StreamState) -> bool {
    stream.newest.is_none()
        && stream.gaps == 0
        && stream.skips_end() == 0
        && stream.sweep_from == Some(1)
}

pub(crate) fn encode_stream(stream: &StreamState) -> Vec<u8> {
    let mut w = Writer::default();
    let version = match stream.extended {
        Some(_) => VERSION_WITH_EXTRAS,
        None if !fits_format_2(stream) => VERSION_EXTENDED,
        None => VERSION,
    };
    stream.options.encode(write_head(&mut w, version, stream.owner.as_ref()));
    w.varint(stream.birth).varint(stream.first).varint(stream.next).varint(stream.bytes);
    w.u8(u8::from(stream.is_deleted)).varint(stream.delayed_until.0);
    if version >= VERSION_EXTENDED {
        let StreamState { newest, gaps, gaps_end, sweep_from, redriven_end, .. } = *stream;
        w.optional(newest.map(|stamp| stamp.0), Writer::varint).varint(gaps).varint(gaps_end);
        w.optional(sweep_from, Writer::varint).varint(redriven_end);
    }
    if let Some(Extended { extras, subjects, edits, restore, aged_until, .. }) =
        stream.extended.as_deref()
    {
        extras.encode(w.varint(*subjects).varint(*edits).u8(*restore as u8));
        if extras.allows_ttl {
            w.varint(*aged_until);
        }
    }
    if stream.rewrites > 0 || stream.name_bytes > 0 || stream.has_changed_limits {
        w.varint(stream.rewrites);
    }
    if stream.name_bytes > 0 || stream.has_changed_limits {
        w.varint(stream.name_bytes);
    }
    if stream.has_changed_limits {
        w.u8(1);
    }
    w.finish()
}

pub(crate) fn decode_stream(bytes: Bytes) -> Result<StreamState, DecodeError> {
    let mut r = Reader::new(bytes);
    let (version, owner) = read_head(&mut r, VERSION_WITH_EXTRAS, "stream version")?;
    let options = StreamOptions::decode(&mut r)?;
    let mut stream = StreamState::new(options, r.varint("stream birth")?);
    stream.owner = owner;
    stream.first = r.varint("first offset")?;
    stream.next = r.varint("next offset")?;
    stream.bytes = r.varint("stream bytes")?;
    stream.is_deleted = r.bool("stream state")?;
    stream.delayed_until = Timestamp(r.varint("last due time")?);
    if version >= VERSION_EXTENDED {
        stream.newest = r.optional("last stamp", Reader::varint)?.map(Timestamp);
        stream.gaps = r.varint("gaps")?;
        stream.gaps_end = r.varint("end of the gaps")?;
        stream.sweep_from = r.optional("offset of the sweep", Reader::varint)?;
        stream.redriven_end = r.varint("end of the redriven messages")?;
    }
    if version == VERSION_WITH_EXTRAS {
        let (subjects, edits) = (r.varint("subjects")?, r.varint("edits")?);
        let restore = r.one_of("restore", &[Restore::Done, Restore::Loading, Restore::Sweeping])?;
        let extras = Extras::decode(&mut r)?;
        let aged_until = if extras.allows_ttl { r.varint("end of the old messages")? } else { 0 };
        stream.extended = Some(Box::new(Extended {
            subjects,
            edits,
            restore,
            aged_until,
            ..Extended::default()
        }));
        stream.set_extras(extras);
    }
    if r.remaining() > 0 {
        stream.rewrites = r.varint("rewritten messages")?;
    }
    if r.remaining() > 0 {
        stream.name_bytes = r.varint("bytes of names")?;
    }
    if r.remaining() > 0 {
        stream.has_changed_limits = r.bool("whether the limits were changed")?;
    }
    r.finish("stream")?;
    if stream.first == 0 || stream.first > stream.next {
        return Err(unknown("first offset", stream.first));
    }
    if stream.gaps > stream.next - stream.first {
        return Err(unknown("gaps", stream.gaps));
    }
    Ok(stream)
}

pub(crate) fn encode_consumer(consumer: &Consumer) -> Vec<u8> {
    let mut w = Writer::default();
    let is_after_jump = |pull: &PullState| pull.lag_ms < 0 || pull.earlier_ms > 0;
    let version = match &consumer.pull {
        Some(pull) if pull.activity != Activity::default() => VERSION_PULL_CONSUMER_WITH_ACTIVITY,
        Some(_) if consumer.backlog.count() > 0 => VERSION_PULL_CONSUMER_WITH_BACKLOG,
        Some(pull) if is_after_jump(pull) => VERSION_PULL_CONSUMER_AFTER_JUMP,
        Some(_) => VERSION_PULL_CONSUMER,
        None if consumer.backlog.count() > 0 => VERSION_CONSUMER_WITH_BACKLOG,
        None => VERSION,
    };
    write_head(&mut w, version, consumer.owner.as_ref());
    w.u8(u8::from(consumer.by_key)).varint(consumer.tries).varint(consumer.hold_ms);
    w.varint(consumer.cursor).varint(consumer.lost).varint(consumer.failures);
    if let Some(pull) = &consumer.pull {
        w.varint(pull.version).varint(pull.sequence).varint(pull.last_until);
        pull.options.encode(w.varint(pull.active_at.0).varint(pull.lag_ms.unsigned_abs()));
        if version >= VERSION_PULL_CONSUMER_AFTER_JUMP {
            w.u8(u8::from(pull.lag_ms < 0)).varint(pull.earlier_ms);
        }
        if version == VERSION_PULL_CONSUMER_WITH_ACTIVITY {
            w.field(&pull.activity);
        }
    }
    if consumer.backlog.count() > 0 {
        consumer.backlog.encode(&mut w);
    }
    w.finish()
}

pub(crate) fn decode_consumer(bytes: Bytes) -> Result<Consumer, DecodeError> {
    let mut r = Reader::new(bytes);
    let (version, owner) =
        read_head(&mut r, VERSION_PULL_CONSUMER_WITH_ACTIVITY, "consumer version")?;
    let by_key = r.bool("consumer flags")?;
    let (tries, hold_ms) = (r.varint("tries")?, r.varint("hold")?);
    let mut consumer = Consumer::new(by_key, r.varint("cursor")?);
    (consumer.owner, consumer.tries, consumer.hold_ms) = (owner, tries, hold_ms);
    (consumer.lost, consumer.failures) = (r.varint("lost")?, r.varint("failures")?);
    if version == VERSION_CONSUMER_WITH_BACKLOG {
        consumer.backlog = Backlog::decode(&mut r)?;
    } else if version != VERSION {
        let mut pull = PullState {
            version: r.varint("version")?,
            sequence: r.varint("sequence")?,
            last_until: r.varint("end of the last messages")?,
            active_at: Timestamp(r.varint("last activity")?),
            lag_ms: i64::try_from(r.varint("lag")?).unwrap_or(i64::MAX),
            options: PullOptions::decode(&mut r)?,
            ..PullState::default()
        };
        if version >= VERSION_PULL_CONSUMER_AFTER_JUMP {
            if r.bool("sign of the lag")? {
                pull.lag_ms = -pull.lag_ms;
            }
            pull.earlier_ms = r.varint("dispute of the last command")?;
        }
        let has_activity = version == VERSION_PULL_CONSUMER_WITH_ACTIVITY;
        if has_activity {
            pull.activity = r.field("activity of a consumer")?;
        }
        if version == VERSION_PULL_CONSUMER_WITH_BACKLOG || has_activity && r.remaining() > 0 {
            consumer.backlog = Backlog::decode(&mut r)?;
            pull.stored_backlog = consumer.backlog;
        }
        consumer.pull = Some(Box::new(pull));
    }
    r.finish("consumer")?;
    Ok(consumer)
}

pub(crate) fn encode_member(member: &Member) -> Vec<u8> {
    let (mut w, reports) = (Writer::default(), member.progress != Progress::WITHOUT_REPORTS);
    if let Some(WorkerOptions { tries, hold_ms, is_runner }) = member.options {
        w.u8(VERSION_WORKER_WITH_OPTIONS).varint(tries).varint(hold_ms).u8(u8::from(is_runner));
    }
    member.worker.encode(w.u8(if reports { VERSION_REPORTING_WORKER } else { VERSION }));
    w.varint(member.prefetch);
    if reports {
        let Progress { started, reserved, report, is_busy, silence } = member.progress;
        w.varint(started.0).varint(reserved.0).varint(report).u8(u8::from(is_busy));
        if silence != Silence::NONE {
            silence.encode(&mut w);
        }
    }
    w.finish()
}

/// Returns the worker without its messages.
pub(crate) fn decode_member(bytes: Bytes) -> Result<Member, DecodeError> {
    let mut r = Reader::new(bytes);
    let (mut version, mut options) = (r.u8("worker version")?, None);
    if version == VERSION_WORKER_WITH_OPTIONS {
        let (tries, hold_ms) = (r.varint("tries")?, r.varint("hold")?);
        options = Some(WorkerOptions { tries, hold_ms, is_runner: r.bool("kind of worker")? });
        version = r.u8("worker version")?;
    }
    let (worker, prefetch) = (Worker::decode(&mut r)?, r.varint("prefetch")?);
    let progress = match version {
        VERSION => Progress::WITHOUT_REPORTS,
        VERSION_REPORTING_WORKER => Progress {
            started: Token(r.varint("started token")?),
            reserved: Token(r.varint("reserved token")?),
            report: r.varint("number of a report")?,
            is_busy: r.bool("state of a worker")?,
            silence: if r.remaining() > 0 { Silence::decode(&mut r)? } else { Silence::NONE },
        },
        other => return Err(unknown("worker version", other)),
    };
    r.finish("worker")?;
    Ok(Member { worker, prefetch, held: BTreeMap::new(), progress, options })
}

/// Returns the offsets in the keys of the records that hold these open messages.
pub(crate) fn open_records(
    consumer: &Consumer,
    offsets: impl IntoIterator<Item = u64>,
) -> Vec<u64> {
    let mut all: Vec<_> = offsets.into_iter().map(|offset| consumer.record_of(offset)).collect();
    all.dedup();
    all
}

/// Returns the record with this offset in its key; `None` if it has no open message.
pub(crate) fn encode_open(consumer: &Consumer, at: u64) -> Option<Vec<u8>> {
    let mut w = Writer::default();
    if consumer.pull.is_none() {
        let open = consumer.open().get(&at)?;
        if let Some(error) = consumer.errors.get(&at) {
            w.u8(ERROR).field(error);
        }
        write_open(open, &mut w).raw(&open.key);
    } else {
        for (offset, open) in consumer.open().range(at..at + OFFSETS_PER_RECORD) {
            write_open(open, w.varint(offset - at));
        }
    }
    Some(w.finish()).filter(|bytes| !bytes.is_empty())
}

fn write_open<'a>(open: &Open, w: &'a mut Writer) -> &'a mut Writer {
    if open.is_suspect {
        w.u8(SUSPECT);
    } else if open.is_postponed {
        w.u8(POSTPONED);
    }
    match open.state {
        State::Ready => w.u8(READY),
        State::Held { token, place } if open.stamp > 0 => {
            w.u8(HELD_SINCE).varint(open.stamp).varint(token.0).varint(place)
        }
        State::Retrying { token, pause_ms } if let Some(tries) = open.tries => {
            w.u8(RETRYING_WITH_TRIES).varint(tries).varint(token.0).varint(pause_ms)
        }
        State::Held { token, place } => w.u8(HELD).varint(token.0).varint(place),
        State::Retrying { token, pause_ms } => w.u8(RETRYING).varint(token.0).varint(pause_ms),
        State::Spent => w.u8(SPENT),
        State::Sent { due, sequence } if open.stamp > 0 => {
            w.u8(SENT_DATED).varint(open.stamp).varint(due.0).varint(sequence)
        }
        State::Sent { due, sequence } => w.u8(SENT).varint(due.0).varint(sequence),
        State::Delayed { due, since: None } => w.u8(DELAYED).varint(due.0),
        State::Delayed { due, since: Some(since) } => {
            w.u8(DELAYED_SINCE).varint(due.0).varint(since.0)
        }
    };
    w.varint(open.failures)
}

/// Adds the open messages of a record to the consumer.
pub(crate) fn decode_open(
    consumer: &mut Consumer,
    at: u64,
    bytes: Bytes,
) -> Result<(), DecodeError> {
    let has_error = bytes.first() == Some(&ERROR);
    let mut r = Reader::new(bytes);
    if consumer.pull.is_none() {
        if has_error {
            r.u8("state of a message")?;
            consumer.errors.insert(at, r.string("last error")?);
        }
        let open = read_open(&mut r)?;
        // Copy the key, or it would keep a block of the engine in memory.
        consumer.insert(at, Open { key: Bytes::copy_from_slice(&r.rest()), ..open });
        return Ok(());
    }
    while r.remaining() > 0 {
        let offset = at.saturating_add(r.varint("offset of an open message")?);
        consumer.insert(offset, read_open(&mut r)?);
    }
    Ok(())
}

fn read_open(r: &mut Reader) -> Result<Open, DecodeError> {
    let first = r.u8("state of a message")?;
    let is_suspect = first == SUSPECT;
    let is_postponed = first == POSTPONED;
    let tag = if is_suspect || is_postponed { r.u8("state of a message")? } else { first };
    let stamp = if matches!(tag, SENT_DATED | HELD_SINCE) { r.varint("message stamp")? } else { 0 };
    let tries = (tag == RETRYING_WITH_TRIES).then(|| r.varint("tries")).transpose()?;
    let state = match tag {
        READY => State::Ready,
        HELD | HELD_SINCE => {
            State::Held { token: Token(r.varint("token")?), place: r.varint("place")? }
        }
        RETRYING | RETRYING_WITH_TRIES => {
            State::Retrying { token: Token(r.varint("token")?), pause_ms: r.varint("pause")? }
        }
        SPENT => State::Spent,
        SENT | SENT_DATED => {
            State::Sent { due: Timestamp(r.varint("due time")?), sequence: r.varint("sequence")? }
        }
        DELAYED => State::Delayed { due: Timestamp(r.varint("due time")?), since: None },
        DELAYED_SINCE => State::Delayed {
            due: Timestamp(r.varint("due time")?),
            since: Some(Timestamp(r.varint("start of a delay")?)),
        },
        other => return Err(unknown("state of a message", other)),
    };
    Ok(Open {
        state,
        failures: r.varint("failures")?,
        is_suspect,
        is_postponed,
        stamp,
        tries,
        key: Bytes::new(),
    })
}

/// `at` is the message's stamp; its delay begins at `sent`, which is not later. So does its time to
/// live, if the stream allows one.
pub(crate) fn encode_message(
    message: &NewMessage,
    at: Timestamp,
    sent: Timestamp,
    allows_ttl: bool,
) -> Vec<u8> {
    let has_ttl = allows_ttl && MessageTtl::of(&message.headers).is_some();
    let mut w = Writer::with_capacity(message.body.len() + 64);
    match (message.delay_ms > 0 || has_ttl) && sent != at {
        true => w.u8(VERSION_EXTENDED).varint(at.0).varint(sent.0),
        false => w.u8(VERSION).varint(at.0),
    };
    w.varint(message.delay_ms).bytes(&message.subject).bytes(&message.key);
    encode_headers(&message.headers, &mut w);
    w.raw(&message.body);
    w.finish()
}

/// Reads a message's stamp and the start of its delay.
fn decode_stamps(r: &mut Reader) -> Result<(Timestamp, Timestamp), DecodeError> {
    let is_extended = read_is_extended(r, "message version")?;
    let at = Timestamp(r.varint("message stamp")?);
    Ok((at, if is_extended { Timestamp(r.varint("start of a delay")?) } else { at }))
}

/// When a stored message was appended.
pub(crate) fn message_stamp(bytes: &Bytes) -> Result<Timestamp, DecodeError> {
    decode_stamps(&mut Reader::new(known_part(bytes.clone()))).map(|(at, _)| at)
}

/// The delay of a stored message, from its first bytes.
pub(crate) fn message_delay(head: Bytes) -> Result<Delay, DecodeError> {
    let mut r = Reader::new(known_part(head));
    let (_, sent) = decode_stamps(&mut r)?;
    Ok(Delay { sent, length_ms: r.varint("message delay")? })
}

/// The bytes of a stored message without its times, whose lengths vary.
pub(crate) fn content_bytes(stored: &Bytes) -> Result<u64, DecodeError> {
    let mut r = Reader::new(known_part(stored.clone()));
    decode_stamps(&mut r)?;
    r.varint("message delay")?;
    Ok(r.remaining() as u64)
}

/// Fails for a lost message whose subject is longer than its head.
pub(crate) fn message_subject(bytes: &Bytes) -> Result<Bytes, DecodeError> {
    let mut r = Reader::new(known_part(bytes.clone()));
    decode_stamps(&mut r)?;
    r.varint("message delay")?;
    r.bytes("message subject")
}

/// Returns the message and the start of its delay.
pub(crate) fn decode_message(
    offset: u64,
    bytes: Bytes,
) -> Result<(Message, Timestamp), DecodeError> {
    let mut r = Reader::new(bytes);
    let (appended_at, sent) = decode_stamps(&mut r)?;
    let message = Message {
        offset,
        appended_at,
        delay_ms: r.varint("message delay")?,
        subject: r.bytes("message subject")?,
        key: r.bytes("message key")?,
        headers: decode_headers(&mut r)?,
        body: r.rest(),
    };
    Ok((message, sent))
}

/// As [`decode_message`], for a placeholder. The message has its times, and its subject if that is
/// short. It has no key and no body, and a header says so.
pub(crate) fn decode_lost_message(
    offset: u64,
    placeholder: Bytes,
) -> Result<(Message, Timestamp), DecodeError> {
    let mut r = Reader::new(known_part(placeholder));
    let (appended_at, sent) = decode_stamps(&mut r)?;
    let delay_ms = r.varint("message delay")?;
    let subject = r.bytes("message subject").unwrap_or_default();
    Ok((Message { delay_ms, subject, ..lost_message(offset, appended_at) }, sent))
}

/// An empty message with the header that marks it as lost.
pub(crate) fn lost_message(offset: u64, appended_at: Timestamp) -> Message {
    let headers = vec![(Bytes::from(DAMAGED_HEADER), Bytes::from("true"))];
    let (subject, key, body) = Default::default();
    Message { offset, appended_at, delay_ms: 0, subject, key, headers, body }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_stream_records() {
        atoll_fuzz::check(decode_stream);
        atoll_fuzz::check(decode_member);
        atoll_fuzz::check(message_delay);

        atoll_fuzz::check(|bytes| message_stamp(&bytes));
        atoll_fuzz::check(|bytes| message_subject(&bytes));
        atoll_fuzz::check(|bytes| decode_message(1, bytes));
        atoll_fuzz::check(|bytes| decode_open(&mut Consumer::default(), 1, bytes));
        atoll_fuzz::check(|bytes| {
            decode_open(&mut decode_consumer(bytes.clone())?, 1, bytes.slice(1..))
        });
    }
}
