//! Merges the change records of shards whose rules lack `Feature::ChangeSegments`. This module can
//! go once no supported log has a merge under such rules.

use atoll_base::Revision;

use crate::apply::ApplyBatch;
use crate::error::MachineError;
use crate::keys::Scope;
use crate::kv::{Change, ChangeLog};

impl ApplyBatch<'_> {
    /// Makes the change records of both shards one sequence. Both may have used a revision: the
    /// right one's changes go last.
    pub(super) fn absorb_changes(
        &mut self,
        right: &Scope,
        collected: (Revision, u32),
    ) -> Result<(), MachineError> {
        let mut rights = self.take_changes(right, collected)?.peekable();
        let Some(first) = rights.peek() else { return Ok(()) };
        let mut lefts = self.take_changes(&self.kv.scope.clone(), (first.revision, 0))?.peekable();
        let mut last = None;
        loop {
            let is_left = match (lefts.peek(), rights.peek()) {
                (Some(left), Some(right)) => left.revision <= right.revision,
                (left, _) => left.is_some(),
            };
            let Some(mut change) = (if is_left { lefts.next() } else { rights.next() }) else {
                break;
            };
            if !is_left {
                let before = last.filter(|(revision, _)| *revision == change.revision);
                change.sub = before.map_or(0, |(_, sub)| sub + 1);
            }
            last = Some(change.position());
            self.kv.push_change(change);
        }
        self.kv.flush_changes();
        Ok(())
    }

    /// Deletes the records from a position on, and returns their changes.
    fn take_changes(
        &mut self,
        scope: &Scope,
        from: (Revision, u32),
    ) -> Result<impl Iterator<Item = Change> + use<>, MachineError> {
        let log = ChangeLog::new(scope, None);
        let records = log.records(&self.kv.overlay, from).collect::<Result<Vec<_>, _>>()?;
        records.iter().for_each(|(key, _)| log.delete(key.clone(), &mut self.kv.overlay));
        Ok(records.into_iter().flat_map(|(_, changes)| changes))
    }
}
