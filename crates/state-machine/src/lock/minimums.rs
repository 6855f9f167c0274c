//! The smallest token that can still be valid, for locks that a split took out of this shard.
//!
//! A lock's own shard stores no seen tokens, so after a split nothing else would refuse a stale
//! holder. The minimums are a step function over lock names: each record holds from its name to the
//! next.

use std::collections::BTreeMap;
use std::ops::Bound;

use atoll_api::{Guard, KeyRange, Token};
use atoll_base::codec::{Reader, Writer};
use atoll_base::ordkey::successor;
use atoll_storage::{Direction, Tree};
use bytes::Bytes;

use super::LockTable;
use crate::error::MachineError;
use crate::keys::{Scope, TOKEN_MINIMUM};
use crate::overlay::{Overlay, Reads};

/// The first token that a shard issues: as a minimum it refuses none.
const FIRST: Token = Token(1);

#[derive(Clone, Default, Debug)]
pub(crate) struct TokenMinimums(BTreeMap<Bytes, Token>);

impl TokenMinimums {
    /// The minimum for the lock of `guard`, if the shard has one.
    pub(super) fn look_up(
        scope: &Scope,
        reads: &impl Reads,
        guard: &Guard,
    ) -> Result<Option<Token>, MachineError> {
        if guard.keyspace != scope.keyspace {
            return Ok(None);
        }
        let (from, to) = (scope.meta_key(TOKEN_MINIMUM), key(scope, &guard.lock));
        let span = (Bound::Included(&from[..]), Bound::Included(&to[..]));
        let last = reads.scan(Tree::Meta, span, Direction::Backward).next();
        let last = last.transpose().map_err(|e| scope.engine(e))?;
        last.map(|(_, value)| decode(scope, value)).transpose()
    }

    pub(crate) fn load(scope: &Scope, reads: &impl Reads) -> Result<Self, MachineError> {
        let mut steps = BTreeMap::new();
        for pair in scope.records(reads, TOKEN_MINIMUM..TOKEN_MINIMUM + 1) {
            let (key, value) = pair?;
            steps.insert(key.slice(9..), decode(scope, value)?);
        }
        Ok(Self(steps))
    }

    /// Records that the locks in `names` leave the shard. Their holders' tokens and those above
    /// `fence` stay valid.
    pub(crate) fn set_locks(&mut self, names: &KeyRange, locks: &LockTable, fence: u64) {
        let next = Token(fence.saturating_add(1));
        self.set(names, next);
        for (name, token) in locks.oldest_holders().filter(|(name, _)| names.contains(name)) {
            self.0.insert(name.clone(), token);
            self.0.entry(successor(name)).or_insert(next);
        }
    }

    /// The larger minimum of each lock.
    pub(crate) fn united(&self, other: &Self) -> Self {
        let names = self.0.keys().chain(other.0.keys());
        Self(names.map(|name| (name.clone(), self.at(name).max(other.at(name)))).collect())
    }

    /// Replaces the records of `scope`, which needs none for its own locks.
    pub(crate) fn store(
        mut self,
        scope: &Scope,
        overlay: &mut Overlay<'_>,
    ) -> Result<(), MachineError> {
        for name in Self::load(scope, overlay)?.0.keys() {
            overlay.delete(Tree::Meta, key(scope, name));
        }
        self.set(&scope.range, FIRST);
        let mut last = FIRST;
        for (name, token) in self.0 {
            if std::mem::replace(&mut last, token) != token {
                let mut w = Writer::default();
                w.varint(token.0);
                overlay.put(Tree::Meta, key(scope, &name), w.finish());
            }
        }
        Ok(())
    }

    fn at(&self, name: &Bytes) -> Token {
        self.0.range(..=name.clone()).next_back().map_or(FIRST, |(_, token)| *token)
    }

    fn set(&mut self, names: &KeyRange, token: Token) {
        if let Some(end) = &names.end {
            self.0.insert(end.clone(), self.at(end));
        }
        self.0.retain(|name, _| !names.contains(name));
        self.0.insert(names.start.clone(), token);
    }
}

fn key(scope: &Scope, name: &[u8]) -> Vec<u8> {
    scope.meta(TOKEN_MINIMUM).tail(name)
}

fn decode(scope: &Scope, value: Bytes) -> Result<Token, MachineError> {
    Reader::new(value).varint("token").map(Token).map_err(|e| scope.record("token minimum", e))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fuzz_token_minimum() {
        let (shard, keyspace) = (atoll_base::ShardId(2), atoll_base::KeyspaceId(1));
        let scope = Scope { shard, keyspace, range: Default::default() };
        atoll_fuzz::check(|bytes| decode(&scope, bytes));
    }
}
