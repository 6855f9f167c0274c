//! Checks the invariants of one consumer.

use std::collections::BTreeSet;

use super::{Consumer, State};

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
}
