//! The smallest token that can still be valid, for locks in other shards.
//!
//! A lock's own shard stores no seen tokens, so after a split nothing else would refuse a stale
//! holder. The minimums are a step function over lock names: each record holds from its name to the
//! next. They also take the place of the marks that a sweep deletes (`guard`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use atoll_api::{Guard, KeyRange, Token, ValidTokens};
use atoll_base::KeyspaceId;
use atoll_base::codec::{Reader, Writer};
use atoll_base::ordkey::{KeyReader, prefix_end, successor};
use atoll_storage::{Direction, Tree};
use bytes::Bytes;

use super::LockTable;
use crate::error::MachineError;
use crate::keys::{FOREIGN_MINIMUM, Scope, TOKEN_MINIMUM};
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
        let [from, to] = [&[][..], &guard.lock].map(|name| key(scope, guard.keyspace, name));
        let span = (Bound::Included(&from[..]), Bound::Included(&to[..]));
        let last = reads.scan(Tree::Meta, span, Direction::Backward).next();
        let last = last.transpose().map_err(|e| scope.engine(e))?;
        last.map(|(_, value)| decode(scope, value)).transpose()
    }

    /// The minimums of the locks of `keyspace`.
    pub(crate) fn load(
        scope: &Scope,
        keyspace: KeyspaceId,
        reads: &impl Reads,
    ) -> Result<Self, MachineError> {
        let (prefix, mut steps) = (key(scope, keyspace, &[]), BTreeMap::new());
        let end = prefix_end(&prefix).map_or(Bound::Unbounded, |end| Bound::Excluded(end.into()));
        for pair in scope.scan(reads, Tree::Meta, &(Bound::Included(prefix.clone().into()), end)) {
            let (key, value) = pair?;
            steps.insert(key.slice(prefix.len()..), decode(scope, value)?);
        }
        Ok(Self(steps))
    }

    /// Adds the minimums of `right`, a shard that is merged into that of `scope`.
    pub(crate) fn absorb(
        scope: &Scope,
        right: &Scope,
        overlay: &mut Overlay<'_>,
    ) -> Result<(), MachineError> {
        let mut keyspaces = BTreeSet::from([scope.keyspace]);
        for pair in right.records(overlay, FOREIGN_MINIMUM..FOREIGN_MINIMUM + 1) {
            keyspaces.extend(KeyReader::new(&pair?.0[9..]).u32().map(KeyspaceId));
        }
        keyspaces.into_iter().try_for_each(|keyspace| {
            Self::load(right, keyspace, overlay)?.raise(scope, keyspace, overlay)
        })
    }

    /// The minimums that the shard of some locks has answered.
    pub(super) fn of(ValidTokens { names, minimum, older }: ValidTokens) -> Self {
        let mut minimums = Self::default();
        minimums.set_holders(&names, minimum, older.iter().map(|(name, token)| (name, *token)));
        minimums
    }

    /// Records that the locks in `names` leave the shard. Their holders' tokens and those above
    /// `fence` stay valid.
    pub(crate) fn set_locks(&mut self, names: &KeyRange, locks: &LockTable, fence: u64) {
        self.set_holders(names, Token(fence.saturating_add(1)), locks.oldest_holders());
    }

    fn set_holders<'n>(
        &mut self,
        names: &KeyRange,
        next: Token,
        holders: impl Iterator<Item = (&'n Bytes, Token)>,
    ) {
        self.set(names, next);
        for (name, token) in holders.filter(|(name, _)| names.contains(name)) {
            self.0.insert(name.clone(), token);
            self.0.entry(successor(name)).or_insert(next);
        }
    }

    /// Stores, for each lock of `keyspace`, the larger of this minimum and the stored one.
    pub(super) fn raise(
        &self,
        scope: &Scope,
        keyspace: KeyspaceId,
        overlay: &mut Overlay<'_>,
    ) -> Result<(), MachineError> {
        let stored = Self::load(scope, keyspace, overlay)?;
        let names = self.0.keys().chain(stored.0.keys());
        let larger = names.map(|name| (name.clone(), self.at(name).max(stored.at(name))));
        Self(larger.collect()).store(scope, keyspace, overlay)
    }

    /// Replaces the records of `scope` for the locks of `keyspace`. Its own locks need none.
    pub(crate) fn store(
        mut self,
        scope: &Scope,
        keyspace: KeyspaceId,
        overlay: &mut Overlay<'_>,
    ) -> Result<(), MachineError> {
        for name in Self::load(scope, keyspace, overlay)?.0.keys() {
            overlay.delete(Tree::Meta, key(scope, keyspace, name));
        }
        if keyspace == scope.keyspace {
            self.set(&scope.range, FIRST);
        }
        let mut last = FIRST;
        for (name, token) in self.0 {
            if std::mem::replace(&mut last, token) != token {
                let mut w = Writer::default();
                w.varint(token.0);
                overlay.put(Tree::Meta, key(scope, keyspace, &name), w.finish());
            }
        }
        Ok(())
    }

    pub(super) fn at(&self, name: &[u8]) -> Token {
        let mut before = self.0.range::<[u8], _>((Bound::Unbounded, Bound::Included(name)));
        before.next_back().map_or(FIRST, |(_, token)| *token)
    }

    fn set(&mut self, names: &KeyRange, token: Token) {
        if let Some(end) = &names.end {
            self.0.insert(end.clone(), self.at(end));
        }
        self.0.retain(|name, _| !names.contains(name));
        self.0.insert(names.start.clone(), token);
    }
}

fn key(scope: &Scope, keyspace: KeyspaceId, name: &[u8]) -> Vec<u8> {
    match keyspace == scope.keyspace {
        true => scope.meta(TOKEN_MINIMUM).tail(name),
        false => scope.meta(FOREIGN_MINIMUM).u32(keyspace.0).tail(name),
    }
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
