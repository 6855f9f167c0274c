//! The encoding of replies, as kept for retries and as sent between nodes: see
//! `docs/formats/commands.md`.

mod intent;

use std::time::Duration;

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{Code, Failure, Happened, LeaseId, NodeId, Retry, Revision};

use crate::command_codec::{FORGET, PREPARE};
use crate::increment::{decode_signed, encode_signed};
use crate::lease_op::{LeaseReply, REPLY_COPY_GRANTED, REPLY_ENDED, REPLY_GRANTED};
use crate::lock_codec::{REPLY_ACQUIRED, REPLY_DONE};
use crate::lock_op::LockReply;
use crate::mark_op::Swept;
use crate::pull_codec::REPLY_PULL;
use crate::pull_op::PullReply;
use crate::query::RangePage;
use crate::queue_op::QueueReply;
use crate::record::KeyValue;
use crate::refusal::{recognize, recognize_in_step};
use crate::reply::{IntentReply, Reply, TxnResult};
use crate::stream_op::StreamReply;

const PUT: u8 = 1;
const PUT_PREVIOUS: u8 = 2;
const DELETE: u8 = 3;
const TXN_FAILED: u8 = 4;
const TXN_SUCCEEDED: u8 = 5;
const COMPACT: u8 = 6;
const SESSIONS_EXPIRED: u8 = 7;
const FAILED: u8 = 8;
const RANGE: u8 = 9;
const FAILED_AT: u8 = 10;
const COMMITTED_ONCE: u8 = 53;
const SPLIT: u8 = 56;
const INCREMENTED: u8 = 74;
const DONE: u8 = 83;
const SWEPT: u8 = 87;
const QUEUE: u8 = 99;
// Tags 16 and 17: leases; 18 to 21: locks; 33 to 35 and 46: streams; 48 to 52: cross-shard
// transactions.

impl Reply {
    /// Appends the reply's bytes.
    pub fn encode(&self, w: &mut Writer) {
        match self {
            Self::Put { revision, previous: None } => drop(w.u8(PUT).varint(revision.0)),
            Self::Put { revision, previous: Some(kv) } => {
                kv.encode(w.u8(PUT_PREVIOUS).varint(revision.0))
            }
            Self::Incremented { revision, key, number } => {
                encode_signed(w.u8(INCREMENTED).varint(revision.0).bytes(key), *number);
            }
            Self::Delete { revision, deleted, previous } => {
                w.u8(DELETE).varint(revision.0).varint(*deleted).list(previous, KeyValue::encode);
            }
            Self::Txn { revision, succeeded, results } => {
                w.u8(if *succeeded { TXN_SUCCEEDED } else { TXN_FAILED }).varint(revision.0);
                encode_results(results, w);
            }
            Self::Compact { revision, compacted } => {
                w.u8(COMPACT).varint(revision.0).varint(compacted.0);
            }
            Self::SessionsExpired { count } => drop(w.u8(SESSIONS_EXPIRED).varint(*count)),
            Self::Reshaped { revision } => drop(w.u8(SPLIT).varint(revision.0)),
            Self::Lease(reply) => reply.encode(w),
            Self::Lock(reply) => reply.encode(w),
            Self::Intent(reply) => reply.encode(w),
            Self::CommittedOnce { revision, succeeded, attempt } => {
                attempt.encode(w.u8(COMMITTED_ONCE).varint(revision.0).u8((*succeeded).into()));
            }
            Self::Stream(reply) => reply.encode(w),
            Self::Pull(reply) => reply.encode(w.u8(REPLY_PULL)),
            Self::Queue(reply) => reply.encode(w.u8(QUEUE)),
            Self::Swept(swept) => swept.encode(w.u8(SWEPT)),
            Self::Done => drop(w.u8(DONE)),
            Self::Failed(failure) => encode_failure(failure, w.u8(FAILED)),
            Self::FailedAt(it, place) => encode_failure(it, w.u8(FAILED_AT).varint(place.encode())),
        }
    }

    /// Decodes one reply from `r`.
    ///
    /// # Errors
    /// If the encoding is malformed or unknown to this build.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let tag = r.u8("reply")?;
        Ok(match tag {
            PUT | PUT_PREVIOUS => Self::Put {
                revision: Revision(r.varint("reply revision")?),
                previous: (tag == PUT_PREVIOUS).then(|| KeyValue::decode(r)).transpose()?,
            },
            INCREMENTED => Self::Incremented {
                revision: Revision(r.varint("reply revision")?),
                key: r.bytes("reply key")?,
                number: decode_signed(r, "reply number")?,
            },
            DELETE => Self::Delete {
                revision: Revision(r.varint("reply revision")?),
                deleted: r.varint("reply deleted")?,
                previous: r.list("pairs", KeyValue::decode)?,
            },
            TXN_FAILED | TXN_SUCCEEDED => Self::Txn {
                revision: Revision(r.varint("reply revision")?),
                succeeded: tag == TXN_SUCCEEDED,
                results: decode_results(r, 8)?,
            },
            COMPACT => Self::Compact {
                revision: Revision(r.varint("reply revision")?),
                compacted: Revision(r.varint("reply compacted")?),
            },
            SESSIONS_EXPIRED => Self::SessionsExpired { count: r.varint("reply count")? },
            SPLIT => Self::Reshaped { revision: Revision(r.varint("reply revision")?) },
            QUEUE => Self::Queue(QueueReply::decode(r)?),
            SWEPT => Self::Swept(Swept::decode(r)?),
            DONE => Self::Done,
            FAILED => Self::Failed(recognize(decode_failure(r)?)),
            FAILED_AT => {
                let place = crate::Place::decode(r.varint("failure place")?);
                Self::FailedAt(recognize_in_step(decode_failure(r)?), place)
            }
            REPLY_GRANTED | REPLY_ENDED | REPLY_COPY_GRANTED => {
                Self::Lease(LeaseReply::decode(tag, r)?)
            }
            REPLY_ACQUIRED..=REPLY_DONE => Self::Lock(LockReply::decode_fields(tag, r)?),
            PREPARE..=FORGET => Self::Intent(IntentReply::decode(tag, r)?),
            COMMITTED_ONCE => Self::CommittedOnce {
                revision: Revision(r.varint("reply revision")?),
                succeeded: r.bool("reply succeeded")?,
                attempt: crate::TxnId::decode(r)?,
            },
            REPLY_PULL => Self::Pull(PullReply::decode(r)?),
            _ => Self::Stream(StreamReply::decode(tag, r, "reply")?),
        })
    }
}

pub(crate) fn encode_results(results: &[TxnResult], w: &mut Writer) {
    w.list(results, |result, w| match result {
        TxnResult::Put { previous: None } => drop(w.u8(PUT)),
        TxnResult::Put { previous: Some(kv) } => kv.encode(w.u8(PUT_PREVIOUS)),
        TxnResult::Delete { deleted, previous } => {
            w.u8(DELETE).varint(*deleted).list(previous, KeyValue::encode);
        }
        TxnResult::Range(page) => page.encode(w.u8(RANGE)),
        TxnResult::Stream(reply) => reply.encode(w),
        TxnResult::Txn { succeeded, results } => {
            encode_results(results, w.u8(if *succeeded { TXN_SUCCEEDED } else { TXN_FAILED }));
        }
    });
}

pub(crate) fn decode_results(r: &mut Reader, depth: u32) -> Result<Vec<TxnResult>, DecodeError> {
    let depth = depth.checked_sub(1).ok_or(unknown("txn depth", 9_u8))?;
    r.list("results", |r| {
        let tag = r.u8("result")?;
        Ok(match tag {
            PUT => TxnResult::Put { previous: None },
            PUT_PREVIOUS => TxnResult::Put { previous: Some(KeyValue::decode(r)?) },
            DELETE => TxnResult::Delete {
                deleted: r.varint("result deleted")?,
                previous: r.list("pairs", KeyValue::decode)?,
            },
            RANGE => TxnResult::Range(RangePage::decode(r)?),
            TXN_FAILED | TXN_SUCCEEDED => TxnResult::Txn {
                succeeded: tag == TXN_SUCCEEDED,
                results: decode_results(r, depth)?,
            },
            _ => TxnResult::Stream(StreamReply::decode(tag, r, "result")?),
        })
    })
}

impl RangePage {
    /// Appends the page's bytes.
    pub fn encode(&self, w: &mut Writer) {
        w.varint(self.revision.0).varint(self.count);
        w.optional(self.more.as_deref(), Writer::bytes);
        w.optional(self.uncounted.as_deref(), Writer::bytes);
        w.list(&self.kvs, KeyValue::encode);
    }

    /// Decodes one page from `r`.
    ///
    /// # Errors
    /// If the encoding is malformed or unknown to this build.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            revision: Revision(r.varint("page revision")?),
            count: r.varint("page count")?,
            more: r.optional("page more", Reader::bytes)?,
            uncounted: r.optional("page uncounted", Reader::bytes)?,
            kvs: r.list("pairs", KeyValue::decode)?,
        })
    }
}

impl KeyValue {
    /// Appends the pair's bytes.
    pub fn encode(&self, w: &mut Writer) {
        w.bytes(&self.key).bytes(&self.value).varint(self.mod_revision.0);
        w.varint(self.create_revision.0).varint(self.version);
        // Lease ids are never 0.
        w.varint(self.lease.map_or(0, |lease| lease.0));
    }

    /// Decodes one pair from `r`.
    ///
    /// # Errors
    /// If the encoding is malformed.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            key: r.bytes("pair key")?,
            value: r.bytes("pair value")?,
            mod_revision: Revision(r.varint("pair mod revision")?),
            create_revision: Revision(r.varint("pair create revision")?),
            version: r.varint("pair version")?,
            lease: Some(r.varint("pair lease")?).filter(|lease| *lease != 0).map(LeaseId),
        })
    }
}

fn encode_failure(failure: &Failure, w: &mut Writer) {
    w.varint(failure.code as u64);
    w.u8(match failure.happened {
        Happened::No => 0,
        Happened::Maybe => 1,
        Happened::Yes => 2,
    });
    match failure.retry {
        Retry::Never => drop(w.u8(0)),
        Retry::Now => drop(w.u8(1)),
        Retry::After(wait) => {
            w.u8(2).varint(u64::try_from(wait.as_millis()).unwrap_or(u64::MAX));
        }
    }
    // Node ids are never 0.
    w.varint(failure.leader.map_or(0, |node| node.0)).bytes(failure.message.as_bytes());
}

fn decode_failure(r: &mut Reader) -> Result<Failure, DecodeError> {
    let code = r.varint("failure code")?;
    let code = u16::try_from(code)
        .ok()
        .and_then(Code::from_u16)
        .ok_or_else(|| unknown("failure code", code))?;
    let happened = r.one_of("failure happened", &[Happened::No, Happened::Maybe, Happened::Yes])?;
    let retry = match r.u8("failure retry")? {
        0 => Retry::Never,
        1 => Retry::Now,
        2 => Retry::After(Duration::from_millis(r.varint("failure retry")?)),
        other => return Err(unknown("failure retry", other)),
    };
    let leader = Some(r.varint("failure leader")?).filter(|node| *node != 0).map(NodeId);
    let message = r.bytes("failure message")?;
    let message = String::from_utf8_lossy(&message).into_owned();
    Ok(Failure::new(code, message).with_happened(happened).with_retry(retry).with_leader(leader))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_reply() {
        let samples =
            (0..=u8::MAX).flat_map(|tag| [0, 1].map(|field| [&[tag][..], &[field; 24]].concat()));
        atoll_fuzz::check_from(samples, |bytes| Reply::decode(&mut Reader::new(bytes)));
    }
}
