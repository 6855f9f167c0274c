//! Checks the invariants of one consumer.

use std::collections::BTreeSet;

use super::{Consumer, Member, State};
use crate::reload_check::require_same;
use crate::stream::pull::state::PullState;

impl Consumer {
    /// Checks the invariants that hold between commands.
    pub(crate) fn validate(&self, first: u64, next: u64) -> Result<(), String> {
        if self.cursor > next || self.floor() < first {
            let (floor, cursor) = (self.floor(), self.cursor);
            return Err(format!("floor {floor} and cursor {cursor}, stream is {first}..{next}"));
        }
        let indexed = self.pull.as_ref().map(|pull| pull.waiting.len() + pull.exhausted.len());
        if let Some(indexed) = indexed.filter(|indexed| *indexed != self.open.len()) {
            return Err(format!(
                "{} messages are open, {indexed} have a due time",
                self.open.len()
            ));
        }
        let mut held = 0;
        for (offset, open) in &self.open {
            let State::Held { token, place } = open.state else { continue };
            held += 1;
            let has = self.members.get(&place).and_then(|member| member.held.get(&token));
            if has != Some(offset) {
                return Err(format!("message {offset} is held at {place}, which has {has:?}"));
            }
            let same = self.keys.get(&open.key).and_then(BTreeSet::first);
            if self.by_key && same != Some(offset) {
                return Err(format!("message {offset} is held before {same:?} (STREAM-5)"));
            }
        }
        let had: usize = self.members.values().map(|member| member.held.len()).sum();
        match had == held {
            true => Ok(()),
            false => Err(format!("workers have {had} messages, {held} are held (STREAM-3)")),
        }
    }

    /// Compares it with the same consumer after a reload. Fails with the name of a field that differs.
    pub(crate) fn compare(&self, loaded: &Self) -> Result<(), &'static str> {
        let Self {
            owner,
            counted,
            by_key,
            tries,
            hold_ms,
            cursor,
            lost,
            failures,
            postponements: _,
            acknowledged: _,
            pull,
            backlog,
            open,
            errors,
            deliverable,
            spent,
            retrying,
            delayed,
            delayed_since,
            keys,
            has_long_keys: _,
            members,
            places,
            prefetch,
            free,
            waiting_at_busy,
            changed_open,
            changed_members,
        } = self;
        require_same!(loaded, owner, counted, by_key, tries, hold_ms, cursor, lost, failures);
        require_same!(loaded, backlog, open, errors, deliverable, spent, retrying, delayed);
        require_same!(loaded, delayed_since, keys, places, prefetch, free, waiting_at_busy);
        require_same!(loaded, changed_open, changed_members);
        for (Member { held, .. }, loaded) in members.values().zip(loaded.members.values()) {
            require_same!(loaded, held);
        }
        if let (Some(pull), Some(loaded)) = (pull, &loaded.pull) {
            let PullState { waiting, undelivered, exhausted, .. } = &**pull;
            require_same!(loaded, waiting, undelivered, exhausted);
        }
        Ok(())
    }
}
