//! Removes the settled messages of a work stream that are behind one that is not (STREAM-8).
//!
//! The command that settles a message for the last consumer removes it. If instead that consumer is
//! deleted, or the messages come from format 2 or a backup, the cleanup *sweeps* the stream.

use atoll_api::Retention;
use atoll_base::{Feature, injected_bug};
use bytes::Bytes;

use crate::effect::MessageEdit;
use crate::error::MachineError;
use crate::step::Step;
use crate::stream::records::lookup::Lookup;
use crate::stream::records::record;
use crate::stream::records::stored::{next_message, read_message};
use crate::stream::state::StreamState;

impl StreamState {
    pub(crate) fn may_have_gaps(&self, step: &Step<'_, '_>) -> bool {
        self.removes_settled(step) || self.extended.is_some()
    }

    pub(crate) fn removes_settled(&self, step: &Step<'_, '_>) -> bool {
        step.counters.rules.has(Feature::StreamGaps) && self.options.retention == Retention::Work
    }

    pub(crate) fn is_settled_by_all(
        &self,
        lookup: Lookup<'_>,
        offset: u64,
    ) -> Result<bool, MachineError> {
        for consumer in self.consumers.values() {
            if !consumer.is_settled(lookup, offset)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Removes a stored message if all consumers have settled it. Those below the floor are left to
    /// the cleanup, which moves `first`.
    pub(crate) fn remove_if_settled(
        &mut self,
        name: &Bytes,
        offset: u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        if !self.removes_settled(step)
            || self.floor().is_none_or(|floor| offset <= floor)
            || !self.is_settled_by_all(Lookup::of(name, step), offset)?
        {
            return Ok(());
        }
        let bytes = read_message(step.scope, &*step.overlay, name, offset)?.len();
        step.overlay.delete(step.scope.messages(), record::message_key(name, offset));
        step.effects.push(MessageEdit::Removed.of(name, offset));
        if !injected_bug!(JobNameKept) {
            self.unindex_name(name, offset, step)?;
        }
        self.bytes = self.bytes.saturating_sub(bytes as u64);
        self.gaps += 1;
        self.gaps_end = self.gaps_end.max(offset + 1);
        Ok(())
    }

    /// Continues the sweep, as far as the budget allows.
    pub(crate) fn sweep(
        &mut self,
        name: &Bytes,
        budget: &mut u64,
        step: &mut Step<'_, '_>,
    ) -> Result<(), MachineError> {
        let end = self.consumers.values().map(|consumer| consumer.cursor).min().unwrap_or(0);
        while let Some(from) = self.sweep_from.filter(|_| *budget > 0) {
            let from = from.max(self.floor().unwrap_or(self.next));
            let found = next_message(step.scope, &*step.overlay, name, from)?;
            let offset = found.map(|(offset, _)| offset).filter(|offset| *offset < end);
            self.sweep_from = offset.map(|offset| offset + 1);
            *budget -= 1;
            if let Some(offset) = offset {
                self.remove_if_settled(name, offset, step)?;
            }
        }
        Ok(())
    }

    /// Makes `offset` the next one, for a backup that has no messages before it.
    pub(crate) fn skip_offsets(&mut self, offset: u64) {
        if offset <= self.next {
            return;
        }
        if self.first == self.next {
            self.first = offset;
        } else {
            self.gaps += offset - self.next;
            self.gaps_end = offset;
        }
        self.next = offset;
    }
}
