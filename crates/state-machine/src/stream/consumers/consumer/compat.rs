//! What consumers did by the rules of earlier formats, and how their messages pass to the present rules.
//!
//! | before format | |
//! |---|---|
//! | 3 | A delay does not record when it began, and messages that wait for their key count as in progress. |
//! | 5 | All open messages are in memory, with their whole keys. So only a limited number may wait. |
//! | 6 | The pause before a retry is a timer of the leader, and not a due time. |
//!
//! Messages that those rules have opened stay in memory until they are settled or fail. They precede all
//! deferred messages of their key. A restore also brings such messages.

use atoll_api::Retention;
use atoll_base::Feature;
use bytes::Bytes;

use super::deferral::{KEY_BYTES_MAX, digest};
use super::{Consumer, Open, State};
use crate::counters::FormatRules;
use crate::step::Step;
use crate::stream::consumers::delay::{Delay, Now, Pause};
use crate::stream::{BLOCKED_MAX, DELAYED_MAX};

impl Delay {
    /// As [`Delay::start`], in a shard that may have any rules.
    pub(in crate::stream) fn start_by_any_rules(self, step: &Step<'_, '_>) -> State {
        match self.start(Now::of(step)) {
            State::Delayed { due, .. } if !step.counters.rules.has(Feature::EntryTime) => {
                State::Delayed { due, since: None }
            }
            state => state,
        }
    }
}

impl Consumer {
    /// Opens a message before format 5.
    pub(super) fn open_in_memory(
        &mut self,
        offset: u64,
        key: Bytes,
        delay: Delay,
        step: &Step<'_, '_>,
    ) {
        self.changed_open.insert(offset);
        self.insert(offset, Open { key, ..Open::without_key(delay.start_by_any_rules(step)) });
    }

    /// Whether so many messages wait in memory that no further one may be opened.
    pub(super) fn is_full_of_waits(&self, rules: FormatRules) -> bool {
        !rules.has(Feature::DeferredMessages)
            && (self.delayed.len() >= DELAYED_MAX || self.blocked(rules) >= BLOCKED_MAX)
    }

    /// The messages in memory that wait for their key, unless the rules count them as in progress.
    pub(super) fn blocked(&self, rules: FormatRules) -> usize {
        match self.by_key && rules.has(Feature::BlockedMessageLimit) {
            true => self.open.len() - self.keys.len(),
            false => 0,
        }
    }

    /// The offset and the pause of a retry that earlier rules have left to a timer of the leader.
    pub(in crate::stream) fn old_retry(&self, rules: FormatRules) -> Option<(u64, u64)> {
        let offsets = self.retrying.iter().take_while(|_| rules.has(Feature::DeferredOldRetries));
        let mut with_tries = offsets.filter(|offset| !self.has_no_try_left(**offset));
        with_tries.find_map(|offset| match self.open.get(offset)?.state {
            State::Retrying { pause_ms, .. } => Some((*offset, pause_ms)),
            _ => None,
        })
    }

    /// Gives one such retry a due time. Its pause begins again, because only the leader knows how
    /// much of it is left. Returns whether there was one.
    pub(in crate::stream) fn defer_old_retry(
        &mut self,
        name: &Bytes,
        retention: Retention,
        step: &mut Step<'_, '_>,
    ) -> bool {
        let Some((offset, pause_ms)) = self.old_retry(step.counters.rules) else { return false };
        atoll_base::cov_mark!("a retry from before an upgrade got a due time");
        self.defer_retry(name, offset, Pause::Named(pause_ms), retention, step)
    }

    /// Replaces the long keys that earlier rules have opened. It must precede the opening of
    /// messages, whose digests would not match those keys.
    pub(in crate::stream) fn shorten_keys(&mut self, rules: FormatRules) {
        if !rules.has(Feature::OrderKeyDigests) || !std::mem::take(&mut self.has_long_keys) {
            return;
        }
        let long: Vec<_> = self.keys.extract_if(.., |key, _| key.len() > KEY_BYTES_MAX).collect();
        for (key, offsets) in long {
            let key = digest(&key);
            for offset in offsets {
                let Some(open) = self.open.get_mut(&offset) else { continue };
                open.key = key.clone();
                self.keys.entry(key.clone()).or_default().insert(offset);
                self.changed_open.insert(offset);
            }
        }
    }
}
