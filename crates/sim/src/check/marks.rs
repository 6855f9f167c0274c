//! A former holder of a lock never changes a key that a later holder has put or deleted, in any
//! shard, also after a sweep of the fencing marks. The current holder is never refused, and a
//! refused write changes nothing.
//!
//! Source: LOCK-7, docs/locks.md ("Fencing") and known failure T26. The calls come one at a time.

use std::collections::BTreeMap;
use std::ops::Range;

use atoll_api::{Swept, Token};
use atoll_base::{Code, Failure, KeyspaceId};
use bytes::Bytes;

use super::{Violation, require};

pub(crate) const CHECKER: &str = "marks";
/// The number of keys that the lock guards.
pub(crate) const KEYS: u32 = 4;

/// One exclusive lock and its keys.
#[derive(Default)]
pub(crate) struct Marks {
    granted: Vec<Token>,
    is_held: bool,
    /// By key: the token of the last write under the lock.
    written: [Token; KEYS as usize],
    /// The values of the keys, as far as they are known. `None` for a deleted key.
    values: BTreeMap<u32, Option<Bytes>>,
}

impl Marks {
    pub(crate) fn held(&self) -> Option<Token> {
        self.recent_token(0).filter(|_| self.is_held)
    }

    /// The token that was granted so many grants before the last one.
    pub(crate) fn recent_token(&self, age: usize) -> Option<Token> {
        self.granted.iter().rev().nth(age).copied()
    }

    pub(crate) fn on_grant(&mut self, token: Token) -> Result<(), Violation> {
        let last = self.recent_token(0);
        self.granted.push(token);
        self.is_held = true;
        require(last < Some(token), CHECKER, || format!("LOCK-1: token {token} follows {last:?}"))
    }

    pub(crate) fn on_release(&mut self) {
        self.is_held = false;
    }

    /// A put or a delete of these keys has succeeded.
    pub(crate) fn on_write(&mut self, token: Token, keys: Range<u32>) -> Result<(), Violation> {
        for key in keys {
            let last = std::mem::replace(&mut self.written[key as usize], token);
            require(last <= token, CHECKER, || {
                format!("LOCK-7: token {token} has changed key {key} after token {last}")
            })?;
        }
        Ok(())
    }

    /// These keys were put or deleted, with or without a guard.
    pub(crate) fn on_change(&mut self, keys: Range<u32>, value: Option<&Bytes>) {
        self.values.extend(keys.map(|key| (key, value.cloned())));
    }

    /// The last command may have changed any key.
    pub(crate) fn on_unknown_outcome(&mut self) {
        self.values.clear();
    }

    pub(crate) fn on_read(&mut self, key: u32, value: Option<Bytes>) -> Result<(), Violation> {
        let known = self.values.entry(key).or_insert_with(|| value.clone());
        require(*known == value, CHECKER, || {
            format!("LOCK-7: key {key} has {value:?} after a refused write, not {known:?}")
        })
    }

    /// A write in the shard of the lock has succeeded.
    pub(crate) fn on_write_in_home(&self, token: Token) -> Result<(), Violation> {
        require(self.held() == Some(token), CHECKER, || {
            format!("LOCK-7: the lock's shard took token {token}, the holder has {:?}", self.held())
        })
    }

    pub(crate) fn on_refusal(&self, token: Token, failure: &Failure) -> Result<(), Violation> {
        let is_stale = self.held() != Some(token);
        require(is_stale && failure.code == Code::PreconditionFailed, CHECKER, || {
            format!("token {token} was refused while the holder has {:?}: {failure}", self.held())
        })
    }

    /// A page was swept after the shard had learned the valid tokens of the lock's `keyspace`. No
    /// mark is above the holder's token, so none of them is needed any more.
    pub(crate) fn on_sweep(&self, swept: &Swept, keyspace: KeyspaceId) -> Result<(), Violation> {
        require(!swept.keyspaces.contains(&keyspace), CHECKER, || {
            format!("a sweep has kept marks while the holder has {:?}: {swept:?}", self.held())
        })
    }
}
