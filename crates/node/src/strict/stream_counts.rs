//! Keeps the indexes from which a leader counts the messages that consumers have not reached.
//!
//! A stream has an index only while it needs one. The leader updates it after each change of the
//! stream, so that the metrics find it complete. A large one takes several turns. JetStream's
//! consumers come and go with the watchers of buckets, so an index for them alone begins on demand.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::StreamStatus;
use atoll_base::Failure;
use atoll_state_machine::stream::{Now, UnopenedIndex};
use atoll_state_machine::{StateMachine, StreamEffect};
use bytes::Bytes;

use crate::knobs;
use crate::turn::TurnContext;

#[derive(Default)]
pub(crate) struct StreamCounts {
    indexes: BTreeMap<Bytes, UnopenedIndex>,
    /// The streams whose indexes may be incomplete, or no longer needed.
    outdated: BTreeSet<Bytes>,
}

impl StreamCounts {
    /// Follows an applied effect.
    pub(crate) fn note(&mut self, effect: &StreamEffect) {
        match effect {
            StreamEffect::Edited { stream, offset, edit } => {
                if let Some(index) = self.indexes.get_mut(stream) {
                    index.on_edited(*offset, *edit);
                }
            }
            StreamEffect::Changed { stream } => _ = self.outdated.insert(stream.clone()),
            // The consumer may have caught up.
            StreamEffect::Delivered { stream, .. } | StreamEffect::Left { stream, .. }
                if self.indexes.contains_key(stream) =>
            {
                self.outdated.insert(stream.clone());
            }
            _ => {}
        }
    }

    /// Begins anew, in a new term or after a split or merge.
    pub(crate) fn restart(&mut self, state_machine: &StateMachine, turn: &TurnContext) {
        self.indexes.clear();
        self.outdated = needing_indexes(state_machine, turn.stream_now()).cloned().collect();
    }

    /// Has all indexes completed that the shard needs. Returns whether work is left.
    pub(crate) fn request_all(
        &mut self,
        state_machine: &StateMachine,
        turn: &mut TurnContext,
    ) -> bool {
        needing_indexes(state_machine, turn.stream_now()).for_each(|name| self.request(name));
        self.update_all(state_machine, turn);
        self.has_more()
    }

    /// Whether work is left for the next turn.
    pub(crate) fn has_more(&self) -> bool {
        !self.outdated.is_empty()
    }

    /// Updates the outdated indexes, until the turn has read enough.
    pub(crate) fn update_all(&mut self, state_machine: &StateMachine, turn: &mut TurnContext) {
        let mut visited = 0;
        for name in std::mem::take(&mut self.outdated) {
            if visited >= knobs::indexed_bytes_per_turn() || visited > 0 && turn.has_read_enough() {
                self.outdated.insert(name);
            } else {
                self.update(&name, state_machine, turn, &mut visited);
            }
        }
        turn.bytes_read += visited;
    }

    fn update(
        &mut self,
        name: &Bytes,
        state_machine: &StateMachine,
        turn: &TurnContext,
        visited: &mut u64,
    ) {
        let now = turn.stream_now();
        let is_wanted = self.indexes.contains_key(name) || state_machine.has_consumer_of_jobs(name);
        if !is_wanted || !state_machine.needs_unopened_index(name, now) {
            self.indexes.remove(name);
            return;
        }
        // A copy, because the name may share its buffer with a whole entry of the log.
        let index = self.indexes.entry(Bytes::copy_from_slice(name)).or_default();
        let (engine, bytes_max) = (turn.engine.as_ref(), knobs::indexed_bytes_per_turn());
        if !state_machine.update_unopened_index(engine, name, index, now, bytes_max, visited) {
            self.outdated.insert(name.clone());
        }
    }

    /// The state of a stream with exact counts; `None` while its index is not complete.
    pub(crate) fn status(
        &self,
        name: &Bytes,
        state_machine: &StateMachine,
        now: Now,
    ) -> Result<Option<StreamStatus>, Failure> {
        state_machine.stream_status_at(name, self.indexes.get(name), now)
    }

    /// Has a stream's index completed in the next turns.
    pub(crate) fn request(&mut self, name: &Bytes) {
        self.indexes.entry(Bytes::copy_from_slice(name)).or_default();
        self.outdated.insert(name.clone());
    }

    pub(crate) fn index(&self, name: &Bytes) -> Option<&UnopenedIndex> {
        self.indexes.get(name)
    }

    /// Whether the index of a stream may be incomplete.
    pub(crate) fn is_outdated(&self, name: &Bytes) -> bool {
        self.outdated.contains(name)
    }
}

fn needing_indexes(state_machine: &StateMachine, now: Now) -> impl Iterator<Item = &Bytes> {
    state_machine.stream_names().filter(move |it| state_machine.needs_unopened_index(it, now))
}
