//! Passes commands to the stream table, and runs its cleanup after each entry.

use atoll_api::resource::Resource;
use atoll_api::{Reply, StreamOp};
use atoll_base::{EntryKind, Feature, Timestamp};

use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::state_machine::StateMachine;
use crate::stop::Stop;

impl ApplyBatch<'_> {
    pub(crate) fn stream(&mut self, op: StreamOp) -> Result<Reply, Stop> {
        self.require_rules_for(&op);
        let (_, streams, mut step) = self.tables();
        streams.apply(op, &mut step)
    }

    /// Runs the stream cleanup that follows every entry.
    pub(crate) fn clean_streams(&mut self, entry: EntryKind) -> Result<(), MachineError> {
        if self.kv.counters.rules.has(Feature::EntryTime) && entry != EntryKind::Commands {
            // The entry has no stamp.
            return Ok(());
        }
        let intents = &self.intents;
        self.streams.postpone_expiry(intents.has_intents(), |name| {
            intents.find_held([Resource::Tail(name.clone())]).is_some()
        });
        let (_, streams, mut step) = self.tables();
        streams.clean(&mut step)
    }
}

impl StateMachine {
    /// Returns the log time at which the leader must propose an empty entry for stream cleanup.
    #[must_use]
    pub fn next_stream_cleaning(&self) -> Option<Timestamp> {
        self.streams.next_cleaning().filter(|_| !self.shape.is_closed)
    }

    /// The expiry time of the last entry that streams saw. If the wall clock is set to an earlier time,
    /// the leader must propose an empty entry.
    #[must_use]
    pub fn stream_clock(&self) -> Timestamp {
        self.streams.clock().earliest
    }
}
