//! Deletes the expired versions of a leaderless replica, one update at a time. Reads skip them
//! before that, so this only frees space.

use atoll_api::{Write, WritesWriter};
use atoll_base::Timestamp;
use atoll_state_machine::OnDamage;

use super::running::Running;
use crate::error_text::text_of;
use crate::rebuild_source::READ_RETRY_PAUSE;
use crate::turn::{BATCH_PAUSE, TurnContext, wake_for};

/// Each voter waits this much longer than the one before it, so that usually one writes the delete.
const STAGGER_MS: u64 = 2000;

impl Running {
    /// Appends an update if one is due. Runs after the turn's engine write.
    pub(super) fn delete_expired(&mut self, turn: &mut TurnContext) -> Result<(), String> {
        let id = self.group.id();
        let is_pending = |(number, _)| !self.store.state().has.has(id, number);
        let knows_time = turn.health.time.is_trusted();
        if !self.is_serving() || !knows_time || self.expiry.last.is_some_and(is_pending) {
            return Ok(());
        }
        let rank = self.group.members().voters.iter().filter(|node| **node < id.node).count();
        let delay = rank as u64 * STAGGER_MS;
        let now = Timestamp(turn.expiry_time().0.saturating_sub(delay));
        // What the last update left is deleted without a pause.
        let rest = self.expiry.last.take().map(|(_, until)| until.min(now));
        let until = rest.or((self.expiry.paused_until <= turn.now).then_some(now));
        if let Some(until) = until
            && self.store.next_expiry().is_some_and(|time| time <= until)
        {
            self.expiry.paused_until = turn.now.after(BATCH_PAUSE);
            let deletes = self.readable_deletes(until, turn)?;
            if !deletes.is_empty() {
                let mut writer = WritesWriter::new(self.store.next_stamp(turn.wall));
                deletes.iter().for_each(|delete| writer.push(delete));
                let number = self.group.log.write(id, writer.finish(), &mut turn.sink);
                self.expiry.last = Some((number, until));
                return Ok(());
            }
        }
        let next = self.store.next_expiry().map(|time| Timestamp(time.0.saturating_add(delay)));
        self.expiry.wake_at = next.map(|time| wake_for(time, turn).max(self.expiry.paused_until));
        Ok(())
    }

    /// The deletes that are due, without those of damaged rows, which would hold up all later updates.
    fn readable_deletes(
        &mut self,
        until: Timestamp,
        turn: &TurnContext,
    ) -> Result<Vec<Write>, String> {
        let mut deletes = match self.store.expired(turn.engine.view().as_ref(), until) {
            Ok(deletes) if deletes.is_empty() => return Ok(deletes),
            Ok(deletes) => deletes,
            Err(error) if error.is_table_damage() => Vec::new(),
            Err(error) => return Err(text_of(&error)),
        };
        let skips_values = self.on_damage() == OnDamage::Skip;
        deletes.retain(|delete| match self.store.get(&*turn.engine, delete.key()) {
            Ok(_) => true,
            Err(error) => skips_values && !error.is_table_damage(),
        });
        if deletes.is_empty() {
            self.expiry.paused_until = turn.now.after(READ_RETRY_PAUSE);
        }
        Ok(deletes)
    }
}
