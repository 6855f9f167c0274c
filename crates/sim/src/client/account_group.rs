//! Where the accounts of the cross-shard transaction workload are stored.

use atoll_api::{Compare, CompareTarget, KeyEnd, KeyRange, KeyValue, PutOp, Relation, TxnStep};
use atoll_base::{KeyspaceId, Revision, ShardId};
use atoll_cluster::Descriptor;
use bytes::Bytes;

use super::ClientContext;
use super::range_user::{SCRATCH, USERS, key_of};
use super::record::Pair;
use crate::history::{KeyNumber, Value};
use crate::shape::Shape;
use crate::value::{encode_account, encode_key, shard_start};

/// Most groups in a run.
pub(super) const GROUPS_MAX: usize = 1 + USERS as usize;

pub(super) type Account = (Group, KeyNumber);

/// Accounts that are always in the same shard.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Group {
    /// In a shard whose range never changes.
    Fixed(ShardId),
    /// Under the key of this range user, in the keyspace that splits and merges.
    Moving(u8),
}

impl Group {
    /// The groups of a run, in order. They always span several shards.
    pub(crate) fn all(shape: &Shape, shards: &[ShardId]) -> Vec<Self> {
        let fixed = shards.iter().copied().map(Self::Fixed);
        match shape.reshapes {
            true => fixed.take(1).chain((0..USERS).map(Self::Moving)).collect(),
            false => fixed.take(GROUPS_MAX).collect(),
        }
    }

    pub(super) fn key(self, account: KeyNumber) -> Bytes {
        match self {
            Self::Fixed(shard) => encode_key(shard, account),
            Self::Moving(user) => [key_of(user), encode_key(ShardId(0), account)].concat().into(),
        }
    }

    /// Decodes an account, and reports a violation if it is corrupt.
    pub(super) fn pair(self, kv: &KeyValue, ctx: &mut ClientContext<'_>) -> Option<Pair> {
        match self {
            Self::Fixed(shard) => ctx.record.pair(shard, kv),
            Self::Moving(_) => {
                ctx.record.pair(ShardId(0), &KeyValue { key: kv.key.slice(1..), ..kv.clone() })
            }
        }
    }

    pub(super) fn range(self) -> KeyRange {
        let (start, end) = match self {
            Self::Fixed(shard) => (shard_start(shard), shard_start(ShardId(shard.0 + 1))),
            Self::Moving(user) => (key_of(user), key_of(user + 1)),
        };
        KeyRange { start, end: Some(end) }
    }

    /// False until the operator has created its keyspace.
    pub(super) fn exists(self, ctx: &ClientContext<'_>) -> bool {
        self.keyspace(ctx).is_some()
    }

    /// Its shard in the clients' catalog, which may be stale.
    pub(super) fn shard<'a>(self, ctx: &'a ClientContext<'_>) -> &'a Descriptor {
        let found = self.keyspace(ctx).and_then(|id| ctx.shard_of(id, &self.range().start));
        found.expect("the workload waits for its keyspaces")
    }

    pub(super) fn keyspace(self, ctx: &ClientContext<'_>) -> Option<KeyspaceId> {
        match self {
            Self::Fixed(shard) => Some(ctx.shell.keyspace(shard)),
            Self::Moving(_) => Some(ctx.record.catalog.keyspace(SCRATCH)?.record.id),
        }
    }
}

/// The condition that an account was last written at `revision`.
pub(super) fn unchanged(
    (group, key): Account,
    revision: Revision,
    ctx: &ClientContext<'_>,
) -> (KeyspaceId, Compare) {
    let (key, end) = (group.key(key), KeyEnd::Single);
    let (target, relation) = (CompareTarget::Mod(revision), Relation::Equal);
    (group.shard(ctx).keyspace, Compare { key, end, target, relation })
}

/// The step that sets the balance and the list of an account.
pub(super) fn write(
    (group, key): Account,
    amount: u64,
    list: &[Value],
    ctx: &mut ClientContext<'_>,
) -> (KeyspaceId, TxnStep) {
    let number = ctx.record.next_value();
    let value = encode_account(number, amount, list, ctx.shell.shape.padding_max);
    let put = PutOp { key: group.key(key), value, ..PutOp::default() };
    (group.shard(ctx).keyspace, TxnStep::Put(put))
}

impl ClientContext<'_> {
    /// The shard of a key in any keyspace.
    pub(super) fn shard_of(&self, keyspace: KeyspaceId, key: &[u8]) -> Option<&Descriptor> {
        self.shell.shard_of(keyspace, key).or_else(|| self.record.catalog.shard_of(keyspace, key))
    }
}
