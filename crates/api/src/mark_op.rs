//! Commands that remove fencing marks: the tokens that a shard has seen for locks in other shards.
//! Since format 4.

use atoll_base::KeyspaceId;
use atoll_base::codec;
use bytes::Bytes;

use crate::lock_op::Token;
use crate::query::KeyRange;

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

codec! { enum MarkOp { RAISE => Raise { keyspace, valid }, SWEEP => Sweep { from } } }
codec! { struct ValidTokens { names, minimum, older } }
codec! { struct Swept { next, keyspaces } }
