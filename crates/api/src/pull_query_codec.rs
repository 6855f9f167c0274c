//! The encoding of [`PullQuery`] and [`PullResponse`]: see `docs/formats/pull.md`.

use atoll_base::Timestamp;
use atoll_base::codec::{DecodeError, Reader, Writer, unknown};

use crate::load_op::{decode_message, encode_message};
use crate::pull_op::{Extras, PullOptions};
use crate::pull_query::{
    Described, PullInfo, PullQuery, PullResponse, Scanned, Seen, Select, Target,
};
use crate::stream_op::StreamOptions;

fn write_time(w: &mut Writer, time: Timestamp) -> &mut Writer {
    w.varint(time.0)
}

fn read_time(r: &mut Reader, what: &'static str) -> Result<Timestamp, DecodeError> {
    r.varint(what).map(Timestamp)
}

fn write_seen(w: &mut Writer, seen: Seen) -> &mut Writer {
    w.varint(seen.next).varint(seen.version).varint(seen.open).optional(seen.next_due, write_time)
}

fn read_seen(r: &mut Reader, what: &'static str) -> Result<Seen, DecodeError> {
    Ok(Seen {
        next: r.varint(what)?,
        version: r.varint(what)?,
        open: r.varint(what)?,
        next_due: r.optional(what, read_time)?,
    })
}

impl PullQuery {
    /// Appends the query's kind and fields.
    pub fn encode(&self, w: &mut Writer) {
        match self {
            Self::Describe => w.u8(1),
            Self::Consumers { from, limit } => w.u8(2).bytes(from).varint(*limit),
            Self::Last { subject } => w.u8(3).bytes(subject),
            Self::Subjects { filter, after } => w.u8(4).bytes(filter).bytes(after),
            Self::Scan { select, from, limit, unless } => {
                match select {
                    Select::Consumer(name) => w.u8(5).bytes(name),
                    Select::Filters(all) => w.u8(6).list(all, |filter, w| _ = w.bytes(filter)),
                };
                w.varint(*from).varint(*limit).optional(*unless, write_seen)
            }
            Self::NextReport { consumer } => w.u8(7).bytes(consumer),
        };
    }

    /// Decodes one query from `r`.
    ///
    /// # Errors
    /// If the encoding is malformed or unknown to this build.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match r.u8("pull query")? {
            1 => Self::Describe,
            2 => Self::Consumers { from: r.bytes("consumer name")?, limit: r.varint("limit")? },
            3 => Self::Last { subject: r.bytes("subject")? },
            4 => Self::Subjects { filter: r.bytes("filter")?, after: r.bytes("subject")? },
            kind @ (5 | 6) => Self::Scan {
                select: match kind {
                    5 => Select::Consumer(r.bytes("consumer name")?),
                    _ => Select::Filters(r.list("filters", |r| r.bytes("filter"))?),
                },
                from: r.varint("first offset")?,
                limit: r.varint("limit")?,
                unless: r.optional("state seen", read_seen)?,
            },
            7 => Self::NextReport { consumer: r.bytes("consumer name")? },
            other => return Err(unknown("pull query", other)),
        })
    }
}

impl Described {
    pub(crate) fn encode(&self, w: &mut Writer) {
        self.options.encode(w);
        w.optional(self.extras.as_ref(), |w, extras| {
            extras.encode(w);
            w
        });
        w.varint(self.birth).varint(self.first).varint(self.next).varint(self.messages);
        w.varint(self.bytes).optional(self.oldest, write_time).optional(self.newest, write_time);
        w.varint(self.subjects).varint(self.consumers).varint(self.edits);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            options: StreamOptions::decode(r)?,
            extras: r.optional("extras", |r, _| Extras::decode(r))?,
            birth: r.varint("birth")?,
            first: r.varint("first offset")?,
            next: r.varint("next offset")?,
            messages: r.varint("messages")?,
            bytes: r.varint("bytes")?,
            oldest: r.optional("first stamp", read_time)?,
            newest: r.optional("last stamp", read_time)?,
            subjects: r.varint("subjects")?,
            consumers: r.varint("consumers")?,
            edits: r.varint("edits")?,
        })
    }
}

impl PullInfo {
    pub(crate) fn encode(&self, w: &mut Writer) {
        self.options.encode(w.bytes(&self.name));
        w.varint(self.version).varint(self.cursor).varint(self.sequence).varint(self.last_until);
        w.varint(self.floor.0).varint(self.floor.1).varint(self.unacked).varint(self.redelivered);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            name: r.bytes("consumer name")?,
            options: PullOptions::decode(r)?,
            version: r.varint("version")?,
            cursor: r.varint("cursor")?,
            sequence: r.varint("sequence")?,
            last_until: r.varint("end of the last messages")?,
            floor: (r.varint("floor")?, r.varint("floor")?),
            unacked: r.varint("unacknowledged")?,
            redelivered: r.varint("redelivered")?,
        })
    }
}

impl Scanned {
    fn encode(&self, w: &mut Writer) {
        write_seen(w, self.seen).varint(self.now.0);
        w.list(&self.due, encode_message).list(&self.fresh, encode_message);
        w.varint(self.resume).varint(self.more).varint(self.counted_to);
    }

    fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            seen: read_seen(r, "state seen")?,
            now: read_time(r, "time")?,
            due: r.list("due messages", decode_message)?,
            fresh: r.list("fresh messages", decode_message)?,
            resume: r.varint("next offset")?,
            more: r.varint("matches")?,
            counted_to: r.varint("end of the count")?,
        })
    }
}

impl PullResponse {
    /// Appends the response's kind and fields.
    pub fn encode(&self, w: &mut Writer) {
        match self {
            Self::Described(described) => described.encode(w.u8(1)),
            Self::Consumers(all) => _ = w.u8(2).list(all, PullInfo::encode),
            Self::Last(message) => _ = w.u8(3).list(message, encode_message),
            Self::Subjects { counts, resume } => {
                w.u8(4).list(counts, |(subject, count), w| _ = w.bytes(subject).varint(*count));
                w.optional(resume.as_deref(), Writer::bytes);
            }
            Self::Scanned(scanned) => scanned.encode(w.u8(5)),
            Self::Targets(all) => {
                w.u8(6).list(all, |it, w| {
                    w.bytes(&it.stream).bytes(&it.consumer).bytes(&it.subject);
                });
            }
            Self::NextReport(ms) => _ = w.u8(7).optional(*ms, Writer::varint),
        }
    }

    /// Decodes one response from `r`.
    ///
    /// # Errors
    /// If the encoding is malformed or unknown to this build.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match r.u8("pull response")? {
            1 => Self::Described(Box::new(Described::decode(r)?)),
            2 => Self::Consumers(r.list("consumers", PullInfo::decode)?),
            3 => Self::Last(r.optional("message", |r, _| decode_message(r))?),
            4 => Self::Subjects {
                counts: r.list("subjects", |r| Ok((r.bytes("subject")?, r.varint("count")?)))?,
                resume: r.optional("last subject", Reader::bytes)?,
            },
            5 => Self::Scanned(Scanned::decode(r)?),
            6 => Self::Targets(r.list("targets", |r| {
                let (stream, consumer) = (r.bytes("stream name")?, r.bytes("consumer name")?);
                Ok(Target { stream, consumer, subject: r.bytes("target")? })
            })?),
            7 => Self::NextReport(r.optional("time until a report", Reader::varint)?),
            other => return Err(unknown("pull response", other)),
        })
    }
}
