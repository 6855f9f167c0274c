//! The encoding of cross-shard transaction commands.

use atoll_base::codec::{DecodeError, Reader, Writer, unknown};
use atoll_base::{ClientId, KeyspaceId, Sequence};

use super::{DEPTH_MAX, decode_txn, encode_txn};
use crate::command::{Decision, IntentOp, PartKey, TxnId};
use crate::lock_op::Guard;

pub(crate) const PREPARE: u8 = 48;
pub(crate) const COMMIT: u8 = 49;
pub(crate) const RESOLVE: u8 = 50;
pub(crate) const OUTCOME: u8 = 51;
pub(crate) const FORGET: u8 = 52;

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
        self.anchor.encode(w.u8(self.succeeded.into()));
        encode_txn(&self.part, w.list(&self.intents, PartKey::encode));
        w.list(&self.guards, Guard::encode);
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        Ok(Self {
            request: super::decode_id(r)?,
            succeeded: r.bool("succeeded")?,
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
            Self::Commit { .. } => COMMIT,
            Self::Resolve { .. } => RESOLVE,
            Self::Outcome { .. } => OUTCOME,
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
            Self::Commit { anchor, intents, part, guards } => {
                anchor.encode(w);
                w.list(intents, PartKey::encode);
                encode_txn(part, w);
                w.list(guards, Guard::encode);
            }
            Self::Resolve { txn, key, decision } => {
                txn.encode(w);
                w.bytes(key).u8(u8::from(*decision == Decision::Commit));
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
            COMMIT => Self::Commit {
                anchor: PartKey::decode(r)?,
                intents: r.list("part keys", PartKey::decode)?,
                part: decode_txn(r, DEPTH_MAX)?,
                guards: r.list("guards", Guard::decode)?,
            },
            RESOLVE => Self::Resolve {
                txn: TxnId::decode(r)?,
                key: r.bytes("part key")?,
                decision: r.one_of("decision", &[Decision::Abort, Decision::Commit])?,
            },
            OUTCOME => Self::Outcome { txn: TxnId::decode(r)?, key: r.bytes("part key")? },
            FORGET => Self::Forget { txn: TxnId::decode(r)?, key: r.bytes("part key")? },
            other => return Err(unknown("command", other)),
        })
    }
}
