//! The open messages of a pull consumer. They have no key and no worker.

use atoll_api::pull_op::{Acks, Sent};
use atoll_base::Timestamp;

use super::{Consumer, Open, State};

/// An open message of a pull consumer.
#[derive(Clone, Copy)]
pub(crate) struct SentMessage {
    /// When it may be delivered again, or for the first time.
    pub(crate) due: Timestamp,
    /// The sequence number of its first delivery.
    pub(crate) sequence: u64,
    pub(crate) deliveries: u64,
}

impl Consumer {
    /// Moves the cursor past a message that has no delay, and opens it with its first delivery.
    /// Does nothing if the consumer takes no acknowledgements.
    pub(crate) fn send_new(&mut self, offset: u64, now: Timestamp) -> Option<Sent> {
        let pull = self.pull.as_mut().filter(|pull| pull.options.acks != Acks::None)?;
        pull.sequence += 1;
        let sequence = pull.sequence;
        let due = pull.due_after(1, now);
        pull.index(offset, due, 1);
        self.open.insert(offset, Open::sent(due, sequence, 1));
        self.note_changed(offset);
        self.cursor = offset + 1;
        Some(Sent { sequence, deliveries: 1 })
    }

    /// Opens a message of a pull consumer, or gives it a new state.
    pub(crate) fn replace(&mut self, offset: u64, mut open: Open) {
        self.note_changed(offset);
        let Some(present) = self.open.get_mut(&offset) else { return self.insert(offset, open) };
        open.stamp = present.stamp;
        let state = open.state;
        let before = std::mem::replace(present, open);
        self.unindex(offset, before.state);
        self.index(offset, state);
    }

    /// Records when an open message was appended.
    pub(crate) fn set_stamp(&mut self, offset: u64, stamp: u64) {
        if let Some(open) = self.open.get_mut(&offset) {
            open.stamp = stamp;
            self.note_changed(offset);
        }
    }

    /// The state of an open message of a pull consumer.
    pub(crate) fn sent(&self, offset: u64) -> Option<SentMessage> {
        let Open { state: State::Sent { due, sequence }, failures, .. } =
            *self.open.get(&offset)?
        else {
            return None;
        };
        Some(SentMessage { due, sequence, deliveries: failures })
    }

    /// Rebuilds the indexes of a pull consumer, whose limit of deliveries may have changed.
    pub(crate) fn index_sent(&mut self) {
        for (offset, open) in &self.open {
            if let (State::Sent { due, .. }, Some(pull)) = (open.state, &mut self.pull) {
                pull.unindex(*offset, due);
                pull.index(*offset, due, open.failures);
            }
        }
    }
}
