//! The encoding of cross-shard transaction commands.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{ClientId, KeyspaceId, Sequence, Timestamp};

use super::{DEPTH_MAX, decode_txn, encode_txn};
use crate::command::{Decision, IntentOp, PartKey, TxnId};
use crate::lock_op::Guard;

pub(crate) const PREPARE: u8 = 48;
pub(crate) const COMMIT: u8 = 49;
pub(crate) const RESOLVE: u8 = 50;
pub(crate) const OUTCOME: u8 = 51;
pub(crate) const FORGET: u8 = 52;
/// A commit whose body begins with the time of the prepares.
pub(crate) const DATED_COMMIT: u8 = 88;
pub(crate) const OUTCOME_FOR: u8 = 144;

/// The bit of a flag's byte which says that a time follows.
const HAS_TIME: u8 = 2;
/// The bit for [`crate::CommitOnceOp::stores_results`].
const STORES_RESULTS: u8 = 8;

pub(crate) fn encode_dated_flag(flag: bool, time: Option<Timestamp>, w: &mut Writer) {
    encode_dated_flags(flag.into(), time, w);
}

fn encode_dated_flags(flags: u8, time: Option<Timestamp>, w: &mut Writer) {
    match time {
        Some(time) => w.u8(flags | HAS_TIME).varint(time.0),
        None => w.u8(flags),
    };
}

pub(crate) fn decode_dated_flag(
    what: &'static str,
    r: &mut Reader,
) -> Result<(bool, Option<Timestamp>), DecodeError> {
    decode_dated_flags(what, 1, r).map(|(flags, time)| (flags & 1 != 0, time))
}

fn decode_dated_flags(
    what: &'static str,
    known: u8,
    r: &mut Reader,
) -> Result<(u8, Option<Timestamp>), DecodeError> {
    let flags = r.flags(what, known | HAS_TIME)?;
    let time = (flags & HAS_TIME != 0).then(|| r.varint("time").map(Timestamp)).transpose()?;
    Ok((flags, time))
}

impl TxnId {
    pub(crate) fn encode(self, w: &mut Writer) {
        w.u64_fixed(self.client.0).varint(self.sequence.0);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let client = ClientId(r.u64_fixed("transaction client")?);
        match r.varint("transaction sequence")? {
            0 => Err(unknown("transaction sequence", 0_u8)),
            sequence => Ok(Self { client, sequence: Sequence(sequence) }),
        }
    }
}

impl PartKey {
    #[doc(hidden)]
    pub fn encode(&self, w: &mut Writer) {
        w.varint(u64::from(self.keyspace.0)).bytes(&self.key);
    }

    #[doc(hidden)]
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let keyspace = KeyspaceId(r.varint_u32("part keyspace")?);
        Ok(Self { keyspace, key: r.bytes("part key")? })
    }
}

impl crate::CommitOnceOp {
    /// Appends the body that follows the opcode.
    pub(crate) fn encode(&self, w: &mut Writer) {
        super::encode_id(&self.request, w);
        let results = if self.stores_results { STORES_RESULTS } else { 0 };
        let flags = u8::from(self.succeeded) | super::checksum_flag(&self.request) | results;
        encode_dated_flags(flags, self.after, w);
        super::encode_checksum(&self.request, w);
        self.anchor.encode(w);
        encode_txn(&self.part, w.list(&self.intents, PartKey::encode));
        w.list(&self.guards, Guard::encode);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let request = super::decode_id(r)?;
        let known = 1 | super::WITH_CHECKSUM | STORES_RESULTS;
        let (flags, after) = decode_dated_flags("succeeded", known, r)?;
        Ok(Self {
            request: super::with_checksum(request, flags, r)?,
            succeeded: flags & 1 != 0,
            stores_results: flags & STORES_RESULTS != 0,
            after,
            anchor: PartKey::decode(r)?,
            intents: r.list("part keys", PartKey::decode)?,
            part: decode_txn(r, DEPTH_MAX)?,
            guards: r.list("guards", Guard::decode)?,
        })
    }
}

impl IntentOp {
    pub(crate) fn number(&self) -> u8 {
        match self {
            Self::Prepare { .. } => PREPARE,
            Self::Commit { after: None, .. } => COMMIT,
            Self::Commit { .. } => DATED_COMMIT,
            Self::Resolve { .. } => RESOLVE,
            Self::Outcome { .. } => OUTCOME,
            Self::OutcomeFor { .. } => OUTCOME_FOR,
            Self::Forget { .. } => FORGET,
        }
    }

    /// Appends the body that follows the opcode.
    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Prepare { txn, key, anchor, part, guards } => {
                txn.encode(w);
                w.bytes(key);
                anchor.encode(w);
                encode_txn(part, w);
                w.list(guards, Guard::encode);
            }
            Self::Commit { anchor, intents, part, guards, after } => {
                if let Some(after) = after {
                    w.varint(after.0);
                }
                anchor.encode(w);
                w.list(intents, PartKey::encode);
                encode_txn(part, w);
                w.list(guards, Guard::encode);
            }
            Self::Resolve { txn, key, decision, time } => {
                txn.encode(w);
                encode_dated_flag(*decision == Decision::Commit, *time, w.bytes(key));
            }
            Self::OutcomeFor { txn, key, user } => {
                txn.encode(w);
                w.bytes(key).bytes(user.as_bytes());
            }
            Self::Outcome { txn, key } | Self::Forget { txn, key } => {
                txn.encode(w);
                w.bytes(key);
            }
        }
    }

    pub(crate) fn decode(number: u8, r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(match number {
            PREPARE => Self::Prepare {
                txn: TxnId::decode(r)?,
                key: r.bytes("part key")?,
                anchor: PartKey::decode(r)?,
                part: decode_txn(r, DEPTH_MAX)?,
                guards: r.list("guards", Guard::decode)?,
            },
            COMMIT | DATED_COMMIT => Self::Commit {
                after: (number == DATED_COMMIT)
                    .then(|| r.varint("time"))
                    .transpose()?
                    .map(Timestamp),
                anchor: PartKey::decode(r)?,
                intents: r.list("part keys", PartKey::decode)?,
                part: decode_txn(r, DEPTH_MAX)?,
                guards: r.list("guards", Guard::decode)?,
            },
            RESOLVE => {
                let (txn, key) = (TxnId::decode(r)?, r.bytes("part key")?);
                let (is_commit, time) = decode_dated_flag("decision", r)?;
                let decision = if is_commit { Decision::Commit } else { Decision::Abort };
                Self::Resolve { txn, key, decision, time }
            }
            OUTCOME => Self::Outcome { txn: TxnId::decode(r)?, key: r.bytes("part key")? },
            OUTCOME_FOR => Self::OutcomeFor {
                txn: TxnId::decode(r)?,
                key: r.bytes("part key")?,
                user: r.string("user")?.into(),
            },
            FORGET => Self::Forget { txn: TxnId::decode(r)?, key: r.bytes("part key")? },
            other => return Err(unknown("command", other)),
        })
    }
}
