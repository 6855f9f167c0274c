//! Commands that remove fencing marks: the tokens that a shard has seen for locks in other shards.
//! Since format 4.

use atoll_base::KeyspaceId;
use atoll_base::codec::{DecodeError, Reader, Writer};
use bytes::Bytes;

use crate::lock_op::Token;
use crate::query::KeyRange;
use crate::shape_op::{decode_range, encode_range};

pub(crate) const RAISE: u8 = 86;
pub(crate) const SWEEP: u8 = 87;

/// The smallest tokens with which the locks of a range are held, now or ever after.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ValidTokens {
    /// The names of the locks.
    pub names: KeyRange,
    /// The smallest token of all locks but those in `older`.
    pub minimum: Token,
    /// Locks that are held with a smaller token, and that token.
    pub older: Vec<(Bytes, Token)>,
}

/// A command on the fencing marks of a shard.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MarkOp {
    /// From now on the shard refuses smaller tokens of these locks.
    Raise {
        /// The keyspace of the locks.
        keyspace: KeyspaceId,
        /// What the shard of the locks has answered.
        valid: ValidTokens,
    },
    /// Deletes, of one page of marks, those that refuse no further token.
    Sweep {
        /// Empty for the first page, then [`Swept::next`].
        from: Bytes,
    },
}

/// The reply to [`MarkOp::Sweep`].
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Swept {
    /// Where the next page begins; `None` after the last one.
    pub next: Option<Bytes>,
    /// The keyspaces of the locks whose marks have stayed in this page.
    pub keyspaces: Vec<KeyspaceId>,
}

impl MarkOp {
    pub(crate) fn number(&self) -> u8 {
        match self {
            Self::Raise { .. } => RAISE,
            Self::Sweep { .. } => SWEEP,
        }
    }

    pub(crate) fn encode(&self, w: &mut Writer) {
        match self {
            Self::Raise { keyspace, valid } => valid.encode(w.varint(keyspace.0.into())),
            Self::Sweep { from } => drop(w.bytes(from)),
        }
    }

    pub(crate) fn decode(number: u8, r: &mut Reader) -> Result<Self, DecodeError> {
        if number == SWEEP {
            return Ok(Self::Sweep { from: r.bytes("first mark")? });
        }
        let keyspace = KeyspaceId(r.varint_u32("keyspace")?);
        Ok(Self::Raise { keyspace, valid: ValidTokens::decode(r)? })
    }
}

impl ValidTokens {
    /// Appends their bytes.
    pub fn encode(&self, w: &mut Writer) {
        encode_range(&self.names, w);
        w.varint(self.minimum.0);
        w.list(&self.older, |(lock, token), w| _ = w.bytes(lock).varint(token.0));
    }

    /// Decodes them from `r`.
    ///
    /// # Errors
    /// If the encoding is malformed.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let (names, minimum) = (decode_range(r)?, Token(r.varint("smallest token")?));
        let older = r.list("older locks", |r| Ok((r.bytes("lock")?, Token(r.varint("token")?))))?;
        Ok(Self { names, minimum, older })
    }
}

impl Swept {
    pub(crate) fn encode(&self, w: &mut Writer) {
        w.optional(self.next.as_deref(), Writer::bytes);
        w.list(&self.keyspaces, |keyspace, w| _ = w.varint(keyspace.0.into()));
    }

    pub(crate) fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let next = r.optional("next mark", Reader::bytes)?;
        Ok(Self {
            next,
            keyspaces: r.list("keyspaces", |r| r.varint_u32("keyspace").map(KeyspaceId))?,
        })
    }
}
