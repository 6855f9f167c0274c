//! When to delete keys whose time to live is over. One batch is in the log at a time.

use atoll_api::{BatchWriter, Command, Op};
use atoll_base::Time;
use atoll_state_machine::OwnWork;

use super::replica::Replica;
use super::state::Batch;
use crate::turn::{BATCH_PAUSE, TurnContext, wake_for};

impl Replica {
    /// Proposes a batch if one is due.
    pub(crate) fn propose_key_expiry(&mut self, turn: &mut TurnContext) {
        if self.next_key_expiry(turn).is_none_or(|at| at > turn.now) {
            return;
        }
        self.note_delete(&Op::ExpireKeys, turn);
        let stamp = turn.expiry_time();
        let mut batch = BatchWriter::new(turn.wall);
        batch.push(&Command::anonymous(Op::ExpireKeys));
        let entry = self.propose(vec![batch.finish()], turn).ok();
        let revision_before = self.revision();
        self.key_expiry.last = Some(Batch { entry, at: turn.now, stamp, revision_before });
    }

    /// When the next batch may be due; `None` until the last one is applied.
    pub(crate) fn next_key_expiry(&self, turn: &TurnContext) -> Option<Time> {
        let (term, time) = (self.led()?, self.state_machine()?.next_key_expiry()?);
        if self.writes.held_until().is_some_and(|until| until > turn.now) {
            // A snapshot of several shards waits for revisions that stand still.
            return Some(turn.now.after(BATCH_PAUSE));
        }
        let due = wake_for(time, turn);
        let Some(last) = &self.key_expiry.last else { return Some(due) };
        let paused_until = self.skipped.paused_until(OwnWork::KeyExpiry, turn.now);
        match last.entry {
            Some((proposed_in, index)) if proposed_in == term && index > self.applied => None,
            Some(_) if time <= last.stamp && self.revision() > last.revision_before => Some(due),
            _ => Some(due.max(paused_until.unwrap_or(last.at.after(BATCH_PAUSE)))),
        }
    }
}
